{{/* One line for each way in which these values lose events. */}}
{{- define "tollgate.eventWarnings" -}}
{{- $settings := .Values.settings | default "" }}
{{- $events := regexFind `(?ms)^\s*\[\s*events\s*\].*?(^\s*\[|\z)` $settings }}
{{- range regexFindAll `(?m)^\s*events\..*` $settings -1 }}
  {{- $events = printf "%s\n%s" $events (trim . | trimPrefix "events.") }}
{{- end }}
{{- $hasWebhook := regexMatch `(?m)^\s*webhook\s*=` $events }}
{{- $meters := regexMatch `(?m)^\s*meter(_tenants)?\s*=\s*true` (.Values.policies | default "") }}
{{- $hasFile := or (regexMatch `(?m)^\s*file\s*=` $events) (and $meters (not $hasWebhook)) }}
{{- if and (or $hasWebhook $hasFile) (eq .Values.mode "statefulset") }}
  {{- $cap := regexFind `(?m)^\s*max_disk_mb\s*=\s*[0-9_]+` $events | replace "_" "" | regexFind "[0-9]+" | default 1024 }}
  {{- $onDisk := and $hasFile (not (regexMatch `(?m)^\s*file\s*=\s*["']-["']` $events)) }}
  {{- /* The usage journal and the history normally stay below 256 MiB. */}}
  {{- $needed := add .Values.persistence.maxDiskMb (ternary $cap 0 $hasWebhook) (ternary $cap 0 $onDisk) 256 }}
  {{- $size := .Values.persistence.size }}
  {{- $unit := regexFind "[A-Za-z]*$" $size }}
  {{- $factor := get (dict "M" 1e6 "G" 1e9 "Mi" 0x1p20 "Gi" 0x1p30) $unit }}
  {{- if and $factor (lt (mulf (trimSuffix $unit $size) ($factor | default 0)) (mulf $needed 0x1p20)) }}
WARNING: counters and events can take {{ $needed }} MiB, but persistence.size is {{ $size }}. Raise it, or lower persistence.maxDiskMb.
  {{- end }}
{{- end }}
{{- end }}
