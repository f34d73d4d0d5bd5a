//! Decides the steps that create the volume for a Kubernetes persistent volume claim.
//!
//! ```text
//! blank:            CreateVolume ─► slices are ready ─► labels
//! from a snapshot:  CreateClone  ─► source label ─► slices are ready ─► GrowVolume, if the claim is larger ─► labels
//! from a volume:    CreateSnapshot ─► as from a snapshot ─► DeleteSnapshot (metad retains it for the clone)
//! ```
//!
//! A retried call finds the volume by its name. A source at the depth limit is [flattened](super::flatten) first.

use super::delete::TRASH_LABEL;
use super::flatten::Chain;
use super::params::{Attributes, Class};
use super::stage::is_encrypted;
use super::{Code, Next};
use control_api::{S3ReplicaState, S3ReplicaView, SnapshotView, VolumeView};
use control_health::pools::other_server;
use control_state::placement::degraded::replicas_to_start;
use control_state::{Command, Content, Origin, Phase, Refusal, Reservation, VolumeChange, limits};
use shardmap::level::Level;
use shardmap::map::Shape;
use shardmap::units::{BLOCK_BYTES, ReplicaId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// The label that records the source of a clone. metad forgets the source when the clone is flattened.
const SOURCE_LABEL: &str = "csi-source";
/// The label that records the server on which a local volume was completed. Its replica may move afterwards.
const SERVER_LABEL: &str = "csi-created-on";

#[derive(Clone, Debug)]
pub struct Claim {
    /// The name of the volume, in a form that metad accepts.
    pub name: String,
    /// The minimum size, a multiple of the block size.
    pub min_bytes: u64,
    /// The maximum size, or `u64::MAX` for no limit.
    pub max_bytes: u64,
    /// The StorageClass, with the attributes already applied.
    pub class: Class,
    pub attributes: Attributes,
    pub labels: BTreeMap<String, String>,
    pub source: Option<Source>,
    /// The ID that the volume gets if this call creates it.
    pub id: VolumeId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Snapshot(Origin),
    /// The current contents of another volume.
    Volume(VolumeId),
}

impl Source {
    /// Returns the value of [`SOURCE_LABEL`]. A label cannot contain the `@` of a snapshot ID.
    fn label(self) -> String {
        match self {
            Self::Snapshot(origin) => format!("{}.{}", origin.volume, origin.generation.0),
            Self::Volume(volume) => volume.to_string(),
        }
    }
}

/// The objects in metad that relate to a claim.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    pub level: Level,
    /// The volume with the claim's name, unless it is deleted.
    pub existing: Option<VolumeView>,
    /// The source volume, or the volume of the source snapshot.
    pub origin: Option<VolumeView>,
    /// The source snapshot, or the snapshot of the source volume that was created for this claim.
    pub snapshot: Option<SnapshotView>,
    /// The parents of `origin`, the nearest first. They are read only if it [is deep](super::flatten::is_deep).
    pub parents: Vec<VolumeView>,
}

impl Observed {
    pub fn chain(&self) -> Option<Chain<'_>> {
        Some(Chain {
            source: self.origin.as_ref()?,
            parents: &self.parents,
            level: self.level,
        })
    }
}

/// Returns the next step to create the volume.
pub fn create(claim: &Claim, seen: &Observed) -> Next<Command, VolumeView> {
    match (&seen.existing, claim.source) {
        (Some(made), _) => finish(claim, seen, made),
        (None, Some(source)) => clone(claim, source, seen),
        (None, None) => {
            let (name, class) = (claim.name.clone(), &claim.class);
            let new = class.volume(claim.id, name, claim.min_bytes, seen.level);
            Next::Do(Command::CreateVolume(new))
        }
    }
}

