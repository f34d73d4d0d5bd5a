//! Checks that the in-sync replicas of a snapshot are identical, while the volume stays in use.

mod digests;
mod findings;

pub use findings::{Finding, Findings, Found};

use crate::cluster::{Cluster, check_complete, full_name};
use crate::observer::size;
use backup::jobs::JobError;
use control_api::{SliceView, SnapshotView};
use digests::Replicas;
use futures::stream::StreamExt as _;
use shardmap::units::BLOCK_BYTES;
use std::pin::pin;

#[derive(Debug)]
pub struct Comparison {
    /// `VOLUME@NAME`.
    pub name: String,
    pub findings: Findings,
    pub compared: Vec<SliceView>,
    /// The slices that were not compared to the end, each with the reason.
    pub excluded: Vec<(SliceView, String)>,
}

/// Compares the replicas. A difference is no error here; see [`Comparison::verdict`]. `bytes_per_s_max` applies to each
/// store, and must not be zero.
pub async fn run(
    cluster: Cluster<'_>,
    of: &SnapshotView,
    bytes_per_s_max: Option<u64>,
) -> Result<Comparison, JobError> {
    check_complete(of)?;
    let name = full_name(of);
    let volume = cluster.volume(of.volume).await?;
    if volume.map.replicas() < 2 {
        let (kind, verify) = match volume.s3_replica {
            Some(_) => ("full ", " and `ubsctl backup verify`"),
            None => ("", ""),
        };
        return Err(JobError::Failed(format!(
            "volume {} has one {kind}replica, so there is nothing to compare; see `ubsctl store fsck --data`{verify}",
            volume.name
        )));
    }
    let replicas = Replicas::begin(cluster, &volume, of.generation, bytes_per_s_max).await?;
    let bar = cluster.observer.begin(name.clone(), volume.map.size_blocks);
    let mut findings = Findings::default();
    let mut pieces = pin!(replicas.pieces());
    while let Some((range, digests)) = pieces.next().await {
        findings.add(range, &digests);
        bar.set_position(range.end().0);
        bar.set_data_bytes(bytes(findings.compared_blocks));
    }
    bar.finish();
    Ok(Comparison {
        name,
        findings,
        compared: replicas.compared().map(|r| r.slice.clone()).collect(),
        excluded: replicas
            .excluded()
            .map(|(r, reason)| (r.slice.clone(), reason.to_owned()))
            .collect(),
    })
}

impl Comparison {
    /// Returns an error with remedies if replicas differ, are unreadable, or could not be compared.
    pub fn verdict(&self) -> Result<(), JobError> {
        let (name, findings) = (&self.name, &self.findings);
        let mut reason = Vec::new();
        if findings.differing_blocks > 0 {
            reason.push(format!(
            "the replicas differ in {}, so the result of a read depends on the store: stop the storaged of \
             the store that differs, export the data from the other replicas, and check that store's disk",
            size(bytes(findings.differing_blocks))
        ));
        }
        if findings.unreadable_blocks > 0 {
            reason.push(format!(
            "{} cannot be read on some store: its storaged repairs the data from another replica if possible; \
             compare again in a minute, and check the storaged's log",
            size(bytes(findings.unreadable_blocks))
        ));
        }
        let missing = self
            .excluded
            .iter()
            .filter(|(r, _)| r.in_sync && !r.layer.is_s3());
        let missing: Vec<String> = missing
            .map(|(r, reason)| format!("{} {reason}", replica_name(r)))
            .collect();
        if !missing.is_empty() {
            reason.push(format!(
                "not all in-sync stores were compared: {}; see `ubsctl doctor`",
                missing.join("; ")
            ));
        } else if findings.uncompared_blocks > 0 {
            reason.push(format!(
                "{} is in sync on one store only; see `ubsctl resilver ls`",
                size(bytes(findings.uncompared_blocks))
            ));
        }
        if reason.is_empty() {
            return Ok(());
        }
        Err(JobError::Failed(format!("{name}: {}", reason.join(". "))))
    }
}

/// Returns `STORE on SERVER`.
pub fn replica_name(slice: &SliceView) -> String {
    format!("{} on {}", slice.store, slice.server_name)
}

fn bytes(blocks: u64) -> u64 {
    blocks * u64::from(BLOCK_BYTES)
}
