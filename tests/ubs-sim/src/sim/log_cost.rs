//! Bounds the entries that operations add to metad's log. Each command counts as one entry, also a refused one.
//!
//! A quiet cluster writes none. Creating or deleting a volume costs a constant number, plus one for each of its slices.
//! The stores that change meanwhile also record their open IDs, which depends only on the time (rule Z5).

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::metad::VOLUME;
use crate::sim::task::Party;
use control_state::{Command, NewVolume, Origin, Phase, Reply, VolumeChange};
use shardmap::units::VolumeId;

/// How many volumes are created and deleted together.
const BATCH: u8 = 8;
/// A quiet period spans three rounds of the leader's duties, and the timeout after which a daemon is suspect.
const QUIET_S: u64 = 16;
/// How many such periods a healed cluster may take to become quiet.
const SETTLE_PERIODS: u32 = 8;

const fn batch_volume(number: u8) -> VolumeId {
    let mut id = *b"simulated batch ";
    id[15] = number;
    VolumeId(id)
}

fn restore(volume: VolumeId) -> Command {
    let change = VolumeChange::Restore(String::new());
    Command::ChangeVolume { volume, change }
}

impl Sim {
    /// Checks that the log stops growing once the cluster has recovered.
    pub(crate) fn check_log_is_quiet(&mut self) {
        let is_quiet = (0..SETTLE_PERIODS).any(|_| {
            let before = self.metad.index;
            self.run_for(QUIET_S);
            self.metad.index == before
        });
        if !is_quiet {
            self.fail("the log keeps growing in a quiet cluster".into());
        }
    }

    /// Runs before the first attach and the first fault, while nothing else writes to the log.
    pub(crate) fn check_log_cost_of_a_batch(&mut self) {
        let is_alone = self.metad.state.volumes.len() == 1 && self.recorder.is_none();
        if !is_alone || !self.leader.has_batch {
            return;
        }
        self.faults_ended = true;
        self.count_entries_of_a_batch();
        self.faults_ended = false;
    }

    fn count_entries_of_a_batch(&mut self) {
        self.run_for(3); // the servers finish registering their stores
        let created = self.entries_during(Self::create_batch);
        let batch = self.batch();
        let volumes = batch.len() as u64;
        let slices = batch
            .iter()
            .map(|id| self.metad.state.volumes[id].slices.len() as u64);
        let slices: u64 = slices.sum();
        self.check_cost("creating a batch", created, u64::from(BATCH) + slices);
        let [parent, others @ ..] = &batch[..] else {
            return;
        };
        // Each volume costs the operator's command and the leader's, and there are at most two restores.
        let deleted = self.entries_during(|sim| sim.expire_batch(others));
        let of_others = slices - self.metad.state.volumes[parent].slices.len() as u64;
        self.check_cost("deleting a batch", deleted, 2 * volumes + of_others);
        self.check_quiet_while_a_clone_delays_expiry(*parent);
        self.rare.note(Rare::BatchDeleted);
    }

    /// Checks the entries for open IDs against their own limit, and returns the number of the others.
    fn entries_during(&mut self, operation: impl FnOnce(&mut Self)) -> u64 {
        let (index, open_ids) = (self.metad.index, self.metad.open_id_entries);
        let began_ns = self.world.now_ns();
        operation(self);
        let open_ids = self.metad.open_id_entries - open_ids;
        let seconds = (self.world.now_ns() - began_ns) / 1_000_000_000;
        // A server has a round every 5 s, and checks all its stores every 30 s.
        let rounds = (seconds / 5 + 1) + (seconds / 30 + 1);
        let limit = rounds * self.bays().len() as u64;
        self.check_cost("recording open IDs", open_ids, limit);
        self.metad.index - index - open_ids
    }

    fn check_cost(&mut self, what: &str, entries: u64, limit: u64) {
        self.log(format_args!("{what}: {entries} log entries of {limit}"));
        if entries > limit {
            self.fail(format!(
                "{what} costs {entries} log entries; the limit is {limit}"
            ));
        }
    }

