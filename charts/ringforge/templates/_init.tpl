{{- /* The init containers that give a node its zone and its team's files, with their volumes. */ -}}

{{- define "ringforge.readsZone" -}}
{{- if and (.Values.zones).enabled (not .Values.config.cluster.zone) }}yes{{ end -}}
{{- end -}}

{{- define "ringforge.zoneLabel" -}}
{{- (.Values.zones).label | default "topology.kubernetes.io/zone" -}}
{{- end -}}

{{- define "ringforge.initContainer" -}}
image: {{ include "ringforge.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
command: [ringforge, kubernetes]
terminationMessagePolicy: FallbackToLogsOnError
resources:
  {{- if or (include "ringforge.hasOwnCpus" .) (include "ringforge.guaranteedCpus" .) }}
  # Equal, so that the pod is Guaranteed.
  requests: {cpu: 100m, memory: 128Mi}
  {{- else }}
  requests: {cpu: 10m, memory: 32Mi}
  {{- end }}
  limits: {cpu: 100m, memory: 128Mi}
securityContext:
  {{- include "ringforge.securityContext" . | nindent 2 }}
{{- end -}}

{{- define "ringforge.initContainers" -}}
{{- if include "ringforge.readsZone" . }}
- name: ringforge-zone
  {{- include "ringforge.initContainer" . | nindent 2 }}
  args:
    - zone
    - --machine=$(MACHINE)
    - --label={{ include "ringforge.zoneLabel" . }}
    - --output=/run/ringforge/zone
    {{- if not .Group }}
    - --required
    {{- end }}
  env:
    - {name: MACHINE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
  volumeMounts:
    - {name: scratch, mountPath: /run/ringforge}
    - {name: ringforge-account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
{{- end }}
{{- if (.Values.team).enabled }}
- name: ringforge-team
  {{- include "ringforge.initContainer" . | nindent 2 }}
  args:
    - team
    - --directory={{ .Values.storage.directory }}/team
    - --secret=/etc/ringforge-team
    - --storage-nodes=/etc/ringforge/storage-nodes
    {{- with .Values.config.auth.tokens }}
    - --tokens={{ . }}
    {{- end }}
    {{- if not (or .Group (include "ringforge.hasOwnCertificate" .)) }}
    {{- include "ringforge.hostArguments" . | trim | nindent 4 }}
    {{- end }}
  volumeMounts:
    - {name: config, mountPath: /etc/ringforge, readOnly: true}
    - {name: data, mountPath: {{ .Values.storage.directory }}}
    - {name: ringforge-team, mountPath: /etc/ringforge-team, readOnly: true}
{{- end }}
{{- with .Values.initContainers }}
{{ toYaml . }}
{{- end }}
{{- end -}}

{{- define "ringforge.initVolumes" -}}
{{- if include "ringforge.readsZone" . }}
- name: ringforge-account
  projected:
    sources:
      - serviceAccountToken: {path: token, expirationSeconds: 600}
      - configMap: {name: kube-root-ca.crt}
      - downwardAPI: {items: [{path: namespace, fieldRef: {fieldPath: metadata.namespace}}]}
{{- end }}
{{- if (.Values.team).enabled }}
- name: ringforge-team
  secret:
    secretName: {{ include "ringforge.fullname" . }}-team
    {{- if include "ringforge.hasOwnCertificate" . }}
    items: [{{ if .Group }}{key: ca.pem, path: ca.pem}{{ else }}{key: token, path: token}{{ end }}]
    {{- else if .Group }}
    # Only storage nodes get the CA's key.
    items: [{key: ca.pem, path: ca.pem}, {key: node.pem, path: node.pem}, {key: node.key, path: node.key}]
    {{- end }}
{{- end }}
{{- end -}}
