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
    {{- include "ringforge.jobLabels" (list $root "deploy") | nindent 4 }}
  annotations:
    linkerd.io/inject: disabled
spec:
  restartPolicy: OnFailure
  serviceAccountName: {{ include "ringforge.fullname" $root }}-deploy
  {{- include "ringforge.jobPod" $root | nindent 2 }}
  containers:
    - name: deploy
      command: [ringforge, kubernetes, deploy]
      args: {{ index . 1 | toJson }}
      {{- include "ringforge.jobContainer" $root | nindent 6 }}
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
