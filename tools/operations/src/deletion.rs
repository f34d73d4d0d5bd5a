//! Decides what the deletion of a volume does, and which of several volumes with one name a request means. Deleted
//! volumes do not reserve their names, so a repeated request must not reach another volume.

use crate::lookup::{named, optional};
use crate::{Confirmation, Failure, Session, revision};
use control_api::VolumeView;
use control_health::text::{seconds, time};
use control_state::{Command, GuardedChange, Phase, Revision, VolumeChange};
use shardmap::units::VolumeId;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use transfer::size;
use uuid::Uuid;

/// The options of `ubsctl volume delete`.
#[derive(Clone, Debug, Default)]
pub struct Request {
    /// The names or UUIDs, as they were given.
    pub volumes: Vec<String>,
    pub with_snapshots: bool,
    pub keep_snapshots: bool,
    pub keep_for: Option<u64>,
    pub now: bool,
}

impl Request {
    /// Returns for how many seconds the volumes stay in the trash.
    pub async fn retention_s(&self, session: &Session) -> Result<u64, Failure> {
        Ok(match self.keep_for {
            Some(s) => s,
            None if self.now => 0,
            None => session.client.cluster().await?.space.keep_deleted_s,
        })
    }
}

/// Returns whether an earlier command has deleted the volume, and the request asks for no more than that.
pub fn is_already_deleted(request: &Request, volume: &VolumeView) -> bool {
    // By name, a repeated command could reach an earlier volume of that name.
    let by_uuid = request
        .volumes
        .iter()
        .any(|wanted| is_uuid(wanted, volume.id));
    let asks_for_more = by_uuid && (request.now || volume.retired && request.with_snapshots);
    volume.phase == Phase::Deleting || volume.is_restorable() && !asks_for_more
}

/// Returns the command that deletes a volume, if one is needed, and the sentence to print afterwards.
pub fn plan(request: &Request, volume: &VolumeView, keep_s: u64) -> (Option<Command>, String) {
    let (id, name, in_trash) = (volume.id, &volume.name, volume.trash.is_some());
    let change = |change| Some(Command::ChangeVolume { volume: id, change });
    let by_uuid = request.volumes.iter().any(|wanted| is_uuid(wanted, id));
    if in_trash && !(request.now && by_uuid) {
        let rest = format!("`ubsctl volume delete {id} --now --yes` deletes it permanently");
        (
            None,
            format!("volume {name} is already in the trash; {rest}"),
        )
    } else if request.keep_snapshots {
        (
            change(VolumeChange::Retire),
            format!("volume {name} is deleted; its snapshots are kept"),
        )
    } else if keep_s > 0 && !in_trash {
        let with_snapshots = request.with_snapshots;
        let kept = seconds(keep_s);
        let undo = format!("`ubsctl volume restore {name}` restores it");
        let sentence =
            format!("volume {name} was moved to the trash and is kept for {kept}; {undo}");
        (
            change(VolumeChange::Trash {
                with_snapshots,
                keep_s,
            }),
            sentence,
        )
    } else {
        let with_snapshots = request.with_snapshots || in_trash && !volume.retired;
        let delete = Command::DeleteVolume {
            volume: id,
            with_snapshots,
        };
        (Some(delete), format!("volume {name} is being deleted"))
    }
}

/// Refuses a deletion that is not confirmed, and states what would be lost.
pub fn confirm(volumes: &[VolumeView], confirmation: Confirmation) -> Result<(), Failure> {
    if volumes.is_empty() {
        return Ok(());
    }
    let names: Vec<&str> = volumes.iter().map(|v| v.name.as_str()).collect();
    let bytes = volumes.iter().map(|v| v.map.size_bytes()).sum();
    let (s, whose) = if names.len() == 1 {
        ("", "its")
    } else {
        ("s", "their")
    };
    confirmation.require(&format!(
        "deleting volume{s} {} destroys {whose} data ({})",
        names.join(", "),
        size(bytes)
    ))
}

