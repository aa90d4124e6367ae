{{- if .Values.preflight }}
{{- $name := printf "%s-preflight" .Values.name }}
{{- /* A file of networks may be on an extra volume. Other policies must not wait for one. */}}
{{- $mayReadFiles := or .Values.policyConfigMaps (regexMatch `\bfile\s*=` (.Values.policies | default "")) }}
# The new policies. Running pods do not get them until the Jobs have passed.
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
{{ include "tollgate.preflightJob" (list . $name 0 dict) }}
      containers:
        {{- range $index, $image := prepend (include "tollgate.earlierImages" . | fromJsonArray) (include "tollgate.image" .) }}
        - name: {{ ternary "check" (printf "running-release-%d" $index) (eq $index 0) }}
          image: {{ $image }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          args: [policies, check, /etc/tollgate/policies{{ if not $.Values.policyConfigMaps }}/policies.toml{{ end }}]
          securityContext:
            {{- include "tollgate.securityContext" $ | nindent 12 }}
          resources:
            {{- include "tollgate.preflightResources" $ | nindent 12 }}
          volumeMounts:
            - name: tollgate-policies
              mountPath: /etc/tollgate/policies
              readOnly: true
            {{- if and $mayReadFiles $.Values.extraVolumeMounts }}
            {{- toYaml $.Values.extraVolumeMounts | nindent 12 }}
            {{- end }}
        {{- end }}
      volumes:
        {{- include "tollgate.policyVolume" (list . $name) | nindent 8 }}
        {{- if and $mayReadFiles .Values.extraVolumes }}
        {{- toYaml .Values.extraVolumes | nindent 8 }}
        {{- end }}
{{- if not (include "tollgate.nodeCheckObstacle" .) }}
{{- /* The node's own container and volumes, so that the check sees what a start would. */}}
{{- $node := omit (include "tollgate.container" . | fromYaml) "ports" "startupProbe" "livenessProbe" "readinessProbe" }}
{{- $_ := set $node "args" (append $node.args "--check") }}
{{- $_ := set $node "resources" (include "tollgate.preflightResources" . | fromYaml) }}
---
{{ include "tollgate.preflightJob" (list . (printf "%s-node" $name) 1 (include "tollgate.nodeFiles" . | fromYaml)) }}
      {{- with include "tollgate.issue" . }}
      initContainers:
        {{- . | nindent 8 }}
      {{- end }}
      containers:
        {{- toYaml (list $node) | nindent 8 }}
      volumes:
        {{- include "tollgate.policyVolume" (list . $name) | nindent 8 }}
        - name: tollgate-data
          emptyDir: {}
        {{- range include "tollgate.volumes" . | fromYamlArray }}
        {{- if not (has .name (list "tollgate-policies" "tollgate-data")) }}
        {{- toYaml (list .) | nindent 8 }}
        {{- end }}
        {{- end }}
{{- end }}
{{- end }}
