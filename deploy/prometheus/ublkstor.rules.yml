# Alert rules for a cluster. In prometheus.yml:
#   rule_files: [/usr/share/ublkstor/prometheus/ublkstor.rules.yml]
groups:
  - name: ublkstor
    rules:
      # The name of the scrape job must contain "ublkstor".
      - alert: UblkstorTargetDown
        expr: up{job=~".*ublkstor.*"} == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: Prometheus cannot scrape {{ $labels.instance }}
          description: The daemon is down or unreachable, so its other alerts cannot fire.

      # Members that are down export nothing, so their number is taken from the last day.
      - alert: UblkstorMetadNoQuorum
        expr: |
          max by (job) (last_over_time(ubs_metad_members[1d]))
          unless count by (job) (ubs_metad_has_leader == 1) > max by (job) (ubs_metad_members) / 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: metad has no quorum of its {{ $value }} members
          description: "The health of volumes is unknown, and nothing can be attached, created or repaired. Run `ubsctl status`."

      - alert: UblkstorMetadWithoutLeader
        expr: ubs_metad_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: metad at {{ $labels.instance }} has no leader
          description: Attached volumes continue to work, but nothing can be attached, created or degraded. Start a majority of the members.

      - alert: UblkstorMetadMemberMissing
        expr: count by (job) (ubs_metad_has_leader) < max by (job) (ubs_metad_members)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: only {{ $value }} metad members respond
          description: "`ubsctl cluster status` shows which one is missing. Start it."

      - alert: UblkstorMetadLogFilling
        expr: ubs_metad_log_fill_percent > 50
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: the log of metad at {{ $labels.instance }} is {{ $value }} % full
          description: Commands are refused at 75 %. Check whether a member is offline or its disk is full.

      - alert: UblkstorMetadBucketLag
        expr: ubs_metad_bucket_lag_seconds > 60
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: metad at {{ $labels.instance }} has uploaded no metadata backup for {{ $value | humanizeDuration }}
          description: "If all members were lost now, changes since then would be missing. `ubsctl events` shows the error from the bucket."

      - alert: UblkstorBackupLate
        expr: ubs_metad_backup_age_seconds > 2 * ubs_metad_backup_every_seconds
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: the last backup of volume {{ $labels.volume }} to bucket {{ $labels.bucket }} is {{ $value | humanizeDuration }} old
          description: "`ubsctl events` shows the cause. Also run `systemctl status ubs-backups` on the machines that make backups."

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

      # Only the leader exports the following metrics. Dropping `instance` keeps an alert active when the leader changes.
      - alert: UblkstorServerOffline
        expr: max without (instance) (ubs_metad_server_online + ubs_metad_server_maintenance) == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: server {{ $labels.server }} is offline
          description: "Start storaged there. Use `ubsctl server maintenance` for planned downtime."

      - alert: UblkstorStoreFaulted
        expr: max without (instance) (ubs_metad_store_faulted) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.store }} on {{ $labels.server }} is faulted"
          description: "`ubsctl store show {{ $labels.store }}` shows the cause, the device and its serial number."

      - alert: UblkstorStoreOutOfSpace
        expr: max without (instance) (ubs_metad_store_space) == 2
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.store }} on {{ $labels.server }} has no space for writes"
          description: "Run `fstrim`, delete snapshots or volumes, add a server, or grow the store. `ubsctl store show {{ $labels.store }}` names its largest volumes."

      - alert: UblkstorPoolFilling
        expr: min without (instance) (ubs_metad_pool_bytes{kind="free"} / ignoring(kind) ubs_metad_pool_bytes{kind="online"}) < 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: pool {{ $labels.pool }} has {{ $value | humanizePercentage }} free
          description: "Repairs cannot use other pools. Add stores to this one, delete data, or move a volume with `ubsctl volume set --pool`."

      - alert: UblkstorStoreSlow
        expr: max without (instance) (ubs_metad_store_slow_hosts) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.store }} on {{ $labels.server }} is slow"
          description: "Check its disk and its network, or run `ubsctl store evacuate {{ $labels.store }}`."

      - alert: UblkstorSlowStoreEvacuated
        expr: max without (instance) (ubs_metad_store_slow_evacuated) == 1
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.store }} on {{ $labels.server }} was set to draining because it was slow"
          description: "Repair it and run `ubsctl store uncordon {{ $labels.store }}`, or remove it."

      - alert: UblkstorMoveStuck
        expr: max without (instance, kind) (ubs_metad_moves{kind="stuck"}) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} replica moves are stuck"
          description: "`ubsctl moves` shows the cause."

      - alert: UblkstorVolumeGuessedBlocks
        expr: max without (instance) (ubs_metad_volume_guessed_bytes) > 0
        labels: {severity: warning}
        annotations:
          summary: volume {{ $labels.volume }} has blocks that could not be verified
          description: "After a crash these are usually just the last writes. See `ubsctl volume guesses {{ $labels.volume }}`."

      - alert: UblkstorVolumeUnavailable
        expr: max without (instance) (ubs_metad_volume_health) == 2
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: volume {{ $labels.volume }} is unavailable
          description: "`ubsctl volume explain {{ $labels.volume }}` shows the cause and the remedy."

      - alert: UblkstorVolumeDegraded
        expr: max without (instance) (ubs_metad_volume_health) == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: volume {{ $labels.volume }} is degraded
          description: "`ubsctl volume explain {{ $labels.volume }}` shows the cause and the remedy."

      - alert: UblkstorS3ReplicaLag
        expr: |
          max without (instance) (
            ubs_metad_s3_replica_lag_seconds > 2 * ubs_metad_backup_every_seconds
            or ubs_metad_s3_replica_local_bytes > ubs_metad_s3_replica_reserved_bytes
          )
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: backups to bucket {{ $labels.bucket }} do not keep up with the writes to volume {{ $labels.volume }}
          description: "Its S3 replica falls out of sync when the gateway's store is full. `ubsctl doctor` shows why backups are late."

      - alert: UblkstorS3ReplicaProblem
        expr: max without (instance) (ubs_metad_s3_replica_problem) == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: the S3 replica of volume {{ $labels.volume }} cannot use bucket {{ $labels.bucket }}
          description: "`ubsctl volume explain {{ $labels.volume }}` shows the cause and the remedy."

      - alert: UblkstorVolumeFailing
        expr: increase(ubs_volume_events_total{kind="faults"}[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: requests to volume {{ $labels.volume }} are failing on {{ $labels.instance }}
          description: "`ubsctl volume explain {{ $labels.volume }}` shows the cause and the remedy."

      - alert: UblkstorStoreFilling
        expr: ubs_store_bytes{kind="free"} / ignoring(kind) ubs_store_bytes{kind="capacity"} < 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: store {{ $labels.store }} at {{ $labels.instance }} has {{ $value | humanizePercentage }} free
          description: By default, replicas leave a store once it is 85 % full, if another store has space. `ubsctl doctor` names its largest volumes and the remedies.

      - alert: UblkstorStoreFull
        expr: ubs_store_bytes{kind="free"} / ignoring(kind) ubs_store_bytes{kind="capacity"} < 0.03
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: store {{ $labels.store }} at {{ $labels.instance }} is almost full, with {{ $value | humanizePercentage }} free
          description: Writes that need space will wait, and then fail. Run `fstrim`, delete snapshots or volumes, add a server, or grow the store.

      - alert: UblkstorStoreSpoiled
        expr: ubs_store_spoiled_blocks > 0
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: "store {{ $labels.store }} at {{ $labels.instance }}: {{ $value }} blocks are corrupt and not repaired"
          description: No other replica has supplied them for an hour. `ubsctl store show` lists them; overwrite or delete that data, or restore a backup.

      - alert: UblkstorDiskRots
        expr: sum without (kind) (increase(ubs_store_scrub_blocks_total{kind=~"rotten|unreadable"}[1d])) > 0
        labels: {severity: warning}
        annotations:
          summary: the disk of store {{ $labels.store }} at {{ $labels.instance }} has corrupt or unreadable blocks
          description: They are repaired from other replicas. Replace the disk if this continues.

      - alert: UblkstorScrubOverdue
        expr: ubs_store_scrub_overdue > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: the scrub of store {{ $labels.store }} at {{ $labels.instance }} is overdue
          description: Corrupt blocks are found late. Raise scrub_bytes_per_s_max or scrub_days in storaged.toml, or check whether the disk is slow.

      - alert: UblkstorProtocolBreached
        expr: increase(ubs_target_events_total{kind="breaches"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: storaged at {{ $labels.instance }} has closed connections that violated the protocol
          description: Its log names them. Either another program connects to that port, or the network corrupts data.
