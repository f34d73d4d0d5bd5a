{{- /* Checks that involve several values, which values.schema.json cannot express or cannot explain. */ -}}
{{- $metad := .Values.metad }}
{{- $backups := .Values.backups }}

{{- if and $metad.enabled .Values.externalMetad }}
  {{- fail "externalMetad is set, but so is metad.enabled; set metad.enabled to false, or remove externalMetad" }}
{{- end }}
{{- if not (or $metad.enabled .Values.externalMetad) }}
  {{- fail "metad.enabled is false and externalMetad is empty; list the addresses of metad in externalMetad" }}
{{- end }}

{{- if $metad.enabled }}
  {{- $class := $metad.storage.className }}
  {{- if eq (empty $class) (empty $metad.storage.nodes) }}
    {{- fail "metad needs volumes; set exactly one of metad.storage.nodes and metad.storage.className" }}
  {{- end }}
  {{- if and $metad.storage.nodes (ne (len $metad.storage.nodes) (int $metad.replicas)) }}
    {{- fail (printf "metad.storage.nodes lists %d nodes, but metad.replicas is %d; list one node for each member" (len $metad.storage.nodes) (int $metad.replicas)) }}
  {{- end }}
  {{- if $class }}
    {{- $provisioner := get (lookup "storage.k8s.io/v1" "StorageClass" "" $class) "provisioner" }}
    {{- if or (hasKey .Values.storageClasses $class) (eq $provisioner "csi.ublkstor.io") }}
      {{- fail (printf "metad.storage.className is %s, whose volumes need metad; use a class of local volumes, or metad.storage.nodes" $class) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- if and $backups.metadataBucket (not $backups.secretName) }}
  {{- fail "backups.metadataBucket needs a bucket file; set backups.secretName" }}
{{- end }}
{{- if and $backups.metadataBucket (not $metad.enabled) }}
  {{- fail "backups.metadataBucket has no effect without metad.enabled; set `bucket` in the metad.toml of the external metad" }}
{{- end }}
{{- if and $metad.restore.enabled (not $backups.metadataBucket) }}
  {{- fail "metad.restore.enabled needs the bucket to restore from; set backups.metadataBucket" }}
{{- end }}
{{- range $name, $schedule := $backups.schedules }}
  {{- if and $schedule.bucket (not $backups.secretName) }}
    {{- fail (printf "backups.schedules.%s needs a bucket file; set backups.secretName" $name) }}
  {{- end }}
  {{- if eq (int $backups.replicas) 0 }}
    {{- fail (printf "backups.schedules.%s would never run; set backups.replicas to 1 or more" $name) }}
  {{- end }}
{{- end }}

{{- if and .Values.storaged.enabled (not .Values.storaged.nodes) }}
  {{- fail "storaged.nodes is empty; list the nodes and their stores, or set storaged.enabled to false" }}
{{- end }}
{{- $ports := list (int .Values.storaged.port) (int .Values.storaged.metricsPort) (int .Values.clientd.metricsPort) }}
{{- if and .Values.storaged.enabled (ne (len (uniq $ports)) 3) }}
  {{- fail "two of storaged.port, storaged.metricsPort and clientd.metricsPort are the same port of the node; change one" }}
{{- end }}
{{- range $node, $server := .Values.storaged.nodes }}
  {{- $paths := list }}
  {{- range $server.stores }}
    {{- $path := .device | default .file }}
    {{- if has $path $paths }}
      {{- fail (printf "storaged.nodes.%s lists %s twice; remove one of the entries" $node $path) }}
    {{- end }}
    {{- $paths = append $paths $path }}
  {{- end }}
{{- end }}

{{- $defaults := list }}
{{- range $name, $class := .Values.storageClasses }}
  {{- if and (dig "enabled" true $class) $class.default }}
    {{- $defaults = append $defaults $name }}
  {{- end }}
{{- end }}
{{- if gt (len $defaults) 1 }}
  {{- fail (printf "the storage classes %s are all marked as default; mark at most one" (join ", " $defaults)) }}
{{- end }}

{{- if and .Values.networkPolicy.enabled (not .Values.networkPolicy.nodeCIDRs) }}
  {{- fail "the NetworkPolicy would cut off storaged and clientd; list the addresses of the nodes in networkPolicy.nodeCIDRs" }}
{{- end }}
{{- if and .Values.changedBlocks.enabled (not .Values.changedBlocks.caCert) }}
  {{- fail "changedBlocks.caCert is empty; set it to the certificate of the issuing CA, in base64" }}
{{- end }}
