{{- if ne .Values.mode "sidecar" }}
{{- $stateful := eq .Values.mode "statefulset" }}
{{- $values := get .Values .Values.mode }}
apiVersion: apps/v1
kind: {{ ternary "StatefulSet" "DaemonSet" $stateful }}
metadata:
  name: {{ .Values.name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tollgate.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "tollgate.podLabels" . | nindent 6 }}
  {{- if $stateful }}
  serviceName: {{ .Values.name }}
  replicas: {{ int $values.replicas }}
  # After a full stop, responses are degraded until the nodes are back. Updates still replace one at a time.
  podManagementPolicy: Parallel
  volumeClaimTemplates:
    - metadata:
        name: tollgate-data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
  {{- else }}
  {{- $running := include "tollgate.lookup" (list . "apps/v1" "DaemonSet" .Values.name) | fromJson }}
  updateStrategy:
    {{- if $values.updateStrategy }}
    {{- toYaml $values.updateStrategy | nindent 4 }}
    {{- else if eq (dig "status" "desiredNumberScheduled" 0 $running | int) 1 }}
    # The only node can hand its counts only to its successor, so that starts first.
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 0
      maxSurge: 1
    {{- else }}
    # Each node hands off its counts and stops before its successor starts, so a full host can roll too.
    # On a single host, swap the two numbers, or a rollout resets the counters.
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
      maxSurge: 0
    {{- end }}
  {{- end }}
  minReadySeconds: 10
  template:
    metadata:
      labels:
        {{- include "tollgate.labels" . | nindent 8 }}
        {{- include "tollgate.podLabels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        kubectl.kubernetes.io/default-container: tollgate
        {{- include "tollgate.podAnnotations" . | nindent 8 }}
        {{- if and (.Values.service).opaque (not (hasKey (.Values.podAnnotations | default dict) "config.linkerd.io/opaque-ports")) }}
        config.linkerd.io/opaque-ports: "7600"
        {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- if .Values.podSecurityContext }}
      securityContext:
        {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- else if $stateful }}
      securityContext:
        {{- if not .Values.openshift }}
        fsGroup: 65532
        {{- end }}
        # Keeps the state files private when the volume is mounted again.
        fsGroupChangePolicy: OnRootMismatch
      {{- end }}
      {{- if $stateful }}
      {{- $byHost := dict "maxSkew" 1 "topologyKey" "kubernetes.io/hostname" "whenUnsatisfiable" "ScheduleAnyway" }}
      {{- $selector := dict "matchLabels" (include "tollgate.podLabels" . | fromYaml) }}
      topologySpreadConstraints:
        {{- range $values.topologySpreadConstraints | default (list $byHost) }}
        - {{ set (deepCopy .) "labelSelector" (.labelSelector | default $selector) | toYaml | indent 10 | trim }}
        {{- end }}
      {{- end }}
      # Covers 5 s of preStop and up to 10 s of handoff, with a margin.
      terminationGracePeriodSeconds: 30
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with $values.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $values.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $values.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with include "tollgate.issue" . }}
      initContainers:
        {{- . | nindent 8 }}
      {{- end }}
      containers:
        - {{ include "tollgate.container" . | indent 10 | trim }}
          # Keep serving until the pod has been removed from the Service endpoints.
          lifecycle:
            preStop:
              sleep:
                seconds: 5
      volumes:
        {{- include "tollgate.volumes" . | nindent 8 }}
{{- end }}
