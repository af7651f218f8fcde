# The configuration file of each group.
{{- define "ringforge.configMap" }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "ringforge.groupName" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
data:
  config.yaml: |
    {{- include "ringforge.config" . | nindent 4 }}
  {{- if (.Values.team).enabled }}
  # A node with a new volume gets the tokens from these.
  storage-nodes: |
    {{- range until (int (.Root | default .).Values.replicas) }}
    {{ include "ringforge.fullname" $ }}-{{ . }}.{{ include "ringforge.nodes" $ }}.{{ $.Release.Namespace }}.svc:{{ $.Values.port }}
    {{- end }}
  {{- end }}
{{- end }}
{{- /* The settings that a running node can't change. */}}
{{- define "ringforge.startupConfig" }}
{{- $config := include "ringforge.config" . | fromYaml }}
{{- $isClustered := or (include "ringforge.clusterSecret" .) $config.cluster.listen }}
{{- range .Files.Lines "files/live-settings.txt" | compact }}
{{- if or $isClustered (ne . "cluster.pools") }}
{{- $_ := unset (get $config (splitList "." . | first)) (splitList "." . | last) }}
{{- end }}
{{- end }}
{{- toYaml $config }}
{{- end }}
{{- include "ringforge.eachGroup" (list . "ringforge.configMap") }}
