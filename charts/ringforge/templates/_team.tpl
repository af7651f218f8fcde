{{- /* A release with `team`: its nodes are configured as `ringforge init` and `join` would do. */ -}}

{{- define "ringforge.hasOwnCertificate" -}}
{{- if or .Values.tlsSecret .Values.config.tls.certificate }}yes{{ end -}}
{{- end -}}

{{- /* The names in the nodes' certificate, as arguments. Invitations contain the first. */ -}}
{{- define "ringforge.hostArguments" -}}
{{- $service := printf "%s.%s.svc" (include "ringforge.fullname" .) .Release.Namespace -}}
{{- $hosts := concat (.Values.team.hosts | default list) (list $service (printf "%s.cluster.local" $service)) -}}
{{- range list "nodes" "executors" -}}
{{- $hosts = append $hosts (printf "*.%s-%s.%s.svc" (include "ringforge.fullname" $) . $.Release.Namespace) -}}
{{- end -}}
{{- range uniq $hosts }}
- {{ printf "--host=%s" . | quote }}
{{- end -}}
{{- end -}}

{{- /* Completes a node's configuration, given as (list CONTEXT CONFIG). */ -}}
{{- define "ringforge.applyTeam" -}}
{{- $root := index . 0 -}}
{{- $config := index . 1 -}}
{{- $directory := printf "%s/team" $root.Values.storage.directory -}}
{{- $files := list "node.pem" "node.key" "ca.pem" -}}
{{- $from := $directory -}}
{{- if include "ringforge.hasOwnCertificate" $root -}}
{{- $files = list "tls.crt" "tls.key" "ca.crt" -}}
{{- $from = "/etc/ringforge-tls" -}}
{{- end -}}
{{- $_ := set $config.tls "certificate" ($config.tls.certificate | default (printf "%s/%s" $from (index $files 0))) -}}
{{- $_ := set $config.tls "key" ($config.tls.key | default (printf "%s/%s" $from (index $files 1))) -}}
{{- $_ := set $config.cluster "ca" ($config.cluster.ca | default (printf "%s/%s" $from (index $files 2))) -}}
{{- /* `ringforge invite` takes the port from this file. */ -}}
{{- $_ := set $config.server "listen" (printf "%s:%v" $root.Values.listenAddress $root.Values.port) -}}
{{- if eq (toString $config.server.pages) "auto" }}{{ $_ := set $config.server "pages" true }}{{ end -}}
{{- /* Each role that the values do not define. Without any grant, the operator's own credentials
may do everything, and keep that. */ -}}
{{- $grants := $config.auth.grants | default list -}}
{{- if or $grants (not (or $config.auth.tokens $config.auth.htpasswd $config.auth.jwks $config.tls.client_ca)) -}}
{{- range $role, $permissions := dict "admin" "all" "ci" "read+write+execute" "developer" "read+write_cas+execute" "reader" "read" -}}
{{- if not (regexMatch (printf `(?m)^\s*role:%s\s` $role) (join "\n" $grants)) -}}
{{- $grants = append $grants (printf "role:%s * %s" $role $permissions) -}}
{{- end -}}
{{- end -}}
{{- $_ := set $config.auth "grants" $grants -}}
{{- end -}}
{{- $_ := set $config.auth "tokens" (printf "%s/tokens" $directory) -}}
{{- end -}}
