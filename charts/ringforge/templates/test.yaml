# `helm test NAME`: a pod that runs `ringforge doctor` against the nodes.
{{- $tls := (include "ringforge.config" . | fromYaml).tls }}
{{- $team := ternary (printf "%s-team" (include "ringforge.fullname" .)) "" ((.Values.team).enabled | default false) }}
{{- $tokenSecret := .Values.test.tokenSecret | default $team }}
{{- $hasTeamCa := and $team (not (include "ringforge.hasOwnCertificate" .)) }}
{{- /* The pod trusts client_ca or ca.crt of the nodes' secret, or else their certificate's chain. */}}
{{- $authority := "/etc/ringforge-tls/ca.crt" }}
{{- if .Values.tlsSecret }}
{{- $secret := lookup "v1" "Secret" .Release.Namespace .Values.tlsSecret }}
{{- if hasPrefix "/etc/ringforge-tls/" $tls.client_ca }}
{{- $authority = $tls.client_ca }}
{{- else if and $secret (not (dig "data" "ca.crt" "" $secret)) }}
{{- $authority = $tls.certificate }}
{{- end }}
{{- end }}
{{- $service := printf "%s.%s.svc:%v" (include "ringforge.fullname" .) .Release.Namespace .Values.port }}
apiVersion: v1
kind: Pod
metadata:
  name: {{ include "ringforge.fullname" . }}-test
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
    app.kubernetes.io/component: test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  automountServiceAccountToken: false
  enableServiceLinks: false
  {{- with include "ringforge.imagePullSecrets" . }}
  {{- . | nindent 2 }}
  {{- end }}
  securityContext:
    fsGroup: 65532
  containers:
    - name: doctor
      image: {{ include "ringforge.image" . | quote }}
      imagePullPolicy: {{ .Values.image.pullPolicy }}
      command: [ringforge]
      args:
        - doctor
        - --node={{ include "ringforge.scheme" . }}://{{ .Values.test.address | default $service }}
        {{- if $tokenSecret }}
        - --token-file=/etc/ringforge-test/token
        {{- end }}
        {{- if $hasTeamCa }}
        - --ca=/etc/ringforge-tls/ca.pem
        {{- end }}
        {{- if and .Values.tlsSecret $tls.certificate }}
        - --ca={{ $authority }}
        {{- if ne $tls.client_auth "none" }}
        # Assumes that one CA signed both client and node certificates.
        - --cert={{ $tls.certificate }}
        - --key={{ $tls.key }}
        {{- end }}
        {{- end }}
      resources:
        requests: {cpu: 100m, memory: 64Mi}
        limits: {cpu: "1", memory: 128Mi}
      securityContext:
        {{- include "ringforge.clientSecurityContext" . | nindent 8 }}
      {{- if or .Values.tlsSecret $tokenSecret }}
      volumeMounts:
        {{- if or .Values.tlsSecret $hasTeamCa }}
        - {name: tls, mountPath: /etc/ringforge-tls, readOnly: true}
        {{- end }}
        {{- if $tokenSecret }}
        - {name: token, mountPath: /etc/ringforge-test, readOnly: true}
        {{- end }}
  volumes:
    {{- if $hasTeamCa }}
    - name: tls
      secret: {secretName: {{ $team }}, items: [{key: ca.pem, path: ca.pem}]}
    {{- else if .Values.tlsSecret }}
    - name: tls
      secret: {secretName: {{ .Values.tlsSecret }}, defaultMode: 0440}
    {{- end }}
    {{- with $tokenSecret }}
    - name: token
      secret: {secretName: {{ . }}, items: [{key: token, path: token}], defaultMode: 0440}
    {{- end }}
  {{- end }}
