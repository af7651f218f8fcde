{{- /* What a group's values allow its pods, for the notes. Helm prints those before any pod runs. */ -}}
{{- define "ringforge.expectations" }}
{{- $access := include "ringforge.access" . }}

  {{ include "ringforge.groupName" . }}
{{- if eq .Values.config.server.io_backend "epoll" }}
    I/O: epoll, as config.server.io_backend says. It takes more CPU time for each request.
{{- else if or (eq $access "privileged") (include "ringforge.localhostProfile" .) }}
    I/O: io_uring, unless the machine forbids it.
{{- else }}
    I/O: epoll with containerd 2, which takes more CPU time for each request.
      seccomp.install: true allows io_uring.
{{- end }}
{{- if .Values.config.execution.enabled }}
{{- if and (eq $access "privileged") .Values.config.execution.input_overlay }}
    Staging: an overlay, if the volume is on ext4, XFS or btrfs.
{{- else }}
    Staging: copies, so each busy slot has its own inputs, on disk and in memory.
      access: privileged with config.execution.input_overlay allows an overlay.
{{- end }}
{{- end }}
{{- with include "ringforge.guaranteedCpus" . }}
    CPUs: {{ . }} exclusive, if the kubelet has cpuManagerPolicy: static.
{{- else }}
    CPUs: shared, so other pods can delay requests.
      resources: {cpu: N, memory: SIZE} asks for exclusive ones.
{{- end }}
{{- end }}