/// Returns the next step for a volume that already exists under the claim's name.
fn finish(claim: &Claim, seen: &Observed, made: &VolumeView) -> Next<Command, VolumeView> {
    let (volume, size_bytes) = (made.id, made.map.size_bytes());
    if !matches_claim(claim, made) {
        let reason = format!(
            "volume {} already exists, with {size_bytes} bytes and {}-byte sectors{}; delete it, or use another name",
            made.name,
            made.sector_size,
            if made.clone_of.is_empty() {
                String::new()
            } else {
                format!(", as a clone of {}", made.clone_of)
            }
        );
        return Next::Refuse(Code::AlreadyExists, reason);
    }
    if let Some(reason) = server_mismatch(claim, made) {
        return Next::Refuse(Code::ResourceExhausted, reason);
    }
    // The source is recorded before any wait, during which the operator may flatten the clone. The claim's labels come
    // last, because they can make a schedule cover the volume.
    let source = claim.source.map(|s| (SOURCE_LABEL.to_owned(), s.label()));
    if let Some(command) = add_labels(made, source.into_iter().collect()) {
        return Next::Do(command);
    }
    if made.phase != Phase::Ready {
        return Next::Wait(waits_for_slices(made));
    }
    if size_bytes < claim.min_bytes {
        return grow(made, claim.min_bytes);
    }
    if let Some(next) = reserve(made, claim.class.reserve) {
        return next;
    }
    if let (Some(Source::Volume(_)), Some(snapshot)) = (claim.source, &seen.snapshot) {
        return Next::Do(delete_snapshot(snapshot));
    }
    let wanted = claim.class.min_in_sync;
    if let Some(wanted) = wanted.filter(|wanted| *wanted != made.min_in_sync) {
        let change = VolumeChange::MinInSync(wanted);
        return Next::Do(Command::ChangeVolume { volume, change });
    }
    if let Some(change) = claim.class.io_limits.change(made) {
        return Next::Do(Command::ChangeVolume { volume, change });
    }
    let wanted = claim.class.durable_checksums;
    if let Some(wanted) = wanted.filter(|wanted| *wanted != made.durable_checksums) {
        let change = VolumeChange::DurableChecksums(wanted);
        return Next::Do(Command::ChangeVolume { volume, change });
    }
    let mut labels = claim.labels.clone();
    if !claim.class.server.is_empty() && !made.labels.contains_key(SERVER_LABEL) {
        labels.insert(SERVER_LABEL.into(), claim.class.server.clone());
    }
    if seen.level >= Level(14) {
        if let Some(reason) = waits_for_replicas(claim, made) {
            return Next::Wait(reason);
        }
        if claim.class.bypasses_trash {
            labels.insert(TRASH_LABEL.into(), "false".into());
        }
    }
    add_labels(made, labels).map_or_else(|| Next::Done(made.clone()), Next::Do)
}

/// Returns an error message if a local volume is not on its node, unless a call has completed it or a host has used it.
fn server_mismatch(claim: &Claim, made: &VolumeView) -> Option<String> {
    let is_new = !made.labels.contains_key(SERVER_LABEL)
        && made.content == Content::Empty
        && made.published_on.is_empty();
    let requested = &claim.class.server;
    let other = other_server(made, requested).filter(|_| is_new)?;
    Some(format!(
        "local volume {} was placed on server {other} instead of {requested}; check whether a store of {requested} is \
         offline, full or draining, or use another node",
        made.name
    ))
}

/// Explains why a ready volume has too few in-sync replicas for its claim. metad completes a creation without the
/// servers that fail meanwhile, and a clone starts with the in-sync replicas of its source.
fn waits_for_replicas(claim: &Claim, made: &VolumeView) -> Option<String> {
    let map = &made.map;
    let needed = match (claim.class.needs_all_replicas, claim.source) {
        (true, _) => map.replicas(),
        (false, None) => replicas_to_start(map.replicas(), made.min_in_sync),
        (false, Some(_)) => return None,
    };
    let is_in_sync = |store: &ReplicaId| {
        !map.is_s3_store(*store) && made.slices.iter().any(|s| s.store == *store && s.in_sync)
    };
    let counts = map
        .existing_period()
        .map(|shard| map.stores_of(shard).filter(is_in_sync).count());
    let fewest = counts.min()?;
    (fewest < usize::from(needed)).then(|| {
        format!(
            "volume {0} has {fewest} of the {needed} in-sync replicas that its class needs; see `ubsctl volume explain {0}`",
            made.name
        )
    })
}

