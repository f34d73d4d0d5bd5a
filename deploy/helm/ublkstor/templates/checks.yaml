{{- /* Checks that involve several values, which values.schema.json cannot express or cannot explain. */ -}}
{{- $metad := .Values.metad }}
{{- $backups := .Values.backups }}

{{- if regexMatch "[:@][^/]*$" .Values.image.repository }}
  {{- fail (printf "image.repository is %s, which includes a tag or digest; move that to image.tag" .Values.image.repository) }}
{{- end }}
{{- range $key, $path := dict "kubeletDir" .Values.kubeletDir "metad.storage.hostPath" $metad.storage.hostPath "storaged.dataDir" .Values.storaged.dataDir }}
  {{- if not (regexMatch "^(/[^/]+)+$" $path) }}
    {{- fail (printf "%s is %s; use an absolute path that does not end with a slash" $key $path) }}
  {{- end }}
{{- end }}
{{- range $daemon := list "metad" "storaged" "clientd" }}
  {{- if (get $.Values $daemon).extraConfig }}
    {{- with (include (printf "ublkstor.%s.config" $daemon) $ | fromToml).Error }}
      {{- fail (printf "%s.extraConfig is not valid TOML, or repeats a key that the chart sets: %s" $daemon .) }}
    {{- end }}
  {{- end }}
{{- end }}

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
  {{- if ne (len (uniq $metad.storage.nodes)) (len $metad.storage.nodes) }}
    {{- fail "metad.storage.nodes lists a node twice, whose failure could end the quorum; list different nodes, or set metad.replicas to 1" }}
  {{- end }}
  {{- /* The node of a PersistentVolume cannot be corrected later. An upgrade must also work while a node is missing. */}}
  {{- $hostNames := list }}
  {{- if and .Release.IsInstall $metad.storage.nodes }}
    {{- range (lookup "v1" "Node" "" "").items }}
      {{- $hostNames = append $hostNames (dig "metadata" "labels" "kubernetes.io/hostname" "" .) }}
    {{- end }}
  {{- end }}
  {{- range $metad.storage.nodes }}
    {{- if and $hostNames (not (has . $hostNames)) }}
      {{- fail (printf "metad.storage.nodes lists %s, but no node has the label kubernetes.io/hostname=%s; see `kubectl get nodes -L kubernetes.io/hostname`" . .) }}
    {{- end }}
  {{- end }}
  {{- if $class }}
    {{- $provisioner := get (lookup "storage.k8s.io/v1" "StorageClass" "" $class) "provisioner" }}
    {{- if or (hasKey .Values.storageClasses $class) (eq $provisioner "csi.ublkstor.io") }}
      {{- fail (printf "metad.storage.className is %s, whose volumes need metad; use a class of local volumes, or metad.storage.nodes" $class) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- $secure := include "ublkstor.secure" . }}
{{- with (.Values.security).existingSecret }}
  {{- if not (include "ublkstor.issuesIdentities" $) }}
    {{- fail "security.existingSecret has no effect without metad.enabled and security.enabled; set both, or remove it" }}
  {{- end }}
  {{- if has . (list "ubs-csi-identity" "ubs-backup-identity" $backups.secretName $.Values.changedBlocks.secretName) }}
    {{- fail (printf "security.existingSecret is %s, which pods on any node can read; keep the cluster key in a Secret of its own" .) }}
  {{- end }}
{{- end }}
{{- if and $secure (not $metad.enabled) $backups.schedules }}
  {{- fail "backups.schedules needs an administrator of the external cluster; remove it, and run `ubsctl schedule create` there" }}
{{- end }}
{{- range list "restore" "rebuild" }}
  {{- if and (dig . "newKey" false $metad) (not $secure) }}
    {{- fail (printf "metad.%s.newKey gives the cluster a key; set security.enabled to true" .) }}
  {{- end }}
{{- end }}

