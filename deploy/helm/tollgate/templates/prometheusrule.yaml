{{- if (.Values.prometheusRule).enabled }}
{{- if not (or .Values.podMonitor.enabled .Values.prometheusRule.job) }}
{{- fail "prometheusRule needs podMonitor.enabled, or your own scrape job in prometheusRule.job" }}
{{- end }}
{{- /* The Prometheus Operator names a PodMonitor's job NAMESPACE/NAME. */}}
{{- $job := .Values.prometheusRule.job | default (printf "%s/%s" .Release.Namespace .Values.name) }}
{{- $rules := .Files.Get "alerts.yaml" | replace `job="tollgate"` (printf "job=%q" $job) }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ .Values.name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tollgate.labels" . | nindent 4 }}
    {{- with .Values.prometheusRule.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- /* Alerts about the whole cluster have no labels of their own to route by. */}}
  {{- $rules | replace "{ severity:" (printf "{ namespace: %q, job: %q, severity:" .Release.Namespace $job) | trim | nindent 2 }}
{{- end }}
