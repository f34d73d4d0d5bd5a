//! Saves what a restarted clientd needs to take over or remove the block devices of the previous process. This state
//! survives a restart of clientd but not a reboot. It records which volumes may have a block device, and which stores
//! hold all their acknowledged writes, each with its *incarnation*: a number that changes when the store loses its
//! unflushed writes.
//!
//! The directory must be on tmpfs, so that writing to it never waits for a disk. A file from before a reboot would do
//! no harm, because a file is used only if the old device is found too.

use host::TakeoverState;
use serde::{Deserialize, Serialize};
use shardmap::units::{Epoch, Incarnation, ReplicaId, VolumeId};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use uuid::Uuid;

#[derive(Clone, Debug)]
pub(crate) struct TakeoverStore {
    dir: PathBuf,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Record {
    epoch: u64,
    /// The incarnation of each store, by store ID. TOML keys must be strings.
    stores: BTreeMap<String, u64>,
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
        stores: &BTreeMap<ReplicaId, Incarnation>,
    ) -> io::Result<()> {
        let stores = stores.iter().map(|(s, i)| (s.0.to_string(), i.0)).collect();
        let record = Record {
            epoch: epoch.0,
            stores,
        };
        let text = toml::to_string(&record).map_err(io::Error::other)?;
        let path = self.path(volume);
        let new = path.with_extension("new");
        std::fs::write(&new, text)?;
        std::fs::rename(new, path)
    }

    /// Returns the trusted stores of a volume that this host has held without interruption since `held_since`. The
    /// result is empty if they are unknown, and the leftover device must then fail.
    pub(crate) fn load(
        &self,
        volume: VolumeId,
        held_since: Epoch,
    ) -> BTreeMap<ReplicaId, Incarnation> {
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
        let entry = |(store, incarnation): (String, u64)| {
            Some((ReplicaId(store.parse().ok()?), Incarnation(incarnation)))
        };
        Ok(TakeoverState {
            epoch: Epoch(record.epoch),
            stores: record.stores.into_iter().filter_map(entry).collect(),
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
            let stem = name.to_str()?.strip_suffix(".toml")?;
            Some(VolumeId(Uuid::parse_str(stem).ok()?.into_bytes()))
        };
        Ok(names.iter().filter_map(volume).collect())
    }

    pub(crate) fn forget(&self, volume: VolumeId) {
        match std::fs::remove_file(self.path(volume)) {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::error!(%volume, %error, "cannot delete the takeover state"),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const VOLUME: VolumeId = VolumeId([9; 16]);

    fn stores() -> BTreeMap<ReplicaId, Incarnation> {
        [
            (ReplicaId(1), Incarnation(4)),
            (ReplicaId(12), Incarnation(7)),
        ]
        .into()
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

    /// A later release must be able to read the takeover state of earlier ones (`tests/stored`).
    #[test]
    fn records_of_earlier_releases_are_trusted() {
        let all = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/stored");
        let releases = std::fs::read_dir(all)
            .unwrap()
            .map(|entry| entry.unwrap().path());
        let kept = releases.map(|release| release.join("clientd"));
        let kept: Vec<PathBuf> = kept.filter(|dir| dir.exists()).collect();
        assert!(!kept.is_empty());
        for dir in kept {
            let takeover = TakeoverStore::new(&dir);
            assert_eq!(takeover.volumes().unwrap(), [VOLUME]);
            assert_eq!(takeover.load(VOLUME, Epoch(5)), stores());
        }
    }

    #[test]
    #[ignore = "makes the data of a release: tests/stored/make.sh"]
    fn stored_data() {
        let into = std::env::var_os("UBS_STORED_INTO").map(PathBuf::from);
        let dir = into
            .expect("UBS_STORED_INTO: a directory for the data")
            .join("clientd");
        std::fs::create_dir_all(&dir).unwrap();
        TakeoverStore::new(&dir)
            .save(VOLUME, Epoch(5), &stores())
            .unwrap();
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