{{- $buckets := dict "backups.metadataBucket" $backups.metadataBucket }}
{{- range $name, $schedule := $backups.schedules }}
  {{- $_ := set $buckets (printf "backups.schedules.%s.bucket" $name) $schedule.bucket }}
{{- end }}
{{- range $name, $class := .Values.storageClasses }}
  {{- if dig "enabled" true $class }}
    {{- $_ := set $buckets (printf "storageClasses.%s.parameters.s3Replica" $name) (dig "parameters" "s3Replica" "" $class) }}
  {{- end }}
{{- end }}
{{- range $key, $bucket := $buckets }}
  {{- if hasSuffix ".toml" ($bucket | default "") }}
    {{- fail (printf "%s is %s; give the name of the bucket file without .toml" $key $bucket) }}
  {{- end }}
  {{- /* Storage servers outside the chart have their own bucket files. */}}
  {{- $isExternal := and (hasPrefix "storageClasses." $key) (not $.Values.storaged.enabled) }}
  {{- if and $bucket (not $backups.secretName) (not $isExternal) }}
    {{- fail (printf "%s needs a bucket file; set backups.secretName" $key) }}
  {{- end }}
{{- end }}
{{- if and $backups.metadataBucket (not $metad.enabled) }}
  {{- fail "backups.metadataBucket has no effect without metad.enabled; set `bucket` in the metad.toml of the external metad" }}
{{- end }}
{{- if and $metad.restore.enabled (not $backups.metadataBucket) }}
  {{- fail "metad.restore.enabled needs the bucket to restore from; set backups.metadataBucket" }}
{{- end }}
{{- with $task := include "ublkstor.metad.task" . }}
  {{- $ordinals := include "ublkstor.metad.taskOrdinals" $ | fromJsonArray }}
  {{- if contains "," $task }}
    {{- fail (printf "several tasks of metad are enabled (%s); enable one at a time" $task) }}
  {{- else if not $metad.enabled }}
    {{- fail (printf "metad.%s.enabled cannot work on an external metad; remove it" $task) }}
  {{- else if not $ordinals }}
    {{- fail (printf "metad.%s.enabled needs a member, such as metad-1; set metad.%s.%s" $task $task (eq $task "reset" | ternary "pods" "pod")) }}
  {{- end }}
  {{- range $ordinals }}
    {{- if ge (int .) (int $metad.replicas) }}
      {{- fail (printf "metad.%s names metad-%v, but metad.replicas is %v; the pods are counted from 0" $task . $metad.replicas) }}
    {{- end }}
    {{- /* Only the member's pod creates the claim that the Job needs. Without a cluster, `lookup` finds nothing. */}}
    {{- $claim := printf "data-metad-%v" . }}
    {{- if and (lookup "v1" "Namespace" "" "kube-system") (not (lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim)) }}
      {{- fail (printf "metad.%s.enabled needs the claim %s, which does not exist; first install or upgrade the release without metad.%s.enabled" $task $claim $task) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if ($metad.rebuild).enabled }}
  {{- if not (and .Values.storaged.enabled (include "ublkstor.inventories" .)) }}
    {{- fail "metad.rebuild.enabled needs the stores of the chart's storaged; list a node that is not lost in storaged.nodes" }}
  {{- end }}
  {{- range concat ($metad.rebuild.lostNodes | default list) (keys ($metad.rebuild.excludeStores | default dict)) }}
    {{- if not (hasKey $.Values.storaged.nodes .) }}
      {{- fail (printf "metad.rebuild names the node %s, which is not in storaged.nodes; correct the name" .) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- range (.Values.drainGuard).tolerations }}
  {{- if eq (.key | default "") "" "node.kubernetes.io/unschedulable" }}
    {{- fail "drainGuard.tolerations would let a pod return to a drained node; name the key of each of your own taints" }}
  {{- end }}
{{- end }}
{{- range $name, $schedule := $backups.schedules }}
  {{- if not (regexMatch "^UTC$|/" ($schedule.timeZone | default "UTC")) }}
    {{- fail (printf "backups.schedules.%s.timeZone is %s; use UTC, or a name such as Europe/Berlin" $name $schedule.timeZone) }}
  {{- end }}
  {{- if eq (int $backups.replicas) 0 }}
    {{- fail (printf "backups.schedules.%s would never run; set backups.replicas to 1 or more" $name) }}
  {{- end }}
{{- end }}

