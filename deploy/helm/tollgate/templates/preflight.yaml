{{- if .Values.preflight }}
{{- $name := printf "%s-preflight" .Values.name }}
{{- /* A file of networks may be on an extra volume. Other policies must not wait for one. */}}
{{- $mayReadFiles := or .Values.policyConfigMaps (regexMatch `\bfile\s*=` (.Values.policies | default "")) }}
# The new policies. Running pods do not get them until the Job has passed.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tollgate.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-1"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  {{- /* Not trimmed, so that an error has the line number of the user's file. */}}
  policies.toml: {{ toJson .Values.policies }}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tollgate.labels" . | nindent 4 }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Ends the wait for an image or a ConfigMap that is missing, before Helm's own five minutes.
  activeDeadlineSeconds: 240
  template:
    metadata:
      {{- /* A mesh's proxy would keep the Job running. The label tollgate/cluster would make the pod a seed. */}}
      labels:
        {{- merge (dict "sidecar.istio.io/inject" "false") (.Values.podLabels | default dict) | toYaml | nindent 8 }}
      annotations:
        {{- merge (dict "linkerd.io/inject" "disabled") (.Values.podAnnotations | default dict) | toYaml | nindent 8 }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.podSecurityContext }}
      securityContext:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- range $field := list "nodeSelector" "tolerations" }}
      {{- with get (get $.Values $.Values.mode) $field }}
      {{ $field }}:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      containers:
        - name: check
          image: {{ include "tollgate.image" . }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args: [policies, check, /etc/tollgate/policies{{ if not .Values.policyConfigMaps }}/policies.toml{{ end }}]
          securityContext:
            {{- include "tollgate.securityContext" . | nindent 12 }}
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - name: tollgate-policies
              mountPath: /etc/tollgate/policies
              readOnly: true
            {{- if and $mayReadFiles .Values.extraVolumeMounts }}
            {{- toYaml .Values.extraVolumeMounts | nindent 12 }}
            {{- end }}
      volumes:
        {{- include "tollgate.policyVolume" (list . $name) | nindent 8 }}
        {{- if and $mayReadFiles .Values.extraVolumes }}
        {{- toYaml .Values.extraVolumes | nindent 8 }}
        {{- end }}
{{- end }}
