//! The controller's access to metad: lookups, error mapping, and the loop that reconciles metad's state with a request.

use crate::call::Deadline;
use crate::core::{Next, names};
use control_api::client::{MetadClient, MetadError};
use control_api::{Filter, HostView, PlannedCommand, Question, SnapshotView, VolumeView};
use control_state::{ClientId, Command, Origin, RefusalCode, VolumeChange, limits};
use shardmap::units::VolumeId;
use std::time::Duration;
use tonic::{Code, Status};
use uuid::Uuid;

/// The poll interval. A call may wait for something that changes no state in metad, such as a host going offline.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A name that no volume can have.
const IMPOSSIBLE_NAME: &str = "-";

/// Reconciles a request: reads the state with `observe`, asks `decide` for the next step and performs it, until the
/// call has a result or its deadline passes.
pub(super) async fn reconcile<Observed, Reply>(
    client: &MetadClient,
    deadline: Deadline,
    observe: impl AsyncFn() -> Result<Observed, MetadError>,
    decide: impl Fn(&Observed) -> Next<Command, Reply>,
) -> Result<Reply, Status> {
    let mut version = 0;
    loop {
        let reason = match decide(&observe().await.map_err(status)?) {
            Next::Done(reply) => return Ok(reply),
            Next::Refuse(code, reason) => return Err(Status::new(code, reason)),
            Next::Wait(reason) => reason,
            Next::Do(command) => match client.command(command.clone()).await {
                Ok(_) if !deadline.has_passed() => continue,
                Ok(_) => "the operation is in progress".to_owned(),
                Err(MetadError::Refused(refusal)) if has_no_stores(&command, refusal.code) => {
                    return Err(Status::resource_exhausted(refusal.to_string()));
                }
                Err(MetadError::Refused(refusal)) if is_transient(&command, refusal.code) => {
                    refusal.to_string()
                }
                Err(error) => return Err(status(error)),
            },
        };
        version = changed(client, version, deadline.at_most(POLL_INTERVAL)).await;
        if deadline.has_passed() {
            return Err(Status::aborted(reason));
        }
    }
}

/// Returns whether the pool or the server of a new volume does not exist. Kubernetes may then choose another node.
fn has_no_stores(command: &Command, code: RefusalCode) -> bool {
    matches!(command, Command::CreateVolume(_)) && code == RefusalCode::NotFound
}

/// Asks metad whether it would accept all these changes of a volume, in this order.
pub(super) async fn dry_run(
    client: &MetadClient,
    volume: VolumeId,
    changes: Vec<VolumeChange>,
) -> Result<(), MetadError> {
    let id = ClientId(Uuid::new_v4());
    let mut planned = Vec::new();
    for (sequence, change) in (1..).zip(changes) {
        let command = Command::ChangeVolume { volume, change };
        client.check_level(&command).await?;
        planned.push(PlannedCommand {
            client: id,
            sequence,
            command,
        });
    }
    let accepted = client.query::<u32>(Question::DryRun(planned));
    accepted.await.map(drop)
}

/// Returns whether a refusal may be transient, because a concurrent call won a race or something is not ready yet.
fn is_transient(command: &Command, code: RefusalCode) -> bool {
    let by_force = matches!(
        command,
        Command::ChangeVolume {
            change: VolumeChange::Release { force: true, .. },
            ..
        }
    );
    matches!(
        code,
        RefusalCode::NameTaken | RefusalCode::NotReady | RefusalCode::NotFound
    ) || by_force && code == RefusalCode::StillUsed
}

/// Waits until metad's state changes or the deadline passes, and returns the latest known version.
async fn changed(client: &MetadClient, version: u64, deadline: Deadline) -> u64 {
    let filter = Filter {
        name: IMPOSSIBLE_NAME.into(),
        version,
    };
    match tokio::time::timeout(deadline.remaining(), client.volumes(filter)).await {
        Ok(Ok(seen)) => seen.version,
        Ok(Err(_)) | Err(_) => version,
    }
}

