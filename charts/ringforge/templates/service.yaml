# The service for clients, and a headless one with the addresses of the same nodes: nodes use it for
# discovery, and clients can use it for client-side load balancing. Neither includes executor groups.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "ringforge.fullname" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
    app.kubernetes.io/component: clients
  {{- with .Values.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  {{- with .Values.service.loadBalancerClass }}
  loadBalancerClass: {{ . }}
  {{- end }}
  {{- with .Values.service.externalTrafficPolicy }}
  externalTrafficPolicy: {{ . }}
  {{- end }}
  selector:
    {{- include "ringforge.selector" . | nindent 4 }}
  ports:
    - name: grpc
      port: {{ .Values.port }}
      targetPort: grpc
      appProtocol: {{ include "ringforge.appProtocol" . }}
    {{- with .Values.config.http.listen }}
    - name: http
      port: {{ regexFind "[0-9]+$" . }}
      targetPort: http
    {{- end }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ include "ringforge.nodes" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  # Nodes find each other before they are ready, since a node may wait for the others.
  publishNotReadyAddresses: true
  selector:
    {{- include "ringforge.selector" . | nindent 4 }}
  ports:
    - name: grpc
      port: {{ .Values.port }}
      targetPort: grpc
      appProtocol: {{ include "ringforge.appProtocol" . }}
    {{- if .Values.metrics.enabled }}
    - name: metrics
      port: {{ .Values.metrics.port }}
      targetPort: metrics
    {{- end }}
    {{- if include "ringforge.clusterSecret" . }}
    - name: gossip
      port: {{ .Values.gossipPort }}
      targetPort: gossip
    - name: gossip-udp
      port: {{ .Values.gossipPort }}
      targetPort: gossip-udp
      protocol: UDP
    {{- end }}
{{- if .Values.executorGroups }}
---
# Gives executors the DNS names that their certificate lists, and lets Prometheus find them.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "ringforge.fullname" . }}-executors
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  # Peers must reach an executor that is joining or draining.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: {{ .Chart.Name }}
    app.kubernetes.io/instance: {{ .Release.Name }}
    app.kubernetes.io/component: executor
  ports:
    - name: grpc
      port: {{ .Values.port }}
      targetPort: grpc
      appProtocol: {{ include "ringforge.appProtocol" . }}
    {{- if .Values.metrics.enabled }}
    - name: metrics
      port: {{ .Values.metrics.port }}
      targetPort: metrics
    {{- end }}
{{- end }}
