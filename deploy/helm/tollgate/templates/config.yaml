apiVersion: v1
kind: ConfigMap
{{- /* `helm template` and parent charts do not show NOTES.txt. */}}
{{- print (include "tollgate.eventWarnings" .) (include "tollgate.ignoredValues" .) | replace "\n" "\n# " }}
metadata:
  name: {{ .Values.name }}-node
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tollgate.labels" . | nindent 4 }}
data:
  {{- include "tollgate.nodeFiles" . | nindent 2 }}
---
# Nodes reload this file without a restart.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ .Values.name }}-policies
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tollgate.labels" . | nindent 4 }}
data:
  policies.toml: |
    {{- trim .Values.policies | nindent 4 }}
