//! Saves what a restarted clientd needs to take over or remove the block devices of the previous process. This state
//! survives a restart of clientd but not a reboot. It records which volumes may have a block device, and which stores
//! hold all their acknowledged writes, each with its *incarnation*: a number that changes when the store loses its
//! unflushed writes.
//!
//! The disk of a virtual machine can also have a *released* record, which says that all its writes are flushed.
//!
//! The directory must be on tmpfs, so that writing to it never waits for a disk. A file from before a reboot would do
//! no harm, because a file is used only if the old device is found too.

use host::TakeoverState;
use serde::{Deserialize, Serialize};
use shardmap::grant::AttachGrant;
use shardmap::units::{Epoch, Incarnation, Nsid, ReplicaId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use uuid::Uuid;
use volume::{TrustedReplica, TrustedReplicas};

#[derive(Clone, Debug)]
pub(crate) struct TakeoverStore {
    dir: PathBuf,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Record {
    epoch: u64,
    /// The incarnation of each replica under its ID, and its NSID under [`nsid_key`]. Release 0.4 skips the keys that
    /// are not numbers, whereas it would refuse a further field.
    stores: BTreeMap<String, u64>,
}

fn nsid_key(replica: ReplicaId) -> String {
    format!("nsid-{}", replica.0)
}

impl Record {
    fn new(epoch: Epoch, replicas: &TrustedReplicas) -> Self {
        let mut stores = BTreeMap::new();
        for (id, replica) in replicas {
            stores.insert(id.0.to_string(), replica.incarnation.0);
            stores.extend(replica.nsid.map(|nsid| (nsid_key(*id), nsid.0.into())));
        }
        let epoch = epoch.0;
        Self { epoch, stores }
    }

    fn replicas(&self) -> TrustedReplicas {
        let entry = |(key, incarnation): (&String, &u64)| {
            let id = ReplicaId(key.parse().ok()?);
            let nsid = self.stores.get(&nsid_key(id)).map(|it| u32::try_from(*it));
            let replica = TrustedReplica {
                incarnation: Incarnation(*incarnation),
                nsid: nsid.transpose().ok()?.map(Nsid),
            };
            Some((id, replica))
        };
        self.stores.iter().filter_map(entry).collect()
    }
}

#[derive(Debug, Serialize, Deserialize)]
struct Released {
    /// In decimal, because the integers of TOML have only 63 bits.
    assignment: String,
}

impl TakeoverStore {
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
        }
    }

    fn path(&self, volume: VolumeId) -> PathBuf {
        self.dir.join(format!("{volume}.toml"))
    }

    /// Saves the trusted stores of a volume. If the write fails, the older file remains, which trusts fewer stores.
    pub(crate) fn save(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        stores: &TrustedReplicas,
    ) -> io::Result<()> {
        replace(&self.path(volume), &Record::new(epoch, stores))
    }

    fn released_path(&self, volume: VolumeId) -> PathBuf {
        self.dir.join(format!("{volume}.released"))
    }

    /// Returns the assignment number under which this host has released the volume.
    pub(crate) fn released(&self, volume: VolumeId) -> Option<u64> {
        let read = std::fs::read_to_string(self.released_path(volume)).and_then(|text| {
            let record: Released = toml::from_str(&text).map_err(io::Error::other)?;
            record.assignment.parse::<u64>().map_err(io::Error::other)
        });
        if let Err(error) = &read
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::error!(%volume, %error, "cannot read the released record; the device may fail");
        }
        read.ok()
    }

    /// Writes the released record, or deletes it for `None`.
    pub(crate) fn set_released(
        &self,
        volume: VolumeId,
        assignment: Option<u64>,
    ) -> Result<(), String> {
        let path = self.released_path(volume);
        let done = match assignment.map(|number| number.to_string()) {
            Some(assignment) => replace(&path, &Released { assignment }),
            None => delete(&path),
        };
        done.map_err(|error| format!("clientd cannot update {}: {error}", path.display()))
    }

    /// Implements [`host::FrontEnd::trusted_stores`] for a block device.
    pub(crate) fn trusted_stores(
        &self,
        granted: &AttachGrant,
        is_orphaned: bool,
    ) -> Option<TrustedReplicas> {
        // A view is immutable and identical on every store, so it needs no takeover state.
        let is_takeover = is_orphaned && granted.view.is_none();
        is_takeover.then(|| self.load(granted.volume, granted.held_since))
    }

    /// Returns the trusted stores of a volume that this host has held without interruption since `held_since`. The
    /// result is empty if they are unknown, and the leftover device must then fail.
    pub(crate) fn load(&self, volume: VolumeId, held_since: Epoch) -> TrustedReplicas {
        let saved = match self.read(volume) {
            Ok(saved) => saved,
            Err(error) => {
                tracing::error!(%volume, %error, "cannot read the takeover state; no store is trusted");
                return BTreeMap::new();
            }
        };
        let stores = host::trusted(&saved, held_since).cloned();
        stores.unwrap_or_else(|| {
            let (epoch, since) = (saved.epoch.0, held_since.0);
            tracing::error!(%volume, epoch, since, "the device belongs to an earlier attachment");
            BTreeMap::new()
        })
    }

    fn read(&self, volume: VolumeId) -> io::Result<TakeoverState> {
        let text = std::fs::read_to_string(self.path(volume))?;
        let record: Record = toml::from_str(&text).map_err(io::Error::other)?;
        Ok(TakeoverState {
            epoch: Epoch(record.epoch),
            stores: record.replicas(),
        })
    }

    /// Records that the volume's device still exists but must not be taken over.
    pub(crate) fn forbid_takeover(&self, volume: VolumeId) -> io::Result<()> {
        self.save(volume, Epoch(0), &BTreeMap::new()) // no attachment has epoch 0
    }

    /// Returns whether the volume may have a device on this machine.
    pub(crate) fn has(&self, volume: VolumeId) -> bool {
        self.path(volume).try_exists().unwrap_or(true)
    }

    /// Returns the volumes that may have a device on this machine. A missing directory counts as empty.
    pub(crate) fn volumes(&self) -> io::Result<Vec<VolumeId>> {
        let entries = match std::fs::read_dir(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let names = entries.map(|entry| entry.map(|e| PathBuf::from(e.file_name())));
        let names: Vec<PathBuf> = names.collect::<io::Result<_>>()?;
        let volume = |name: &PathBuf| {
            let (stem, "toml" | "released") = name.to_str()?.split_once('.')? else {
                return None;
            };
            Some(VolumeId(Uuid::parse_str(stem).ok()?.into_bytes()))
        };
        let volumes: BTreeSet<VolumeId> = names.iter().filter_map(volume).collect();
        Ok(volumes.into_iter().collect())
    }

    /// Deletes the trusted stores. A released record remains.
    pub(crate) fn forget(&self, volume: VolumeId) {
        if let Err(error) = delete(&self.path(volume)) {
            tracing::error!(%volume, %error, "cannot delete the takeover state");
        }
    }
}