{{- if and .Values.storaged.enabled (not .Values.storaged.nodes) }}
  {{- fail "storaged.nodes is empty; list the nodes and their stores, or set storaged.enabled to false" }}
{{- end }}
{{- $advertised := dict }}
{{- range $node, $server := .Values.storaged.nodes }}
  {{- with $server.advertise }}
    {{- if or (hasKey $advertised .) (regexMatch "^(0|127)\\." .) }}
      {{- fail (printf "storaged.nodes.%s.advertise is %s; use an address that only this node has, and that the others can reach" $node .) }}
    {{- end }}
    {{- $_ := set $advertised . true }}
  {{- end }}
  {{- $most := 1 }}
  {{- if include "ublkstor.autoSize" $ }}
    {{- $most = min 8 (len $server.stores) }}
  {{- end }}
  {{- $reactors := int ($server.reactors | default $most) }}
  {{- if gt $reactors (len $server.stores) }}
    {{- fail (printf "storaged.nodes.%s has %d reactors; use at most %d, one for each store" $node $reactors (len $server.stores)) }}
  {{- end }}
  {{- $first := int $.Values.storaged.port }}
  {{- $end := int (add $first $reactors) }}
  {{- if gt $end 65536 }}
    {{- fail (printf "the %d reactors of storaged.nodes.%s need ports above 65535; lower storaged.port" $reactors $node) }}
  {{- end }}
  {{- $ports := list (int $.Values.storaged.metricsPort) (int $.Values.clientd.metricsPort) }}
  {{- range untilStep $first $end 1 }}
    {{- $ports = append $ports . }}
  {{- end }}
  {{- if ne (len (uniq $ports)) (len $ports) }}
    {{- fail (printf "on %s, two of storaged.port (and the next port for each further reactor), storaged.metricsPort and clientd.metricsPort are the same port; change one" $node) }}
  {{- end }}
  {{- $paths := list }}
  {{- range $server.stores }}
    {{- $path := .device | default .file }}
    {{- if has $path $paths }}
      {{- fail (printf "storaged.nodes.%s lists %s twice; remove one of the entries" $node $path) }}
    {{- end }}
    {{- $paths = append $paths $path }}
    {{- if and .checksumCache (lt (include "ublkstor.bytes" .checksumCache | float64) 1048576.0) }}
      {{- fail (printf "storaged.nodes.%s gives %s the checksumCache %s; use at least 1MiB" $node $path .checksumCache) }}
    {{- end }}
    {{- if and .file (lt (include "ublkstor.bytes" .size | float64) 33554432.0) }}
      {{- fail (printf "storaged.nodes.%s gives %s the size %s; use at least 32MiB" $node $path .size) }}
    {{- end }}
  {{- end }}
  {{- range $paths }}
    {{- $disk := regexReplaceAll "-part[0-9]+$" . "" }}
    {{- if and (ne $disk .) (has $disk $paths) }}
      {{- fail (printf "storaged.nodes.%s lists both the disk %s and its partition %s; remove one of the entries" $node $disk .) }}
    {{- end }}
  {{- end }}
{{- end }}

