# The sidecar as docs/guide/kubernetes.md adds it, in a Deployment with the default strategy.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: service
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels:
      app: service
  template:
    metadata:
      labels:
        app: service
        {{- include "tollgate.podLabels" .Subcharts.tollgate | nindent 8 }}
      annotations: {{- include "tollgate.podAnnotations" .Subcharts.tollgate | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      initContainers: {{- include "tollgate.initContainers" .Subcharts.tollgate | nindent 8 }}
      containers:
        # Starts and stops at once, which leaves the nodes the least time.
        - name: service
          image: {{ .Values.image }}
          {{- if .Values.serve }}
          command: [sh, -c, "trap 'exit 0' TERM; httpd -f -p 8080 -h /www & wait"]
          env: {{- include "tollgate.serviceEnv" .Subcharts.tollgate | nindent 12 }}
          volumeMounts: [{ name: handler, mountPath: /www/cgi-bin }]
          {{- else }}
          command: [sh, -c, "trap 'exit 0' TERM; sleep inf & wait"]
          {{- end }}
      volumes: {{- include "tollgate.volumes" .Subcharts.tollgate | nindent 8 }}
        {{- if .Values.serve }}
        - { name: handler, configMap: { name: handler, defaultMode: 0755 } }
        {{- end }}
