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
{{- end }}
{{- include "ringforge.eachGroup" (list . "ringforge.configMap") }}
