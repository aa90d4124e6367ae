{{/* One line for each value that is set but has no effect in this mode. */}}
{{- define "tollgate.ignoredValues" -}}
{{- $values := .Values }}
{{- $mode := $values.mode }}
{{- $scheduling := list "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
{{- /* Templates cannot read values.yaml, so each entry repeats the value's default. */}}
{{- $unused := dict }}
{{- range $other := without (list "daemonset" "statefulset") $mode }}
  {{- range $key := append $scheduling "topologySpreadConstraints" }}
    {{- $_ := set $unused (printf "%s.%s" $other $key) "" }}
  {{- end }}
{{- end }}
{{- if ne $mode "daemonset" }}
  {{- $_ := set $unused "daemonset.updateStrategy" "" }}
{{- end }}
{{- if ne $mode "statefulset" }}
  {{- $_ := merge $unused (dict "statefulset.replicas" "3" "persistence.size" "5Gi" "persistence.storageClass" "" "persistence.maxDiskMb" "4096") }}
  {{- if not (include "tollgate.sidecarDiskMb" .) }}
    {{- $_ := merge $unused (dict "persistence.interval" "1s" "persistence.minWindow" "1m" "sidecar.maxDiskMb" "256") }}
  {{- end }}
{{- end }}
{{- if ne $mode "sidecar" }}
  {{- $_ := merge $unused (dict "sidecar.example" "" "sidecar.maxDiskMb" "256" "networkPolicy.serviceFrom" "") }}
{{- else }}
  {{- $_ := merge $unused (dict "service.opaque" "") }}
  {{- /* A parent chart writes its own pod. */}}
  {{- if not $values.preflight }}
    {{- $_ := set $unused "podSecurityContext" "" }}
    {{- if not ($values.sidecar).example }}
      {{- $_ := merge $unused (dict "podLabels" "" "imagePullSecrets" "") }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if not $values.preflight }}
  {{- $_ := set $unused "preflightResources" "" }}
{{- end }}
{{- range $path, $default := $unused }}
  {{- $value := $values }}
  {{- range splitList "." $path }}
    {{- $value = get ($value | default dict) . }}
  {{- end }}
  {{- if and $value (ne (toString $value) $default) }}
WARNING: {{ $path }} is ignored in {{ $mode }} mode with these values.
  {{- end }}
{{- end }}

{{- $sample := `[[limit]] name = "per-ip" key = ["ip"] limit = 100 window = "1m"` }}
{{- $policies := $values.policies | default $sample | trim | replace "\n" " " }}
{{- $own := printf "%s-policies" $values.name }}
{{- if and $values.policyConfigMaps (not (has $own $values.policyConfigMaps)) (ne $policies $sample) }}
WARNING: policies is ignored, because policyConfigMaps does not list {{ $own }}.
{{- end }}
{{- if and ($values.http).serviceTokenSecret (include "tollgate.setting" (list . "http.service_token_file")) }}
WARNING: http.serviceTokenSecret is ignored, because settings has http.service_token_file.
{{- end }}
{{- end }}
