{{/*
Templates that add a node to a pod: `tollgate.initContainers`, `tollgate.container`, `tollgate.volumes`,
`tollgate.podAnnotations` and `tollgate.podLabels`. `tollgate.serviceEnv` is for the application's container. A parent
chart includes them, with `.Subcharts.tollgate` as their context. The image has only the tollgate binary and no shell.
*/}}

{{- define "tollgate.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- with .Values.image.digest }}@{{ . }}{{ end }}
{{- end }}

{{/* Not empty if `settings` has this key. */}}
{{- define "tollgate.setting" -}}
{{ regexFind (printf `(?m)^\s*%s\s*=.*` (regexQuoteMeta (last .))) ((first .).Values.settings | default "") }}
{{- end }}

{{/* Entries for the `env` of an application's container. */}}
{{- define "tollgate.serviceEnv" -}}
{{- $token := include "tollgate.serviceToken" . | required "tollgate.serviceEnv needs the key service-token in the cluster's Secret, or http.serviceTokenSecret" }}
{{- $isTls := not (empty (.Values.http).tlsSecret) }}
{{- $host := printf "%s-http.%s.svc" .Values.name .Release.Namespace }}
{{- if eq .Values.mode "sidecar" }}{{ $host = ternary "localhost" "127.0.0.1" $isTls }}{{ end -}}
- name: TOLLGATE_URL
  value: {{ ternary "https" "http" $isTls }}://{{ $host }}:7600
- name: TOLLGATE_TOKEN
  valueFrom:
    secretKeyRef:
      {{- $token | nindent 6 }}
{{- end }}

{{/* The cap on a sidecar's saved counters, or nothing if the chart sets none. */}}
{{- define "tollgate.sidecarDiskMb" -}}
{{- $isConfigured := regexMatch `(?m)^\s*\[?\s*persistence\b` (.Values.settings | default "") }}
{{- if and (eq .Values.mode "sidecar") (not $isConfigured) }}
{{- /* `helm upgrade --reuse-values` from an older chart leaves the value unset. */}}
{{- $cap := (.Values.sidecar).maxDiskMb }}
{{- ternary 256 (int $cap) (kindIs "invalid" $cap) | default "" }}
{{- end }}
{{- end }}

{{- define "tollgate.labels" -}}
app.kubernetes.io/name: tollgate
app.kubernetes.io/instance: {{ .Values.name }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
{{- end }}

{{/* The Services, the NetworkPolicy and the PodDisruptionBudget select pods by this label. */}}
{{- define "tollgate.podLabels" -}}
tollgate/cluster: {{ .Values.cluster }}
{{- end }}

{{/* The node cannot start without these, because they hold its files. */}}
{{- define "tollgate.podAnnotations" -}}
{{ include "tollgate.nodeFiles" . }}
{{- with .Values.podAnnotations }}
{{ toYaml . }}
{{- end }}
{{- end }}

{{- define "tollgate.securityContext" -}}
{{- if .Values.securityContext -}}
{{ toYaml .Values.securityContext }}
{{- else -}}
runAsNonRoot: true
{{- if not .Values.openshift }}
runAsUser: 65532
runAsGroup: 65532
{{- end }}
readOnlyRootFilesystem: true
allowPrivilegeEscalation: false
capabilities:
  drop: [ALL]
seccompProfile:
  type: RuntimeDefault
{{- end }}
{{- end }}

{{- define "tollgate.nodeId" -}}
# The pod name is unique in its namespace, so it serves as the node ID.
- name: TOLLGATE_NODE_ID
  valueFrom:
    fieldRef:
      fieldPath: metadata.name
{{- end }}

{{- define "tollgate.issue" -}}
{{- if eq (include "tollgate.certificates" .) "authority" -}}
# Issues the node's certificate. No other container mounts the CA key.
- name: tollgate-certificate
  image: {{ include "tollgate.image" . }}
  imagePullPolicy: {{ .Values.image.pullPolicy }}
  args:
    - certs
    - issue
    - --authority=/etc/tollgate/authority
    - --node=$(TOLLGATE_NODE_ID)
    - --valid-for={{ .Values.certificates.validFor }}
    - --out=/run/tollgate
    # Init containers can run again after a host restart and find their earlier output.
    - --replace
  env:
    {{- include "tollgate.nodeId" . | nindent 4 }}
  securityContext:
    {{- include "tollgate.securityContext" . | nindent 4 }}
  resources:
    requests:
      cpu: 10m
      memory: 32Mi
    limits:
      {{- with ((.Values.resources).limits).cpu }}
      cpu: {{ . }}
      {{- end }}
      memory: 32Mi
  volumeMounts:
    - name: tollgate-authority
      mountPath: /etc/tollgate/authority
      readOnly: true
    - name: tollgate-certificate
      mountPath: /run/tollgate
{{- end }}
{{- end }}

{{- define "tollgate.container" -}}
name: tollgate
image: {{ include "tollgate.image" . }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
args: [node, --config=/etc/tollgate/node/node.toml]
env:
  {{- include "tollgate.nodeId" . | nindent 2 }}
  # The address that peers connect to.
  - name: TOLLGATE_QUIC_ADVERTISE
    valueFrom:
      fieldRef:
        fieldPath: status.podIP
  {{- /* `helm upgrade --reuse-values` from an older chart leaves both values unset. */}}
  {{- /* A variable would override the same key in `settings`. */}}
  {{- $settings := .Values.settings | default "" }}
  {{- $dnsTtl := ternary .Values.dnsTtl "30s" (kindIs "string" .Values.dnsTtl) }}
  {{- with ternary "" $dnsTtl (regexMatch `(?m)^\s*dns_ttl\s*=` $settings) }}
  # How old the cluster DNS's list of peers can be.
  - name: TOLLGATE_DNS_TTL
    value: {{ quote . }}
  {{- end }}
  {{- if not (regexMatch `(?m)^\s*zone\s*=` $settings) }}
  # A key's standby is in another zone than its owner.
  - name: TOLLGATE_ZONE
    {{- if (.Values.zone).name }}
    value: {{ quote .Values.zone.name }}
    {{- else }}
    valueFrom:
      fieldRef:
        fieldPath: {{ with (.Values.zone).label }}metadata.labels['{{ . }}']{{ else }}spec.nodeName{{ end }}
    {{- end }}
  {{- end }}
  {{- /* Server-side apply rejects a repeated name. */}}
  {{- $extra := dict }}
  {{- range .Values.extraEnv }}{{ $_ := set $extra .name true }}{{ end }}
  {{- if not (or (eq .Values.mode "sidecar") (int .Values.workers) $extra.TOLLGATE_WORKERS (regexMatch `(?m)^\s*workers\s*=` $settings)) }}
  # A worker for each CPU of the container's limit, or else of the host.
  - name: TOLLGATE_WORKERS
    valueFrom:
      resourceFieldRef:
        resource: limits.cpu
        divisor: "1"
  {{- end }}
  {{- if not (or (eq .Values.mode "statefulset") $extra.TOLLGATE_TEMPORARY_DATA_DIR (include "tollgate.setting" (list . "data_dir"))) }}
  # A node that restarts in its pod skips the wait for DNS, and `status` says what a stop would lose.
  - name: TOLLGATE_TEMPORARY_DATA_DIR
    value: "true"
  {{- end }}
  {{- $tokenFile := "/etc/tollgate/cluster/token" }}
  {{- with include "tollgate.setting" (list . "http.token_file") }}
    {{- $tokenFile = regexFind `=\s*["']/[^"'\\$]*["']` . | trimAll "= \t\"'" }}
  {{- end }}
  {{- if and $tokenFile (not $extra.TOLLGATE_TOKEN_FILE) }}
  # Commands in this container need no token flag.
  - name: TOLLGATE_TOKEN_FILE
    value: {{ quote $tokenFile }}
  {{- end }}
  {{- with .Values.extraEnv }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
ports:
  - name: tollgate-http
    containerPort: 7600
  - name: tollgate-quic
    containerPort: 7601
    protocol: UDP
  {{- range $name, $port := include "tollgate.protocolPorts" . | fromYaml }}
  - name: tollgate-{{ $name }}
    containerPort: {{ $port }}
  {{- end }}
# Succeeds once the node serves checks, even if it is still discovering peers.
startupProbe:
  httpGet:
    path: /livez
    port: tollgate-http
    {{- if (.Values.http).tlsSecret }}
    scheme: HTTPS
    {{- end }}
  periodSeconds: 1
  failureThreshold: 60
# Checks only this process, so a network partition does not restart nodes.
livenessProbe:
  httpGet:
    path: /livez
    port: tollgate-http
    {{- if (.Values.http).tlsSecret }}
    scheme: HTTPS
    {{- end }}
  periodSeconds: 10
  timeoutSeconds: 5
  failureThreshold: 6
# Succeeds once the node has received its counters. After that it does not depend on peers.
readinessProbe:
  httpGet:
    path: /readyz
    port: tollgate-http
    {{- if (.Values.http).tlsSecret }}
    scheme: HTTPS
    {{- end }}
  periodSeconds: 2
  timeoutSeconds: 2
  failureThreshold: 3
securityContext:
  {{- include "tollgate.securityContext" . | nindent 2 }}
resources:
  {{- toYaml .Values.resources | nindent 2 }}
volumeMounts:
  - name: tollgate-files
    mountPath: /etc/tollgate/node
    readOnly: true
  # Kubernetes does not update subPath mounts, so mount the whole directory.
  - name: tollgate-policies
    mountPath: /etc/tollgate/policies
    readOnly: true
  - name: tollgate-cluster
    mountPath: /etc/tollgate/cluster
    readOnly: true
  {{- if eq (include "tollgate.certificates" .) "authority" }}
  - name: tollgate-certificate
    mountPath: /run/tollgate/tls.crt
    subPathExpr: $(TOLLGATE_NODE_ID).pem
    readOnly: true
  - name: tollgate-certificate
    mountPath: /run/tollgate/tls.key
    subPathExpr: $(TOLLGATE_NODE_ID).key
    readOnly: true
  {{- else if eq (include "tollgate.certificates" .) "cert-manager" }}
  - name: tollgate-certificate
    mountPath: /run/tollgate
    readOnly: true
  {{- end }}
  - name: tollgate-data
    mountPath: /var/lib/tollgate
  {{- range $name, $_ := include "tollgate.protocolVolumes" . | fromYaml }}
  - name: tollgate-{{ $name }}
    mountPath: /etc/tollgate/{{ $name }}
    readOnly: true
  {{- end }}
  {{- if .Values.unixSockets }}
  - name: tollgate-sockets
    mountPath: /run/tollgate-sockets
  {{- end }}
  {{- with .Values.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* The init containers of a service's pod in sidecar mode. */}}
{{- define "tollgate.initContainers" -}}
{{- with include "tollgate.issue" . }}{{ . }}
{{ end -}}
# A native sidecar starts before the service and stops after it.
- restartPolicy: Always
  {{- include "tollgate.container" . | nindent 2 }}
{{- end }}

{{/* The volume of the policies, from a list of the context and the ConfigMap that holds `policies`. */}}
{{- define "tollgate.policyVolume" -}}
{{- $values := (first .).Values }}
{{- $own := last . -}}
- name: tollgate-policies
  {{- if or $values.policyConfigMaps $values.networkConfigMaps }}
  projected:
    sources:
      {{- /* Each file is named after its ConfigMap, because equal keys would overwrite each other. */}}
      {{- range $values.policyConfigMaps }}
      - configMap:
          name: {{ ternary $own . (eq . (printf "%s-policies" $values.name)) | quote }}
          items:
            - key: policies.toml
              path: {{ printf "%s.toml" . | quote }}
      {{- else }}
      - configMap:
          name: {{ $own }}
      {{- end }}
      {{- range $values.networkConfigMaps }}
      - configMap:
          name: {{ quote . }}
      {{- end }}
  {{- else }}
  configMap:
    name: {{ $own }}
  {{- end }}
{{- end }}

{{- define "tollgate.volumes" -}}
{{- /* Not `tollgate-node`, which was a ConfigMap: after `kubectl rollout undo`, an apply would merge the two sources. */ -}}
- name: tollgate-files
  downwardAPI:
    items:
      {{- range $annotation, $_ := include "tollgate.nodeFiles" . | fromYaml }}
      - path: {{ base $annotation }}
        fieldRef:
          fieldPath: metadata.annotations['{{ $annotation }}']
      {{- end }}
{{ include "tollgate.policyVolume" (list . (printf "%s-policies" .Values.name)) }}
- name: tollgate-cluster
  secret:
    secretName: {{ include "tollgate.secretName" . }}
{{- if eq (include "tollgate.certificates" .) "authority" }}
- name: tollgate-authority
  secret:
    secretName: {{ .Values.secrets.authority }}
# Keeps the node's private key off the disk.
- name: tollgate-certificate
  emptyDir:
    medium: Memory
    sizeLimit: 1Mi
{{- else if eq (include "tollgate.certificates" .) "cert-manager" }}
- name: tollgate-certificate
  csi:
    driver: csi.cert-manager.io
    readOnly: true
    volumeAttributes:
      csi.cert-manager.io/issuer-name: {{ .Values.certificates.issuer.name }}
      csi.cert-manager.io/issuer-kind: {{ .Values.certificates.issuer.kind }}
      csi.cert-manager.io/common-name: ${POD_NAME}
      csi.cert-manager.io/uri-sans: tollgate://{{ .Values.cluster }}/node/${POD_NAME}
      csi.cert-manager.io/key-usages: digital signature,server auth,client auth
      csi.cert-manager.io/duration: {{ .Values.certificates.issuer.duration }}
      {{- with (.Values.securityContext).runAsGroup | default (empty .Values.openshift | ternary 65532 0) }}
      csi.cert-manager.io/fs-group: {{ int . | quote }}
      {{- end }}
{{- end }}
{{- if ne .Values.mode "statefulset" }}
- name: tollgate-data
  {{- /* Kubernetes evicts a pod that exceeds sizeLimit. The node caps its events and saved counters itself. */}}
  {{- if or (not (include "tollgate.sidecarDiskMb" .)) (regexMatch `(?m)^\s*\[?\s*events\b` (.Values.settings | default "")) }}
  emptyDir: {}
  {{- else }}
  emptyDir:
    {{- /* The cap covers neither the overrides, nor damaged files, nor three kept copies of the counters. */}}
    sizeLimit: {{ include "tollgate.sidecarDiskMb" . | int | mul 8 }}Mi
  {{- end }}
{{- end }}
{{- range $name, $source := include "tollgate.protocolVolumes" . | fromYaml }}
- name: tollgate-{{ $name }}
  {{- toYaml $source | nindent 2 }}
{{- end }}
{{- with .Values.extraVolumes }}
{{- toYaml . | nindent 0 }}
{{- end }}
{{- if .Values.unixSockets }}
- name: tollgate-sockets
  emptyDir:
    sizeLimit: 1Mi
{{- end }}
{{- end }}
