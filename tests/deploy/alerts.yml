# promtool test rules: each alert fires when it should, and not before.
rule_files: [../../deploy/prometheus/ublkstor.rules.yml]
evaluation_interval: 1m
tests:
  - name: a healthy cluster
    interval: 1m
    input_series:
      - {series: 'ubs_metad_has_leader{job="metad",instance="m1"}', values: 1x130}
      - {series: 'ubs_metad_members{job="metad",instance="m1"}', values: 1x130}
      - {series: 'ubs_metad_log_fill_percent{instance="m1"}', values: 50x130}
      - {series: 'ubs_metad_bucket_lag_seconds{instance="m1"}', values: 9x130}
      - {series: 'ubs_volume_events_total{kind="faults",volume="v"}', values: 7x130}
      - {series: 'up{job="ublkstor",instance="m1"}', values: 1x130}
      - {series: 'up{job="other",instance="x"}', values: 0x130}
      - {series: 'ubs_metad_volume_health{volume="v"}', values: 0x130}
      - {series: 'ubs_metad_volume_guessed_bytes{volume="v"}', values: 0x130}
      - {series: 'ubs_metad_server_online{server="s1"}', values: 1x130}
      - {series: 'ubs_metad_server_maintenance{server="s1"}', values: 0x130}
      - {series: 'ubs_metad_server_online{server="s2"}', values: 0x130}
      - {series: 'ubs_metad_server_maintenance{server="s2"}', values: 1x130}
      - {series: 'ubs_metad_store_faulted{store="store-1"}', values: 0x130}
      - {series: 'ubs_metad_store_space{store="store-1"}', values: 1x130}
      - {series: 'ubs_metad_store_slow_hosts{store="store-2"}', values: 0x130}
      - {series: 'ubs_metad_store_slow_evacuated{store="store-2"}', values: 0x130}
      - {series: 'ubs_metad_moves{kind="running"}', values: 2x130}
      - {series: 'ubs_metad_moves{kind="stuck"}', values: 0x130}
      - {series: 'ubs_store_bytes{kind="free",store="s"}', values: 20x130}
      - {series: 'ubs_store_bytes{kind="capacity",store="s"}', values: 100x130}
      - {series: 'ubs_store_spoiled_blocks{store="s"}', values: 0x130}
      - {series: 'ubs_store_scrub_overdue{store="s"}', values: 0x130}
      - {series: 'ubs_store_scrub_blocks_total{kind="rotten",store="s"}', values: 1x130}
      - {series: 'ubs_store_scrub_blocks_total{kind="read",store="s"}', values: 0+9x130}
      - {series: 'ubs_target_events_total{kind="breaches"}', values: 2x130}
    promql_expr_test:
      - {expr: 'count(ALERTS) or vector(0)', eval_time: 2h, exp_samples: [{labels: '{}', value: 0}]}

  - name: an unhealthy cluster
    interval: 1m
    input_series:
      - {series: 'ubs_metad_has_leader{job="metad",instance="m1"}', values: 0x90}
      - {series: 'ubs_metad_has_leader{job="metad",instance="m2"}', values: 1x90}
      - {series: 'ubs_metad_members{job="metad",instance="m1"}', values: 3x90}
      - {series: 'ubs_metad_log_fill_percent{instance="m1"}', values: 51x90}
      - {series: 'ubs_metad_bucket_lag_seconds{instance="m1"}', values: 0+60x90}
      - {series: 'ubs_volume_events_total{kind="faults",volume="v"}', values: 0+1x90}
      - {series: 'up{job="ublkstor",instance="m3"}', values: 0x90}
      - {series: 'ubs_metad_volume_health{volume="v"}', values: 1x90}
      - {series: 'ubs_metad_volume_health{volume="w"}', values: 2x90}
      - {series: 'ubs_metad_volume_guessed_bytes{volume="v"}', values: 4096x90}
      - {series: 'ubs_metad_server_online{server="s1"}', values: 0x90}
      - {series: 'ubs_metad_server_maintenance{server="s1"}', values: 0x90}
      - {series: 'ubs_metad_store_faulted{store="store-1"}', values: 1x90}
      - {series: 'ubs_metad_store_space{store="store-2"}', values: 2x90}
      - {series: 'ubs_metad_store_slow_hosts{store="store-2"}', values: 1x90}
      - {series: 'ubs_metad_store_slow_evacuated{store="store-2"}', values: 1x90}
      - {series: 'ubs_metad_moves{kind="stuck"}', values: 1x90}
      - {series: 'ubs_store_bytes{kind="free",store="s"}', values: 2x90}
      - {series: 'ubs_store_bytes{kind="capacity",store="s"}', values: 100x90}
      - {series: 'ubs_store_spoiled_blocks{store="s"}', values: 1x90}
      - {series: 'ubs_store_scrub_overdue{store="s"}', values: 1x90}
      - {series: 'ubs_store_scrub_blocks_total{kind="unreadable",store="s"}', values: 0+1x90}
      - {series: 'ubs_target_events_total{kind="breaches"}', values: 0+1x90}
    promql_expr_test:
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="UblkstorVolumeGuessedBlocks"}', value: 1}
          - {labels: '{alertname="UblkstorTargetDown"}', value: 1}
          - {labels: '{alertname="UblkstorMetadNoQuorum"}', value: 1}
          - {labels: '{alertname="UblkstorServerOffline"}', value: 1}
          - {labels: '{alertname="UblkstorStoreFaulted"}', value: 1}
          - {labels: '{alertname="UblkstorStoreSlow"}', value: 1}
          - {labels: '{alertname="UblkstorSlowStoreEvacuated"}', value: 1}
          - {labels: '{alertname="UblkstorVolumeUnavailable"}', value: 1}
          - {labels: '{alertname="UblkstorMetadWithoutLeader"}', value: 1}
          - {labels: '{alertname="UblkstorMetadBucketLag"}', value: 1}
          - {labels: '{alertname="UblkstorVolumeFailing"}', value: 1}
          - {labels: '{alertname="UblkstorStoreFull"}', value: 1}
          - {labels: '{alertname="UblkstorStoreOutOfSpace"}', value: 1}
          - {labels: '{alertname="UblkstorDiskRots"}', value: 1}
          - {labels: '{alertname="UblkstorProtocolBreached"}', value: 1}
      - expr: 'count by (alertname) (ALERTS{alertstate="firing"})'
        eval_time: 61m
        exp_samples:
          - {labels: '{alertname="UblkstorVolumeGuessedBlocks"}', value: 1}
          - {labels: '{alertname="UblkstorTargetDown"}', value: 1}
          - {labels: '{alertname="UblkstorMetadNoQuorum"}', value: 1}
          - {labels: '{alertname="UblkstorServerOffline"}', value: 1}
          - {labels: '{alertname="UblkstorStoreFaulted"}', value: 1}
          - {labels: '{alertname="UblkstorVolumeUnavailable"}', value: 1}
          - {labels: '{alertname="UblkstorStoreSlow"}', value: 1}
          - {labels: '{alertname="UblkstorSlowStoreEvacuated"}', value: 1}
          - {labels: '{alertname="UblkstorMoveStuck"}', value: 1}
          - {labels: '{alertname="UblkstorMetadWithoutLeader"}', value: 1}
          - {labels: '{alertname="UblkstorMetadMemberMissing"}', value: 1}
          - {labels: '{alertname="UblkstorMetadLogFilling"}', value: 1}
          - {labels: '{alertname="UblkstorMetadBucketLag"}', value: 1}
          - {labels: '{alertname="UblkstorVolumeFailing"}', value: 1}
          - {labels: '{alertname="UblkstorVolumeDegraded"}', value: 1}
          - {labels: '{alertname="UblkstorStoreFilling"}', value: 1}
          - {labels: '{alertname="UblkstorStoreFull"}', value: 1}
          - {labels: '{alertname="UblkstorStoreOutOfSpace"}', value: 1}
          - {labels: '{alertname="UblkstorStoreSpoiled"}', value: 1}
          - {labels: '{alertname="UblkstorScrubOverdue"}', value: 1}
          - {labels: '{alertname="UblkstorDiskRots"}', value: 1}
          - {labels: '{alertname="UblkstorProtocolBreached"}', value: 1}

  - name: a volume stays degraded while the leader changes
    interval: 1m
    input_series:
      - {series: 'ubs_metad_volume_health{instance="m1",volume="v"}', values: 1x5 stale}
      - {series: 'ubs_metad_volume_health{instance="m2",volume="v"}', values: _x6 1x10}
    alert_rule_test:
      - alertname: UblkstorVolumeDegraded
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: warning, volume: v}
            exp_annotations:
              summary: volume v is degraded
              description: "`ubsctl volume explain v` shows the cause and the remedy."

  - name: the members of metad go down one by one, the leader last
    interval: 1m
    input_series:
      - {series: 'ubs_metad_has_leader{job="ublkstor",instance="m1"}', values: 1x30 stale}
      - {series: 'ubs_metad_has_leader{job="ublkstor",instance="m2"}', values: 1x20 stale}
      - {series: 'ubs_metad_has_leader{job="ublkstor",instance="m3"}', values: 1x10 stale}
      - {series: 'ubs_metad_members{job="ublkstor",instance="m1"}', values: 3x30 stale}
      - {series: 'ubs_metad_members{job="ublkstor",instance="m2"}', values: 3x20 stale}
      - {series: 'ubs_metad_members{job="ublkstor",instance="m3"}', values: 3x10 stale}
    promql_expr_test:
      - {expr: &quorum 'count(ALERTS{alertname="UblkstorMetadNoQuorum",alertstate="firing"}) or vector(0)', eval_time: 19m, exp_samples: [{labels: '{}', value: 0}]}
      - {expr: *quorum, eval_time: 23m, exp_samples: [{labels: '{}', value: 1}]}
      - {expr: *quorum, eval_time: 3h, exp_samples: [{labels: '{}', value: 1}]}

  - name: schedules that are on time, late and failing
    interval: 1m
    input_series:
      - {series: 'ubs_metad_schedule_age_seconds{schedule="s",volume="well"}', values: 7200x60}
      - {series: 'ubs_metad_schedule_period_seconds{schedule="s",volume="well"}', values: 3600x60}
      - {series: 'ubs_metad_schedule_failed{schedule="s",volume="well"}', values: 1x20 0x40}
      - {series: 'ubs_metad_schedule_age_seconds{schedule="s",volume="v"}', values: 7201+60x60}
      - {series: 'ubs_metad_schedule_period_seconds{schedule="s",volume="v"}', values: 3600x60}
      - {series: 'ubs_metad_schedule_failed{schedule="s",volume="v"}', values: 1x60}
    promql_expr_test:
      - expr: 'count by (alertname, volume) (ALERTS{alertstate="firing", schedule="s"})'
        eval_time: 31m
        exp_samples:
          - {labels: '{alertname="UblkstorScheduleLate",volume="v"}', value: 1}
          - {labels: '{alertname="UblkstorScheduleFailing",volume="v"}', value: 1}

  - name: S3 replicas that are on time, late, filling their gateway, and unable to use the bucket
    interval: 1m
    input_series:
      - {series: 'ubs_metad_backup_every_seconds{instance="m1",volume="well",bucket="site"}', values: 300x30}
      - {series: 'ubs_metad_s3_replica_lag_seconds{instance="m1",volume="well",bucket="site"}', values: 9000x5 600x25}
      - {series: 'ubs_metad_s3_replica_local_bytes{instance="m1",volume="well",bucket="site"}', values: 10x30}
      - {series: 'ubs_metad_s3_replica_reserved_bytes{instance="m1",volume="well",bucket="site"}', values: 10x30}
      - {series: 'ubs_metad_s3_replica_problem{instance="m1",volume="well",bucket="site"}', values: 1x3 0x27}
      - {series: 'ubs_metad_backup_every_seconds{instance="m1",volume="late",bucket="site"}', values: 300x30}
      - {series: 'ubs_metad_s3_replica_lag_seconds{instance="m1",volume="late",bucket="site"}', values: 601+60x30}
      - {series: 'ubs_metad_s3_replica_local_bytes{instance="m1",volume="filling",bucket="site"}', values: 11x30}
      - {series: 'ubs_metad_s3_replica_reserved_bytes{instance="m1",volume="filling",bucket="site"}', values: 10x30}
      - {series: 'ubs_metad_s3_replica_problem{instance="m1",volume="broken",bucket="site"}', values: 1x2 stale}
      - {series: 'ubs_metad_s3_replica_problem{instance="m2",volume="broken",bucket="site"}', values: _x3 1x27}
    promql_expr_test:
      - expr: &s3 'count by (alertname, volume) (ALERTS{alertstate="firing", bucket="site"})'
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="UblkstorS3ReplicaProblem",volume="broken"}', value: 1}
      - expr: *s3
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="UblkstorS3ReplicaProblem",volume="broken"}', value: 1}
          - {labels: '{alertname="UblkstorS3ReplicaLag",volume="late"}', value: 1}
          - {labels: '{alertname="UblkstorS3ReplicaLag",volume="filling"}', value: 1}

  - name: a small pool fills beside an empty one and an offline one, and the leader changes
    interval: 1m
    input_series:
      - {series: 'ubs_metad_pool_bytes{instance="m1",pool="ssd",kind="free"}', values: 14x4 stale}
      - {series: 'ubs_metad_pool_bytes{instance="m1",pool="ssd",kind="online"}', values: 100x4 stale}
      - {series: 'ubs_metad_pool_bytes{instance="m2",pool="ssd",kind="free"}', values: _x5 14x10}
      - {series: 'ubs_metad_pool_bytes{instance="m2",pool="ssd",kind="online"}', values: _x5 100x10}
      - {series: 'ubs_metad_pool_bytes{pool="hdd",kind="free"}', values: 9000x15}
      - {series: 'ubs_metad_pool_bytes{pool="hdd",kind="online"}', values: 9000x15}
      - {series: 'ubs_metad_pool_bytes{pool="offline",kind="free"}', values: 0x15}
      - {series: 'ubs_metad_pool_bytes{pool="offline",kind="online"}', values: 0x15}
    promql_expr_test:
      - expr: &pools 'count by (alertname, pool) (ALERTS{alertstate="firing"})'
        eval_time: 9m
        exp_samples: []
      - expr: *pools
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="UblkstorPoolFilling",pool="ssd"}', value: 1}
