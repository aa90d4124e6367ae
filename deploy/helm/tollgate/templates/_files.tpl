{{/*
cluster.toml and node.toml, as annotations that the pod mounts. A ConfigMap would change under the pods of an earlier
revision. The pod template does not, so those start as they did, in a stalled rollout and after `kubectl rollout undo`.
*/}}
{{- define "tollgate.nodeFiles" -}}
{{- $external := ne (include "tollgate.certificates" .) "secret" -}}
{{- if $external -}}
tollgate/cluster.toml: |
  # Must be identical on all nodes. Stop every node before changing it.
  name = "{{ .Values.cluster }}"
  hash_key_file = "/etc/tollgate/cluster/hash.key"
{{ end -}}
tollgate/node.toml: |
  {{- include "tollgate.nodeFile" . }}
{{- end }}

{{- define "tollgate.nodeFile" -}}
  {{- $settings := .Values.settings | default "" | trim }}
  {{- /* TOML allows no key twice, so a key in `settings` replaces the chart's line. */}}
  {{- range include "tollgate.nodeSettings" . | splitList "\n" }}
  {{- $key := regexFind "^[a-z0-9_.]+" . }}
  {{- if not . }}
{{ "" }}
  {{- else if not (and $key (regexMatch (printf `(?m)^\s*%s\s*=` (regexQuoteMeta $key)) $settings)) }}
  {{ . }}
  {{- end }}
  {{- end }}
  {{- with $settings }}
  {{- nindent 2 . }}
  {{- end }}
{{- end }}

{{/* The chart's own lines of node.toml. They are dotted keys, because `settings` could not add to a table with a header. */}}
{{- define "tollgate.nodeSettings" -}}
{{- $host := ternary "0.0.0.0" "[::]" (not .Values.ipv6) -}}
{{- $external := ne (include "tollgate.certificates" .) "secret" -}}
# node_id and quic.advertise come from the pod: TOLLGATE_NODE_ID and TOLLGATE_QUIC_ADVERTISE.
data_dir = "/var/lib/tollgate"
policies = "/etc/tollgate/policies{{ if not .Values.policyConfigMaps }}/policies.toml{{ end }}"
{{- if not $external }}
secret_file = "/etc/tollgate/cluster/secret"
{{- end }}
seeds = [{{ printf "dns:%s.%s.svc:7601" .Values.name .Release.Namespace | quote }}
{{- range .Values.seeds }}, {{ . | quote }}{{ end }}]
max_memory_mb = {{ int .Values.maxMemoryMb }}
{{- with int .Values.workers }}
workers = {{ . }}
{{- end }}
{{- $sidecarDiskMb := include "tollgate.sidecarDiskMb" . }}
{{- if or (eq .Values.mode "statefulset") $sidecarDiskMb }}

persistence.interval = "{{ (.Values.persistence).interval | default "1s" }}"
persistence.min_window = "{{ (.Values.persistence).minWindow | default "1m" }}"
persistence.max_disk_mb = {{ $sidecarDiskMb | default (.Values.persistence).maxDiskMb | int }}
{{- else if and (eq .Values.mode "sidecar") (not (regexMatch `(?m)^\s*\[?\s*persistence\b` (.Values.settings | default ""))) }}

persistence = false
{{- end }}

http.listen = "{{ $host }}:7600"
{{- if not (include "tollgate.setting" (list . "http.require_token")) }}
http.require_token = {{ include "tollgate.requireToken" . }}
{{- if eq .Values.mode "sidecar" }}
# The service in the same pod may check without a token.
http.open_on_loopback = true
{{- end }}
{{- end }}
http.token_file = "/etc/tollgate/cluster/token"
{{- if include "tollgate.serviceTokenSecret" . }}
http.service_token_file = "/etc/tollgate/service-token/token"
{{- else if include "tollgate.serviceToken" . }}
http.service_token_file = "/etc/tollgate/cluster/service-token"
{{- end }}
{{- include "tollgate.tls" (list "http" .Values.http) }}
{{- with .Values.trustedProxies }}
http.trusted_proxies = {{ toJson . }}
{{- end }}
{{- if .Values.unixSockets }}
{{- include "tollgate.socket" "http" | nindent 0 }}
{{- end }}
{{- range $name, $port := include "tollgate.protocolPorts" . | fromYaml }}
{{- $values := get $.Values $name }}

{{ $name }}.listen = "{{ $host }}:{{ $port }}"
{{- if $.Values.unixSockets }}
{{- include "tollgate.socket" $name | nindent 0 }}
{{- end }}
{{- if $values.tokenSecret }}
{{ $name }}.token_file = "/etc/tollgate/{{ $name }}-token/token"
{{- end }}
{{- include "tollgate.tls" (list $name $values) }}
{{- end }}
{{- if (.Values.events).webhookSecret }}

events.webhook_secret_file = "/etc/tollgate/events/secret"
{{- end }}
{{- if (.Values.envoy).configMap }}

envoy.config = "/etc/tollgate/envoy"
envoy.charge_refused = "{{ .Values.envoy.chargeRefused | default "all" }}"
envoy.merge_domains = {{ .Values.envoy.mergeDomains | default false }}
envoy.metadata = {{ .Values.envoy.metadata | default false }}
{{- end }}

quic.listen = "{{ $host }}:7601"
{{- if $external }}
quic.authority = "/etc/tollgate/cluster/authority.pem"
quic.certificate = "/run/tollgate/tls.crt"
quic.key = "/run/tollgate/tls.key"
{{- end }}
{{- if eq (toString .Values.http3) "false" }}
quic.http3 = false
{{- end }}

log.format = "json"
{{- end }}
