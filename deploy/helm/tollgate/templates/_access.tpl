{{/*
The cluster's credentials, and who may check. Where the values are silent, a running release keeps what it has.
`lookup` finds nothing under `helm template`.
*/}}

{{/* The value of `certificates.from`. */}}
{{- define "tollgate.certificates" -}}
{{- $installed := (include "tollgate.installed" . | fromYaml).certificates | default "secret" }}
{{- .Values.certificates.from | default (eq $installed "secret" | ternary "secret" "authority") }}
{{- end }}

{{/* JSON with an object in the release's namespace, from a list of the context, its API version, kind and name. */}}
{{- define "tollgate.lookup" -}}
{{ lookup (index . 1) (index . 2) (first .).Release.Namespace (last .) | toJson }}
{{- end }}

{{/* JSON with the files that pods of 0.11.0 and earlier mount from the ConfigMap NAME-node. */}}
{{- define "tollgate.earlierFiles" -}}
{{ (include "tollgate.lookup" (list . "v1" "ConfigMap" (printf "%s-node" .Values.name)) | fromJson).data | default dict | toJson }}
{{- end }}

{{/* Annotations that record the release's choices for its next upgrade. */}}
{{- define "tollgate.choices" -}}
tollgate/certificates: {{ include "tollgate.certificates" . }}
tollgate/require-token: {{ include "tollgate.requireTokenIn" (include "tollgate.nodeFile" .) | quote }}
{{- end }}

{{/* YAML with the installed release's `certificates` and `requireToken`, or nothing. */}}
{{- define "tollgate.installed" -}}
{{- $policies := include "tollgate.lookup" (list . "v1" "ConfigMap" (printf "%s-policies" .Values.name)) | fromJson }}
{{- $choices := dig "metadata" "annotations" dict $policies }}
{{- $files := include "tollgate.earlierFiles" . | fromJson }}
{{- if hasKey $choices "tollgate/certificates" -}}
certificates: {{ get $choices "tollgate/certificates" }}
requireToken: {{ get $choices "tollgate/require-token" | quote }}
{{- else if $files -}}
certificates: {{ hasKey $files "cluster.toml" | ternary "authority" "secret" }}
requireToken: {{ include "tollgate.requireTokenIn" (values $files | join "\n") | quote }}
{{- end }}
{{- end }}

{{/* "true", "false" or nothing, from the text of a node.toml. */}}
{{- define "tollgate.requireTokenIn" -}}
{{ regexFind `(?m)^\s*http\.require_token\s*=\s*\w+` . | regexFind "true|false" }}
{{- end }}

{{/* JSON with the keys of a Secret, from a list of the context and its name. */}}
{{- define "tollgate.secretKeys" -}}
{{ (include "tollgate.lookup" (list (first .) "v1" "Secret" (last .)) | fromJson).data | default dict | keys | toJson }}
{{- end }}

{{/* The Secret that every node mounts. */}}
{{- define "tollgate.secretName" -}}
{{- if eq (include "tollgate.certificates" .) "secret" -}}
{{ .Values.secrets.existing | default (printf "%s-secret" .Values.name) }}
{{- else -}}
{{ .Values.secrets.cluster }}
{{- end }}
{{- end }}

{{/* The Secret that holds only the service token, or nothing. Earlier charts generated NAME-service-token. */}}
{{- define "tollgate.serviceTokenSecret" -}}
{{- $generated := printf "%s-service-token" .Values.name }}
{{- if (.Values.http).serviceTokenSecret -}}
{{ .Values.http.serviceTokenSecret }}
{{- else if and (not (include "tollgate.setting" (list . "http.service_token_file"))) (include "tollgate.secretKeys" (list . $generated) | fromJsonArray) -}}
{{ $generated }}
{{- end }}
{{- end }}

{{/* YAML with the name and key of the service token's Secret, or nothing. */}}
{{- define "tollgate.serviceToken" -}}
{{- $keys := include "tollgate.secretKeys" (list . (include "tollgate.secretName" .)) | fromJsonArray }}
{{- with include "tollgate.serviceTokenSecret" . -}}
name: {{ quote . }}
key: token
{{- else }}
{{- if and (not (include "tollgate.setting" (list . "http.service_token_file"))) (or (not $keys) (has "service-token" $keys)) -}}
name: {{ include "tollgate.secretName" . | quote }}
key: service-token
{{- end }}
{{- end }}
{{- end }}

{{/* The value of `http.require_token`, unless `settings` has one. It fails rather than close a port whose callers may lack tokens. */}}
{{- define "tollgate.requireToken" -}}
{{- $installed := include "tollgate.installed" . | fromYaml }}
{{- /* Without a cluster to look at, an own service token is the sign of an earlier release. */}}
{{- $isBlind := not (include "tollgate.secretKeys" (list . (include "tollgate.secretName" .)) | fromJsonArray) }}
{{- if eq .Values.mode "sidecar" -}}
true
{{- else if $installed.requireToken -}}
{{ $installed.requireToken }}
{{- else if or $installed (and $isBlind (or (.Values.http).serviceTokenSecret (include "tollgate.setting" (list . "http.service_token_file")))) }}
{{- fail "checks from other pods now need a token by default, so add one of these lines to `settings`:\n  http.require_token = true    # first give every caller the service token\n  http.require_token = false   # whoever reaches the port may read and spend any quota" }}
{{- else -}}
true
{{- end }}
{{- end }}
