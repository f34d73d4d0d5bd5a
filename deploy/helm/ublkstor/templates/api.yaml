{{- $api := .Values.api | default dict }}
{{- if $api.enabled }}
{{- $secure := include "ublkstor.secure" . }}
{{- $port := 7780 }}
{{- if $api.tlsSecret }}
---
apiVersion: v1
kind: Service
metadata:
  {{- include "ublkstor.metadata" (list . "ubs-api") | nindent 2 }}
spec:
  selector:
    app: ubs-api
  ports:
    - name: https
      port: {{ $port }}
      targetPort: https
{{- end }}
---
# The HTTP API and the dashboard. Without TLS, the pod listens only on loopback, which `kubectl port-forward` reaches.
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "ublkstor.metadata" (list . "ubs-api") | nindent 2 }}
spec:
  replicas: 1
  selector:
    matchLabels:
      app: ubs-api
  template:
    metadata:
      labels:
        {{- include "ublkstor.podLabels" "ubs-api" | nindent 8 }}
      annotations:
        ublkstor.io/metad-checksum: {{ include "ublkstor.metadAddresses" . | sha256sum | quote }}
    spec:
      automountServiceAccountToken: false
      {{- include "ublkstor.pod" (list . $api) | nindent 6 }}
      {{- include "ublkstor.unprivilegedPod" . | nindent 6 }}
      containers:
        - name: api
          {{- include "ublkstor.image" . | nindent 10 }}
          command: [ubsctl, serve]
          env:
            {{- include "ublkstor.metadVariable" . | nindent 12 }}
            {{- if $secure }}
            {{- include "ublkstor.identityVariable" . | nindent 12 }}
            {{- else }}
            - name: UBS_IDENTITY
              value: none
            {{- end }}
            - name: UBS_API_TOKEN_FILE
              value: /var/run/secrets/ublkstor/token/token
            - name: UBS_API_LISTEN
              value: {{ empty $api.tlsSecret | ternary "127.0.0.1" "0.0.0.0" }}:{{ $port }}
          {{- if $api.tlsSecret }}
            - name: UBS_API_TLS_CERT
              value: /var/run/secrets/ublkstor/tls/tls.crt
            - name: UBS_API_TLS_KEY
              value: /var/run/secrets/ublkstor/tls/tls.key
            {{- $service := printf "ubs-api.%s" .Release.Namespace }}
            {{- $names := list "ubs-api" $service (printf "%s.svc" $service) (printf "%s.svc.cluster.local" $service) }}
            - name: UBS_API_HOST_NAMES
              value: {{ concat $names ($api.hostNames | default list) | join "," | quote }}
          ports:
            - name: https
              containerPort: {{ $port }}
          # This page needs neither the token nor metad, so the dashboard stays reachable to report a lost quorum.
          readinessProbe:
            httpGet: {path: /, port: https, scheme: HTTPS}
            periodSeconds: 5
            timeoutSeconds: 5
          {{- end }}
          resources:
            {{- $api.resources | default (dict "requests" (dict "cpu" "10m" "memory" "64Mi")) | toYaml | nindent 12 }}
          {{- include "ublkstor.unprivilegedContainer" . | nindent 10 }}
          volumeMounts:
            - name: token
              mountPath: /var/run/secrets/ublkstor/token
              readOnly: true
            {{- if $api.tlsSecret }}
            - name: tls
              mountPath: /var/run/secrets/ublkstor/tls
              readOnly: true
            {{- end }}
            {{- if $secure }}
            {{- include "ublkstor.identityMount" . | nindent 12 }}
            {{- end }}
            # The API lists backups by reading the buckets.
            {{- include "ublkstor.bucketsMount" . | nindent 12 }}
      # ubsctl refuses a token or a key that other users can read, hence the mode 0440.
      volumes:
        - name: token
          secret:
            secretName: {{ $api.tokenSecret | quote }}
            defaultMode: 288
            items: [{key: token, path: token}]
        {{- with $api.tlsSecret }}
        - name: tls
          secret:
            secretName: {{ quote . }}
            defaultMode: 288
            items: [{key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
        {{- end }}
        {{- if $secure }}
        {{- include "ublkstor.identityVolume" (list $api.identitySecret "identity.pem") | nindent 8 }}
        {{- end }}
        {{- include "ublkstor.bucketsVolume" . | nindent 8 }}
{{- end }}
