{{/*
The cluster's credentials, and who may check. Where the values are silent, a running release keeps what it has.
`lookup` finds nothing under `helm template`.
*/}}

{{/* The value of `certificates.from`. */}}
{{- define "tollgate.certificates" -}}
{{- .Values.certificates.from | default (hasKey (include "tollgate.runningFiles" . | fromJson) "cluster.toml" | ternary "authority" "secret") }}
{{- end }}

{{/* JSON with the files of the installed nodes. */}}
{{- define "tollgate.runningFiles" -}}
{{ (lookup "v1" "ConfigMap" .Release.Namespace (printf "%s-node" .Values.name)).data | default dict | toJson }}
{{- end }}

{{/* JSON with the keys of a Secret, from a list of the context and its name. */}}
{{- define "tollgate.secretKeys" -}}
{{ (lookup "v1" "Secret" (first .).Release.Namespace (last .)).data | default dict | keys | toJson }}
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
{{- $files := include "tollgate.runningFiles" . | fromJson }}
{{- $running := values $files | join "\n" | regexFind `(?m)^\s*http\.require_token\s*=\s*\w+` | regexFind "true|false" }}
{{- /* Without a cluster to look at, an own service token is the sign of an earlier release. */}}
{{- $isBlind := not (include "tollgate.secretKeys" (list . (include "tollgate.secretName" .)) | fromJsonArray) }}
{{- if eq .Values.mode "sidecar" -}}
true
{{- else if $running -}}
{{ $running }}
{{- else if or $files (and $isBlind (or (.Values.http).serviceTokenSecret (include "tollgate.setting" (list . "http.service_token_file")))) }}
{{- fail "checks from other pods now need a token by default, so add one of these lines to `settings`:\n  http.require_token = true    # first give every caller the service token\n  http.require_token = false   # whoever reaches the port may read and spend any quota" }}
{{- else if not (or (include "tollgate.serviceToken" .) (include "tollgate.setting" (list . "http.service_token_file"))) }}
{{- fail (printf "callers need a service token; add the key service-token to the Secret %s, or set http.serviceTokenSecret" (include "tollgate.secretName" .)) }}
{{- else -}}
true
{{- end }}
{{- end }}
