//! Creates volumes, snapshots and clones, so that a repeated request finds the object of the first one.

use crate::lookup::optional;
use crate::snapshot_name::{SnapshotName, snapshot};
use crate::{Failure, Session, existing};
use backup::restore::Overrides;
use control_api::client::MetadError;
use control_api::{SnapshotView, VolumeView};
use control_state::{
    Domain, NewVolume, Origin, Refusal, RefusalCode, VolumeChange, check_labels_of,
};
use shardmap::level::Level;
use shardmap::units::VolumeId;
use std::collections::{BTreeMap, BTreeSet};
use transfer::full_name;
use uuid::Uuid;

/// How often a creation is repeated while other commands create and delete objects with the same name.
const RETRIES_MAX: u32 = 3;

/// Creates an object and returns `None`. With `if_not_exists`, returns the existing object instead, also if another
/// command has just created it. The caller must compare that object with its options.
pub async fn create_or_find<T>(
    if_not_exists: bool,
    create: impl AsyncFn() -> Result<(), MetadError>,
    find: impl AsyncFn() -> Result<Option<T>, Failure>,
) -> Result<Option<T>, Failure> {
    let mut retries = 0;
    loop {
        if if_not_exists && let Some(existing) = find().await? {
            return Ok(Some(existing));
        }
        let Err(error) = create().await else {
            return Ok(None);
        };
        let has_lost_race = if_not_exists && error.refusal() == Some(RefusalCode::NameTaken);
        if !has_lost_race || retries == RETRIES_MAX {
            return Err(error.into());
        }
        retries += 1;
    }
}

/// Parses a failure domain: `store`, `server`, or the key of a label, written as `rack` or as `label:rack`, the form
/// that `volume show` prints.
pub fn domain(text: &str) -> Domain {
    match text {
        "store" => Domain::Store,
        "server" => Domain::Server,
        label => Domain::Label(label.strip_prefix("label:").unwrap_or(label).to_owned()),
    }
}

/// Returns a volume with the given options, and with defaults for the others.
pub fn new_volume(id: VolumeId, name: String, size_bytes: u64, given: Overrides) -> NewVolume {
    let default = NewVolume::new(id, name, size_bytes);
    NewVolume {
        replicas: given.replicas.unwrap_or(default.replicas),
        shard_bytes: given.shard_bytes.unwrap_or(default.shard_bytes),
        layout: given.layout.unwrap_or(default.layout),
        stride: given.stride,
        pool: given.pool.unwrap_or_default(),
        server: given.server,
        iops_max: given.iops_max.unwrap_or(0),
        bytes_per_s_max: given.bytes_per_s_max.unwrap_or(0),
        min_in_sync: given.min_in_sync.unwrap_or(default.min_in_sync),
        domain: given.domain.unwrap_or_else(|| default.domain.clone()),
        sector_size: given.sector_size.unwrap_or_default(),
        ..default
    }
}

/// Validates the labels of a new volume. A second command sets them, so they must be checked before it is created.
pub fn check_labels(volume: &str, labels: &[(String, String)]) -> Result<(), Failure> {
    let mut labels: BTreeMap<String, String> = labels.iter().cloned().collect();
    labels.retain(|_, value| !value.is_empty());
    let checked = check_labels_of(&format!("volume {volume}"), &labels);
    checked.map_err(|refusal| Failure::usage(refusal.to_string()))
}

/// Creates a volume with these labels, or returns the existing one like [`create_or_find`].
pub async fn volume(
    session: &Session,
    new: &NewVolume,
    labels: &[(String, String)],
    if_not_exists: bool,
) -> Result<Option<VolumeView>, Failure> {
    check_labels(&new.name, labels)?;
    if !labels.is_empty() {
        let level = session.client.cluster().await?.level;
        if level < Level(12) {
            return Err(MetadError::Refused(Refusal::needs_level(Level(12), level)).into());
        }
    }
    let send = async || session.client.create_volume(new.clone()).await.map(drop);
    let find = async || session.live_volume(&new.name).await;
    let found = create_or_find(if_not_exists, send, find).await?;
    if found.is_none() && !labels.is_empty() {
        let labels = VolumeChange::Label(labels.iter().cloned().collect());
        session.client.change_volume(new.id, labels).await?;
    }
    Ok(found)
}

