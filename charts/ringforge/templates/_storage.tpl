{{- /* Keeps a node within its volume. A local volume, an emptyDir or a hostPath is a directory on a
larger disk, and the node would otherwise fill that disk. */ -}}

{{- /* The size of new claims. Kubernetes does not allow changing it in a StatefulSet. */ -}}
{{- define "ringforge.claimSize" -}}
{{- $installed := include "ringforge.installed" . | fromYaml -}}
{{- $size := "20Gi" -}}
{{- range dig "spec" "volumeClaimTemplates" list $installed -}}
{{- $size = .spec.resources.requests.storage -}}
{{- end -}}
{{- .Values.storage.size | default $size -}}
{{- end -}}

{{- /* Converts a Kubernetes quantity (1.5Ti, 500G, 1e12) or a ringforge size (20GiB) to whole MiB. */ -}}
{{- define "ringforge.mebibytes" -}}
{{- $text := toString . | nospace | lower | trimSuffix "b" -}}
{{- $number := regexFind "^[0-9.]+(e[+]?[0-9]+)?" $text -}}
{{- $units := dict "k" 1e3 "m" 1e6 "g" 1e9 "t" 1e12 "p" 1e15 "e" 1e18 "ki" 0x1p10 "mi" 0x1p20 "gi" 0x1p30 "ti" 0x1p40 "pi" 0x1p50 "ei" 0x1p60 -}}
{{- divf (mulf (float64 $number) (get $units (trimPrefix $number $text) | default 1)) 0x1p20 | floor | int64 -}}
{{- end -}}

{{- /* The size of a node's volume in MiB; empty if it is unknown. An installed claim counts with its
current size, since it may have been expanded. All nodes share one configuration, so the smallest
claim decides. */ -}}
{{- define "ringforge.volumeMebibytes" -}}
{{- $storage := .Values.storage -}}
{{- $sizes := list -}}
{{- if eq $storage.kind "emptyDir" -}}
{{- $sizes = list ($storage.size | default "20Gi") -}}
{{- else if eq $storage.kind "hostPath" -}}
{{- $sizes = list $storage.size -}}
{{- else if $storage.existingClaim -}}
{{- $claim := lookup "v1" "PersistentVolumeClaim" .Release.Namespace $storage.existingClaim -}}
{{- $sizes = list ($storage.size | default (dig "spec" "resources" "requests" "storage" "" $claim)) -}}
{{- else -}}
{{- $new := include "ringforge.claimSize" . -}}
{{- range until (ternary .Values.autoscaling.maxReplicas .Values.replicas .Values.autoscaling.enabled | int) -}}
{{- $claim := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (printf "data-%s-%d" (include "ringforge.groupName" $) .) -}}
{{- $sizes = append $sizes (dig "spec" "resources" "requests" "storage" $new $claim) -}}
{{- end -}}
{{- end -}}
{{- $smallest := 0 -}}
{{- range compact $sizes -}}
{{- $size := include "ringforge.mebibytes" . | int64 -}}
{{- $smallest = min $size ($smallest | default $size) -}}
{{- end -}}
{{- with $smallest }}{{ . }}{{ end -}}
{{- end -}}

{{- /* The node's config.yaml: the values in `config`, with limits for the volume in place of those
defaults that assume a whole disk, the further disks, the pools of all groups, and the team's files.
README.md has the shares. */ -}}
{{- define "ringforge.config" -}}
{{- $config := deepCopy .Values.config -}}
{{- $volume := include "ringforge.volumeMebibytes" . | int64 -}}
{{- if and $volume (not $config.store.bytes_max) -}}
{{- $store := div (mul $volume 9) 10 -}}
{{- /* Kubernetes evicts a pod whose emptyDir exceeds its limit even for a moment. */ -}}
{{- if or $config.execution.enabled (eq .Values.storage.kind "emptyDir") -}}
{{- $store = div (mul $volume 4) 5 -}}
{{- end -}}
{{- if $config.execution.enabled -}}
{{- if not $config.sandbox.disk_bytes_max -}}
{{- $_ := set $config.sandbox "disk_bytes_max" (printf "%dMiB" (max 1 (div $volume 5))) -}}
{{- end -}}
{{- if $config.sandbox.image_registries -}}
{{- if eq (toString $config.sandbox.image_bytes_max) "20GiB" -}}
{{- $_ := set $config.sandbox "image_bytes_max" (printf "%dMiB" (min 20480 (div $volume 4))) -}}
{{- end -}}
{{- $store = sub $store (include "ringforge.mebibytes" $config.sandbox.image_bytes_max) -}}
{{- end -}}
{{- end -}}
{{- if lt $store 8 -}}
{{- fail (printf "a volume of %dMi leaves no space for blobs: raise storage.size, lower config.sandbox.image_bytes_max, or set config.store.bytes_max" $volume) -}}
{{- end -}}
{{- $_ := set $config.store "bytes_max" (printf "%dMiB" $store) -}}
{{- if and (lt $store 512) (eq (toString $config.store.segment_bytes) "64MiB") -}}
{{- $_ := set $config.store "segment_bytes" (printf "%dMiB" (div $store 8)) -}}
{{- end -}}
{{- if and (lt $volume 20480) (eq (toString $config.store.free_bytes_min) "1GiB") -}}
{{- $_ := set $config.store "free_bytes_min" (printf "%dMiB" (div $volume 20)) -}}
{{- end -}}
{{- end -}}
{{- range .Values.storage.disks -}}
{{- $disk := printf "%s-%s%s" $.Values.storage.directory .name (.drain | default false | ternary "=drain" "") -}}
{{- $_ := set $config.store "disks" (append ($config.store.disks | default list) $disk) -}}
{{- end -}}
{{- range $name, $group := .Values.executorGroups -}}
{{- $pool := dig "pool" "" ($group | default dict) | default $name -}}
{{- $_ := set $config.cluster "pools" (append ($config.cluster.pools | default list) $pool | uniq) -}}
{{- end -}}
{{- if (.Values.team).enabled }}{{ include "ringforge.applyTeam" (list . $config) }}{{ end -}}
{{- toYaml $config -}}
{{- end -}}
