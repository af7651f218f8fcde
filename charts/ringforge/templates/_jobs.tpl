{{- /* What the pods of the chart's Jobs have in common. */ -}}

{{- /* Given as (list ROOT COMPONENT). */ -}}
{{- define "ringforge.jobLabels" -}}
{{ include "ringforge.labels" (index . 0) }}
app.kubernetes.io/component: {{ index . 1 }}
# A sidecar would keep the Job from ending.
sidecar.istio.io/inject: "false"
{{- end -}}

{{- define "ringforge.jobPod" -}}
enableServiceLinks: false
{{- with include "ringforge.imagePullSecrets" . }}
{{ . }}
{{- end }}
{{- with .Values.nodeSelector }}
nodeSelector: {{ toJson . }}
{{- end }}
{{- with .Values.tolerations }}
tolerations: {{ toJson . }}
{{- end }}
{{- end -}}

{{- define "ringforge.jobContainer" -}}
image: {{ include "ringforge.image" . | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
resources:
  requests: {cpu: 10m, memory: 64Mi}
  limits: {cpu: "1", memory: 512Mi}
securityContext:
  {{- include "ringforge.clientSecurityContext" . | nindent 2 }}
{{- end -}}
