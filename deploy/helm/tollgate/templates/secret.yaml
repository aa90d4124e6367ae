{{- $secrets := dict }}
{{- if and (eq .Values.certificates.from "secret") (not .Values.secrets.existing) }}
  {{- $_ := set $secrets (include "tollgate.secretName" .) (list "secret" "token") }}
{{- end }}
{{- if and (include "tollgate.serviceTokenSecret" .) (not (.Values.http).serviceTokenSecret) }}
  {{- $_ := set $secrets (include "tollgate.serviceTokenSecret" .) (list "token") }}
{{- end }}
{{- range $name, $keys := $secrets }}
{{- if not (lookup "v1" "Secret" $.Release.Namespace $name) }}
---
# A hook is not part of the release, so upgrades, rollbacks and uninstalls leave this Secret alone.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "tollgate.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
stringData:
  {{- range $keys }}
  {{ . }}: {{ randBytes 32 | sha256sum | quote }}
  {{- end }}
{{- end }}
{{- end }}