/// Returns the next step to reserve the size of a volume. A clone starts without a reservation.
fn reserve(volume: &VolumeView, wanted: Reservation) -> Option<Next<Command, VolumeView>> {
    if wanted == Reservation::None {
        return None;
    }
    if volume.reservation == Reservation::None {
        let (volume, change) = (volume.id, VolumeChange::Reserve(wanted));
        return Some(Next::Do(Command::ChangeVolume { volume, change }));
    }
    let awaited = volume.slice_awaiting_reservation()?;
    Some(Next::Wait(format!(
        "volume {} waits for its reservation on {}; check that storaged is running there, and that the store has space",
        volume.name, awaited.server_name
    )))
}

/// Returns the command that sets these labels, unless the volume already has them.
fn add_labels(volume: &VolumeView, labels: BTreeMap<String, String>) -> Option<Command> {
    let has = |(key, value): (&String, &String)| volume.labels.get(key) == Some(value);
    (!labels.iter().all(has)).then_some(Command::ChangeVolume {
        volume: volume.id,
        change: VolumeChange::Label(labels),
    })
}

/// Returns whether an earlier call for this claim may have created the volume. A clone may still be smaller than
/// claimed, because it is expanded afterwards.
fn matches_claim(claim: &Claim, made: &VolumeView) -> bool {
    let size_bytes = made.map.size_bytes();
    let same_source = match (claim.source, made.begins_with) {
        (None, None) => size_bytes >= claim.min_bytes && !made.labels.contains_key(SOURCE_LABEL),
        (Some(Source::Snapshot(of)), Some(origin)) => of == origin,
        (Some(Source::Volume(of)), Some(origin)) => of == origin.volume,
        (Some(source), None) => made.labels.get(SOURCE_LABEL) == Some(&source.label()),
        (None, Some(_)) => false,
    };
    let same_sectors = claim
        .class
        .sector_size
        .is_none_or(|size| size == made.sector_size);
    same_source && same_sectors && size_bytes <= claim.max_bytes
}

/// Explains which servers have not yet created the slices of a volume that is not ready.
pub(super) fn waits_for_slices(volume: &VolumeView) -> String {
    let missing = volume.slices.iter().filter(|s| s.in_sync && !s.confirmed);
    let servers: BTreeSet<&str> = missing.map(|s| s.server_name.as_str()).collect();
    let servers: Vec<&str> = servers.into_iter().collect();
    format!(
        "volume {} waits for its slices on {}; check that storaged is running there",
        volume.name,
        servers.join(", ")
    )
}

/// Returns the next step to expand a volume. The expansion completes when all its stores have grown their slices.
pub(super) fn grow<R>(volume: &VolumeView, size_bytes: u64) -> Next<Command, R> {
    if volume.growing_to >= size_bytes / u64::from(BLOCK_BYTES) {
        return Next::Wait(format!(
            "volume {} grows as soon as all its servers have enough free space; `ubsctl volume explain {0}` shows \
             which server does not",
            volume.name
        ));
    }
    let volume = volume.id;
    Next::Do(Command::GrowVolume { volume, size_bytes })
}

fn delete_snapshot(snapshot: &SnapshotView) -> Command {
    Command::DeleteSnapshot {
        volume: snapshot.volume,
        generation: snapshot.generation,
    }
}

