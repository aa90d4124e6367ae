{{- if or (eq .Values.mode "statefulset") (and (eq .Values.mode "sidecar") .Values.sidecar.podDisruptionBudget) }}
# Draining hosts evicts one node at a time.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ .Values.name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tollgate.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  # An unready pod must not block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "tollgate.podLabels" . | nindent 6 }}
{{- end }}
