{{- /* Groups of nodes. The top-level values describe the storage group, and each entry of
executorGroups an executor group. Templates see an executor group as a context like the root's, with
the group's effective values in .Values, its name in .Group, and the root in .Root. */ -}}

{{- /* Renders a template, given as (list ROOT NAME), for the storage group and each executor group. */ -}}
{{- define "ringforge.eachGroup" -}}
{{- $root := index . 0 -}}
{{- $template := index . 1 -}}
{{- include $template $root -}}
{{- range $name, $group := $root.Values.executorGroups -}}
{{- $context := dict "Root" $root "Group" $name "Values" (deepCopy $root.Values) "Release" $root.Release "Chart" $root.Chart "Capabilities" $root.Capabilities "Files" $root.Files -}}
{{- include "ringforge.applyGroup" (list $context.Values $name ($group | default dict)) -}}
{{- with include $template $context }}
---
{{- . }}
{{- end -}}
{{- end -}}
{{- end -}}

{{- /* Turns a copy of the top-level values into those of a group, given as (list VALUES NAME GROUP). */ -}}
{{- define "ringforge.applyGroup" -}}
{{- $values := index . 0 -}}
{{- $name := index . 1 -}}
{{- $group := index . 2 -}}
{{- $config := $values.config -}}
{{- range list "server.grace" "execution.enabled" "execution.pool_only" "cluster.role" -}}
{{- if hasKey (dig "config" (splitList "." . | first) dict $group) (splitList "." . | last) -}}
{{- fail (printf "executorGroups.%s.config.%s is set by the chart: remove it, and see graceSeconds and poolOnly" $name .) -}}
{{- end -}}
{{- end -}}

{{- /* An executor does not inherit the number, disks and pools of the storage nodes. */ -}}
{{- $_ := set $values "replicas" 1 -}}
{{- $_ := set $values "disruptionBudget" (dict "maxUnavailable" "33%") -}}
{{- $_ := set $values "autoscaling" (dict "enabled" false "minReplicas" 1 "maxReplicas" 8 "keda" ($values.autoscaling.keda | default dict)) -}}
{{- $_ := set $values "storage" (merge (dict "kind" "emptyDir" "path" (printf "%s-%s" $values.storage.path $name)) (pick $values.storage "directory" "retention")) -}}
{{- $_ := set $values "access" (ternary "auto" $values.access (eq $values.access "cache")) -}}
{{- $_ := set $config.store "bytes_max" 0 -}}
{{- $platform := list -}}
{{- range $config.execution.platform -}}
{{- if not (hasPrefix "pool=" (lower .)) }}{{ $platform = append $platform . }}{{ end -}}
{{- end -}}
{{- $_ := set $config.execution "platform" $platform -}}

{{- range $key, $value := omit $group "config" "pool" "poolOnly" "graceSeconds" -}}
{{- if has $key (list "autoscaling" "disruptionBudget" "image" "seccomp" "storage") -}}
{{- range $inner, $setting := $value }}{{ $_ := set (get $values $key) $inner $setting }}{{ end -}}
{{- else -}}
{{- $_ := set $values $key $value -}}
{{- end -}}
{{- end -}}
{{- range $section, $settings := $group.config -}}
{{- range $key, $setting := $settings }}{{ $_ := set (get $config $section) $key $setting }}{{ end -}}
{{- end -}}

{{- $pool := $group.pool | default $name -}}
{{- if or (ne $pool "default") $group.poolOnly -}}
{{- $_ := set $config.execution "platform" (prepend $config.execution.platform (printf "pool=%s" $pool) | uniq) -}}
{{- end -}}
{{- $_ := set $values "pool" $pool -}}
{{- $_ := set $config.execution "pool_only" ($group.poolOnly | default false) -}}
{{- $_ := set $config.execution "enabled" true -}}
{{- $_ := set $config.cluster "role" "executor" -}}
{{- $grace := dig "graceSeconds" 600 $group | int -}}
{{- $_ := set $config.server "grace" (printf "%ds" $grace) -}}
{{- $_ := set $values "terminationGracePeriodSeconds" (add $grace 30) -}}
{{- /* No service routes clients to an executor. */ -}}
{{- $_ := set $values "drainDelaySeconds" 0 -}}
{{- end -}}

{{- /* The name of a group's StatefulSet, ConfigMap and autoscaler. */ -}}
{{- define "ringforge.groupName" -}}
{{- include "ringforge.fullname" . }}{{ with .Group }}-{{ . }}{{ end -}}
{{- end -}}

{{- /* The headless service that gives the pods of a group their DNS names. */ -}}
{{- define "ringforge.groupService" -}}
{{- include "ringforge.fullname" . }}-{{ if .Group }}executors{{ else }}nodes{{ end -}}
{{- end -}}

{{- /* The labels that tell the pods of a group from the other pods of the release. */ -}}
{{- define "ringforge.groupLabels" -}}
{{- if .Group -}}
app.kubernetes.io/component: executor
ringforge/group: {{ .Group | quote }}
{{- else -}}
app.kubernetes.io/component: node
{{- end -}}
{{- end -}}

{{- /* A label selector for the pods of all groups. */ -}}
{{- define "ringforge.allNodes" -}}
matchLabels:
{{- if .Values.executorGroups }}
  app.kubernetes.io/name: {{ .Chart.Name }}
  app.kubernetes.io/instance: {{ .Release.Name }}
matchExpressions:
  - {key: app.kubernetes.io/component, operator: In, values: [node, executor]}
{{- else }}
  {{- include "ringforge.selector" . | nindent 2 }}
{{- end -}}
{{- end -}}

{{- /* The pool whose demand scales a group. For the top-level group it is the first pool in
config.execution.platform. */ -}}
{{- define "ringforge.pool" -}}
{{- $pool := .Values.pool -}}
{{- range .Values.config.execution.platform -}}
{{- if and (not $pool) (hasPrefix "pool=" (lower .)) }}{{ $pool = substr 5 (len .) . }}{{ end -}}
{{- end -}}
{{- $pool | default "default" -}}
{{- end -}}

{{- /* How many running or queued actions call for one node. With automatic slots, a node reserves up
to half of its CPUs for itself. An estimate above its real slots would shrink a fully busy group. */ -}}
{{- define "ringforge.actionsPerNode" -}}
{{- $resources := include "ringforge.resources" . | fromYaml -}}
{{- $cpus := dig "limits" "cpu" (dig "requests" "cpu" 1 $resources) $resources | toString -}}
{{- $cpus = divf (trimSuffix "m" $cpus) (ternary 1000 1 (hasSuffix "m" $cpus)) -}}
{{- int .Values.autoscaling.actionsPerNode | default (int .Values.config.execution.slots) | default (max 1 (div (int $cpus) 2)) -}}
{{- end -}}