/// Returns the next step to clone the source, while no volume has the claim's name yet.
fn clone(claim: &Claim, source: Source, seen: &Observed) -> Next<Command, VolumeView> {
    let gone = |of: &VolumeView| matches!(source, Source::Volume(_)) && of.is_deleted();
    let Some(of) = seen.origin.as_ref().filter(|of| !gone(of)) else {
        return match source {
            Source::Volume(id) | Source::Snapshot(Origin { volume: id, .. }) => {
                Next::not_found("volume", id)
            }
        };
    };
    let content = seen.snapshot.as_ref().map_or(of.content, |s| s.content);
    let encryption = is_encrypted(content).filter(|is| *is != claim.class.encrypted);
    let encryption = encryption.map(|is| encryption_mismatch(of, is));
    if let Some(reason) = layout_mismatch(claim, of)
        .or(encryption)
        .or_else(|| pool_mismatch(claim, of))
        .or_else(|| s3_replica_mismatch(claim, of))
        .or_else(|| sector_size_mismatch(claim, of, seen))
    {
        return Next::Refuse(Code::InvalidArgument, reason);
    }
    // metad would refuse the limits only after the clone exists.
    if seen.level < Level(14) && claim.class.io_limits.change(of).is_some() {
        let refusal = Refusal::needs_level(Level(14), seen.level);
        return Next::Refuse(Code::FailedPrecondition, refusal.to_string());
    }
    let has = seen
        .snapshot
        .as_ref()
        .map_or(of.map.size_bytes(), |s| s.bytes(of));
    let most = claim.max_bytes;
    if has > most {
        let reason = format!(
            "a clone of volume {} has {has} bytes, and the claim allows {most}; raise its limit",
            of.name
        );
        return Next::Refuse(Code::OutOfRange, reason);
    }
    if let (Source::Snapshot(origin), None) = (source, &seen.snapshot) {
        return Next::not_found("snapshot", super::names::snapshot_id(origin));
    }
    // This comes before the snapshot of a source volume, which would remain if the claim were deleted during the wait.
    if let Some(next) = seen.chain().and_then(Chain::at_limit) {
        return next;
    }
    let Some(snapshot) = &seen.snapshot else {
        return Next::Do(Command::CreateSnapshot {
            volumes: [of.id].into(),
            name: claim.name.clone(),
        });
    };
    if snapshot.pending {
        return Next::Wait(super::snapshot::waits(snapshot));
    }
    Next::Do(Command::CreateClone {
        id: claim.id,
        name: claim.name.clone(),
        origin: Origin {
            volume: snapshot.volume,
            generation: snapshot.generation,
        },
        avoid: BTreeSet::new(), // filled in by the leader
    })
}

/// Returns an error message if the class asks for a layout that a clone cannot have. A clone has the layout of its
/// source, whose replicas and stride may have been modified since it was created from its class.
fn layout_mismatch(claim: &Claim, of: &VolumeView) -> Option<String> {
    let (class, attributes, shape) = (&claim.class, &claim.attributes, of.map.shape);
    let Shape {
        shard_blocks,
        layout,
        ..
    } = shape;
    let (replicas, stride) = (of.map.replicas(), of.map.stride());
    let had_replicas = attributes.replicas.is_none().then_some(shape.replicas);
    let had_stride = attributes.stride.is_none().then_some(shape.stride);
    // A clone shares the blocks of its source, so it can exceed the replicas of its StorageClass without a copy.
    let is_exceeded = |r: u8| attributes.replicas.is_none() && (1..replicas).contains(&r);
    let other_replicas = |r| r != replicas && Some(r) != had_replicas && !is_exceeded(r);
    let other_stride = |s| s != stride && Some(s) != had_stride && s != limits::STRIDE_WIDEST;
    let shard_bytes = u64::from(shard_blocks) * u64::from(BLOCK_BYTES);
    let wanted_domain = class.domain.as_ref().map(ToString::to_string);
    let checks = [
        ("replicas", class.replicas.is_some_and(other_replicas)),
        ("shard", class.shard_bytes.is_some_and(|s| s != shard_bytes)),
        ("stride", class.stride.is_some_and(other_stride)),
        ("layout", class.layout.is_some_and(|l| l != layout)),
        ("domain", wanted_domain.is_some_and(|d| d != of.domain)),
    ];
    let (key, _) = checks
        .into_iter()
        .find(|(_, layout_mismatch)| *layout_mismatch)?;
    Some(format!(
        "a clone of volume {} has the layout of its source: {replicas} replicas, shards of {shard_bytes} bytes, on \
         {stride} stores, domain {}; the class sets a different value for {key}: use a class that sets the same \
         value, or omits it",
        of.name, of.domain
    ))
}

