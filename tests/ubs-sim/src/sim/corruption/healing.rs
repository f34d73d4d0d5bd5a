//! Answers the healers' lookups of replicas, and checks at the end that every block with a good copy is healed. A
//! rollback must not record such a block as lost either, and a backup must not report it as unreadable.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::in_flight::Kind;
use crate::sim::metad::{VOLUME, replicas_of};
use crate::sim::task::{Party, Task};
use crate::stamp::HEAD;
use control_leader::Page;
use control_state::Volume;
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Blocks, Generation, Lba, Nsid, ReplicaId, VolumeId};
use storaged_core::heal::Replicas;
use storaged_shell::ReactorRequest;
use store::Store;
use store::hash::block_checksum;

/// The virtual seconds within which all corruption must be healed: storaged's longest backoff after a failed repair,
/// plus a scrub pass and the time left to hosts.
const HEALED_S: u64 = 400;
/// How long before the end of a rollback a block that it records as lost may have become readable again.
const LAST_RETRY_NS: u64 = 60_000_000_000;

impl Sim {
    /// Handles a storaged's lookup of replicas for healing. Sometimes a host overwrites the block at just that moment.
    pub(crate) fn on_find_replicas(&mut self, server: usize, volume: VolumeId) {
        let prng = &mut self.corruption.prng;
        let answer_ns = prng.within(200_000, 5_000_000);
        let race_ns = answer_ns + prng.within(0, 3_000_000);
        let races = prng.chance(2, 3);
        let party = Party::Server(server);
        let boot_id = self.boot_id_of(party);
        self.schedule(answer_ns, Task::Replicas(party, boot_id, volume));
        if races
            && volume == VOLUME
            && let Some(block) = self.corruption.newest.remove(&server)
        {
            self.schedule(race_ns, Task::Overwrite(block));
        }
    }

    pub(crate) fn overwrite(&mut self, block: u64) {
        let Some(host) = self.current_client().filter(|_| !self.faults_ended) else {
            return;
        };
        let era = self.oracle.era();
        let kind = Kind::Write { fua: false };
        if self.start_io(host, era, kind, (block, block + 1)) {
            self.rare.note(Rare::HealRaced);
        }
    }

    /// Answers a storaged's lookup of replicas, as metad would.
    pub(crate) fn answer_replica_lookup(&mut self, server: usize, id: VolumeId) {
        let look_up = || {
            let volume = self.volume_view(id)?;
            let (servers, _) = self.leader_view().servers("", Page::ALL)?;
            Some(Replicas::from_listings(&volume, &servers))
        };
        let is_answered = self.reaches_metad(Party::Server(server));
        let answer = is_answered.then(look_up).flatten();
        self.send_to_reactors(server, ReactorRequest::Replicas(id, answer));
    }

    /// Checks that a volume's damaged blocks and checksums are found and healed, in all generations, unless no good copy
    /// is left.
    pub(crate) fn check_corruption_is_healed(&mut self, id: VolumeId) {
        if self.finding.is_some() {
            return;
        }
        let snapshots = self.metad.state.volumes[&id].generations().snapshots;
        let (blocks, generations) = (self.touched_blocks(id), snapshots.into_keys().chain([HEAD]));
        let mut left: Vec<_> = generations
            .flat_map(|generation| blocks.iter().map(move |block| (*block, generation)))
            .collect();
        for _ in 0..HEALED_S {
            // A bad block without a source stays in the list, because a store may still guess it.
            let volume = &self.metad.state.volumes[&id];
            left.retain(|&(block, generation)| {
                replicas_of(volume, block).any(|slice| self.has_bad_copy(slice, block, generation))
            });
            let first = left
                .iter()
                .position(|&(block, generation)| self.needs_healing(volume, block, generation));
            let Some(first) = first else { return };
            left.swap(0, first);
            self.run_for(1);
        }
        let (block, generation) = left[0];
        let slices = replicas_of(&self.metad.state.volumes[&id], block);
        let copies: Vec<_> = slices
            .map(|slice| {
                (
                    self.copy_of(slice, block, generation),
                    self.peek(slice.0, slice.1, block, generation),
                )
            })
            .collect();
        self.log_volume_state(id);
        self.fail(format!("block {block} of {generation} of {id} is not healed, although it has a good copy: {copies:?}"));
    }

