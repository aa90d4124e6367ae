{{- if and (eq .Values.mode "sidecar") .Values.sidecar.example }}
# An example. Replace the `service` container with your own, which calls http://127.0.0.1:7600.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ .Values.name }}-example
  namespace: {{ .Release.Namespace }}
  labels:
    app: {{ .Values.name }}-example
spec:
  replicas: 3
  selector:
    matchLabels:
      app: {{ .Values.name }}-example
  template:
    metadata:
      labels:
        app: {{ .Values.name }}-example
        {{- include "tollgate.podLabels" . | nindent 8 }}
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      annotations:
        kubectl.kubernetes.io/default-container: service
        {{- include "tollgate.podAnnotations" . | nindent 8 }}
    spec:
      automountServiceAccountToken: false
      # Covers 30 s for the service, which stops first, and up to 10 s of handoff.
      terminationGracePeriodSeconds: 45
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      initContainers:
        {{- include "tollgate.initContainers" . | nindent 8 }}
      containers:
        - name: service
          image: nginxinc/nginx-unprivileged:1.29-alpine
          {{- if include "tollgate.serviceToken" . }}
          env:
            {{- include "tollgate.serviceEnv" . | nindent 12 }}
          {{- end }}
          ports:
            - name: http
              containerPort: 8080
          readinessProbe:
            httpGet:
              path: /
              port: http
          securityContext:
            runAsNonRoot: true
            {{- if not .Values.openshift }}
            runAsUser: 101
            {{- end }}
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
            seccompProfile:
              type: RuntimeDefault
          resources:
            requests:
              cpu: 50m
              memory: 64Mi
            limits:
              {{- if ((.Values.resources).limits).cpu }}
              cpu: 250m
              {{- end }}
              memory: 64Mi
          volumeMounts:
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: tmp
          emptyDir: {}
        {{- include "tollgate.volumes" . | nindent 8 }}
{{- end }}
