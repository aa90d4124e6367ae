{{- define "tollgate.peers" -}}
- podSelector:
    matchLabels:
      {{- include "tollgate.podLabels" . | nindent 6 }}
  {{- if .Values.seeds }}
  namespaceSelector: {}
  {{- end }}
{{- end }}

{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Values.name }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "tollgate.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "tollgate.podLabels" . | nindent 6 }}
  policyTypes:
    - Ingress
    {{- if ne .Values.mode "sidecar" }}
    - Egress
    {{- end }}
  ingress:
    # Peer traffic.
    - from:
        {{- include "tollgate.peers" . | nindent 8 }}
      ports:
        - port: 7601
          protocol: UDP
    {{- with .Values.networkPolicy.httpFrom }}
    # Checks from other pods, and metrics.
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - port: 7600
    {{- end }}
    {{- $ports := include "tollgate.protocolPorts" . | fromYaml }}
    {{- if and $ports .Values.networkPolicy.clientsFrom }}
    # gRPC and Redis clients.
    - from:
        {{- toYaml .Values.networkPolicy.clientsFrom | nindent 8 }}
      ports:
        {{- range $ports }}
        - port: {{ . }}
        {{- end }}
    {{- end }}
    {{- with .Values.networkPolicy.quicFrom }}
    # HTTP/3 and QUIC clients.
    - from:
        {{- toYaml . | nindent 8 }}
      ports:
        - port: 7601
          protocol: UDP
    {{- end }}
    {{- if and (eq .Values.mode "sidecar") .Values.networkPolicy.servicePorts }}
    # The service in the same pod, which this policy also isolates.
    - from:
        {{- toYaml .Values.networkPolicy.serviceFrom | nindent 8 }}
      ports:
        {{- range .Values.networkPolicy.servicePorts }}
        - port: {{ . }}
        {{- end }}
    {{- end }}
    {{- with .Values.networkPolicy.extraIngress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- if ne .Values.mode "sidecar" }}
  egress:
    - to:
        {{- include "tollgate.peers" . | nindent 8 }}
      ports:
        - port: 7601
          protocol: UDP
    # DNS, for peer discovery.
    - ports:
        - port: 53
          protocol: UDP
        - port: 53
          protocol: TCP
        {{- if or .Values.openshift (.Capabilities.APIVersions.Has "security.openshift.io/v1") }}
        # A policy sees the port of the DNS pods, not that of their Service.
        - port: 5353
          protocol: UDP
        - port: 5353
          protocol: TCP
        {{- end }}
    {{- /* Own rules may name the receiver, which this one would widen. */}}
    {{- $webhook := regexFind `(?m)^\s*(events\.)?webhook\s*=\s*["'][^"']+` (.Values.settings | default "") | regexFind `[^"']+$` }}
    {{- if and $webhook (not .Values.networkPolicy.extraEgress) }}
    {{- $url := urlParse $webhook }}
    # The webhook.
    - ports:
        - port: {{ regexFind `:\d+$` $url.host | trimPrefix ":" | default (eq $url.scheme "https" | ternary 443 80) }}
    {{- end }}
    {{- with .Values.networkPolicy.extraEgress }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
  {{- end }}
{{- end }}
