{{- /* Parts of a node's pod: checks of the values, probes, environment, security context. */ -}}

{{- /* Rejects invalid combinations of values at render time. */ -}}
{{- define "ringforge.checkValues" -}}
{{- if and (eq .Values.access "cache") .Values.config.execution.enabled -}}
{{- fail "access: cache has no sandbox for actions: set config.execution.enabled to false, or access to userns or privileged" -}}
{{- end -}}
{{- if and (eq .Values.access "userns") .Values.config.execution.enabled .Values.config.sandbox.containers_on_request -}}
{{- fail "access: userns has too few user IDs for config.sandbox.containers_on_request: set access to privileged" -}}
{{- end -}}
{{- $entrance := include "ringforge.entrance" . -}}
{{- if and $entrance (include "ringforge.isOpen" .) (ne (toString .Values.openToAll) "true") -}}
{{- fail (printf "%s exposes the nodes outside the cluster, but no value defines who may use the nodes: set team.enabled, config.auth (with authSecret) or config.tls.client_auth: verify, or set openToAll: true to give every caller full access" $entrance) -}}
{{- end -}}
{{- range .Values.storage.disks -}}
{{- if or $.Values.storage.existingClaim (eq $.Values.storage.kind "emptyDir") (ne (empty .path) (eq $.Values.storage.kind "claim")) -}}
{{- fail "storage.disks requires claims that the chart creates, or storage.kind: hostPath and a path for each disk" -}}
{{- end -}}
{{- end -}}
{{- if and .Values.storage.existingClaim (or (gt (int .Values.replicas) 1) .Values.autoscaling.enabled (ne .Values.storage.kind "claim")) -}}
{{- fail "storage.existingClaim requires a single node and storage.kind: claim, because each node needs its own volume" -}}
{{- end -}}
{{- if and .Values.ingress.enabled (not .Values.ingress.host) -}}
{{- fail "ingress.host is required, because gRPC clients cannot use a path prefix" -}}
{{- end -}}
{{- if and .Values.grpcRoute.enabled (not .Values.grpcRoute.parentRefs) -}}
{{- fail "grpcRoute.parentRefs is required: list the gateways for this route" -}}
{{- end -}}
{{- if include "ringforge.hasOwnCpus" . -}}
{{- if and .Values.pinned (not (regexMatch "^[1-9][0-9]*$" (toString (dig "cpu" 4 .Values.resources)))) -}}
{{- fail "resources.cpu must be a whole number for the kubelet to assign dedicated CPUs: round it, or set pinned: false" -}}
{{- end -}}
{{- range concat .Values.initContainers .Values.sidecars -}}
{{- $limits := dig "resources" "limits" dict . -}}
{{- $requests := dig "resources" "requests" $limits . -}}
{{- if or (not $limits.cpu) (not $limits.memory) (ne (toString $requests.cpu) (toString $limits.cpu)) (ne (toString $requests.memory) (toString $limits.memory)) -}}
{{- fail (printf "container %s needs limits for cpu and memory, and equal requests or none: otherwise the pod is not Guaranteed, and the node gets no dedicated CPUs" .name) -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- if .Values.autoscaling.enabled -}}
{{- if not (or .Group .Values.config.backing.url) -}}
{{- fail "autoscaling needs an upstream cache, because a removed node's blobs are lost: set config.backing.url, or scale executorGroups instead" -}}
{{- end -}}
{{- if gt (int .Values.autoscaling.minReplicas) (int .Values.autoscaling.maxReplicas) -}}
{{- fail (printf "autoscaling of %s: minReplicas exceeds maxReplicas" (include "ringforge.groupName" .)) -}}
{{- end -}}
{{- if not (or .Values.metrics.enabled .Values.autoscaling.metrics) -}}
{{- fail "autoscaling needs metrics.enabled" -}}
{{- end -}}
{{- end -}}
{{- if .Group -}}
{{- if not (or (include "ringforge.clusterSecret" .) .Values.config.cluster.listen) -}}
{{- fail "executorGroups need a cluster, and with TLS the chart does not generate its secret: set clusterSecret" -}}
{{- end -}}
{{- if gt (len (include "ringforge.groupName" .)) 52 -}}
{{- fail (printf "%s is longer than the 52 characters that a StatefulSet's name may have: shorten the group's name, or set fullnameOverride" (include "ringforge.groupName" .)) -}}
{{- end -}}
{{- if or (eq .Group "dashboards") (hasSuffix "seccomp" .Group) -}}
{{- fail (printf "executorGroups.%s would share its name with another object of the chart: rename it" .Group) -}}
{{- end -}}
{{- end -}}
{{- if (.Values.team).enabled -}}
{{- if or .Values.config.cluster.listen (and .Values.autoscaling.enabled (not .Group)) -}}
{{- fail "team.enabled keeps the tokens on a fixed number of storage nodes: leave config.cluster.listen empty, and scale executorGroups instead" -}}
{{- end -}}
{{- if eq .Values.config.auth.mode "none" -}}
{{- fail "team.enabled contradicts config.auth.mode: none, which gives every caller full access" -}}
{{- end -}}
{{- else if (.Values.team).hosts -}}
{{- fail "team.hosts has no effect without team.enabled: true" -}}
{{- end -}}
{{- if and .Values.clusterSecret .Values.config.cluster.listen -}}
{{- fail "clusterSecret sets config.cluster.listen: leave that empty" -}}
{{- end -}}
{{- end -}}

