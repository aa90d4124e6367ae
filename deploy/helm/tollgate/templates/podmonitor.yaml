{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ .Values.name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tollgate.labels" . | nindent 4 }}
    {{- with .Values.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels:
      {{- include "tollgate.podLabels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: tollgate-http
      path: /metrics
      {{- if (.Values.http).tlsSecret }}
      scheme: https
      {{- /* Prometheus connects to pod addresses, which the certificate does not list. */}}
      {{- $ca := dict "secret" (dict "name" .Values.http.tlsSecret "key" "ca.crt") }}
      {{- $default := dict "ca" $ca "serverName" (printf "%s-http.%s.svc" .Values.name .Release.Namespace) }}
      tlsConfig:
        {{- .Values.podMonitor.tlsConfig | default $default | toYaml | nindent 8 }}
      {{- end }}
{{- end }}
