# Restricts who may connect to the nodes. Nodes always reach each other, and may connect anywhere.
{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "ringforge.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
spec:
  podSelector:
    {{- include "ringforge.allNodes" . | nindent 4 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            {{- include "ringforge.allNodes" . | nindent 12 }}
      ports:
        - {port: grpc}
        {{- if include "ringforge.clusterSecret" . }}
        - {port: {{ .Values.gossipPort }}, protocol: TCP}
        - {port: {{ .Values.gossipPort }}, protocol: UDP}
        {{- end }}
    # `helm test`.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/instance: {{ .Release.Name }}
              app.kubernetes.io/component: test
      ports:
        - {port: grpc}
    {{- with .Values.networkPolicy.clients }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - {port: grpc}
        {{- if $.Values.config.http.listen }}
        - {port: http}
        {{- end }}
    {{- end }}
    {{- if .Values.metrics.enabled }}
    {{- with .Values.networkPolicy.metrics }}
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - {port: metrics}
    {{- end }}
    {{- end }}
{{- end }}
