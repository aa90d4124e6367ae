{{- if .Values.serve }}
apiVersion: v1
kind: Service
metadata:
  name: service
spec:
  selector:
    app: service
  ports:
    - port: 8080
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: handler
data:
  # Checks the user in the query, and fails open.
  index.cgi: |
    #!/bin/sh
    body='{"attributes": {"user": "'$QUERY_STRING'"}}'
    case $(timeout 1 wget -O - --header "Authorization: Bearer $TOLLGATE_TOKEN" \
        --header 'Content-Type: application/json' --post-data "$body" \
        http://127.0.0.1:7600/v1/check 2>&1) in
    *'HTTP/1.1 429'*) printf 'Status: 429 Too Many Requests\r\n\r\n' ;;
    *) printf 'Status: 200 OK\r\n\r\n' ;;
    esac
{{- end }}
