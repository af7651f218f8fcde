# The node's configuration file.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "ringforge.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
data:
  config.yaml: |
    {{- include "ringforge.config" . | nindent 4 }}
