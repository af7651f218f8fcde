{{- /* A Job that creates the missing Secrets, and restarts outdated executors in batches. It is no
hook, because Helm and Argo CD run those only after the pods are ready. */ -}}
{{- $name := printf "%s-deploy" (include "ringforge.fullname" .) }}
{{- $secrets := list }}
{{- if and (include "ringforge.clusterSecret" .) (not .Values.clusterSecret) }}
{{- $secrets = append $secrets (printf "--cluster-secret=%s" (include "ringforge.clusterSecret" .)) }}
{{- end }}
{{- if (.Values.team).enabled }}
{{- $secrets = append $secrets (printf "--team-secret=%s-team" (include "ringforge.fullname" .)) }}
{{- $secrets = concat $secrets (include "ringforge.hostArguments" . | fromYamlArray) }}
{{- end }}
{{- $groups := list }}
{{- range $group, $values := .Values.executorGroups }}
{{- if not (has (dig "disruptionBudget" "maxUnavailable" "" ($values | default dict) | toString) (list "0" "0%" "1")) }}
{{- $groups = append $groups (printf "%s-%s" (include "ringforge.fullname" $) $group) }}
{{- end }}
{{- end }}

{{- define "ringforge.deployPod" }}
{{- $root := index . 0 }}
metadata:
  labels:
    {{- include "ringforge.labels" $root | nindent 4 }}
    app.kubernetes.io/component: deploy
    # A sidecar would keep the Job from ending.
    sidecar.istio.io/inject: "false"
  annotations:
    linkerd.io/inject: disabled
spec:
  restartPolicy: OnFailure
  serviceAccountName: {{ include "ringforge.fullname" $root }}-deploy
  enableServiceLinks: false
  {{- with include "ringforge.imagePullSecrets" $root }}
  {{- . | nindent 2 }}
  {{- end }}
  {{- with $root.Values.nodeSelector }}
  nodeSelector: {{ toJson . }}
  {{- end }}
  {{- with $root.Values.tolerations }}
  tolerations: {{ toJson . }}
  {{- end }}
  containers:
    - name: deploy
      image: {{ include "ringforge.image" $root | quote }}
      imagePullPolicy: {{ $root.Values.image.pullPolicy }}
      command: [ringforge, kubernetes, deploy]
      args: {{ index . 1 | toJson }}
      terminationMessagePolicy: FallbackToLogsOnError
      resources:
        requests: {cpu: 10m, memory: 64Mi}
        limits: {cpu: "1", memory: 512Mi}
      securityContext:
        {{- include "ringforge.clientSecurityContext" $root | nindent 8 }}
{{- end }}

{{- if or $secrets $groups }}
{{- $arguments := $secrets }}
{{- range $groups }}{{ $arguments = append $arguments (printf "--restart=%s" .) }}{{ end }}
{{- $pod := include "ringforge.deployPod" (list . $arguments) | trim }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
rules:
  {{- if $secrets }}
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  {{- end }}
  {{- with $groups }}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: {{ toJson . }}, verbs: [get]}
  - {apiGroups: [""], resources: [pods], verbs: [list]}
  - {apiGroups: [""], resources: [pods/eviction], verbs: [create]}
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects:
  - {kind: ServiceAccount, name: {{ $name }}, namespace: {{ .Release.Namespace | quote }}}
---
apiVersion: batch/v1
kind: Job
metadata:
  # A Job runs once and can't be changed, so each change of the pods gives a new one.
  name: {{ trunc 52 $name | trimSuffix "-" }}-{{ print $pod (include "ringforge.eachGroup" (list . "ringforge.statefulSet")) | sha256sum | trunc 10 }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
spec:
  backoffLimit: 20
  template:
    {{- $pod | nindent 4 }}
{{- end }}
