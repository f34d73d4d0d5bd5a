//! Turns durable checksums on and off, and checks that they leave no intact block doubtful (rules J5 and J6).

use super::BlockCopy;
use crate::plan::index;
use crate::sim::bay::Bay;
use crate::sim::metad::VOLUME;
use crate::sim::task::Task;
use crate::sim::{SECOND_NS, Sim};
use control_state::{Command, DurableChecksums, VolumeChange};
use shardmap::units::{Nsid, VolumeId};
use store::SliceSpec;

const SETTINGS: [DurableChecksums; 4] = [
    DurableChecksums::On,
    DurableChecksums::On,
    DurableChecksums::Off,
    DurableChecksums::Auto,
];

impl Sim {
    /// Starts the changes in a third of the seeds. The others have the default.
    pub(crate) fn begin_checksum_changes(&mut self) {
        if self.corruption.settings_prng.chance(1, 3) {
            self.on_checksum_change_due();
        }
    }

    pub(crate) fn on_checksum_change_due(&mut self) {
        if self.faults_ended {
            return;
        }
        let mut ids: Vec<_> = self.metad.state.volumes.keys().copied().collect();
        ids.resize(ids.len() * 3 + 1, VOLUME);
        let prng = &mut self.corruption.settings_prng;
        let (id, setting) = (
            ids[index(prng, ids.len())],
            SETTINGS[index(prng, SETTINGS.len())],
        );
        let pause_ns = prng.within(SECOND_NS / 10, 40 * SECOND_NS);
        if self.metad.up {
            self.set_durable_checksums(id, setting);
        }
        self.schedule(pause_ns, Task::ChangeChecksums);
    }

    pub(crate) fn set_durable_checksums(&mut self, volume: VolumeId, setting: DurableChecksums) {
        let change = VolumeChange::DurableChecksums(setting);
        let command = Command::ChangeVolume { volume, change };
        if command.is_known_at(self.metad.state.level()) {
            let reply = self.execute(command);
            self.log(format_args!(
                "operator: durable checksums {setting} for {volume}: {reply:?}"
            ));
        }
    }

    /// Ends the promise as soon as a server asks its store to turn the option off.
    pub(crate) fn note_requested_slice(&mut self, bay: Bay, spec: SliceSpec) {
        let settles = self.disk_mut(bay).ledger.settles.get_mut(&spec.nsid);
        if let Some(settles) = settles.filter(|_| !spec.durable_checksums) {
            settles.durable_checksums_since_ns = None;
        }
    }

    /// Returns whether the store of a copy has learned that its volume has durable checksums.
    pub(crate) fn has_durable_checksums(&self, copy: super::BlockCopy) -> bool {
        let is_on = |it: &store::Store| Some(it.slice(copy.nsid)?.spec.durable_checksums);
        let store = self.disk(copy.bay).store;
        store.and_then(|store| self.with_store(store, is_on)?) == Some(true)
    }

    pub(super) fn observe_durable_checksums(&mut self, bay: Bay, nsid: Nsid) {
        let is_enabled = |it: &store::Store| {
            it.all_checksummed()
                && it
                    .slice(nsid)
                    .is_some_and(|slice| slice.spec.durable_checksums)
        };
        let found = self
            .disk(bay)
            .store
            .and_then(|store| self.with_store(store, is_enabled));
        let now_ns = self.world.now_ns();
        let settles = self.disk_mut(bay).ledger.settles.entry(nsid).or_default();
        let since = &mut settles.durable_checksums_since_ns;
        *since = (found == Some(true)).then_some(since.unwrap_or(now_ns));
    }

    /// Returns whether a copy was written with durable checksums, and its disk has given no reason for a mismatch.
    pub(super) fn must_be_proven(&self, copy: BlockCopy) -> bool {
        let settles = self.disk(copy.bay).ledger.settles.get(&copy.nsid);
        let since_ns = settles.and_then(super::ledger::Settles::protected_since_ns);
        let history = self.history_of(copy);
        since_ns.is_some_and(|since_ns| history.written_ns > since_ns)
            && !history.is_damaged
            && !self.may_lack_checksum(copy)
            && self.medium(copy.bay).read_failed_ns(0..u64::MAX) < Some(history.written_ns)
    }
}
