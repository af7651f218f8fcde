{{- /* Checks the live settings before an upgrade changes anything. No pod restarts for them, so
a wrong one would pass, and then keep every new pod from starting. */ -}}
{{- define "ringforge.checkedConfig" }}
{{ include "ringforge.groupName" . }}.yaml: {{ pick (include "ringforge.config" . | fromYaml) "auth" "cluster" "log" "server" "store" | toYaml | quote }}
{{- end }}
{{- $files := include "ringforge.eachGroup" (list . "ringforge.checkedConfig") | replace "\n---" "" | fromYaml }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "ringforge.fullname" . | trunc 46 | trimSuffix "-" }}-check-{{ print $files .Chart.Version (pick .Values "image" "imagePullSecrets" "nodeSelector" "tolerations") | sha256sum | trunc 10 }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels:
        {{- include "ringforge.jobLabels" (list . "check") | nindent 8 }}
      annotations:
        linkerd.io/inject: disabled
        {{- range $index, $name := keys $files | sortAlpha }}
        ringforge/config-{{ $index }}: {{ get $files $name | quote }}
        {{- end }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      {{- include "ringforge.jobPod" . | nindent 6 }}
      containers:
        - name: check
          command: [ringforge, kubernetes, check]
          args:
            {{- range keys $files | sortAlpha }}
            - /config/{{ . }}
            {{- end }}
          {{- include "ringforge.jobContainer" . | nindent 10 }}
          volumeMounts: [{name: config, mountPath: /config, readOnly: true}]
      volumes:
        - name: config
          downwardAPI:
            items:
              {{- range $index, $name := keys $files | sortAlpha }}
              - {path: {{ $name }}, fieldRef: {fieldPath: "metadata.annotations['ringforge/config-{{ $index }}']"}}
              {{- end }}
