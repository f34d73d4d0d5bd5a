//! Saves the state of each NBD export in `runtime_dir/nbd`, so that a restarted clientd can decide whether it is safe
//! to resume the export (rule K5 in `docs/internals/replication-failures.md`).
//!
//! An NBD client such as QEMU reconnects after a restart of clientd and carries on. So an export must keep its name,
//! and writes that were acknowledged must still be there. If they may not be, the export stays closed until the
//! operator detaches the volume.

use crate::takeover_state::TakeoverStore;
use serde::{Deserialize, Serialize};
use shardmap::grant::AttachGrant;
use shardmap::units::{Epoch, Incarnation, ReplicaId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use uuid::Uuid;

const EXTENSION: &str = "export";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// The volume's name when it was attached.
    name: String,
    /// A client is connected, or has left writes that are not flushed.
    in_use: bool,
    /// No client of a Unix socket outlives a reboot, even if `runtime_dir` does.
    boot_id: String,
}

#[derive(Debug)]
pub(super) struct Records {
    dir: PathBuf,
    boot_id: String,
    /// Which stores hold everything that was acknowledged.
    trusted: TakeoverStore,
    records: BTreeMap<VolumeId, Record>,
    /// The volumes that a reactor of this process exports, or is about to.
    exported: BTreeSet<VolumeId>,
}

impl Records {
    pub(super) fn load(runtime_dir: &Path, boot_id: String) -> io::Result<Self> {
        let dir = runtime_dir.join("nbd");
        std::fs::create_dir_all(&dir)?;
        let mut records = BTreeMap::new();
        for entry in std::fs::read_dir(&dir)? {
            let path = entry?.path();
            let stem = path
                .file_stem()
                .filter(|_| path.extension() == Some(EXTENSION.as_ref()));
            if let Some(id) = stem.and_then(|stem| Uuid::parse_str(stem.to_str()?).ok()) {
                records.insert(VolumeId(id.into_bytes()), read(&path, &boot_id));
            }
        }
        Ok(Self {
            trusted: TakeoverStore::new(&dir),
            dir,
            boot_id,
            records,
            exported: BTreeSet::new(),
        })
    }

    /// Returns the export name of a volume, which is the name that it had when it was attached.
    pub(super) fn claim_name(&mut self, volume: VolumeId, current: &str) -> Result<String, String> {
        let record = self.records.get(&volume);
        if let Some(record) = record.filter(|record| !record.name.is_empty()) {
            return Ok(record.name.clone());
        }
        if let Some((other, _)) = self
            .records
            .iter()
            .find(|(_, record)| record.name == current)
        {
            return Err(format!(
                "volume {other} was renamed while it was attached and is still exported as {current}; detach \
                 that volume first"
            ));
        }
        self.write(volume, current.to_owned(), self.is_in_use(volume))?;
        Ok(current.to_owned())
    }

    pub(super) fn is_in_use(&self, volume: VolumeId) -> bool {
        self.records
            .get(&volume)
            .is_some_and(|record| record.in_use && record.boot_id == self.boot_id)
    }

    /// Returns the stores that hold every acknowledged write, if a client of the previous clientd may reconnect. Fails
    /// if there are no such stores.
    pub(super) fn trusted_stores(
        &self,
        granted: &AttachGrant,
    ) -> Result<Option<BTreeMap<ReplicaId, Incarnation>>, String> {
        if !self.is_in_use(granted.volume) {
            return Ok(None);
        }
        let stores = self.trusted.load(granted.volume, granted.held_since);
        if stores.is_empty() {
            return Err(format!(
                "writes that an NBD client had not flushed may have been lost, so the export stays closed; \
                 stop the client, run \
                 `ubsctl volume detach {} --wait`, and attach the volume again",
                granted.name
            ));
        }
        Ok(Some(stores))
    }

    pub(super) fn set_in_use(&mut self, volume: VolumeId, in_use: bool) -> Result<(), String> {
        let record = self
            .records
            .get(&volume)
            .expect("an export has claimed its name");
        if self.is_in_use(volume) == in_use {
            return Ok(());
        }
        self.write(volume, record.name.clone(), in_use)
    }

    pub(super) fn trust(
        &self,
        volume: VolumeId,
        epoch: Epoch,
        stores: &BTreeMap<ReplicaId, Incarnation>,
    ) {
        if let Err(error) = self.trusted.save(volume, epoch, stores) {
            tracing::error!(
                %volume,
                %error,
                "cannot record the trusted stores; a restart of clientd may close the export"
            );
        }
    }

    /// Prevents any later clientd from continuing with the clients of this export.
    pub(super) fn forbid_takeover(&self, volume: VolumeId) {
        self.trusted.forget(volume);
    }

    /// Protects a volume's record from [`Self::forget_unwanted`] until the volume is released.
    pub(super) fn hold(&mut self, volume: VolumeId) {
        self.exported.insert(volume);
    }