    fn batch(&self) -> Vec<VolumeId> {
        let all = self.metad.state.volumes.keys().copied();
        all.filter(|id| *id != VOLUME).collect()
    }

    /// Creates as many of the volumes as the stores have capacity for.
    fn create_batch(&mut self) {
        for number in 0..BATCH {
            let like = self.new_volume();
            self.execute(Command::CreateVolume(NewVolume {
                id: batch_volume(number),
                name: format!("batch{number}"),
                size_bytes: 2 * like.shard_bytes,
                ..like
            }));
        }
        self.wait_until_ready();
    }

    fn wait_until_ready(&mut self) {
        self.wait_briefly("new volumes are ready", |sim| {
            let state = &sim.metad.state;
            state.volumes.values().all(|v| v.phase == Phase::Ready)
                && state.slices.iter().all(|(_, slice)| slice.confirmed)
        });
    }

    fn execute_for_batch(&mut self, command: Command) {
        if let Reply::Refused(refusal) = self.execute(command) {
            self.fail(format!("a command on the batch is refused: {refusal}"));
        }
    }

    fn trash(&mut self, volume: VolumeId, keep_s: u64) {
        let with_snapshots = true;
        let change = VolumeChange::Trash {
            with_snapshots,
            keep_s,
        };
        self.execute_for_batch(Command::ChangeVolume { volume, change });
    }

    /// The volumes expire together. The operator restores two of them just as the leader deletes them: the leader
    /// admits one restore before its decision, and receives the other one after it.
    fn expire_batch(&mut self, volumes: &[VolumeId]) {
        volumes.iter().for_each(|id| self.trash(*id, 1));
        if let [_, .., early, late] = *volumes {
            let admitted = self.admit(self.client_of(Party::Operator), &mut restore(early));
            self.wait_briefly("the trash expires", |sim| sim.leader.is_proposing());
            if admitted.is_ok() {
                self.commit(restore(early));
            }
            self.execute(restore(late));
            self.wait_briefly("the leader is done", |sim| !sim.leader.is_proposing());
            self.execute_for_batch(Command::DeleteVolume {
                volume: early,
                with_snapshots: true,
            });
        }
        self.wait_briefly("the batch is deleted", |sim| {
            let mut ids = volumes.iter();
            ids.all(|id| !sim.metad.state.volumes.contains_key(id)) && !sim.has_open_confirmations()
        });
    }

    fn has_open_confirmations(&self) -> bool {
        let mut requests = self.requests.values();
        requests.any(|request| matches!(request.command, Command::ConfirmSliceGone { .. }))
    }

    /// Checks that an expired volume waits in the trash for its clone, without the leader trying to delete it in every
    /// round.
    fn check_quiet_while_a_clone_delays_expiry(&mut self, parent: VolumeId) {
        if self.finding.is_some() {
            return;
        }
        let origin = Origin {
            volume: parent,
            generation: self.metad.state.volumes[&parent].head,
        };
        self.execute_for_batch(Command::CreateSnapshot {
            volumes: [parent].into(),
            name: "base".into(),
        });
        self.wait_briefly("the snapshot is complete", |sim| {
            let volume = &sim.metad.state.volumes[&parent];
            volume.pending_snapshot().is_none() && volume.offline_resilver.is_none()
        });
        let clone = batch_volume(BATCH);
        let created = self.execute(Command::CreateClone {
            id: clone,
            name: "batch-clone".into(),
            origin,
            avoid: [].into(),
        });
        self.wait_until_ready();
        let has_clone = created == Reply::Volume(clone); // the stores may lack the capacity
        if has_clone {
            self.trash(clone, QUIET_S + 2);
        }
        self.trash(parent, 1);
        if has_clone {
            self.run_for(1);
            let entries = self.entries_during(|sim| sim.run_for(QUIET_S));
            self.check_cost("waiting for a clone in the trash", entries, 0);
            self.rare.note(Rare::ExpiryDelayed);
        }
        self.wait_briefly("the trash is emptied", |sim| sim.batch().is_empty());
    }
}
