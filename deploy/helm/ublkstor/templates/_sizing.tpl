{{/*
Returns "true" if a daemon sizes itself by its node, and nothing otherwise. Takes the context and the daemon's name.
Unless its autoSize says which, a new installation does, and an installed one keeps its setting. Without a cluster,
`lookup` finds nothing, and the daemon may be installed already. The result is cached, because `lookup` is slow.
*/}}
{{- define "ublkstor.autoSize" -}}
{{- $root := index . 0 }}
{{- $daemon := index . 1 }}
{{- $key := printf "cachedAutoSize-%s" $daemon }}
{{- if not (hasKey $root.Values $key) }}
  {{- $enabled := get (get $root.Values $daemon) "autoSize" }}
  {{- if not (kindIs "bool" $enabled) }}
    {{- with lookup "v1" "ConfigMap" $root.Release.Namespace $daemon }}
      {{- $enabled = eq (dig "metadata" "annotations" "ublkstor.io/auto-size" "" .) "enabled" }}
    {{- else }}
      {{- $enabled = not (empty (lookup "v1" "Namespace" "" "kube-system")) }}
    {{- end }}
  {{- end }}
  {{- $_ := set $root.Values $key $enabled }}
{{- end }}
{{- ternary "true" "" (get $root.Values $key) }}
{{- end }}
