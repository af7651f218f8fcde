{{- /* Names and labels that several templates share. */ -}}

{{- define "ringforge.fullname" -}}
{{- if .Values.fullnameOverride -}}
{{- .Values.fullnameOverride -}}
{{- else if contains .Chart.Name .Release.Name -}}
{{- .Release.Name | trunc 45 | trimSuffix "-" -}}
{{- else -}}
{{- printf "%s-%s" .Release.Name .Chart.Name | trunc 45 | trimSuffix "-" -}}
{{- end -}}
{{- end -}}

{{- /* The headless service: it gives each node a name, NAME-0.NAME-nodes. */ -}}
{{- define "ringforge.nodes" -}}
{{- printf "%s-nodes" (include "ringforge.fullname" .) -}}
{{- end -}}

{{- /* The cluster secret; empty = no cluster. If the values name none, the chart's Job creates one,
except for TLS without `team`, where the certificate may not name the nodes. */ -}}
{{- define "ringforge.clusterSecret" -}}
{{- if .Values.clusterSecret -}}
{{- .Values.clusterSecret -}}
{{- else if or (.Values.team).enabled (and (include "ringforge.hasSeveralNodes" .) (not .Values.config.cluster.listen) (not .Values.config.tls.certificate)) -}}
{{- printf "%s-cluster" (include "ringforge.fullname" .) -}}
{{- end -}}
{{- end -}}

{{- define "ringforge.hasTls" -}}
{{- if or .Values.config.tls.certificate (.Values.team).enabled }}yes{{ end -}}
{{- end -}}

{{- define "ringforge.hasSeveralNodes" -}}
{{- if or (gt (int .Values.replicas) 1) .Values.autoscaling.enabled .Values.executorGroups }}yes{{ end -}}
{{- end -}}

{{- /* An image that is named by its digest needs no tag. */ -}}
{{- define "ringforge.image" -}}
{{- .Values.image.repository -}}
{{- if not (contains "@" .Values.image.repository) }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ end -}}
{{- end -}}

{{- define "ringforge.serviceAccountName" -}}
{{- .Values.serviceAccount.name | default (include "ringforge.fullname" .) -}}
{{- end -}}

{{- define "ringforge.selector" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{ include "ringforge.groupLabels" . }}
{{- end -}}

{{- define "ringforge.labels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version }}
{{- end -}}

{{- /* The scheme of the nodes' addresses. */ -}}
{{- define "ringforge.scheme" -}}
{{- if include "ringforge.hasTls" . }}grpcs{{ else }}grpc{{ end -}}
{{- end -}}

{{- /* `open` if no value configures authentication, so that every caller has full access. Exposing
such nodes outside the cluster requires an explicit openToAll. */ -}}
{{- define "ringforge.isOpen" -}}
{{- with .Values.config.auth -}}
{{- if and (ne (toString $.Values.openToAll) "false") (eq .mode "auto") (not (or ($.Values.team).enabled .grants .tokens .htpasswd .jwks)) (ne $.Values.config.tls.client_auth "verify") }}open{{ end -}}
{{- end -}}
{{- end -}}

{{- /* The value that exposes the nodes outside the cluster, if any. */ -}}
{{- define "ringforge.entrance" -}}
{{- if .Values.ingress.enabled -}}
ingress.enabled
{{- else if .Values.grpcRoute.enabled -}}
grpcRoute.enabled
{{- else if ne .Values.service.type "ClusterIP" -}}
service.type: {{ .Values.service.type }}
{{- end -}}
{{- end -}}

{{- /* The StatefulSet that an upgrade finds, as YAML. `helm template` finds none. */ -}}
{{- define "ringforge.installed" -}}
{{- lookup "apps/v1" "StatefulSet" .Release.Namespace (include "ringforge.groupName" .) | toYaml -}}
{{- end -}}

{{- /* `access` with `auto` resolved. An installed node that runs as root keeps its access, because a
non-root user could not modify its files. */ -}}
{{- define "ringforge.access" -}}
{{- $installed := include "ringforge.installed" . | fromYaml -}}
{{- if ne .Values.access "auto" -}}
{{- .Values.access -}}
{{- else if or .Values.config.execution.enabled (eq .Values.storage.kind "hostPath") -}}
privileged
{{- else if contains "privileged: true" (dig "spec" "template" "spec" "containers" list $installed | toYaml) -}}
privileged
{{- else -}}
cache
{{- end -}}
{{- end -}}

{{- /* The path of the nodes' seccomp profile with `auto` resolved; empty = the runtime's default. */ -}}
{{- define "ringforge.localhostProfile" -}}
{{- if ne (toString .Values.seccomp.localhostProfile) "auto" -}}
{{- .Values.seccomp.localhostProfile | default "" -}}
{{- else if or .Values.seccomp.install (eq (include "ringforge.access" .) "userns") -}}
ringforge/seccomp.json
{{- end -}}
{{- end -}}

{{- /* The Gateway API defines kubernetes.io/h2c for HTTP/2 without TLS. Traefik accepts only that
and https for a GRPCRoute. */ -}}
{{- define "ringforge.appProtocol" -}}
{{- .Values.service.appProtocol | default (ternary "kubernetes.io/h2c" "https" (empty (include "ringforge.hasTls" .))) -}}
{{- end -}}