    fn needs_healing(&self, volume: &Volume, block: u64, generation: Generation) -> bool {
        replicas_of(volume, block).any(|slice| {
            self.has_bad_copy(slice, block, generation)
                && !self.inherits_lost_block(volume, slice, block, generation)
                && (self.has_heal_source(volume, block, generation)
                    || self.can_take_guess(volume, slice, block, generation)
                    || self.lacks_only_checksum(slice, block, generation))
        })
    }

    /// Returns whether a bad copy needs only a checksum. It must get one even if its content is an earlier, wrong guess.
    fn lacks_only_checksum(
        &self,
        slice @ (store, nsid): (ReplicaId, Nsid),
        block: u64,
        generation: Generation,
    ) -> bool {
        let is_corrupt = |it: &Store| it.is_known_corrupt(nsid, Lba(block), generation);
        self.copy_of(slice, block, generation)
            .is_some_and(|copy| !self.is_damaged(copy))
            && !self.has_failed(store, nsid, block, generation)
            && self.with_store(store.real_id(), is_corrupt) == Some(false)
    }

    /// Returns whether a member serves a wrong guess that the checksum of a bad copy does not contradict.
    fn can_take_guess(
        &self,
        volume: &Volume,
        bad: (ReplicaId, Nsid),
        block: u64,
        generation: Generation,
    ) -> bool {
        let checksum_of = |(store, nsid): (ReplicaId, Nsid)| {
            let known = |it: &Store| it.known_checksum(nsid, Lba(block), generation);
            self.with_store(store.real_id(), known).flatten()
        };
        let mut members =
            replicas_of(volume, block).filter(|(store, _)| volume.isr.contains(store));
        members.any(|member| {
            let Ok(Some(bytes)) = self.peek_bytes(member, block, generation) else {
                return false;
            };
            let checksum = block_checksum(&bytes);
            self.guesses.has_block(block, &bytes)
                && (checksum_of(member) == Some(checksum)
                    || self.peek_offloaded(member, block, generation).is_some())
                && checksum_of(bad).is_none_or(|expected| expected == checksum)
        })
    }

    pub(super) fn has_bad_copy(
        &self,
        slice @ (store, nsid): (ReplicaId, Nsid),
        block: u64,
        generation: Generation,
    ) -> bool {
        let Some(copy) = self.copy_of(slice, block, generation) else {
            return false;
        };
        // A block that a clone inherits is checked in its parent.
        let lacks_checksum = |it: &Store| {
            it.all_checksummed()
                && it
                    .generation_that_wrote(nsid, Lba(block), generation)
                    .is_some()
                && it.known_checksum(nsid, Lba(block), generation).is_none()
        };
        self.is_damaged(copy)
            || self.with_store(store.real_id(), lacks_checksum) == Some(true)
                && (self.may_lack_checksum(copy) || self.has_failed(store, nsid, block, generation))
    }

    /// Returns whether a replica has the right content, and not a wrong guess or the filler of a lost block.
    fn has_heal_source(&self, volume: &Volume, block: u64, generation: Generation) -> bool {
        let is_right = |slice| {
            let bytes = self.peek_bytes(slice, block, generation);
            matches!(bytes, Ok(Some(bytes)) if !self.guesses.has_block(block, &bytes))
                && self.has_failed_in_chain(volume, slice, block, generation) != Ok(true)
        };
        replicas_of(volume, block).any(is_right)
            && !self.has_no_good_copy(volume, block, generation)
    }

    /// Returns whether a slice shows a bad block of an older snapshot or of a parent, which has no good copy. A repair
    /// may have given another replica a copy of its own before, but that heals neither a parent nor a block without a
    /// checksum (ADR 0011).
    pub(crate) fn inherits_lost_block(
        &self,
        volume: &Volume,
        slice: (ReplicaId, Nsid),
        block: u64,
        generation: Generation,
    ) -> bool {
        let owner = self.owner_of(volume, slice, block, generation);
        owner.is_some_and(|(volume, owner, snapshot)| {
            let known = |it: &Store| it.known_checksum(owner.1, Lba(block), snapshot);
            (owner, snapshot) != (slice, generation)
                && (owner != slice || self.with_store(owner.0.real_id(), known) == Some(None))
                && self.has_bad_copy(owner, block, snapshot)
                && !self.has_heal_source(volume, block, snapshot)
        })
    }

