{{/* A Job without its containers and volumes, from a list of the context, its name, its place in the order and its node's files. */}}
{{- define "tollgate.preflightJob" -}}
{{- $context := first . }}
{{- $values := $context.Values }}
{{- $name := index . 1 }}
{{- $weight := index . 2 }}
{{- $files := last . -}}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}
  namespace: {{ $context.Release.Namespace }}
  labels:
    {{- include "tollgate.labels" $context | nindent 4 }}
  annotations:
    {{- /* An install stops no node, and may itself create the Secrets that a node mounts. */}}
    helm.sh/hook: {{ if not $files }}pre-install,{{ end }}pre-upgrade
    helm.sh/hook-weight: {{ quote $weight }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  # Ends the wait for an image, a Secret or a ConfigMap that is missing, before Helm's own five minutes.
  activeDeadlineSeconds: 240
  template:
    metadata:
      {{- /* A mesh's proxy would keep the Job running. The label tollgate/cluster would make the pod a seed. */}}
      labels:
        {{- merge (dict "sidecar.istio.io/inject" "false") ($values.podLabels | default dict) | toYaml | nindent 8 }}
      annotations:
        {{- merge (dict "linkerd.io/inject" "disabled") $files ($values.podAnnotations | default dict) | toYaml | nindent 8 }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with $values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $values.podSecurityContext }}
      securityContext:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- range $field := list "nodeSelector" "tolerations" }}
      {{- with get (get $values $values.mode) $field }}
      {{ $field }}:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
{{- end }}

{{- define "tollgate.preflightResources" -}}
{{- $default := dict "requests" (dict "cpu" "10m" "memory" "32Mi") "limits" ((.Values.resources).limits | default dict) }}
{{- .Values.preflightResources | default $default | toYaml }}
{{- end }}

{{/*
JSON with the other images that nodes run, if `policies` changes. All revisions share that file, so a pod of a stalled
rollout could not start with a field that only the new release reads.
*/}}
{{- define "tollgate.earlierImages" -}}
{{- $images := list }}
{{- $installed := include "tollgate.lookup" (list . "v1" "ConfigMap" (printf "%s-policies" .Values.name)) | fromJson }}
{{- $policies := trim .Values.policies }}
{{- if ne (dig "data" "policies.toml" $policies $installed | trim) $policies }}
  {{- range $pod := (include "tollgate.lookup" (list . "v1" "Pod" "") | fromJson).items }}
    {{- $isMember := eq (dig "metadata" "labels" "tollgate/cluster" "" $pod) $.Values.cluster }}
    {{- /* The image of an unready pod may be one that cannot be pulled. */}}
    {{- range dig "status" "conditions" list $pod }}
      {{- if and $isMember (eq .type "Ready") (eq .status "True") }}
        {{- range concat ($pod.spec.initContainers | default list) $pod.spec.containers }}
          {{- if eq .name "tollgate" }}{{ $images = append $images .image }}{{ end }}
        {{- end }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- without (uniq $images) (include "tollgate.image" .) | toJson }}
{{- end }}

{{/* Why no Job can run `tollgate node --check`, or nothing. */}}
{{- define "tollgate.nodeCheckObstacle" -}}
{{- /* A claim may be attached to another host, and a CSI volume may need the service's own account. */}}
{{- $shareable := list }}
{{- range .Values.extraVolumes }}
  {{- if pick . "configMap" "secret" "projected" "downwardAPI" "emptyDir" "hostPath" "image" "nfs" }}
    {{- $shareable = append $shareable .name }}
  {{- end }}
{{- end }}
{{- $obstacle := "" }}
{{- range concat (.Values.extraVolumes | default list) (.Values.extraVolumeMounts | default list) }}
  {{- if not (has .name $shareable) }}{{ $obstacle = printf "a Job cannot mount the volume %s" .name }}{{ end }}
{{- end }}
{{- if hasPrefix "0.11." (toString .Values.image.tag) }}{{ $obstacle = "the image lacks that flag" }}{{ end }}
{{- $obstacle }}
{{- end }}