/// Returns an error message if the class asks for another pool than that of the source, whose stores a clone shares.
fn pool_mismatch(claim: &Claim, of: &VolumeView) -> Option<String> {
    let wanted = claim.class.pool.as_ref().filter(|pool| **pool != of.pool)?;
    Some(format!(
        "a clone of volume {} is in pool {}, like its source, but the class has pool {wanted}; use a class with the \
         same pool, or with none",
        of.name, of.pool
    ))
}

/// Returns an error message if the class asks for an S3 replica that a clone would not inherit from its source.
fn s3_replica_mismatch(claim: &Claim, of: &VolumeView) -> Option<String> {
    let wanted = claim.class.s3_replica.as_ref()?;
    let is_inherited = |replica: &S3ReplicaView| {
        replica.bucket == *wanted && replica.state != S3ReplicaState::Removing
    };
    (!of.s3_replica.as_ref().is_some_and(is_inherited)).then(|| {
        format!(
            "a clone inherits the S3 replica of its source, and volume {} has none in bucket {wanted}; use a class \
             without s3Replica",
            of.name
        )
    })
}

/// Returns an error message if the class asks for another sector size than that of the snapshot, which a clone
/// inherits.
fn sector_size_mismatch(claim: &Claim, of: &VolumeView, seen: &Observed) -> Option<String> {
    let inherited = seen
        .snapshot
        .as_ref()
        .map_or(of.sector_size, |s| s.sector_size);
    let wanted = claim.class.sector_size.filter(|size| *size != inherited)?;
    Some(format!(
        "this clone of volume {} inherits {inherited}-byte sectors, but the class has sectorSize {wanted}; use a \
         class with the same sectorSize, or with none",
        of.name
    ))
}

/// Builds the error message for a class whose encryption differs from that of the source. A clone has the keys of its
/// source.
fn encryption_mismatch(of: &VolumeView, is_encrypted: bool) -> String {
    let (is, class) = if is_encrypted {
        (
            "encrypted",
            "that sets encrypted: \"true\" and names the same Secret",
        )
    } else {
        ("not encrypted", "that is not encrypted")
    };
    format!(
        "volume {} is {is}, and so are its clones; use a class {class}",
        of.name
    )
}

/// Returns the next step to clean up after a claim that metad has refused. It deletes a clone that cannot grow to the
/// claimed size, the snapshot that was created for it, and a new local volume on the wrong server. The caller may never
/// send the claim again.
pub fn clean_up(claim: &Claim, seen: &Observed) -> Next<Command, ()> {
    let half_made = |v: &&VolumeView| {
        let is_short = claim.source.is_some() && v.map.size_bytes() < claim.min_bytes;
        let is_unusable = is_short || server_mismatch(claim, v).is_some();
        is_unusable && matches_claim(claim, v) && v.published_on.is_empty()
    };
    if let Some(volume) = seen.existing.as_ref().filter(half_made) {
        return Next::Do(Command::DeleteVolume {
            volume: volume.id,
            with_snapshots: false,
        });
    }
    match (claim.source, &seen.snapshot) {
        (Some(Source::Volume(_)), Some(snapshot)) => Next::Do(delete_snapshot(snapshot)),
        _ => Next::Done(()),
    }
}