    /// Notes that a volume is no longer exported. Its record is deleted unless `keep_record` is set.
    pub(super) fn release(&mut self, volume: VolumeId, keep_record: bool) {
        self.exported.remove(&volume);
        if !keep_record {
            self.retain(|other| other != volume);
        }
    }

    /// Forgets the volumes that are neither wanted on this host nor exported.
    pub(super) fn forget_unwanted(&mut self, wanted: &BTreeSet<VolumeId>) {
        let keep = wanted | &self.exported;
        self.retain(|volume| keep.contains(&volume));
    }

    /// Forgets the volumes for which `keep` returns false.
    fn retain(&mut self, keep: impl Fn(VolumeId) -> bool) {
        for (volume, _) in self.records.extract_if(.., |volume, _| !keep(*volume)) {
            self.trusted.forget(volume);
            if let Err(error) = std::fs::remove_file(path(&self.dir, volume)) {
                tracing::error!(%volume, %error, "cannot remove the record of an NBD export");
            }
        }
    }

    fn write(&mut self, volume: VolumeId, name: String, in_use: bool) -> Result<(), String> {
        let record = Record {
            name,
            in_use,
            boot_id: self.boot_id.clone(),
        };
        let path = path(&self.dir, volume);
        let new = path.with_extension("export-new");
        let text = toml::to_string(&record).expect("strings and a boolean");
        let written = std::fs::write(&new, text).and_then(|()| std::fs::rename(&new, &path));
        written.map_err(|error| format!("clientd cannot write {}: {error}", path.display()))?;
        self.records.insert(volume, record);
        Ok(())
    }
}

fn path(dir: &Path, volume: VolumeId) -> PathBuf {
    dir.join(format!("{volume}.{EXTENSION}"))
}

/// Reads a record. One that cannot be read counts as an export that is in use and has no name.
fn read(path: &Path, boot_id: &str) -> Record {
    let text = std::fs::read_to_string(path);
    let record = text.and_then(|text| toml::from_str(&text).map_err(io::Error::other));
    record.unwrap_or_else(|error| {
        tracing::error!(path = %path.display(), %error, "cannot read the record of an NBD export");
        Record {
            name: String::new(),
            in_use: true,
            boot_id: boot_id.to_owned(),
        }
    })
}

#[cfg(test)]
mod test {
    use super::*;

    const ONE: VolumeId = VolumeId([1; 16]);
    const TWO: VolumeId = VolumeId([2; 16]);

    #[test]
    fn a_renamed_volume_keeps_its_export_name_across_a_restart_and_no_other_volume_gets_it() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(
            Records::load(dir.path(), "boot".into())
                .unwrap()
                .claim_name(ONE, "a")
                .unwrap(),
            "a"
        );
        let mut records = Records::load(dir.path(), "boot".into()).unwrap();
        assert!(
            records
                .claim_name(TWO, "a")
                .unwrap_err()
                .contains("still exported as a")
        );
        assert_eq!(records.claim_name(ONE, "b").unwrap(), "a");
        records.retain(|volume| volume != ONE);
        assert_eq!(
            Records::load(dir.path(), "boot".into())
                .unwrap()
                .claim_name(TWO, "a")
                .unwrap(),
            "a"
        );
    }

    #[test]
    fn the_record_of_an_unwanted_volume_is_kept_while_a_reactor_exports_it() {
        let dir = tempfile::tempdir().unwrap();
        let mut records = Records::load(dir.path(), "boot".into()).unwrap();
        let exist = |records: &Records| [ONE, TWO].map(|v| path(&records.dir, v).exists());
        records.claim_name(ONE, "a").unwrap();
        records.claim_name(TWO, "b").unwrap();
        records.hold(ONE);
        records.forget_unwanted(&BTreeSet::new());
        assert_eq!(exist(&records), [true, false]);
        records.release(ONE, true);
        records.forget_unwanted(&[ONE].into());
        assert_eq!(exist(&records), [true, false]);
        records.forget_unwanted(&BTreeSet::new());
        assert_eq!(exist(&records), [false, false]);
    }

    #[test]
    fn a_corrupt_record_counts_as_in_use() {
        let dir = tempfile::tempdir().unwrap();
        let records = Records::load(dir.path(), "boot".into()).unwrap();
        std::fs::write(path(&records.dir, ONE), "name = ").unwrap();
        let mut records = Records::load(dir.path(), "boot".into()).unwrap();
        assert_eq!(records.claim_name(ONE, "a").unwrap(), "a");
        assert!(records.is_in_use(ONE));
    }

    #[test]
    fn an_export_is_in_use_after_a_restart_and_not_after_a_reboot() {
        let dir = tempfile::tempdir().unwrap();
        let load = |boot_id: &str| Records::load(dir.path(), boot_id.into()).unwrap();
        let mut records = load("first");
        records.claim_name(ONE, "a").unwrap();
        records.set_in_use(ONE, true).unwrap();
        assert!(load("first").is_in_use(ONE));
        assert!(!load("second").is_in_use(ONE));
    }
}
