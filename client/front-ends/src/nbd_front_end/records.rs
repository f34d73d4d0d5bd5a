//! Saves the state of each NBD export in `runtime_dir/nbd`, so that a restarted clientd can decide whether it is safe
//! to resume the export (rule K5 in `docs/internals/replication-failures.md`).
//!
//! An NBD client such as QEMU reconnects after a restart of clientd and carries on. So an export must keep its name,
//! and writes that were acknowledged must still be there. If they may not be, the export stays closed until the
//! operator detaches the volume.
//!
//! QEMU reconnects only at its next request, which can be hours later. So the record also lists the client processes,
//! and they count as users for as long as they run. If the attachment ends regardless, they become *stale*: their caches
//! may not match the volume, and the export refuses them.

use super::process::Process;
use crate::takeover_state::TakeoverStore;
use serde::{Deserialize, Serialize};
use shardmap::units::{Epoch, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use uuid::Uuid;
use volume::TrustedReplicas;

const EXTENSION: &str = "export";
/// The maximum number of running processes in a record.
const PROCESSES_MAX: usize = 64;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Record {
    /// The volume's name when it was attached.
    name: String,
    /// A client is connected, or has left writes that are not flushed.
    in_use: bool,
    /// No client of a Unix socket outlives a reboot, even if `runtime_dir` does.
    boot_id: String,
    /// The operator has asked for a detach, and the record remains only because of its processes.
    #[serde(default)]
    detached: bool,
    /// The processes that are connected or may reconnect, oldest first.
    #[serde(default)]
    clients: Vec<Process>,
    #[serde(default)]
    stale_clients: Vec<Process>,
}

impl Record {
    fn has_running_process(&self) -> bool {
        let mut all = self.clients.iter().chain(&self.stale_clients);
        all.any(|process| process.is_running())
    }

    fn forget_exited(&mut self) {
        self.clients.retain(|process| process.is_running());
        self.stale_clients.retain(|process| process.is_running());
        // After a detach, only a client that may return relies on unflushed writes.
        self.in_use &= !self.detached || !self.clients.is_empty();
    }
}

#[derive(Debug)]
pub(crate) struct Records {
    dir: PathBuf,
    boot_id: String,
    /// Which stores hold everything that was acknowledged.
    pub(crate) trusted: TakeoverStore,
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
        self.delete_detached();
        let own = self.records.get(&volume).map(|record| record.name.as_str());
        let name = own
            .filter(|name| !name.is_empty())
            .unwrap_or(current)
            .to_owned();
        let mut all = self.records.iter();
        if let Some((other, record)) = all.find(|(id, r)| **id != volume && r.name == name) {
            let mut processes = record.clients.iter().chain(&record.stale_clients);
            return Err(
                match processes.find(|p| record.detached && p.is_running()) {
                    Some(Process { pid, .. }) => format!(
                        "process {pid} used volume {other} under the name {name}, and could reconnect to the wrong \
                     volume; stop that process"
                    ),
                    None => format!(
                        "volume {other} was renamed while it was attached and is still exported as {name}; detach \
                     that volume first"
                    ),
                },
            );
        }
        self.update(volume, |record| record.name.clone_from(&name))?;
        Ok(name)
    }

    pub(super) fn is_in_use(&self, volume: VolumeId) -> bool {
        self.records
            .get(&volume)
            .is_some_and(|record| record.in_use)
    }

    /// Returns the IDs of the running processes that are connected or may reconnect, oldest first.
    pub(super) fn clients(&self, volume: VolumeId) -> Vec<u32> {
        let all = self
            .records
            .get(&volume)
            .into_iter()
            .flat_map(|r| &r.clients);
        all.filter(|p| p.is_running()).map(|p| p.pid).collect()
    }

    pub(crate) fn volumes_with_clients(&self) -> BTreeSet<VolumeId> {
        let volumes = self.records.keys().copied();
        volumes.filter(|v| !self.clients(*v).is_empty()).collect()
    }

    /// Returns whether a client of the previous clientd may reconnect.
    pub(super) fn is_orphaned(&self, volume: VolumeId) -> bool {
        self.is_in_use(volume) || !self.clients(volume).is_empty()
    }

    /// Records a client before it is served, or refuses it.
    pub(super) fn add_client(&mut self, volume: VolumeId, process: Process) -> Result<(), String> {
        self.update(volume, |_| {})?; // forgets the processes that have exited
        let Record {
            name,
            clients,
            stale_clients,
            ..
        } = &self.records[&volume];
        if stale_clients.contains(&process) {
            return Err(format!(
                "volume {name} was detached or has failed since process {} last used it, so its data may have \
                 changed; restart that process",
                process.pid
            ));
        }
        if clients.contains(&process) {
            return Ok(());
        }
        if clients.len() + stale_clients.len() >= PROCESSES_MAX {
            return Err(format!(
                "{PROCESSES_MAX} processes may still use volume {name}, which is the limit; stop one first"
            ));
        }
        self.update(volume, |record| record.clients.push(process))
    }

    pub(super) fn remove_client(&mut self, volume: VolumeId, pid: u32) -> Result<(), String> {
        self.update(volume, |record| {
            record.clients.retain(|process| process.pid != pid);
            record.stale_clients.retain(|process| process.pid != pid);
        })
    }

    fn mark_clients_stale(&mut self, volume: VolumeId) -> Result<(), String> {
        self.update(volume, |record| {
            record.stale_clients.append(&mut record.clients)
        })
    }

    /// Returns the stores that hold every acknowledged write, if a client of the previous clientd may rely on unflushed
    /// writes. Fails if there are no such stores. `name` is the volume's current name.
    pub(super) fn trusted_stores(
        &mut self,
        volume: VolumeId,
        name: &str,
        held_since: Epoch,
    ) -> Result<Option<TrustedReplicas>, String> {
        if !self.is_orphaned(volume) {
            return Ok(None);
        }
        let stores = self.trusted.load(volume, held_since);
        if stores.is_empty() {
            self.mark_clients_stale(volume)?;
            if self.is_in_use(volume) {
                return Err(format!(
                    "writes that an NBD client had not flushed may have been lost, so the export stays closed; \
                     stop the client, run `ubsctl volume detach {name} --wait`, and attach the volume again"
                ));
            }
        }
        Ok(self.is_in_use(volume).then_some(stores))
    }

    pub(super) fn set_in_use(&mut self, volume: VolumeId, in_use: bool) -> Result<(), String> {
        self.update(volume, |record| record.in_use = in_use)
    }

    /// Records that the export is about to accept clients.
    pub(super) fn open(&mut self, volume: VolumeId) -> Result<(), String> {
        self.update(volume, |record| record.detached = false)
    }

    pub(super) fn trust(&self, volume: VolumeId, epoch: Epoch, stores: &TrustedReplicas) {
        if let Err(error) = self.trusted.save(volume, epoch, stores) {
            tracing::error!(
                %volume,
                %error,
                "cannot record the trusted stores; a restart of clientd may close the export"
            );
        }
    }

    /// Prevents any later clientd from continuing with the clients of this export.
    pub(super) fn forbid_takeover(&mut self, volume: VolumeId) {
        self.trusted.forget(volume);
        if self.records.contains_key(&volume)
            && let Err(reason) = self.mark_clients_stale(volume)
        {
            tracing::error!(%volume, why = reason, "cannot record that the clients of the export are stale");
        }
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

    /// Forgets the volumes for which `keep` returns false. A record remains while one of its processes runs.
    fn retain(&mut self, keep: impl Fn(VolumeId) -> bool) {
        for (volume, record) in &mut self.records {
            if !keep(*volume)
                && !std::mem::replace(&mut record.detached, true)
                && record.has_running_process()
                && let Err(reason) = write(&path(&self.dir, *volume), record)
            {
                tracing::error!(%volume, why = reason, "cannot record the detach of an NBD export");
            }
        }
        self.delete_detached();
    }

    fn delete_detached(&mut self) {
        let is_obsolete = |volume: &VolumeId, record: &mut Record| {
            record.detached && !self.exported.contains(volume) && !record.has_running_process()
        };
        for (volume, _) in self.records.extract_if(.., is_obsolete) {
            self.trusted.forget(volume);
            if let Err(error) = std::fs::remove_file(path(&self.dir, volume)) {
                tracing::error!(%volume, %error, "cannot remove the record of an NBD export");
            }
        }
    }

    /// Changes or creates a record. If it cannot be saved, the old one stays in effect.
    fn update(&mut self, volume: VolumeId, change: impl FnOnce(&mut Record)) -> Result<(), String> {
        let old = self.records.get(&volume);
        let mut record = old.cloned().unwrap_or_default();
        record.boot_id.clone_from(&self.boot_id);
        change(&mut record);
        record.forget_exited();
        if old != Some(&record) {
            write(&path(&self.dir, volume), &record)?;
            self.records.insert(volume, record);
        }
        Ok(())
    }
}

fn write(path: &Path, record: &Record) -> Result<(), String> {
    let new = path.with_extension("export-new");
    let text = toml::to_string(record).expect("strings, booleans and small numbers");
    let written = std::fs::write(&new, text).and_then(|()| std::fs::rename(&new, path));
    written.map_err(|error| format!("clientd cannot write {}: {error}", path.display()))
}

fn path(dir: &Path, volume: VolumeId) -> PathBuf {
    dir.join(format!("{volume}.{EXTENSION}"))
}

/// Reads a record. One that cannot be read counts as an export that is in use and has no name.
fn read(path: &Path, boot_id: &str) -> Record {
    let text = std::fs::read_to_string(path);
    match text.and_then(|text| toml::from_str::<Record>(&text).map_err(io::Error::other)) {
        Ok(record) if record.boot_id == boot_id => record,
        Ok(Record { name, detached, .. }) => Record {
            name,
            detached,
            ..Record::default()
        },
        Err(error) => {
            tracing::error!(path = %path.display(), %error, "cannot read the record of an NBD export");
            Record {
                in_use: true,
                ..Record::default()
            }
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::stored::{new_runtime_dir, runtime_dirs_since};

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

    fn this_process() -> Process {
        Process::find(std::process::id()).unwrap().unwrap()
    }

    /// Returns the records after a restart. This process was a client of the export "a" under epoch 5.
    fn restarted_with_client(dir: &Path, in_use: bool) -> Records {
        let mut records = Records::load(dir, "boot".into()).unwrap();
        records.claim_name(ONE, "a").unwrap();
        let replica = volume::TrustedReplica {
            incarnation: shardmap::units::Incarnation(1),
            nsid: None,
        };
        let stores = [(shardmap::units::ReplicaId(1), replica)].into();
        records.trust(ONE, Epoch(5), &stores);
        records.add_client(ONE, this_process()).unwrap();
        records.set_in_use(ONE, in_use).unwrap();
        Records::load(dir, "boot".into()).unwrap()
    }

    #[test]
    fn a_running_client_keeps_its_export_across_a_restart_with_a_pending_detach() {
        let dir = tempfile::tempdir().unwrap();
        let mut records = restarted_with_client(dir.path(), true);
        records.forget_unwanted(&BTreeSet::new());
        assert_eq!(records.volumes_with_clients(), BTreeSet::from([ONE]));
        assert!(
            records
                .claim_name(TWO, "a")
                .unwrap_err()
                .contains("stop that process")
        );
        records.claim_name(ONE, "a").unwrap();
        assert!(
            records
                .trusted_stores(ONE, "a", Epoch(5))
                .unwrap()
                .is_some()
        );
        records.open(ONE).unwrap();
        records.add_client(ONE, this_process()).unwrap();
        assert_eq!(records.clients(ONE), [std::process::id()]);
        assert!(
            !Records::load(dir.path(), "next".into())
                .unwrap()
                .is_orphaned(ONE)
        );
        records.remove_client(ONE, std::process::id()).unwrap();
        records.release(ONE, false);
        assert!(!path(&records.dir, ONE).exists());
    }

    #[test]
    fn a_client_of_an_earlier_attachment_is_refused_and_does_not_close_the_export() {
        for (in_use, saw_detach) in [(false, false), (false, true), (true, true)] {
            let dir = tempfile::tempdir().unwrap();
            let mut records = restarted_with_client(dir.path(), in_use);
            if saw_detach {
                records.forget_unwanted(&BTreeSet::new());
            }
            assert_eq!(records.trusted_stores(ONE, "a", Epoch(6)), Ok(None));
            records.release(ONE, false);
            let mut records = Records::load(dir.path(), "boot".into()).unwrap();
            assert!(!records.is_orphaned(ONE));
            let refusal = records.add_client(ONE, this_process()).unwrap_err();
            assert!(refusal.contains("restart that process"), "{refusal}");
        }
    }

    #[test]
    fn an_export_that_has_lost_writes_stays_closed_until_it_is_detached() {
        let dir = tempfile::tempdir().unwrap();
        let mut records = restarted_with_client(dir.path(), true);
        records.forbid_takeover(ONE);
        assert!(records.trusted_stores(ONE, "a", Epoch(5)).is_err());
        records.forget_unwanted(&BTreeSet::new());
        records.claim_name(ONE, "a").unwrap();
        assert_eq!(records.trusted_stores(ONE, "a", Epoch(6)), Ok(None));
        assert!(records.add_client(ONE, this_process()).is_err());
    }

    #[test]
    fn a_client_that_has_exited_keeps_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let mut records = restarted_with_client(dir.path(), false);
        records.records.get_mut(&ONE).unwrap().clients[0].started += 1;
        assert!(!records.is_orphaned(ONE));
        records.forget_unwanted(&BTreeSet::new());
        assert!(!path(&records.dir, ONE).exists());
    }

    #[test]
    fn a_record_without_processes_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let file = path(dir.path(), ONE);
        std::fs::write(&file, "name = 'a'\nin_use = false\nboot_id = 'boot'\n").unwrap();
        assert_eq!(read(&file, "boot").name, "a");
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

    fn stored_record() -> Record {
        let process = |pid| Process { pid, started: 900 };
        Record {
            name: "data".into(),
            in_use: true,
            boot_id: "boot".into(),
            detached: true,
            clients: vec![process(7)],
            stale_clients: vec![process(8)],
        }
    }

    #[test]
    fn records_of_earlier_releases_are_read() {
        for dir in runtime_dirs_since("0.4") {
            let loaded = Records::load(&dir, "boot".into()).unwrap();
            assert_eq!(loaded.records[&ONE], stored_record());
        }
    }

    #[test]
    #[ignore = "makes the data of a release: tests/stored/make.sh"]
    fn stored_data() {
        let records = Records::load(&new_runtime_dir(), "boot".into()).unwrap();
        write(&path(&records.dir, ONE), &stored_record()).unwrap();
    }
}
