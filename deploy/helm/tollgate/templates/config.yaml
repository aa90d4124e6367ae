# Nodes reload this file without a restart.
apiVersion: v1
kind: ConfigMap
{{- /* `helm template` and parent charts do not show NOTES.txt. */}}
{{- print (include "tollgate.eventWarnings" .) (include "tollgate.ignoredValues" .) | replace "\n" "\n# " }}
metadata:
  name: {{ .Values.name }}-policies
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tollgate.labels" . | nindent 4 }}
  annotations:
    {{- include "tollgate.choices" . | nindent 4 }}
data:
  policies.toml: |
    {{- trim .Values.policies | nindent 4 }}
{{- with include "tollgate.earlierFiles" . | fromJson }}
---
# Pods of 0.11.0 need these files to start, so Helm must neither change nor delete them.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $.Values.name }}-node
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "tollgate.labels" $ | nindent 4 }}
data: {{ toJson . }}
{{- end }}
