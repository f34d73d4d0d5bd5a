//! From a claim to its volume.
//!
//! ```text
//! blank:            CreateVolume ─► its slices are there ─► labels
//! from a snapshot:  CreateClone  ─► its slices are there ─► GrowVolume, if more is claimed ─► labels
//! from a volume:    a snapshot named after the new volume ─► the same ─► the snapshot goes; metad keeps it for the clone
//! ```
//!
//! The name of the volume is what a repeated call finds it by.

use super::params::{Attributes, Class};
use super::stage::is_encrypted;
use super::{Code, Next};
use control_api::{SnapshotView, VolumeView};
use control_state::{Command, Origin, Phase, VolumeChange};
use shardmap::map::Shape;
use shardmap::units::{BLOCK_BYTES, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Clone, Debug)]
pub struct Claim {
    /// Of the volume, as metad takes it.
    pub name: String,
    /// Whole blocks.
    pub least_bytes: u64,
    /// `u64::MAX`: as much as it likes.
    pub most_bytes: u64,
    /// With its attributes.
    pub class: Class,
    pub attributes: Attributes,
    pub labels: BTreeMap<String, String>,
    pub source: Option<Source>,
    /// The identity that it gets if this call makes it.
    pub id: VolumeId,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Snapshot(Origin),
    /// What another volume shows now.
    Volume(VolumeId),
}

/// What there is of a claim.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// The volume of its name, if that is not deleted.
    pub made: Option<VolumeView>,
    /// The source, or the volume whose snapshot it is.
    pub origin: Option<VolumeView>,
    /// The source, or the snapshot of it that was made for the claim.
    pub snapshot: Option<SnapshotView>,
}

/// The next step towards the volume.
pub fn create(claim: &Claim, seen: &Seen) -> Next<Command, VolumeView> {
    match (&seen.made, claim.source) {
        (Some(made), _) => finish(claim, seen, made),
        (None, Some(source)) => clone(claim, source, seen),
        (None, None) => {
            let (name, class) = (claim.name.clone(), &claim.class);
            let new = class.volume(claim.id, name, claim.least_bytes);
            Next::Do(Command::CreateVolume(new))
        }
    }
}

/// There is a volume of the name: whatever it still lacks.
fn finish(claim: &Claim, seen: &Seen, made: &VolumeView) -> Next<Command, VolumeView> {
    let (volume, size_bytes) = (made.id, made.map.size_bytes());
    if !is_the_same(claim, made) {
        let why = format!(
            "there is a volume {} already, of {size_bytes} bytes with {}-byte sectors{}; delete it, or claim one of another name",
            made.name,
            made.sector_size,
            if made.clone_of.is_empty() {
                String::new()
            } else {
                format!(", made of {}", made.clone_of)
            }
        );
        return Next::Refuse(Code::AlreadyExists, why);
    }
    if made.phase != Phase::Ready {
        return Next::Wait(waits_for_slices(made));
    }
    if size_bytes < claim.least_bytes {
        return grow(made, claim.least_bytes);
    }
    if let (Some(Source::Volume(_)), Some(snapshot)) = (claim.source, &seen.snapshot) {
        return Next::Do(delete_snapshot(snapshot));
    }
    let wanted = claim.class.min_in_sync;
    if let Some(wanted) = wanted.filter(|wanted| *wanted != made.min_in_sync) {
        let change = VolumeChange::MinInSync(wanted);
        return Next::Do(Command::ChangeVolume { volume, change });
    }
    let has = |(key, value): (&String, &String)| made.labels.get(key) == Some(value);
    if !claim.labels.iter().all(has) {
        let change = VolumeChange::Label(claim.labels.clone());
        return Next::Do(Command::ChangeVolume { volume, change });
    }
    Next::Done(made.clone())
}

/// Whether a volume may be what an earlier call has made of the claim. A clone grows to what is claimed.
fn is_the_same(claim: &Claim, made: &VolumeView) -> bool {
    let size_bytes = made.map.size_bytes();
    let same_source = match (claim.source, made.begins_with) {
        (None, None) => size_bytes >= claim.least_bytes,
        (Some(Source::Snapshot(of)), Some(origin)) => of == origin,
        (Some(Source::Volume(of)), Some(origin)) => of == origin.volume,
        (None, Some(_)) | (Some(_), None) => false,
    };
    let same_sectors = claim
        .class
        .sector_size
        .is_none_or(|size| size == made.sector_size);
    same_source && same_sectors && size_bytes <= claim.most_bytes
}

/// Why a volume is not ready, as far as that can be seen.
pub(super) fn waits_for_slices(volume: &VolumeView) -> String {
    let missing = volume.slices.iter().filter(|s| s.in_sync && !s.confirmed);
    let servers: BTreeSet<&str> = missing.map(|s| s.server_name.as_str()).collect();
    let servers: Vec<&str> = servers.into_iter().collect();
    format!(
        "volume {} waits for its slices on {}; see that storaged runs there",
        volume.name,
        servers.join(", ")
    )
}

