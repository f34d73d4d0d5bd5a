{{- if and .Values.networkPolicy.enabled .Values.metad.enabled }}
{{- $policy := .Values.networkPolicy -}}
# storaged and clientd use the host's network, to which no NetworkPolicy applies. They connect from the nodes' addresses.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "ublkstor.metadata" (list . "metad") | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      app: metad
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: 7700
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/part-of: ublkstor
        {{- range $policy.nodeCIDRs }}
        - ipBlock:
            cidr: {{ . | quote }}
        {{- end }}
        {{- with $policy.extraPeers }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    {{- with $policy.metricsPeers }}
    - ports:
        - port: 9701
      from:
        {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
