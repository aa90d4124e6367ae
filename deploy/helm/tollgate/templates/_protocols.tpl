{{/* The optional listeners. Their values may be missing, as after `helm upgrade --reuse-values`. */}}

{{/* YAML that maps each enabled protocol to its port. */}}
{{- define "tollgate.protocolPorts" -}}
{{- if (.Values.grpc).enabled }}
grpc: 7602
{{- end }}
{{- if (.Values.redis).enabled }}
redis: 7603
{{- end }}
{{- end }}

{{/* YAML that maps each folder under /etc/tollgate that the protocols need to its volume source. */}}
{{- define "tollgate.protocolVolumes" -}}
{{- range $name, $_ := include "tollgate.protocolPorts" . | fromYaml }}
{{- with (get $.Values $name).tokenSecret }}
{{ $name }}-token: { secret: { secretName: {{ quote . }} } }
{{- end }}
{{- with (get $.Values $name).tlsSecret }}
{{ $name }}-tls: { secret: { secretName: {{ quote . }} } }
{{- end }}
{{- end }}
{{- with include "tollgate.serviceTokenSecret" . }}
service-token: { secret: { secretName: {{ quote . }} } }
{{- end }}
{{- with (.Values.http).tlsSecret }}
http-tls: { secret: { secretName: {{ quote . }} } }
{{- end }}
{{- with (.Values.events).webhookSecret }}
events: { secret: { secretName: {{ quote . }} } }
{{- end }}
{{- with (.Values.envoy).configMap }}
envoy: { configMap: { name: {{ quote . }} } }
{{- end }}
{{- end }}

{{/* A protocol's socket settings. The volume restricts access, because containers run as different users. */}}
{{- define "tollgate.socket" -}}
{{ . }}.socket = "/run/tollgate-sockets/{{ . }}.sock"
{{ . }}.socket_mode = "666"
{{- end }}

{{/* A protocol's TLS settings, from a list of its name and its values. */}}
{{- define "tollgate.tls" -}}
{{- $name := first . }}
{{- $values := last . | default dict }}
{{- if $values.tlsSecret }}
{{ $name }}.certificate = "/etc/tollgate/{{ $name }}-tls/tls.crt"
{{ $name }}.key = "/etc/tollgate/{{ $name }}-tls/tls.key"
{{- end }}
{{- if $values.clientCertificates }}
{{ $name }}.authority = "/etc/tollgate/{{ $name }}-tls/ca.crt"
{{- end }}
{{- end }}
