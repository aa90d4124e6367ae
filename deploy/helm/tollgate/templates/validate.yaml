{{- /* Rejects combinations of values that values.schema.json cannot explain. Renders nothing. */ -}}

{{- with ((.Values.resources).limits).memory }}
  {{- $units := dict "" 1 "m" 1e-3 "k" 1e3 "M" 1e6 "G" 1e9 "T" 1e12 "P" 1e15 "E" 1e18
      "Ki" 0x1p10 "Mi" 0x1p20 "Gi" 0x1p30 "Ti" 0x1p40 "Pi" 0x1p50 "Ei" 0x1p60 }}
  {{- $unit := regexFind "[A-Za-z]*$" (toString .) }}
  {{- if not (hasKey $units $unit) }}
    {{- fail (printf "resources.limits.memory (%v) is not a Kubernetes quantity such as 512Mi" .) }}
  {{- end }}
  {{- $bytes := mulf (trimSuffix $unit (toString .)) (get $units $unit) }}
  {{- if and $bytes (ge (mulf $.Values.maxMemoryMb 0x1p20) $bytes) }}
    {{- fail (printf "maxMemoryMb (%v) must be below resources.limits.memory (%v); leave at least 128 MiB of headroom" $.Values.maxMemoryMb .) }}
  {{- end }}
{{- end }}

{{- $from := include "tollgate.certificates" . }}
{{- with include "tollgate.installed" . | fromYaml }}
  {{- $usesSecret := eq .certificates "secret" }}
  {{- if ne $usesSecret (eq $from "secret") }}
    {{- fail (printf "the installed cluster uses %s, and certificates.from=%s would reset its counters; keep the previous value, or stop all nodes and delete the ConfigMaps %[3]s-policies and %[3]s-node first" (ternary "certificates.from=secret" "an external CA" $usesSecret) $from $.Values.name) }}
  {{- end }}
{{- end }}
{{- if and .Values.secrets.existing (ne $from "secret") }}
  {{- fail "secrets.existing requires certificates.from=secret" }}
{{- end }}
{{- $secret := include "tollgate.secretName" . }}
{{- if and (eq $from "secret") (not .Values.secrets.existing) (not (include "tollgate.secretKeys" (list . $secret) | fromJsonArray)) }}
  {{- fail (printf `cannot find the Secret %[2]s. For a new cluster, create it once:
  kubectl get namespace %[1]s || kubectl create namespace %[1]s
  for key in secret token service-token; do echo "$key=$(openssl rand -hex 32)"; done | kubectl -n %[1]s create secret generic %[2]s --from-env-file=/dev/stdin
With helm template, also set secrets.existing=%[2]s, or certificates.from=authority to keep an external CA` .Release.Namespace $secret) }}
{{- end }}

