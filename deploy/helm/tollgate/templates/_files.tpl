{{/* cluster.toml and node.toml, which nodes read only at startup. */}}
{{- define "tollgate.nodeFiles" -}}
{{- $host := ternary "0.0.0.0" "[::]" (not .Values.ipv6) -}}
{{- $external := ne .Values.certificates.from "secret" -}}
{{- if $external -}}
cluster.toml: |
  # Must be identical on all nodes. Stop every node before changing it.
  name = "{{ .Values.cluster }}"
  hash_key_file = "/etc/tollgate/cluster/hash.key"
{{ end -}}
node.toml: |
  # node_id and quic.advertise come from the pod: TOLLGATE_NODE_ID and TOLLGATE_QUIC_ADVERTISE.
  data_dir = "/var/lib/tollgate"
  policies = "/etc/tollgate/policies/policies.toml"
  {{- if not $external }}
  secret_file = "/etc/tollgate/cluster/secret"
  {{- end }}
  seeds = [{{ printf "dns:%s.%s.svc:7601" .Values.name .Release.Namespace | quote }}
  {{- range .Values.seeds }}, {{ . | quote }}{{ end }}]
  max_memory_mb = {{ int .Values.maxMemoryMb }}
  {{- with .Values.settings }}
  {{- trim . | nindent 2 }}
  {{- end }}
  {{- if eq .Values.mode "statefulset" }}

  [persistence]
  interval = "{{ .Values.persistence.interval }}"
  min_window = "{{ .Values.persistence.minWindow }}"
  max_disk_mb = {{ int .Values.persistence.maxDiskMb }}
  {{- end }}

  [http]
  listen = "{{ $host }}:7600"
  # Checks need no authentication. Operator calls need this token.
  token_file = "/etc/tollgate/cluster/token"
  {{- with .Values.trustedProxies }}
  trusted_proxies = {{ toJson . }}
  {{- end }}
  {{- if .Values.unixSockets }}
  {{- include "tollgate.socket" "http" | nindent 2 }}
  {{- end }}
  {{- range $name, $port := include "tollgate.protocolPorts" . | fromYaml }}
  {{- $values := get $.Values $name }}

  [{{ $name }}]
  listen = "{{ $host }}:{{ $port }}"
  {{- if $.Values.unixSockets }}
  {{- include "tollgate.socket" $name | nindent 2 }}
  {{- end }}
  {{- if $values.tokenSecret }}
  token_file = "/etc/tollgate/{{ $name }}-token/token"
  {{- end }}
  {{- if $values.tlsSecret }}
  certificate = "/etc/tollgate/{{ $name }}-tls/tls.crt"
  key = "/etc/tollgate/{{ $name }}-tls/tls.key"
  {{- end }}
  {{- if $values.clientCertificates }}
  authority = "/etc/tollgate/{{ $name }}-tls/ca.crt"
  {{- end }}
  {{- end }}
  {{- if (.Values.envoy).configMap }}

  [envoy]
  config = "/etc/tollgate/envoy"
  charge_refused = "{{ .Values.envoy.chargeRefused | default "all" }}"
  merge_domains = {{ .Values.envoy.mergeDomains | default false }}
  metadata = {{ .Values.envoy.metadata | default false }}
  {{- end }}

  [quic]
  listen = "{{ $host }}:7601"
  {{- if $external }}
  authority = "/etc/tollgate/cluster/authority.pem"
  certificate = "/run/tollgate/tls.crt"
  key = "/run/tollgate/tls.key"
  {{- end }}
  {{- if eq (toString .Values.http3) "false" }}
  http3 = false
  {{- end }}

  [log]
  format = "json"
{{- end }}
