{{- $metad := .Values.metad }}
{{- $task := include "ublkstor.metad.task" . }}
{{- $options := get $metad $task }}
{{- $app := printf "metad-%s" $task }}
{{- $revision := .Release.Revision }}
{{- range $ordinal := include "ublkstor.metad.taskOrdinals" . | fromJsonArray }}
---
# Works on the volume of a stopped member. The first attempts can fail while the member's pod still runs. A Job cannot
# be changed, so each revision of the release has its own.
apiVersion: batch/v1
kind: Job
metadata:
  {{- $suffix := eq $task "reset" | ternary (printf "-%v" $ordinal) "" }}
  {{- include "ublkstor.metadata" (list $ (printf "%s-%d%s" $app $revision $suffix)) | nindent 2 }}
  labels:
    app: {{ $app }}
spec:
  # A recovery that was refused would succeed as soon as another member does not answer, so it is never repeated.
  backoffLimit: {{ eq $task "recover" | ternary 0 4 }}
  template:
    metadata:
      labels:
        {{- include "ublkstor.podLabels" $app | nindent 8 }}
      annotations:
        kubectl.kubernetes.io/default-container: {{ $task }}
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      {{- include "ublkstor.pod" (list $ $metad) | nindent 6 }}
      {{- include "ublkstor.metad.pod" $ | nindent 6 }}
      containers:
        - name: {{ $task }}
          command:
            {{- if eq $task "reset" }}
            - sh
            - -ec
            # A running member holds the lock.
            - |
              cd /var/lib/ublkstor
              [ -e metad/log/owner ] || { echo "the member has no data"; exit; }
              flock --verbose --timeout 120 metad/log/owner mv -vT metad "metad-before-reset-$(date -u +%Y%m%dT%H%M%SZ)"
              sync .
            {{- else if eq $task "rebuild" }}
            - sh
            - -ec
            - |
              cd /inventories
              for node in *; do gzip -d < "$node" > "/unpacked/$node.json"; done
              exec metad --config=/etc/ublkstor/metad.toml "$@" --rebuild /unpacked/*.json
            - rebuild
            {{- else }}
            {{- if eq $task "recover" }}
            - sh
            - -ec
            - |
              for lock in /var/lib/ublkstor/metad/*/owner; do
                [ ! -e "$lock" ] || flock --verbose --timeout 300 "$lock" true
              done
              exec "$@"
            - recover
            {{- end }}
            - metad
            - --config=/etc/ublkstor/metad.toml
            - --{{ $task }}={{ $options.cluster | default $metad.clusterName }}
            {{- end }}
            {{- if eq $task "restore" }}
            - --if-empty
            {{- end }}
            {{- with $options.backup }}
            - --image={{ . }}
            {{- end }}
            {{- range $key, $flag := dict "newKey" "new-key" "keepPreviousKey" "keep-previous-key" "removedMember" "yes" "dryRun" "dry-run" "partial" "partial" "acceptStale" "accept-stale" }}
            {{- if get $options $key }}
            - --{{ $flag }}
            {{- end }}
            {{- end }}
          env:
            - name: UBS_METAD__NODE_ID
              value: {{ add1 $ordinal | quote }}
          {{- include "ublkstor.metad.container" $ | nindent 10 }}
            {{- if eq $task "rebuild" }}
            - name: inventories
              mountPath: /inventories
              readOnly: true
            - name: unpacked
              mountPath: /unpacked
            {{- end }}
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: data-metad-{{ $ordinal }}
        {{- include "ublkstor.metad.volumes" $ | nindent 8 }}
        {{- if eq $task "rebuild" }}
        - name: unpacked
          emptyDir: {}
        # The pod does not start until every Secret has its entry.
        - name: inventories
          projected:
            sources:
              {{- range $node, $name := include "ublkstor.inventories" $ | fromYaml }}
              - secret:
                  name: {{ $name }}
                  items: [{key: inventory.json.gz, path: {{ quote $node }}}]
              {{- end }}
        {{- end }}
{{- end }}