    /// Returns the volume, the slice and the generation from which a slice reads a block.
    fn owner_of<'a>(
        &'a self,
        volume: &'a Volume,
        slice @ (store, nsid): (ReplicaId, Nsid),
        block: u64,
        generation: Generation,
    ) -> Option<(&'a Volume, (ReplicaId, Nsid), Generation)> {
        let wrote = |it: &Store| it.generation_that_wrote(nsid, Lba(block), generation);
        if let Some(written_in) = self.with_store(store.real_id(), wrote)? {
            let mut snapshots = volume.generations().snapshots.into_keys();
            let snapshot = snapshots.find(|snapshot| *snapshot >= written_in);
            return Some((volume, slice, snapshot.unwrap_or(HEAD)));
        }
        let origin = volume.clone_of.filter(|_| !volume.map.is_s3_store(store))?;
        let parent = self.metad.state.volumes.get(&origin.volume)?;
        let alias = volume.alias_in(store, parent)?;
        let slice = replicas_of(parent, block).find(|(store, _)| *store == alias)?;
        self.owner_of(parent, slice, block, origin.generation)
    }

    /// Checks that no member has a good copy of a block that a rollback has recorded as lost (rule U11).
    pub(crate) fn check_lost_blocks(&mut self, to: Generation, lost: &BlockSet) {
        let since_ns = self.world.now_ns().saturating_sub(LAST_RETRY_NS);
        let size_blocks = u32::try_from(self.main_volume().map.size_blocks).expect("below 16 TiB");
        let all = BlockRange::new(Lba(0), Blocks(size_blocks)).expect("not empty");
        for block in lost.runs_in(all).flat_map(|run| run.start().0..run.end().0) {
            self.log(format_args!("the rollback has lost block {block}"));
            let volume = self.main_volume();
            let good = replicas_of(volume, block)
                .find_map(|slice| self.good_copy(volume, slice, (block, to), since_ns));
            if let Some(copy) = good {
                return self.fail(format!(
                    "a rollback lost block {block}, although {to} has a good copy: {copy:?}"
                ));
            }
        }
    }

    /// Checks a read of a snapshot that has failed on every replica, because the operator deletes such a snapshot.
    /// For a read that began during the faults, the reader's list of replicas may be outdated.
    pub(crate) fn check_unreadable_snapshot(
        &mut self,
        id: VolumeId,
        generation: Generation,
        range: BlockRange,
        issued_ns: u64,
    ) {
        let Some(volume) = self
            .metad
            .state
            .volumes
            .get(&id)
            .filter(|_| self.faults_ended && issued_ns >= self.corruption.ended_ns)
        else {
            return;
        };
        let readable_on = |block| {
            replicas_of(volume, block)
                .filter_map(|slice| self.good_copy(volume, slice, (block, generation), issued_ns))
                .find(|copy| self.history_of(*copy).written_ns < issued_ns)
                .map(|copy| copy.nsid.0)
        };
        let slices = (range.start().0..range.end().0).map(readable_on);
        if let Some(slices) = slices.collect::<Option<Vec<_>>>() {
            self.fail(format!(
                "{range:?} of {generation} of {id} is reported as unreadable, although its blocks have good copies in \
                 the slices {slices:?}"
            ));
        }
    }

    /// Adds the healing counters of a storaged's current process to the rare paths.
    pub(crate) fn note_healing(&mut self, server: usize) {
        let apps = self.servers[server].apps();
        let counters = apps.filter_map(|app| Some(app.borrow().healing()?.counters()));
        for counters in counters {
            self.rare.add(Rare::Healed, counters.healed);
            self.rare
                .add(Rare::HealRefused, counters.checksum_mismatches);
        }
    }
}
