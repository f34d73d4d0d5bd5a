# Alert rules for a cluster. In prometheus.yml:
#   rule_files: [/usr/share/ublkstor/prometheus/ublkstor.rules.yml]
groups:
  - name: ublkstor
    rules:
      - alert: UblkstorMetadWithoutLeader
        expr: ubs_metad_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: metad at {{ $labels.instance }} knows no leader
          description: Attached volumes go on, but nothing can be attached, created or degraded. Start a majority of the members.

      - alert: UblkstorMetadMemberMissing
        expr: count by (job) (ubs_metad_has_leader) < max by (job) (ubs_metad_members)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: only {{ $value }} members of metad answer
          description: "`ubsctl cluster status` says which one is missing. Start it."

      - alert: UblkstorMetadLogFilling
        expr: ubs_metad_log_fill_percent > 50
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: the log of metad at {{ $labels.instance }} is {{ $value }} % full
          description: Commands are refused from 75 % on. Is a member missing, or its disk full?

      - alert: UblkstorMetadBucketLag
        expr: ubs_metad_bucket_lag_seconds > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: metad at {{ $labels.instance }} has sent no image for {{ $value | humanizeDuration }}
          description: "If all members were lost now, changes since then would be missing. `ubsctl events` says what is wrong with the bucket."

      - alert: UblkstorBackupLate
        expr: ubs_metad_backup_age_seconds > 2 * ubs_metad_backup_every_seconds
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: the last backup of volume {{ $labels.volume }} to bucket {{ $labels.bucket }} is {{ $value | humanizeDuration }} old
          description: "`ubsctl events` says why, and `systemctl status ubs-backups` on the machines that make backups."

      - alert: UblkstorScheduleLate
        expr: ubs_metad_schedule_age_seconds > 2 * ubs_metad_schedule_period_seconds
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: schedule {{ $labels.schedule }} has not succeeded for volume {{ $labels.volume }} in {{ $value | humanizeDuration }}
          description: "`ubsctl schedule show {{ $labels.schedule }}` gives the reason."

      - alert: UblkstorScheduleFailing
        expr: ubs_metad_schedule_failed == 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: schedule {{ $labels.schedule }} keeps failing for volume {{ $labels.volume }}
          description: "`ubsctl schedule show {{ $labels.schedule }}` gives the reason."

      - alert: UblkstorVolumeFailing
        expr: increase(ubs_volume_events_total{kind="faults"}[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: requests of volume {{ $labels.volume }} fail at {{ $labels.instance }}
          description: "`ubsctl volume explain {{ $labels.volume }}` says why and what to do."

      - alert: UblkstorVolumeDegraded
        expr: ubs_volume_redundancy{kind="have"} < ignoring(kind) ubs_volume_redundancy{kind="stores"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "volume {{ $labels.volume }} is degraded: {{ $value }} of its stores are in sync"
          description: "`ubsctl volume explain {{ $labels.volume }}` says why, and what may be stopped."

      - alert: UblkstorStoreFilling
        expr: ubs_store_bytes{kind="free"} / ignoring(kind) ubs_store_bytes{kind="capacity"} < 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: store {{ $labels.store }} at {{ $labels.instance }} has {{ $value | humanizePercentage }} left
          description: It is given no new volumes from 85 % on. Give its device more room and `ubsctl store grow`, or delete snapshots or volumes.

      - alert: UblkstorStoreFull
        expr: ubs_store_bytes{kind="free"} / ignoring(kind) ubs_store_bytes{kind="capacity"} < 0.03
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: store {{ $labels.store }} at {{ $labels.instance }} is full but for {{ $value | humanizePercentage }}
          description: Volumes lose this replica when there is no room for a write.

      - alert: UblkstorStoreSpoiled
        expr: ubs_store_spoiled_blocks > 0
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: "store {{ $labels.store }} at {{ $labels.instance }}: {{ $value }} blocks are spoiled and not healed"
          description: No other replica had them for an hour. `ubsctl store show` names them; overwrite or delete what they belong to, or restore a backup.

      - alert: UblkstorDiskRots
        expr: sum without (kind) (increase(ubs_store_scrub_blocks_total{kind=~"rotten|unreadable"}[1d])) > 0
        labels: {severity: warning}
        annotations:
          summary: the disk of store {{ $labels.store }} at {{ $labels.instance }} has lost blocks
          description: They are healed from other replicas. Replace the disk if it goes on.

      - alert: UblkstorProtocolBreached
        expr: increase(ubs_target_events_total{kind="breaches"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: storaged at {{ $labels.instance }} has ended connections that broke the protocol
          description: Its log says which. Something else connects there, or the network spoils data.