/// A larger volume, as soon as all its stores have grown their slices.
pub(super) fn grow<R>(volume: &VolumeView, size_bytes: u64) -> Next<Command, R> {
    if volume.growing_to >= size_bytes / u64::from(BLOCK_BYTES) {
        return Next::Wait(format!(
            "volume {} grows as soon as all its servers have room for it; `ubsctl volume explain {0}` says which \
             does not",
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

/// There is no volume of the name yet.
fn clone(claim: &Claim, source: Source, seen: &Seen) -> Next<Command, VolumeView> {
    let gone = |of: &VolumeView| matches!(source, Source::Volume(_)) && of.is_deleted();
    let Some(of) = seen.origin.as_ref().filter(|of| !gone(of)) else {
        return match source {
            Source::Volume(id) | Source::Snapshot(Origin { volume: id, .. }) => {
                Next::not_found("volume", id)
            }
        };
    };
    let content = seen.snapshot.as_ref().map_or(of.content, |s| s.content);
    let covered = is_encrypted(content).filter(|is| *is != claim.class.encrypted);
    let covered = covered.map(|is| covered_otherwise(of, is));
    if let Some(why) = differs(claim, of)
        .or(covered)
        .or_else(|| other_sector_size(claim, of, seen))
    {
        return Next::Refuse(Code::InvalidArgument, why);
    }
    if of.map.size_bytes() > claim.most_bytes {
        let (has, most) = (of.map.size_bytes(), claim.most_bytes);
        let why = format!(
            "volume {} has {has} bytes, and the claim allows {most}; raise its limit",
            of.name
        );
        return Next::Refuse(Code::OutOfRange, why);
    }
    let Some(snapshot) = &seen.snapshot else {
        return match source {
            Source::Snapshot(origin) => {
                Next::not_found("snapshot", super::names::snapshot_id(origin))
            }
            Source::Volume(volume) => Next::Do(Command::CreateSnapshot {
                volumes: [volume].into(),
                name: claim.name.clone(),
            }),
        };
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

/// What a class says that a clone cannot have: it lies as its source does, which may have got other attributes than its
/// own class says.
fn differs(claim: &Claim, of: &VolumeView) -> Option<String> {
    let (class, attributes, shape) = (&claim.class, claim.attributes, of.map.shape);
    let Shape {
        shard_blocks,
        layout,
        ..
    } = shape;
    let (replicas, stride) = (of.map.replicas(), of.map.stride());
    let had_replicas = attributes.replicas.is_none().then_some(shape.replicas);
    let had_stride = attributes.stride.is_none().then_some(shape.stride);
    let other_replicas = |r| r != replicas && Some(r) != had_replicas;
    let other_stride = |s| s != stride && Some(s) != had_stride;
    let shard_bytes = u64::from(shard_blocks) * u64::from(BLOCK_BYTES);
    let wanted_domain = class.domain.as_ref().map(ToString::to_string);
    let said = [
        ("replicas", class.replicas.is_some_and(other_replicas)),
        ("shard", class.shard_bytes.is_some_and(|s| s != shard_bytes)),
        ("stride", class.stride.is_some_and(other_stride)),
        ("layout", class.layout.is_some_and(|l| l != layout)),
        ("domain", wanted_domain.is_some_and(|d| d != of.domain)),
    ];
    let (key, _) = said.into_iter().find(|(_, differs)| *differs)?;
    Some(format!(
        "a copy of volume {} lies as that does: {replicas} replicas, shards of {shard_bytes} bytes, on {stride} \
         stores, domain {}; the class says another {key}: use one that says the same, or nothing of it",
        of.name, of.domain
    ))
}

/// A clone has the sector size of its snapshot, so the class must not ask for another one.
fn other_sector_size(claim: &Claim, of: &VolumeView, seen: &Seen) -> Option<String> {
    let inherited = seen
        .snapshot
        .as_ref()
        .map_or(of.sector_size, |s| s.sector_size);
    let wanted = claim.class.sector_size.filter(|size| *size != inherited)?;
    Some(format!(
        "this copy of volume {} inherits {inherited}-byte sectors, but the class has sectorSize {wanted}; use a \
         class with the same sectorSize, or with none",
        of.name
    ))
}

/// The keys of a copy are those of its source.
fn covered_otherwise(of: &VolumeView, is_encrypted: bool) -> String {
    let (is, class) = if is_encrypted {
        (
            "encrypted",
            "that says encrypted: \"true\" and names the same Secret",
        )
    } else {
        ("not encrypted", "that is not encrypted")
    };
    format!(
        "volume {} is {is}, and so are copies of it; use a class {class}",
        of.name
    )
}

/// What is left of a claim that metad has refused: a clone that cannot grow to what was claimed, a snapshot that was
/// made for it. A refusal may be the last that is heard of the claim.
pub fn clear(claim: &Claim, seen: &Seen) -> Next<Command, ()> {
    let half_made = |v: &&VolumeView| {
        let begun = claim.source.is_some() && is_the_same(claim, v);
        begun && v.map.size_bytes() < claim.least_bytes && v.published_on.is_empty()
    };
    if let Some(volume) = seen.made.as_ref().filter(half_made) {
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