{{- /* Whether `resources` sets cpu or memory directly, which requests a Guaranteed pod. */ -}}
{{- define "ringforge.hasOwnCpus" -}}
{{- if omit .Values.resources "requests" "limits" }}yes{{ end -}}
{{- end -}}

{{- define "ringforge.resources" -}}
{{- if include "ringforge.hasOwnCpus" . -}}
{{- $equal := merge (omit .Values.resources "requests" "limits") (dict "cpu" 4 "memory" "16Gi") -}}
{{- toYaml (dict "requests" $equal "limits" $equal) -}}
{{- else -}}
{{- toYaml .Values.resources -}}
{{- end -}}
{{- end -}}

{{- /* The whole CPUs that a kubelet with the static policy gives the node; empty = none. */ -}}
{{- define "ringforge.guaranteedCpus" -}}
{{- $resources := include "ringforge.resources" . | fromYaml -}}
{{- $limits := $resources.limits | default dict -}}
{{- $requests := merge dict ($resources.requests | default dict) $limits -}}
{{- if and $limits.memory (eq (toString $requests.cpu) (toString $limits.cpu)) (eq (toString $requests.memory) (toString $limits.memory)) -}}
{{- regexFind "^[1-9][0-9]*$" (toString $limits.cpu | trimSuffix "000m") -}}
{{- end -}}
{{- end -}}

{{- /* Probes use HTTP, unless the metrics port is disabled or requires a client certificate. They then
use gRPC, or a TCP check if the node uses TLS, which Kubernetes' gRPC probe does not support. */ -}}
{{- define "ringforge.probe" -}}
{{- $root := index . 0 -}}
{{- if and $root.Values.metrics.enabled (ne $root.Values.config.metrics.tls "verify") -}}
httpGet:
  path: {{ index . 1 }}
  port: metrics
  {{- if eq $root.Values.config.metrics.tls "server" }}
  scheme: HTTPS
  {{- end }}
{{- else if include "ringforge.hasTls" $root -}}
tcpSocket:
  port: grpc
{{- else -}}
grpc:
  port: {{ $root.Values.port }}
{{- end }}
{{- end -}}

{{- /* Settings that follow from the pod and from other values. */ -}}
{{- define "ringforge.env" -}}
- name: TMPDIR
  value: /run/ringforge
