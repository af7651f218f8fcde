# The nodes of each group, one pod each.
{{- define "ringforge.statefulSet" }}
{{- include "ringforge.checkValues" . }}
{{- $access := include "ringforge.access" . }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "ringforge.groupName" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "ringforge.labels" . | nindent 4 }}
spec:
  {{- if not .Values.autoscaling.enabled }}
  replicas: {{ .Values.replicas }}
  {{- end }}
  serviceName: {{ include "ringforge.groupService" . }}
  # The nodes start at the same time: none depends on another.
  podManagementPolicy: Parallel
  {{- if and (eq .Values.storage.kind "claim") (not .Values.storage.existingClaim) }}
  persistentVolumeClaimRetentionPolicy:
    {{- toYaml .Values.storage.retention | nindent 4 }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "ringforge.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "ringforge.labels" . | nindent 8 }}
        {{- include "ringforge.groupLabels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        # Restarts the pods after a change of these. Nodes reload the others.
        checksum/config: {{ include "ringforge.startupConfig" . | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      serviceAccountName: {{ include "ringforge.serviceAccountName" . }}
      automountServiceAccountToken: false
      # Do not inject environment variables for the namespace's services.
      enableServiceLinks: false
      {{- if eq $access "userns" }}
      # Root in the pod is an unprivileged user of the machine.
      hostUsers: false
      {{- end }}
      {{- if eq $access "cache" }}
      securityContext:
        fsGroup: 65532
        # Otherwise each start changes the group of every file in the store.
        fsGroupChangePolicy: OnRootMismatch
      {{- end }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds }}
      {{- with include "ringforge.imagePullSecrets" . }}
      {{- . | nindent 6 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.runtimeClassName }}
      runtimeClassName: {{ . }}
      {{- end }}
      {{- with include "ringforge.initContainers" . | trim }}
      initContainers:
        {{- . | nindent 8 }}
      {{- end }}
      containers:
        - name: ringforge
          image: {{ include "ringforge.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [ringforge]
          args:
            - serve
            - --config=/etc/ringforge/config.yaml
            - --listen={{ .Values.listenAddress }}:{{ .Values.port }}
            - --data={{ .Values.storage.directory }}
            {{- if include "ringforge.isOpen" . }}
            - --auth=none
            {{- end }}
          {{- with include "ringforge.env" . | trim }}
          env:
            {{- . | nindent 12 }}
          {{- end }}
          {{- with .Values.envFrom }}
          envFrom:
            {{- toYaml . | nindent 12 }}
          {{- end }}
          ports:
            - name: grpc
              containerPort: {{ .Values.port }}
            {{- with .Values.config.http.listen }}
            - name: http
              containerPort: {{ regexFind "[0-9]+$" . }}
            {{- end }}
            {{- if .Values.metrics.enabled }}
            - name: metrics
              containerPort: {{ .Values.metrics.port }}
            {{- end }}
            {{- if include "ringforge.clusterSecret" . }}
            - name: gossip
              containerPort: {{ .Values.gossipPort }}
            - name: gossip-udp
              containerPort: {{ .Values.gossipPort }}
              protocol: UDP
            {{- end }}
          # Without the metrics port, a node answers only when it has read its store.
          startupProbe:
            {{- include "ringforge.probe" (list . "/healthz") | nindent 12 }}
            periodSeconds: 2
            failureThreshold: 600
          readinessProbe:
            {{- include "ringforge.probe" (list . "/readyz") | nindent 12 }}
            periodSeconds: 5
          livenessProbe:
            {{- include "ringforge.probe" (list . "/healthz") | nindent 12 }}
            periodSeconds: 20
            timeoutSeconds: 5
            failureThreshold: 6
          {{- if and (gt (int .Values.drainDelaySeconds) 0) (semverCompare ">=1.30.0-0" .Capabilities.KubeVersion.Version) }}
          lifecycle:
            preStop:
              sleep:
                seconds: {{ .Values.drainDelaySeconds }}
          {{- end }}
          resources:
            {{- include "ringforge.resources" . | nindent 12 }}
          securityContext:
            {{- include "ringforge.securityContext" . | nindent 12 }}
          volumeMounts:
            - name: config
              mountPath: /etc/ringforge
              readOnly: true
            {{- if .Values.tlsSecret }}
            - name: tls
              mountPath: /etc/ringforge-tls
              readOnly: true
            {{- end }}
            {{- if .Values.authSecret }}
            - name: auth
              mountPath: /etc/ringforge-auth
              readOnly: true
            {{- end }}
            - name: data
              mountPath: {{ .Values.storage.directory }}
            {{- range .Values.storage.disks }}
            - name: disk-{{ .name }}
              mountPath: {{ $.Values.storage.directory }}-{{ .name }}
            {{- end }}
            - name: scratch
              mountPath: /run/ringforge
            {{- with .Values.volumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
        {{- with .Values.sidecars }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ include "ringforge.groupName" . }}
        # The samples of a CPU profile while it is taken: the root file system is read-only.
        - name: scratch
          emptyDir:
            sizeLimit: 256Mi
        {{- with include "ringforge.initVolumes" . | trim }}
        {{- . | nindent 8 }}
        {{- end }}
        {{- with .Values.tlsSecret }}
        - name: tls
          secret:
            secretName: {{ . }}
            # A node that is not root reads the files as a member of fsGroup.
            defaultMode: {{ if eq $access "cache" }}0440{{ else }}0400{{ end }}
        {{- end }}
        {{- if eq .Values.storage.kind "hostPath" }}
        - name: data
          hostPath:
            path: {{ .Values.storage.path }}
            type: DirectoryOrCreate
        {{- range .Values.storage.disks }}
        - name: disk-{{ .name }}
          hostPath:
            path: {{ .path }}
            type: DirectoryOrCreate
        {{- end }}
        {{- else if eq .Values.storage.kind "emptyDir" }}
        - name: data
          emptyDir:
            sizeLimit: {{ .Values.storage.size | default "20Gi" }}
        {{- else if .Values.storage.existingClaim }}
        - name: data
          persistentVolumeClaim:
            claimName: {{ .Values.storage.existingClaim }}
        {{- end }}
        {{- with .Values.volumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
        {{- with .Values.authSecret }}
        - name: auth
          secret:
            secretName: {{ . }}
            defaultMode: {{ if eq $access "cache" }}0440{{ else }}0400{{ end }}
        {{- end }}
      {{- with .Values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if or .Values.affinity (eq .Values.storage.kind "hostPath") }}
      affinity:
        {{- if .Values.affinity }}
        {{- toYaml .Values.affinity | nindent 8 }}
        {{- else }}
        # Two nodes can't share a directory, so each machine gets one at most.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  {{- include "ringforge.selector" . | nindent 18 }}
        {{- end }}
      {{- end }}
      topologySpreadConstraints:
        {{- if .Values.topologySpreadConstraints }}
        {{- toYaml .Values.topologySpreadConstraints | nindent 8 }}
        {{- else }}
        {{- if and (.Values.zones).enabled (not .Group) }}
        - maxSkew: 1
          topologyKey: {{ include "ringforge.zoneLabel" . }}
          whenUnsatisfiable: {{ .Values.zones.whenUnsatisfiable | default "ScheduleAnyway" }}
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels:
              {{- include "ringforge.selector" . | nindent 14 }}
        {{- end }}
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "ringforge.selector" . | nindent 14 }}
        {{- end }}
  {{- if and (eq .Values.storage.kind "claim") (not .Values.storage.existingClaim) }}
  volumeClaimTemplates:
    {{- $claims := list "data" }}
    {{- range .Values.storage.disks }}
    {{- $claims = append $claims (printf "disk-%s" .name) }}
    {{- end }}
    {{- range $claims }}
    - metadata:
        name: {{ . }}
        labels:
          {{- include "ringforge.selector" $ | nindent 10 }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $.Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ include "ringforge.claimSize" $ }}
    {{- end }}
  {{- end }}
{{- end }}
{{- include "ringforge.eachGroup" (list . "ringforge.statefulSet") }}
