{{- if and (eq .Values.certificates.from "secret") (not .Values.secrets.existing) }}
{{- $name := include "tollgate.secretName" . }}
{{- if not (lookup "v1" "Secret" .Release.Namespace $name) }}
# A hook is not part of the release, so upgrades, rollbacks and uninstalls leave this Secret alone.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tollgate.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
stringData:
  secret: {{ randBytes 32 | sha256sum | quote }}
  token: {{ randBytes 32 | sha256sum | quote }}
{{- end }}
{{- end }}