# Lets the node tell `helm test` whether it has exclusive CPUs.
- {name: POD_GUARANTEED_CPUS, value: "{{ include "ringforge.guaranteedCpus" . | default 0 }}"}
{{- if include "ringforge.readsZone" . }}
- {name: RINGFORGE__CLUSTER__ZONE, value: "file:/run/ringforge/zone"}
{{- end }}
{{- if .Values.metrics.enabled }}
- name: RINGFORGE__METRICS__LISTEN
  value: "{{ .Values.listenAddress }}:{{ .Values.metrics.port }}"
{{- end }}
{{- if eq (include "ringforge.access" .) "userns" }}
# Has to be one of the 65536 users in the pod's user namespace.
- {name: RINGFORGE__SANDBOX__UID_FIRST, value: "60000"}
{{- end }}
{{- $secret := include "ringforge.clusterSecret" . }}
{{- if $secret }}
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
- name: RINGFORGE__CLUSTER__LISTEN
  value: "{{ if contains "[" .Values.listenAddress }}[$(POD_IP)]{{ else }}$(POD_IP){{ end }}:{{ .Values.gossipPort }}"
- name: RINGFORGE__CLUSTER__PEERS
  value: "{{ include "ringforge.nodes" . }}.{{ .Release.Namespace }}.svc:{{ .Values.gossipPort }}"
{{- if include "ringforge.hasTls" . }}
# A DNS name, since certificates are issued for names.
- name: RINGFORGE__CLUSTER__ENDPOINT
  value: "$(POD_NAME).{{ include "ringforge.groupService" . }}.{{ .Release.Namespace }}.svc:{{ .Values.port }}"
{{- end }}
{{- if not (contains "RINGFORGE__CLUSTER__SHARE" (toJson .Values.env)) }}
# clusterSecret always enables replication, even if the values were copied from older defaults.
- {name: RINGFORGE__CLUSTER__SHARE, value: "{{ if .Values.clusterSecret }}true{{ else }}{{ .Values.config.cluster.share }}{{ end }}"}
{{- end }}
- name: RINGFORGE__CLUSTER__SECRET
  valueFrom: {secretKeyRef: {name: {{ $secret }}, key: secret}}
- name: RINGFORGE__CLUSTER__KEYS
  valueFrom: {secretKeyRef: {name: {{ $secret }}, key: keys, optional: true}}
{{- end }}
{{- with .Values.env }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{- /* Each secret is a name, or an object with the key `name`. */ -}}
{{- define "ringforge.imagePullSecrets" -}}
{{- with .Values.imagePullSecrets -}}
imagePullSecrets:
  {{- range . }}
  - name: {{ if kindIs "map" . }}{{ .name }}{{ else }}{{ . }}{{ end }}
  {{- end }}
{{- end -}}
{{- end -}}

{{- define "ringforge.seccompProfile" -}}
seccompProfile:
  {{- with include "ringforge.localhostProfile" . }}
  type: Localhost
  localhostProfile: {{ . }}
  {{- else }}
  type: RuntimeDefault
  {{- end }}
{{- end -}}

{{- /* values.yaml describes the three kinds of access. */ -}}
{{- define "ringforge.securityContext" -}}
{{- $access := include "ringforge.access" . -}}
readOnlyRootFilesystem: true
{{- if eq $access "privileged" }}
runAsUser: 0
runAsGroup: 0
privileged: true
{{- else if eq $access "userns" }}
runAsUser: 0
runAsGroup: 0
privileged: false
allowPrivilegeEscalation: false
# The kernel allows a sandbox to mount its own /proc only if the container sees a complete one.
procMount: Unmasked
# The default AppArmor profile of container runtimes forbids mounts.
appArmorProfile: {type: Unconfined}
{{ include "ringforge.seccompProfile" . }}
capabilities:
  drop: [ALL]
  add:
    - CHOWN # gives an action's user its directory, and outputs back to the node
    - DAC_OVERRIDE # reads and removes what an action has created, whatever its mode
    - FOWNER # gives an output the mode of a stored blob
    - KILL # ends an action, which runs as another user
    - SETGID # maps the action's group into its user namespace
    - SETUID # maps the action's user into its user namespace
    {{- with .Values.capabilities }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
{{- else }}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
privileged: false
allowPrivilegeEscalation: false
{{ include "ringforge.seccompProfile" . }}
capabilities:
  drop: [ALL]
{{- end }}
{{- end -}}

{{- /* For the containers that are no node and need no volume of one. */ -}}
{{- define "ringforge.clientSecurityContext" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities: {drop: [ALL]}
seccompProfile: {type: RuntimeDefault}
{{- end -}}
