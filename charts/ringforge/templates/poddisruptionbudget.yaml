# Limits how many pods of each group a drain of machines, or an upgrade, may stop at once.
{{- define "ringforge.disruptionBudget" }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "ringforge.groupName" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
spec:
  maxUnavailable: {{ .Values.disruptionBudget.maxUnavailable }}
  {{- if .Group }}
  # An executor that is not ready runs no action.
  unhealthyPodEvictionPolicy: AlwaysAllow
  {{- end }}
  selector:
    matchLabels:
      {{- include "ringforge.selector" . | nindent 6 }}
{{- end }}
{{- include "ringforge.eachGroup" (list . "ringforge.disruptionBudget") }}