/// Deletes a volume or moves it to the trash, if it is still at this revision. Returns false if an earlier request has
/// done that.
pub async fn delete_at(
    session: &Session,
    request: &Request,
    volume: &VolumeView,
    revision: Revision,
    confirmation: Confirmation,
) -> Result<bool, Failure> {
    assert!(
        !request.keep_snapshots,
        "that takes several commands, which no revision guards"
    );
    if volume.retired && request.with_snapshots && !request.now {
        return Err(Failure::error(format!(
            "volume {} is already deleted, and is kept for its snapshots; delete those, or delete it permanently",
            volume.name
        )));
    }
    let requested_ms = request
        .keep_for
        .filter(|_| !request.now)
        .map(|s| s.saturating_mul(1000));
    if let Some(trash) = volume
        .trash
        .filter(|trash| requested_ms.is_some_and(|ms| ms != trash.retention_ms()))
    {
        return Err(Failure::error(format!(
            "volume {} is already in the trash until {}; to change that time, restore it and delete it again",
            volume.name,
            time(trash.until_unix_ms)
        )));
    }
    if is_already_deleted(request, volume) {
        return Ok(false);
    }
    confirm(std::slice::from_ref(volume), confirmation)?;
    // Entering the trash keeps the revision, so it must not widen a delayed request to the snapshots.
    let with_snapshots = request.with_snapshots;
    let change = match request.retention_s(session).await? {
        0 => GuardedChange::Delete(with_snapshots),
        keep_s => GuardedChange::Trash {
            with_snapshots,
            keep_s,
        },
    };
    let applied = optional(revision::apply(session, volume.id, revision, change).await)?;
    Ok(applied.is_some())
}

/// Sorts clones and views before their origins, because an origin cannot be deleted while they exist.
pub fn dependents_first(mut volumes: Vec<VolumeView>) -> Vec<VolumeView> {
    let shown_by = |v: &VolumeView| {
        let of = v.shows.rsplit_once('@').map(|(of, _)| of);
        let begins = v.begins_with.map(|origin| origin.volume);
        let mut all = volumes.iter();
        all.find(|other| Some(other.id) == begins || Some(&*other.name) == of)
    };
    let above = volumes.iter().map(|v| {
        let all = std::iter::successors(Some(v), |v: &&VolumeView| shown_by(v));
        (v.id, all.take(volumes.len()).count())
    });
    let above: BTreeMap<VolumeId, usize> = above.collect();
    volumes.sort_by_key(|v| Reverse(above[&v.id]));
    volumes
}

fn is_uuid(wanted: &str, volume: VolumeId) -> bool {
    Uuid::try_parse(wanted.trim()).is_ok_and(|uuid| uuid.into_bytes() == volume.0)
}

/// Refuses a UUID prefix. It could be the name of a volume that no longer exists, and would then delete another one.
pub fn refuse_uuid_prefix(wanted: &str, volumes: &[VolumeView]) -> Result<(), Failure> {
    let names = |v: &VolumeView| v.name == wanted.trim() || is_uuid(wanted, v.id);
    if volumes.iter().any(names) {
        return Ok(());
    }
    Err(Failure::Unsafe(format!(
        "{wanted} is only a UUID prefix; to delete a volume, give its name or its complete UUID"
    )))
}

/// Finds a volume that can be restored. Fails if several have that name.
pub async fn find_deleted(session: &Session, wanted: &str) -> Result<VolumeView, Failure> {
    let matching = session.client.volumes(named(wanted)).await?.list;
    let mut kept: Vec<VolumeView> = matching
        .into_iter()
        .filter(VolumeView::is_restorable)
        .collect();
    if kept.is_empty() {
        // The argument may be a UUID prefix.
        kept.push(session.volume(wanted).await?);
    }
    if kept.len() > 1 {
        let which = kept.iter().map(|v| {
            let deleted = v.trash.map_or(0, |t| t.since_unix_ms);
            format!("{} (deleted {})", v.id, time(deleted))
        });
        let which: Vec<String> = which.collect();
        return Err(Failure::usage(format!(
            "several deleted volumes have the name {wanted}; select one by its UUID: {}",
            which.join(", ")
        )));
    }
    let volume = kept.pop().filter(VolumeView::is_restorable);
    volume.ok_or_else(|| Failure::error(format!("volume {wanted} is not deleted")))
}
