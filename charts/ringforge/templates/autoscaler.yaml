# Scales each group that asks for it by the running and queued actions of its pool.
{{- define "ringforge.scaleDown" -}}
scaleDown:
  {{- if .Group }}
  stabilizationWindowSeconds: {{ dig "scaleDownSeconds" 600 .Values.autoscaling | int }}
  policies:
    - {type: Percent, value: 50, periodSeconds: 15}
  {{- else }}
  # Removing a node loses a warm cache, so remove one at a time.
  stabilizationWindowSeconds: {{ dig "scaleDownSeconds" 600 .Values.autoscaling | int }}
  policies:
    - {type: Pods, value: 1, periodSeconds: 120}
  {{- end }}
{{- end }}

{{- define "ringforge.autoscaler" }}
{{- $autoscaling := .Values.autoscaling }}
{{- $keda := $autoscaling.keda | default dict }}
{{- if $autoscaling.enabled }}
apiVersion: {{ if $keda.prometheus }}keda.sh/v1alpha1{{ else }}autoscaling/v2{{ end }}
kind: {{ if $keda.prometheus }}ScaledObject{{ else }}HorizontalPodAutoscaler{{ end }}
metadata:
  name: {{ include "ringforge.groupName" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
spec:
  scaleTargetRef:
    apiVersion: apps/v1
    kind: StatefulSet
    name: {{ include "ringforge.groupName" . }}
  {{- if $keda.prometheus }}
  minReplicaCount: {{ $autoscaling.minReplicas }}
  maxReplicaCount: {{ $autoscaling.maxReplicas }}
  pollingInterval: 10
  cooldownPeriod: {{ dig "scaleDownSeconds" 600 $autoscaling | int }}
  triggers:
    - type: prometheus
      metricType: AverageValue
      metadata:
        serverAddress: {{ $keda.prometheus | quote }}
        # Every node reports the demand of the whole cluster.
        query: 'max(ringforge_pool_demand{namespace="{{ .Release.Namespace }}",service="{{ include "ringforge.nodes" . }}",pool="{{ include "ringforge.pool" . }}"})'
        threshold: {{ include "ringforge.actionsPerNode" . | quote }}
        # A missing series must not count as an idle pool.
        ignoreNullValues: "false"
        {{- with $keda.metadata }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with $keda.authenticationRef }}
      authenticationRef:
        {{- toYaml . | nindent 8 }}
      {{- end }}
  advanced:
    horizontalPodAutoscalerConfig:
      behavior:
        {{- include "ringforge.scaleDown" . | nindent 8 }}
  {{- else }}
  minReplicas: {{ $autoscaling.minReplicas }}
  maxReplicas: {{ $autoscaling.maxReplicas }}
  metrics:
    {{- if $autoscaling.metrics }}
    {{- toYaml $autoscaling.metrics | nindent 4 }}
    {{- else if or (include "ringforge.clusterSecret" .) .Values.config.cluster.listen }}
    # Every node reports the demand of the whole cluster, and the first one always exists.
    - type: Object
      object:
        describedObject: {apiVersion: v1, kind: Pod, name: {{ include "ringforge.fullname" . }}-0}
        metric:
          name: ringforge_pool_demand
          selector: {matchLabels: {pool: {{ include "ringforge.pool" . | quote }}}}
        target: {type: AverageValue, averageValue: {{ include "ringforge.actionsPerNode" . | quote }}}
    {{- else }}
    # Separate nodes know only their own actions. The metric that asks for more nodes decides.
    - type: Pods
      pods:
        metric: {name: ringforge_executions_running}
        target: {type: AverageValue, averageValue: {{ include "ringforge.actionsPerNode" . | quote }}}
    - type: Pods
      pods:
        metric: {name: ringforge_executions_queued}
        target: {type: AverageValue, averageValue: "4"}
    {{- end }}
  behavior:
    {{- include "ringforge.scaleDown" . | nindent 4 }}
  {{- end }}
{{- end }}
{{- end }}
{{- include "ringforge.eachGroup" (list . "ringforge.autoscaler") }}
