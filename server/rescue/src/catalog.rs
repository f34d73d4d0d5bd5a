//! Groups the slices on a set of disks into volumes.

use crate::disks::Disks;
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::units::{Generation, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use store::SliceState;

/// One slice of a volume, and the disk that has it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    /// The index of the disk in [`Disks::all`].
    pub disk: usize,
    pub path: PathBuf,
    pub has_checksums: bool,
    /// The disk has lost a write of its metadata, so the slice's stamp and extent map may be outdated.
    pub has_lost_write: bool,
    pub slice: SliceState,
    pub generations: VolumeGenerations,
}

impl Replica {
    /// Returns whether the replica has all data of a snapshot. A snapshot that is complete on a store is correct there,
    /// even if the store is stale (rule N7).
    pub(crate) fn has_snapshot(&self, generation: Generation) -> bool {
        let state = self.generations.snapshots.get(&generation);
        !self.slice.incomplete && state == Some(&SnapshotState::Complete)
    }
}

/// The snapshot from which a clone was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Origin {
    pub volume: VolumeId,
    pub generation: Generation,
}

/// What a set of disks has of one volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Volume {
    pub id: VolumeId,
    pub origin: Option<Origin>,
    /// At least one.
    pub replicas: Vec<Replica>,
}

impl Volume {
    /// Returns the snapshots that any replica lists, including pending ones.
    pub fn snapshots(&self) -> BTreeSet<Generation> {
        let lists = self.replicas.iter().map(|r| &r.generations.snapshots);
        lists.flat_map(BTreeMap::keys).copied().collect()
    }
}

/// Returns the volumes that have a slice on these disks, ordered by UUID.
pub fn volumes(disks: &Disks) -> Vec<Volume> {
    let replicas = disks.all().iter().enumerate().flat_map(|(index, disk)| {
        disk.store.slices().map(move |slice| Replica {
            disk: index,
            path: disk.path.clone(),
            has_checksums: disk.store.has_checksums(),
            has_lost_write: disk.store.has_lost_write(),
            slice,
            generations: disk.store.generations(slice.spec.nsid).expect("listed"),
        })
    });
    group(&replicas.collect::<Vec<_>>())
}

pub(crate) fn group(replicas: &[Replica]) -> Vec<Volume> {
    let slices = replicas
        .iter()
        .map(|r| ((r.disk, r.slice.spec.nsid), &r.slice));
    let slices: BTreeMap<_, _> = slices.collect();
    let mut volumes = BTreeMap::new();
    for replica in replicas {
        let spec = replica.slice.spec;
        let volume = volumes.entry(spec.volume).or_insert_with(|| Volume {
            id: spec.volume,
            origin: None,
            replicas: Vec::new(),
        });
        volume.replicas.push(replica.clone());
        // A store does not open if the parent of one of its clones is missing.
        if let Some(parent) = spec.parent {
            let slice = slices[&(replica.disk, parent.nsid)];
            volume.origin = Some(Origin {
                volume: slice.spec.volume,
                generation: parent.generation,
            });
        }
    }
    volumes.into_values().collect()
}