{{- /* A closed port needs a token that opens it, whether `settings`, the running release or the default closed it. */}}
{{- $nodeFile := include "tollgate.nodeFile" . }}
{{- $isClosed := eq (include "tollgate.requireTokenIn" $nodeFile) "true" }}
{{- range .Values.extraEnv }}
  {{- if and (eq .name "TOLLGATE_REQUIRE_TOKEN") .value }}{{ $isClosed = ne (toString .value) "false" }}{{ end }}
{{- end }}
{{- $servesOwnPod := and (eq .Values.mode "sidecar") (regexMatch `(?m)^\s*http\.open_on_loopback\s*=\s*true` $nodeFile) }}
{{- $hasNamedToken := regexMatch `(?m)^[^#\n]*\brole\s*=\s*["'](check|service)["']` (.Values.settings | default "") }}
{{- $hasOwnTokens := or $hasNamedToken (include "tollgate.setting" (list . "http.service_token_file")) }}
{{- if and $isClosed (not $servesOwnPod) (not $hasOwnTokens) }}
  {{- $token := include "tollgate.serviceToken" . | fromYaml | default (dict "name" $secret "key" "service-token") }}
  {{- /* If Helm cannot see the Secret, the node requires the file, and so does the preflight. */}}
  {{- with (include "tollgate.lookup" (list . "v1" "Secret" $token.name) | fromJson).data }}
    {{- if not (get . $token.key | b64dec | trim) }}
      {{- fail (printf "checks need a token, but callers have none; put a service token in the key %s of the Secret %s, name another Secret in http.serviceTokenSecret, or add `http.require_token = false` to settings" $token.key $token.name) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- range $name, $_ := include "tollgate.protocolPorts" . | fromYaml }}
  {{- $values := get $.Values $name }}
  {{- if not (or $values.tokenSecret $values.clientCertificates (regexMatch (printf `(?m)^\s*%s\.((token_file|authority)\s*=|require_token\s*=\s*false)` $name) ($.Values.settings | default ""))) }}
    {{- fail (printf "other pods can reach the %[1]s port; give its callers a token and set %[1]s.tokenSecret, or add `%[1]s.require_token = false` to settings" $name) }}
  {{- end }}
{{- end }}
{{- $keepsUsage := or (eq .Values.mode "statefulset") (include "tollgate.setting" (list . "data_dir")) (regexMatch `(?m)^\s*(events\.)?file\s*=\s*["']-["']` (.Values.settings | default "")) }}
{{- if and (regexMatch `(?m)^\s*meter(_tenants)?\s*=\s*true` (.Values.policies | default "")) (not $keepsUsage) }}
  {{- fail (printf "a limit has `meter`, and in %s mode its usage would vanish with each pod; set mode=statefulset, or add `events.file = \"-\"` to settings and collect the pods' output" .Values.mode) }}
{{- end }}
{{- range .Values.trustedProxies }}
  {{- if hasSuffix "/0" . }}
    {{- fail (printf "trustedProxies: %s lets each visitor choose their own address; list only your proxies" .) }}
  {{- end }}
{{- end }}
{{- if and (.Values.zone).label (.Values.zone).name }}
  {{- fail "set either zone.label or zone.name, not both" }}
{{- end }}
{{- if and (.Values.grpc).enabled (not (.Values.envoy).configMap) }}
  {{- fail "grpc.enabled requires envoy.configMap, which holds the limits" }}
{{- end }}
{{- if and (.Values.grpc).clientCertificates (not (.Values.grpc).tlsSecret) }}
  {{- fail "grpc.clientCertificates requires grpc.tlsSecret" }}
{{- end }}
{{- if and (.Values.redis).clientCertificates (not (.Values.redis).tlsSecret) }}
  {{- fail "redis.clientCertificates requires redis.tlsSecret" }}
{{- end }}
{{- $settings := .Values.settings | default "" }}
{{- /* TOML forbids the header of a table that already has dotted keys. */}}
{{- range regexFindAll `(?m)^\s*\[\s*[a-z]+\s*\]` $settings -1 }}
  {{- with regexFind (printf `(?m)^%s\.[a-z_]+` (regexFind "[a-z]+" .)) (include "tollgate.nodeSettings" $) }}
    {{- fail (printf "settings cannot have the header [%s]; write its keys with dots, as in %s" (regexFind "[a-z]+" .) .) }}
  {{- end }}
{{- end }}
{{- if regexMatch `(?m)^\s*http\.authority\s*=` $settings }}
  {{- fail "http.authority would fail the kubelet's probes, which have no client certificate; use tokens instead" }}
{{- end }}
{{- if and (regexMatch `(?m)^\s*http\.certificate\s*=` $settings) (not (.Values.http).tlsSecret) }}
  {{- fail "set http.tlsSecret instead of http.certificate, so that the probes use TLS too" }}
{{- end }}
{{- if and .Values.unixSockets (ne .Values.mode "sidecar") }}
  {{- fail "unixSockets applies only in sidecar mode; other pods cannot mount the sockets" }}
{{- end }}

{{- $policy := .Values.networkPolicy }}
{{- if and $policy.enabled (eq .Values.mode "sidecar") }}
  {{- /* Neither default is safe: a rule without sources opens the ports to everyone, and no rule cuts the service off. */}}
  {{- if and $policy.servicePorts (not $policy.serviceFrom) }}
    {{- fail "set networkPolicy.serviceFrom to the sources that may reach networkPolicy.servicePorts, or set servicePorts to [] if another NetworkPolicy allows them" }}
  {{- end }}
  {{- if $policy.extraEgress }}
    {{- fail "networkPolicy.extraEgress applies only in daemonset mode and statefulset mode; the sidecar policy does not restrict egress" }}
  {{- end }}
{{- end }}

{{- if .Values.preflight }}
  {{- with include "tollgate.ignoredValues" . }}
    {{- fail (printf "remove or correct these values:%s" (replace "WARNING: " "" .)) }}
  {{- end }}
  {{- /* Both releases would select each other's pods, and no pod under two disruption budgets can be evicted. */}}
  {{- range (lookup "v1" "Service" .Release.Namespace "").items }}
    {{- $instance := dig "metadata" "labels" "app.kubernetes.io/instance" "" . }}
    {{- $isTollgate := eq (dig "metadata" "labels" "app.kubernetes.io/name" "" .) "tollgate" }}
    {{- $owner := dig "metadata" "annotations" "meta.helm.sh/release-name" "" . }}
    {{- if and $isTollgate (ne $instance $.Values.name) (ne $owner $.Release.Name) (eq (dig "spec" "selector" "tollgate/cluster" "" .) $.Values.cluster) }}
      {{- fail (printf "%s in this namespace already has cluster=%s; give each release its own name and cluster" $instance $.Values.cluster) }}
    {{- end }}
  {{- end }}
{{- end }}