/// Converts an error from metad to a gRPC status.
pub(super) fn status(error: MetadError) -> Status {
    let code = match error.refusal() {
        None if matches!(error, MetadError::Unreachable { .. }) => Code::Unavailable,
        None => Code::Internal,
        Some(RefusalCode::NotInitialised) => Code::Unavailable,
        Some(RefusalCode::Forbidden) => Code::PermissionDenied,
        Some(RefusalCode::NotFound) => Code::NotFound,
        Some(RefusalCode::Invalid) => Code::InvalidArgument,
        Some(RefusalCode::NameTaken) => Code::AlreadyExists,
        Some(RefusalCode::TooFewServers | RefusalCode::NoRoom | RefusalCode::Limit) => {
            Code::ResourceExhausted
        }
        Some(RefusalCode::NotReady | RefusalCode::TooOld) => Code::Aborted,
        Some(
            RefusalCode::WrongCluster
            | RefusalCode::AttachedElsewhere
            | RefusalCode::StillAttached
            | RefusalCode::NotDesired
            | RefusalCode::LastReplica
            | RefusalCode::Schema
            | RefusalCode::StillUsed,
        ) => Code::FailedPrecondition,
    };
    Status::new(code, error.to_string())
}

pub(super) fn named(name: impl ToString) -> Filter {
    Filter {
        name: name.to_string(),
        ..Filter::default()
    }
}

/// Looks up a volume by its ID.
pub(super) async fn volume(
    client: &MetadClient,
    id: VolumeId,
) -> Result<Option<VolumeView>, MetadError> {
    let found = client.volumes(named(id)).await?.list;
    Ok(found.into_iter().find(|v| v.id == id))
}

/// Looks up the volumes from which a clone reads, the nearest first. The list ends early if a concurrent flatten has
/// released one of them.
pub(super) async fn parents(
    client: &MetadClient,
    clone: &VolumeView,
) -> Result<Vec<VolumeView>, MetadError> {
    let mut parents: Vec<VolumeView> = Vec::new();
    while parents.len() < limits::PARENTS_MAX
        && let Some(origin) = parents.last().unwrap_or(clone).begins_with
        && let Some(parent) = volume(client, origin.volume).await?
    {
        parents.push(parent);
    }
    Ok(parents)
}

/// Looks up a volume by the ID string that a caller sent. An invalid ID matches no volume.
pub(super) async fn volume_by_id_text(
    client: &MetadClient,
    id: &str,
) -> Result<Option<VolumeView>, MetadError> {
    match names::volume_id(id) {
        None => Ok(None),
        Some(id) => volume(client, id).await,
    }
}

/// Looks up a volume by its ID string. Fails with `NotFound` if it is missing or deleted.
pub(super) async fn existing(client: &MetadClient, id: &str) -> Result<VolumeView, Status> {
    let found = volume_by_id_text(client, id).await.map_err(status)?;
    let found = found.filter(|v| !v.is_deleted());
    found.ok_or_else(|| Status::not_found(format!("there is no volume {id}")))
}

pub(super) async fn host(client: &MetadClient, name: &str) -> Result<Option<HostView>, MetadError> {
    let found = client.hosts(named(name)).await?.list;
    Ok(found.into_iter().find(|h| h.name == name))
}

/// Looks up a snapshot by its volume and generation. Returns `None` if it is missing or deleted.
pub(super) async fn snapshot(
    client: &MetadClient,
    wanted: Origin,
) -> Result<Option<SnapshotView>, MetadError> {
    let all = client.snapshots(named(wanted.volume)).await?.list;
    let is_it = |s: &SnapshotView| s.volume == wanted.volume && s.generation == wanted.generation;
    Ok(all.into_iter().find(is_it))
}

/// Converts a size to the signed type that CSI uses.
pub(super) fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