/// Replaces a file atomically.
fn replace(path: &Path, record: &impl Serialize) -> io::Result<()> {
    let new = path.with_extension("new");
    std::fs::write(&new, toml::to_string(record).map_err(io::Error::other)?)?;
    std::fs::rename(new, path)
}

pub(crate) fn delete(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::stored::{new_runtime_dir, runtime_dirs_since};

    const VOLUME: VolumeId = VolumeId([9; 16]);

    fn stores_with(nsids: [Option<Nsid>; 2]) -> TrustedReplicas {
        let entry = |((id, incarnation), nsid)| {
            let incarnation = Incarnation(incarnation);
            (ReplicaId(id), TrustedReplica { incarnation, nsid })
        };
        [(1, 4), (12, 7)]
            .into_iter()
            .zip(nsids)
            .map(entry)
            .collect()
    }

    fn stores() -> TrustedReplicas {
        stores_with([Some(Nsid(30)), Some(Nsid(31))])
    }

    #[test]
    fn the_last_record_is_trusted_if_the_host_has_held_the_volume_since() {
        let dir = tempfile::tempdir().unwrap();
        let takeover = TakeoverStore::new(dir.path());
        takeover.save(VOLUME, Epoch(5), &BTreeMap::new()).unwrap();
        takeover.save(VOLUME, Epoch(5), &stores()).unwrap();
        assert_eq!(takeover.load(VOLUME, Epoch(5)), stores());
        assert_eq!(takeover.load(VOLUME, Epoch(3)), stores());
    }

    #[test]
    fn a_record_from_before_another_host_held_the_volume_is_not_trusted() {
        let dir = tempfile::tempdir().unwrap();
        let takeover = TakeoverStore::new(dir.path());
        takeover.save(VOLUME, Epoch(5), &stores()).unwrap();
        assert_eq!(takeover.load(VOLUME, Epoch(6)), BTreeMap::new());
    }

    #[test]
    fn volumes_are_listed_while_their_device_may_be_there() {
        let dir = tempfile::tempdir().unwrap();
        let takeover = TakeoverStore::new(dir.path());
        assert_eq!(takeover.volumes().unwrap(), []);
        takeover.save(VOLUME, Epoch(5), &stores()).unwrap();
        std::fs::write(dir.path().join("else.toml"), "").unwrap();
        assert_eq!(takeover.volumes().unwrap(), [VOLUME]);
        takeover.forbid_takeover(VOLUME).unwrap();
        assert_eq!(takeover.volumes().unwrap(), [VOLUME]);
        assert_eq!(takeover.load(VOLUME, Epoch(5)), BTreeMap::new());
        takeover.forget(VOLUME);
        assert_eq!(takeover.volumes().unwrap(), []);
        assert_eq!(
            TakeoverStore::new(Path::new("/nowhere")).volumes().unwrap(),
            []
        );
    }

    #[test]
    fn the_released_record_is_independent_of_the_trusted_stores() {
        let dir = tempfile::tempdir().unwrap();
        let takeover = TakeoverStore::new(dir.path());
        takeover.set_released(VOLUME, None).unwrap();
        takeover.set_released(VOLUME, Some(u64::MAX)).unwrap();
        assert_eq!(takeover.volumes().unwrap(), [VOLUME]);
        takeover.save(VOLUME, Epoch(5), &stores()).unwrap();
        assert_eq!(takeover.volumes().unwrap(), [VOLUME]);
        assert_eq!(takeover.released(VOLUME), Some(u64::MAX));
        takeover.set_released(VOLUME, None).unwrap();
        assert_eq!(takeover.released(VOLUME), None);
        assert_eq!(takeover.load(VOLUME, Epoch(5)), stores());
    }

    #[test]
    fn a_released_record_that_cannot_be_changed_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let takeover = TakeoverStore::new(dir.path());
        std::fs::create_dir(takeover.released_path(VOLUME)).unwrap();
        assert!(takeover.set_released(VOLUME, Some(1)).is_err());
        assert!(takeover.set_released(VOLUME, None).is_err());
        assert_eq!(takeover.released(VOLUME), None);
    }

    /// A later release must be able to read the takeover state of earlier ones (`tests/stored`).
    #[test]
    fn records_of_earlier_releases_are_trusted() {
        for dir in runtime_dirs_since("0.4") {
            assert_eq!(TakeoverStore::new(&dir).released(VOLUME), Some(u64::MAX));
        }
        for dir in runtime_dirs_since("0.1") {
            let takeover = TakeoverStore::new(&dir);
            assert_eq!(takeover.volumes().unwrap(), [VOLUME]);
            let mut loaded = takeover.load(VOLUME, Epoch(5));
            loaded.values_mut().for_each(|replica| replica.nsid = None);
            assert_eq!(loaded, stores_with([None; 2]));
        }
    }

    #[test]
    #[ignore = "makes the data of a release: tests/stored/make.sh"]
    fn stored_data() {
        let takeover = TakeoverStore::new(&new_runtime_dir());
        takeover.save(VOLUME, Epoch(5), &stores()).unwrap();
        takeover.set_released(VOLUME, Some(u64::MAX)).unwrap();
    }

    #[test]
    fn nothing_is_trusted_without_a_record_or_with_a_corrupt_one() {
        let dir = tempfile::tempdir().unwrap();
        let takeover = TakeoverStore::new(dir.path());
        assert_eq!(takeover.load(VOLUME, Epoch(1)), BTreeMap::new());
        takeover.save(VOLUME, Epoch(5), &stores()).unwrap();
        std::fs::write(takeover.path(VOLUME), "epoch = 5").unwrap();
        assert_eq!(takeover.load(VOLUME, Epoch(1)), BTreeMap::new());
        takeover.forget(VOLUME);
        takeover.forget(VOLUME);
        assert!(!takeover.path(VOLUME).exists());
    }
}
