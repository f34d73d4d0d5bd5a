//! Finds out whether the role of this command may read a volume, before a snapshot reader is opened.
//!
//! The reader treats a refusal like an offline store, and retries until its timeout.

use crate::cluster::Cluster;
use crate::storaged_pool::{Query, SERVERS_MAX, SliceCommand, StoragedPool, locate};
use backup::jobs::JobError;
use backup::snapshot_reader::Connector;
use control_api::{Liveness, SliceView, VolumeView};
use nvmf::initiator::OneShotError;
use nvmf::proto::host::LostReason;
use nvmf::proto::status::Status;
use shardmap::units::{Generation, RegionIndex};
use std::collections::BTreeSet;
use std::time::Duration;
use trust::Role;

/// How long to wait for one server. If it does not answer, the decision is left to the reader.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Fails if the online servers of the volume all refuse to describe the snapshot to this identity.
pub(crate) async fn check(
    cluster: Cluster<'_>,
    volume: &VolumeView,
    generation: Generation,
) -> Result<(), JobError> {
    let role = cluster.client.identity().map(|own| own.name().role);
    let Some(role) = role.filter(|role| !matches!(role, Role::Admin | Role::Backup)) else {
        return Ok(());
    };
    let mut servers = BTreeSet::new();
    let slices: Vec<&SliceView> = volume
        .slices
        .iter()
        .filter(|s| s.in_sync && s.liveness == Liveness::Online && !s.layer.is_s3())
        .filter(|s| servers.insert(s.server))
        .take(SERVERS_MAX)
        .collect();
    if slices.is_empty() {
        return Ok(());
    }
    let connector = Connector::for_reader(cluster.client).await?;
    let pool = StoragedPool::start(connector)
        .await
        .map_err(JobError::Failed)?;
    for (storaged, nsid) in locate(cluster, slices).await? {
        let command = SliceCommand::ReadPresence {
            from: RegionIndex(0),
            regions: 1,
            after: Generation(0),
            upto: generation,
            with_parents: true,
        };
        let request = pool.request(&storaged, Query::Slice(nsid, command));
        let is_refused = matches!(
            tokio::time::timeout(ANSWER_TIMEOUT, request).await,
            Ok(Err(OneShotError::Refused(Status::INVALID_NAMESPACE)
                | OneShotError::Lost(LostReason::Refused { .. })))
        );
        if !is_refused {
            return Ok(());
        }
    }
    let name = &volume.name;
    let mut message = format!(
        "the storage servers do not let the role {role} read volume {name}; use an admin or backup identity"
    );
    if role == Role::Csi {
        message += &format!(", or run `ubsctl security give-to-csi {name}` as an administrator");
    }
    Err(JobError::Failed(message))
}
