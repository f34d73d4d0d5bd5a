{{/*
Returns "true" if storaged sizes itself by its node, and nothing otherwise. Unless storaged.autoSize says which, a new
installation does, and an installed one keeps its setting. Without a cluster, `lookup` finds nothing, and storaged may
be installed already. The result is cached, because `lookup` is slow.
*/}}
{{- define "ublkstor.autoSize" -}}
{{- if not (hasKey .Values "cachedAutoSize") }}
  {{- $enabled := get .Values.storaged "autoSize" }}
  {{- if not (kindIs "bool" $enabled) }}
    {{- with lookup "v1" "ConfigMap" .Release.Namespace "storaged" }}
      {{- $enabled = eq (dig "metadata" "annotations" "ublkstor.io/auto-size" "" .) "enabled" }}
    {{- else }}
      {{- $enabled = not (empty (lookup "v1" "Namespace" "" "kube-system")) }}
    {{- end }}
  {{- end }}
  {{- $_ := set .Values "cachedAutoSize" $enabled }}
{{- end }}
{{- ternary "true" "" .Values.cachedAutoSize }}
{{- end }}