/// Accepts an existing volume that agrees with all given options, and sets the labels that it lacks, because the request
/// that created it may have been interrupted before that step. Returns whether it lacked any.
pub async fn complete(
    session: &Session,
    found: &VolumeView,
    mut given: Overrides,
) -> Result<bool, Failure> {
    let is_missing =
        |(key, value): &mut (String, String)| !value.is_empty() && !found.labels.contains_key(key);
    let missing = BTreeMap::from_iter(given.labels.extract_if(.., is_missing));
    existing::check_agrees(found, &given, false)?;
    if missing.is_empty() {
        return Ok(false);
    }
    session
        .client
        .change_volume(found.id, VolumeChange::Label(missing))
        .await?;
    Ok(true)
}

/// Snapshots the volumes at one moment. Returns false if `if_not_exists` has accepted an existing group.
pub async fn snapshots(
    session: &Session,
    volumes: &[VolumeView],
    name: &str,
    if_not_exists: bool,
) -> Result<bool, Failure> {
    let ids: BTreeSet<VolumeId> = volumes.iter().map(|v| v.id).collect();
    if ids.len() < volumes.len() {
        return Err(Failure::usage("a volume is named twice; name it once"));
    }
    let create = async || {
        session
            .client
            .create_snapshot(ids.clone(), name.to_owned())
            .await
    };
    let find = async || Ok(group_exists(session, volumes, name).await?.then_some(()));
    Ok(create_or_find(if_not_exists, create, find).await?.is_none())
}

/// Returns whether all of the volumes have a snapshot with this name. Fails if those were not taken together.
async fn group_exists(
    session: &Session,
    volumes: &[VolumeView],
    name: &str,
) -> Result<bool, Failure> {
    let mut times = BTreeSet::new();
    for volume in volumes {
        let wanted = SnapshotName {
            volume: volume.id.to_string(),
            name: name.to_owned(),
        };
        let found = optional(snapshot(session, &wanted).await)?;
        let Some(found) = found.filter(|_| !volume.is_deleted()) else {
            return Ok(false);
        };
        times.insert(found.created_unix_ms);
    }
    if times.len() > 1 {
        return Err(Failure::error(format!(
            "the volumes already have snapshots named {name}, but those were not taken at the same moment; choose \
             another name"
        )));
    }
    Ok(true)
}

/// Returns the ID of the clone, and whether it is new.
pub async fn clone(
    session: &Session,
    of: &SnapshotView,
    name: &str,
    if_not_exists: bool,
) -> Result<(VolumeId, bool), Failure> {
    let id = VolumeId(Uuid::new_v4().into_bytes());
    let origin = Origin {
        volume: of.volume,
        generation: of.generation,
    };
    let create = async || {
        session
            .client
            .create_clone(id, name.to_owned(), origin)
            .await
    };
    let find = async || session.live_volume(name).await;
    match create_or_find(if_not_exists, create, find).await? {
        None => Ok((id, true)),
        Some(existing) if existing.shows.is_empty() && existing.begins_with == Some(origin) => {
            Ok((existing.id, false))
        }
        Some(_) => Err(not_derived(name, "clone", of)),
    }
}

/// The error for an existing volume that is not the requested clone or view.
pub fn not_derived(name: &str, kind: &str, of: &SnapshotView) -> Failure {
    Failure::error(format!(
        "volume {name} already exists, but is not a {kind} of {}; choose another name, or delete that volume first",
        full_name(of)
    ))
}

#[cfg(test)]
mod test {
    use super::*;
    use futures::FutureExt as _;
    use std::cell::Cell;

    /// Returns the result and the number of attempts, if the object is visible after this many refusals.
    fn race(
        if_not_exists: bool,
        code: RefusalCode,
        visible_after: u32,
    ) -> (Option<Option<()>>, u32) {
        let attempts = Cell::new(0);
        let create = async || {
            attempts.set(attempts.get() + 1);
            Err(MetadError::Refused(Refusal::new(code, "refused", "")))
        };
        let find = async || Ok((attempts.get() >= visible_after).then_some(()));
        let result = create_or_find(if_not_exists, create, find)
            .now_or_never()
            .unwrap();
        (result.ok(), attempts.get())
    }

    #[test]
    fn the_loser_of_a_race_finds_the_object_of_the_winner() {
        for refusals in 0..=RETRIES_MAX {
            assert_eq!(
                race(true, RefusalCode::NameTaken, refusals),
                (Some(Some(())), refusals)
            );
        }
        assert_eq!(
            race(true, RefusalCode::NameTaken, 99),
            (None, RETRIES_MAX + 1)
        );
        assert_eq!(race(true, RefusalCode::Forbidden, 1), (None, 1));
        assert_eq!(race(false, RefusalCode::NameTaken, 0), (None, 1));
    }
}