{{- $defaults := list }}
{{- range $name, $class := .Values.storageClasses }}
  {{- if dig "enabled" true $class }}
    {{- if $class.default }}
      {{- $defaults = append $defaults $name }}
    {{- end }}
    {{- $parameters := $class.parameters | default dict }}
    {{- $encrypted := get $parameters "encrypted" }}
    {{- if and (eq $encrypted "true") (not $class.keySecret) (not (hasKey $parameters "csi.storage.k8s.io/node-stage-secret-name")) }}
      {{- fail (printf "storageClasses.%s is encrypted, but has no key; set its keySecret" $name) }}
    {{- end }}
    {{- if and (eq $encrypted "false") $class.keySecret }}
      {{- fail (printf "storageClasses.%s has a keySecret, but `encrypted` is false; remove one of them" $name) }}
    {{- end }}
    {{- $isLocal := eq (get $parameters "local") "true" }}
    {{- $replicas := int (get $parameters "replicas" | default ($isLocal | ternary 1 3)) }}
    {{- if and $isLocal (ne $replicas 1) }}
      {{- fail (printf "storageClasses.%s is local, but has %d replicas; set its replicas to 1" $name $replicas) }}
    {{- end }}
    {{- if and $isLocal (not $.Values.csi.localVolumes) }}
      {{- fail (printf "storageClasses.%s is local, but the nodes do not report their names; set csi.localVolumes" $name) }}
    {{- end }}
    {{- if and (not $parameters.s3Replica) (gt (int $parameters.minInSync) $replicas) }}
      {{- fail (printf "storageClasses.%s has %d replicas; lower its minInSync to at most that" $name $replicas) }}
    {{- end }}
  {{- end }}
{{- end }}
{{- range $kind := list "storageClasses" "volumeAttributesClasses" }}
  {{- range $name, $class := get $.Values $kind }}
    {{- with dig "parameters" "bytesPerSecondMax" "" $class }}
      {{- $bytes := include "ublkstor.bytes" . | float64 }}
      {{- if and (gt $bytes 0.0) (lt $bytes 8388608.0) }}
        {{- fail (printf "%s.%s has the bytesPerSecondMax %s; use at least 8MiB, or 0 for no limit" $kind $name .) }}
      {{- end }}
    {{- end }}
  {{- end }}
{{- end }}
{{- if gt (len $defaults) 1 }}
  {{- fail (printf "the storage classes %s are all marked as default; mark at most one" (join ", " $defaults)) }}
{{- end }}

{{- /* An extra container can replace the sidecar. */}}
{{- $hasSnapshotter := or .Values.csi.sidecars.snapshotter.enabled .Values.csi.controller.extraContainers }}
{{- range list "snapshotClass" "groupSnapshotClass" }}
  {{- if and (get $.Values .).enabled (not $hasSnapshotter) }}
    {{- fail (printf "%s.enabled needs the snapshotter; set csi.sidecars.snapshotter.enabled" .) }}
  {{- end }}
{{- end }}

{{- if and .Values.networkPolicy.enabled (not .Values.networkPolicy.nodeCIDRs) }}
  {{- fail "the NetworkPolicy would cut off storaged and clientd; list the addresses of the nodes in networkPolicy.nodeCIDRs" }}
{{- end }}
{{- if and .Values.changedBlocks.enabled (not .Values.changedBlocks.caCert) }}
  {{- fail "changedBlocks.caCert is empty; set it to the certificate of the issuing CA, in base64" }}
{{- end }}

{{- $api := .Values.api | default dict }}
{{- if $api.enabled }}
  {{- if not $api.tokenSecret }}
    {{- fail "api.enabled needs a token; set api.tokenSecret to a Secret with the entry `token`" }}
  {{- end }}
  {{- if and $secure (not $api.identitySecret) }}
    {{- fail "api.enabled needs an identity in a secure cluster; set api.identitySecret to a Secret with the entry identity.pem" }}
  {{- end }}
  {{- if and $api.identitySecret (not $secure) }}
    {{- fail "api.identitySecret has no effect without security, so the token would allow everything; remove it, or set security.enabled to true" }}
  {{- end }}
  {{- if and $api.hostNames (not $api.tlsSecret) }}
    {{- fail "api.hostNames needs TLS, without which the API listens only on loopback; set api.tlsSecret, or remove api.hostNames" }}
  {{- end }}
  {{- /* A node can read every entry of a Secret that one of its pods mounts. */}}
  {{- $taken := list (include "ublkstor.keySecret" .) "ubs-csi-identity" "ubs-backup-identity" $backups.secretName }}
  {{- range $key := list "tokenSecret" "identitySecret" "tlsSecret" }}
    {{- $name := get $api $key }}
    {{- if and $name (has $name $taken) }}
      {{- fail (printf "api.%s is %s, which holds the credentials of other pods; give the API a Secret of its own" $key $name) }}
    {{- end }}
  {{- end }}
{{- end }}
