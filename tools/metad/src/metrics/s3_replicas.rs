//! Exports Prometheus metrics for S3 replicas. Only the leader exports them.

use super::cluster::{Labels, add};
use control_api::{S3ReplicaState, VolumeView};
use control_health::copies::has_problem;
use prometheus_client::registry::Registry;

/// The values of one S3 replica.
struct Sample {
    labels: Labels,
    lag_s: u64,
    in_sync: bool,
    has_problem: bool,
    local_bytes: u64,
    reserved_bytes: u64,
}

fn sample(volume: &VolumeView, now_unix_ms: u64) -> Option<Sample> {
    let replica = volume.s3_replica.as_ref()?;
    let schedule = volume.backups.iter().find(|b| b.bucket == replica.bucket);
    let since_unix_ms = match replica.backup_unix_ms {
        _ if !replica.changed => now_unix_ms,
        0 => schedule.map_or(now_unix_ms, |schedule| schedule.since_unix_ms),
        backup_unix_ms => backup_unix_ms,
    };
    Some(Sample {
        labels: vec![
            ("volume", volume.name.clone()),
            ("bucket", replica.bucket.clone()),
        ],
        lag_s: now_unix_ms.saturating_sub(since_unix_ms) / 1000,
        in_sync: replica.state == S3ReplicaState::InSync,
        has_problem: has_problem(replica),
        local_bytes: replica.local_bytes,
        reserved_bytes: replica.reserved_bytes,
    })
}

pub(super) fn register(registry: &mut Registry, volumes: &[VolumeView], now_unix_ms: u64) {
    let samples: Vec<Sample> = volumes
        .iter()
        .filter_map(|v| sample(v, now_unix_ms))
        .collect();
    let mut gauge = |name, help, value: fn(&Sample) -> u64| {
        let value = |sample| usize::try_from(value(sample)).unwrap_or(usize::MAX);
        let series = samples.iter().map(|s| (s.labels.clone(), value(s)));
        add(registry, name, help, series);
    };
    let help = "Age of the S3 replica's newest backup; 0 if nothing was written since";
    gauge("s3_replica_lag_seconds", help, |s| s.lag_s);
    let help = "Whether the S3 replica is in sync and online";
    gauge("s3_replica_in_sync", help, |s| s.in_sync.into());
    let help = "Whether a gateway or a check cannot use the bucket, or has found a damaged backup";
    gauge("s3_replica_problem", help, |s| s.has_problem.into());
    let help = "Space that the S3 replica uses on its gateways";
    gauge("s3_replica_local_bytes", help, |s| s.local_bytes);
    let help = "Space that the S3 replica reserves on its gateways";
    gauge("s3_replica_reserved_bytes", help, |s| s.reserved_bytes);
}

#[cfg(test)]
mod test {
    use super::*;
    use control_api::{BackupView, S3ReplicaView};

    fn volume(name: &str, backup_unix_ms: u64, changed: bool) -> VolumeView {
        VolumeView {
            name: name.into(),
            backups: vec![BackupView {
                bucket: "site".into(),
                since_unix_ms: 10_000,
                every_s: 0,
                keep: 0,
                last_backup: 0,
                last_unix_ms: 0,
                idle: false,
            }],
            s3_replica: Some(S3ReplicaView {
                bucket: "site".into(),
                backup_unix_ms,
                changed,
                damaged: backup_unix_ms > 0 && changed,
                ..S3ReplicaView::default()
            }),
            ..VolumeView::default()
        }
    }

    #[test]
    fn the_interface_keeps_metrics_of_s3_replicas() {
        let volumes = [
            volume("new", 0, true),
            volume("busy", 40_000, true),
            volume("idle", 40_000, false),
        ];
        let mut registry = Registry::with_prefix("ubs_metad");
        register(&mut registry, &volumes, 100_000);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for sample in [
            r#"ubs_metad_s3_replica_lag_seconds{volume="new",bucket="site"} 90"#,
            r#"ubs_metad_s3_replica_lag_seconds{volume="busy",bucket="site"} 60"#,
            r#"ubs_metad_s3_replica_lag_seconds{volume="idle",bucket="site"} 0"#,
            r#"ubs_metad_s3_replica_problem{volume="busy",bucket="site"} 1"#,
            r#"ubs_metad_s3_replica_problem{volume="idle",bucket="site"} 0"#,
        ] {
            assert!(text.contains(sample), "{sample} in {text}");
        }
        let metrics = interface::metrics("metad", &text);
        interface::assert_compatible("metrics-s3-replicas.txt", &metrics);
    }
}
