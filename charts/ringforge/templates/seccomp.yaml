# Installs the seccomp profile on the machines of each group: a DaemonSet copies it from a ConfigMap
# to the kubelet's directory. A node's pod starts once its machine has the profile.
{{- define "ringforge.seccompInstaller" }}
{{- if and .Values.seccomp.install (include "ringforge.localhostProfile" .) (ne (include "ringforge.access" .) "privileged") }}
{{- $name := printf "%s-seccomp" (include "ringforge.groupName" .) }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Values.seccomp.namespace | default .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
data:
  seccomp.json: |
    {{- .Files.Get "files/seccomp.json" | nindent 4 }}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ $name }}
  namespace: {{ .Values.seccomp.namespace | default .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/instance: {{ .Release.Name }}
      app.kubernetes.io/component: seccomp{{ with .Group }}-{{ . }}{{ end }}
  template:
    metadata:
      labels:
        {{- include "ringforge.labels" . | nindent 8 }}
        app.kubernetes.io/component: seccomp{{ with .Group }}-{{ . }}{{ end }}
      annotations:
        checksum/profile: {{ .Files.Get "files/seccomp.json" | sha256sum }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      terminationGracePeriodSeconds: 1
      containers:
        - name: install
          image: {{ .Values.seccomp.image }}
          command: [sh, -ec]
          args:
            - |
              to="/seccomp/$PROFILE"
              mkdir -p "${to%/*}"
              cp /profile/seccomp.json "$to.part{{ with .Group }}-{{ . }}{{ end }}"
              mv "$to.part{{ with .Group }}-{{ . }}{{ end }}" "$to"
              trap 'exit 0' TERM
              while :; do sleep 3600 & wait $!; done
          env:
            - {name: PROFILE, value: {{ include "ringforge.localhostProfile" . | quote }}}
          resources:
            requests: {cpu: 10m, memory: 16Mi}
            limits: {cpu: 10m, memory: 16Mi}
          securityContext:
            # Only root may write to the kubelet's directory.
            runAsUser: 0
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
            seccompProfile: {type: RuntimeDefault}
          volumeMounts:
            - {name: profile, mountPath: /profile, readOnly: true}
            - {name: seccomp, mountPath: /seccomp}
      volumes:
        - name: profile
          configMap: {name: {{ $name }}}
        - name: seccomp
          hostPath: {path: /var/lib/kubelet/seccomp, type: DirectoryOrCreate}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- end }}
{{- include "ringforge.eachGroup" (list . "ringforge.seccompInstaller") }}
