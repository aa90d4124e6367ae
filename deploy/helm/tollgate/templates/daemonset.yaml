{{- if eq .Values.mode "daemonset" }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ .Values.name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tollgate.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels:
      {{- include "tollgate.podLabels" . | nindent 6 }}
  # Replace one node at a time, so that each handoff completes before the next begins.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate:
      maxUnavailable: 1
      maxSurge: 0
  minReadySeconds: 10
  template:
    metadata:
      labels:
        {{- include "tollgate.labels" . | nindent 8 }}
        {{- include "tollgate.podLabels" . | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: tollgate
        {{- include "tollgate.podAnnotations" . | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Covers 5 s of preStop and up to 10 s of handoff, with a margin.
      terminationGracePeriodSeconds: 30
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.daemonset.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.daemonset.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.daemonset.affinity }}
      affinity:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.daemonset.tolerations }}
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
