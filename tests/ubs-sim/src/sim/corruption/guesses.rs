//! Checks each block that a store accepts without a matching checksum, and records the only wrong data that may be
//! read: a damaged copy that was guessed (rule Q4), or that two disks have in common (rule Q2).

use super::{Block, BlockCopy};
use crate::rare_paths::Rare;
use crate::sim::bay::Bay;
use crate::sim::metad::replicas_of;
use crate::sim::{SECOND_NS, Sim};
use control_state::{Phase, Slice};
use shardmap::units::{Generation, Nsid};
use storaged_shell::{ExecutedCommand, StoreAction};
use store::hash::block_checksum;
use store::{AcceptedBlock, BadBlock, GuessedRun};

/// The longest time from the inspection of a block until a store accepts it.
const VOTE_NS: u64 = 30 * SECOND_NS;
/// The virtual seconds within which a guess must reach metad, even if metad has just refused a report.
const REPORT_S: u64 = 120;

impl Sim {
    /// Follows the commands that settle and accept blocks, and the reads that fail.
    pub(crate) fn check_command(&mut self, command: &ExecutedCommand) {
        let (nsid, now_ns) = (command.nsid, self.world.now_ns());
        if let StoreAction::Accepted(block) = command.action
            && !self.is_recorded_slice(block.location)
        {
            return self.note_guess_in_leftover(block);
        }
        if let StoreAction::Guessed(block) = command.action {
            let key = (block.volume, block.lba.0);
            self.guesses
                .checksums
                .entry(key)
                .or_default()
                .push(block.checksum);
        }
        let store = self.metad.state.slices.get(&nsid).map(|it| it.store);
        let Some(bay) = store.and_then(|store| self.find_bay(store.real_id())) else {
            return; // the slice has been deleted
        };
        if let StoreAction::Opened(_) | StoreAction::Settled = command.action {
            self.observe_durable_checksums(bay, nsid);
        }
        let settles = self.disk_mut(bay).ledger.settles.entry(nsid).or_default();
        match command.action {
            StoreAction::Opened(_) => {
                settles.on_opened(now_ns);
                self.corruption.answers.on_opened(nsid, now_ns);
            }
            StoreAction::FailedRead(lba, generation) => {
                self.on_failed_read(nsid, lba.0, generation);
            }
            StoreAction::NotRestored => self.corruption.answers.on_not_restored(nsid, now_ns),
            StoreAction::Settled => settles.on_settled(now_ns),
            StoreAction::Accepted(block) => self.check_accepted(block),
            StoreAction::MovedBadBlock(block) => self.follow_damage(bay, block),
            StoreAction::Wrote(_)
            | StoreAction::Guessed(_)
            | StoreAction::Flushed
            | StoreAction::Stamped
            | StoreAction::RecordedResilver
            | StoreAction::Completed
            | StoreAction::Stable => {}
        }
    }

    fn is_recorded_slice(&self, at: BadBlock) -> bool {
        let record = self.metad.state.slices.get(&at.nsid);
        record.is_some_and(|it| it.volume == at.volume)
    }

    /// Records a wrong guess in a slice that a restored metad has not adopted yet.
    fn note_guess_in_leftover(&mut self, accepted: AcceptedBlock) {
        let at = accepted.location;
        let copy_on = |bay| {
            let store = self.disk(bay).store?;
            let volume = self.with_store(store, |it| Some(it.slice(at.nsid)?.spec.volume))??;
            self.copy_of((store.first_replica(), at.nsid), at.lba.0, at.generation)
                .filter(|_| volume == at.volume)
        };
        let copy = self.bays().into_iter().find_map(copy_on);
        if let Some(copy) = copy.filter(|it| accepted.is_guess && self.history_of(*it).is_damaged) {
            let content = self.content(copy.bay, copy.offset_bytes);
            let ledger = &mut self.disk_mut(copy.bay).ledger;
            ledger
                .accepted
                .insert((copy.offset_bytes, accepted.checksum));
            self.guesses
                .wrong
                .entry(at.lba.0)
                .or_default()
                .push(content);
        }
    }

    fn check_accepted(
        &mut self,
        AcceptedBlock {
            location,
            checksum,
            is_guess,
            was_doubtful,
        }: AcceptedBlock,
    ) {
        let BadBlock {
            nsid,
            generation,
            lba,
            ..
        } = location;
        let Some(copy) = self.accepted_copy(location) else {
            return;
        };
        let content = self.content(copy.bay, copy.offset_bytes);
        if block_checksum(&content) != checksum {
            return; // the block was damaged after its inspection, or a newer cell of the generation hides it
        }
        let is_damaged = self.history_of(copy).is_damaged;
        if is_damaged {
            let accepted = &mut self.disk_mut(copy.bay).ledger.accepted;
            accepted.insert((copy.offset_bytes, checksum));
        }
        let is_wrong = is_damaged && !self.guesses.has_block(lba.0, &content);
        let what = format!(
            "block {} of {generation} of {nsid} on server {}",
            lba.0, copy.bay
        );
        self.log(format_args!(
            "{what} is accepted: guess {is_guess}, wrong {is_wrong}"
        ));
        self.guesses.count += u64::from(is_guess);
        self.rare.note(match (is_guess, is_wrong) {
            (false, false) => Rare::Confirmed,
            (false, true) => Rare::EqualDamage,
            (true, false) => Rare::GuessedRight,
            (true, true) => Rare::GuessedWrong,
        });
        if (is_guess || is_wrong)
            && let Some(proven) = self.settled_good_copy(copy, generation)
        {
            return self.fail(format!("{what} is accepted without proof, although the member on server {} has a settled, intact copy at {}: {:?}", proven.bay, proven.offset_bytes, self.history_of(proven)));
        }
        if was_doubtful && self.must_be_proven(copy) {
            return self.fail(format!(
                "{what} is intact, and was doubtful in spite of durable checksums"
            ));
        }
        let has_equal_damage = || {
            self.is_on_another_disk(copy.bay, &content)
                || self.is_in_another_slice(location, &content)
        };
        if is_wrong && !is_guess && !has_equal_damage() {
            return self.fail(format!(
                "{what} is damaged, and is confirmed without a guess"
            ));
        }
        if is_guess && !self.has_recorded_guess(copy) {
            return self.fail(format!("{what} is guessed without a record"));
        }
        if is_wrong {
            self.guesses.wrong.entry(lba.0).or_default().push(content);
        }
    }

    /// Locates an accepted block. If the store has dropped its snapshot in the same step, the next generation has it.
    fn accepted_copy(&self, at: BadBlock) -> Option<BlockCopy> {
        let store = self.metad.state.slices[&at.nsid].store;
        let owner = self.with_store(store.real_id(), |it| {
            (at.generation.0..=it.slice(at.nsid)?.head.0)
                .map(Generation)
                .find(|generation| it.device_offset(at.nsid, at.lba, *generation).is_ok())
        })??;
        self.copy_of((store, at.nsid), at.lba.0, owner)
    }

    fn settled_good_copy(&self, of: BlockCopy, generation: Generation) -> Option<BlockCopy> {
        let state = &self.metad.state;
        let volume = state.volumes.get(&state.slices[&of.nsid].volume)?;
        let since_ns = self.world.now_ns().saturating_sub(VOTE_NS);
        let mut copies = replicas_of(volume, of.block)
            .filter_map(|slice| self.good_copy(volume, slice, (of.block, generation), since_ns));
        copies.find(|copy| self.is_settled(*copy) && !self.may_have_newer_checksum(*copy))
    }

    /// Returns whether another replica has the same content. While a volume moves, it can be on the same disk.
    fn is_in_another_slice(&self, at: BadBlock, content: &Block) -> bool {
        let state = &self.metad.state;
        let volume = state.volumes.get(&state.slices[&at.nsid].volume);
        let replicas = volume.into_iter().flat_map(|it| replicas_of(it, at.lba.0));
        replicas
            .filter(|(_, nsid)| *nsid != at.nsid)
            .filter_map(|(_, nsid)| self.accepted_copy(BadBlock { nsid, ..at }))
            .any(|copy| self.content(copy.bay, copy.offset_bytes) == *content)
    }

    fn is_on_another_disk(&self, bay: Bay, content: &Block) -> bool {
        self.bays()
            .into_iter()
            .filter(|other| *other != bay)
            .any(|other| {
                let medium = self.medium(other);
                let mut pages = medium.histories(0..u64::MAX);
                pages.any(|(offset_bytes, _)| self.content(other, offset_bytes) == *content)
            })
    }

    /// Returns whether a store or metad lists a block as guessed.
    pub(crate) fn has_recorded_guess(&self, copy: BlockCopy) -> bool {
        let covers =
            |run: &GuessedRun| (run.start.0..run.start.0 + run.blocks).contains(&copy.block);
        self.guesses_in_store(copy.nsid).iter().any(covers)
            || self.metad_lists_guess(copy.nsid, copy.block)
    }

    /// Checks that metad lists every guess that a store has and that was not replaced, even if metad was restored since
    /// the report (rules Q5 and Q7).
    pub(crate) fn check_guesses_are_listed(&mut self) {
        self.wait_for(REPORT_S, "metad lists the guesses of all stores", |sim| {
            let state = &sim.metad.state;
            let is_live = |slice: &Slice| {
                state
                    .volumes
                    .get(&slice.volume)
                    .is_some_and(|it| it.phase != Phase::Deleting)
            };
            let mut slices = state.slices.iter().filter(|(_, slice)| is_live(slice));
            slices.all(|(nsid, _)| {
                // An approximate run also covers other blocks, but it begins and ends with guessed ones.
                sim.guesses_in_store(*nsid).iter().all(|run| {
                    let ends = [run.start.0, run.start.0 + run.blocks - 1];
                    ends.into_iter().all(|block| {
                        sim.metad_lists_guess(*nsid, block)
                            || sim.is_guess_replaced(*nsid, block, run.generation)
                    })
                })
            })
        });
    }

    /// Returns the unreported and the retained guesses of a slice, or none if its store is not open.
    fn guesses_in_store(&self, nsid: Nsid) -> Vec<GuessedRun> {
        let slice = &self.metad.state.slices[&nsid];
        let runs = self.with_store(slice.store.real_id(), |it| {
            it.slice(nsid)
                .filter(|found| found.spec.volume == slice.volume)?;
            let unreported = it
                .guesses()
                .filter(|(of, _)| *of == nsid)
                .flat_map(|(_, runs)| runs);
            let retained = it
                .retained_guesses(nsid)
                .into_iter()
                .flat_map(|retained| &retained.runs);
            Some(unreported.chain(retained).copied().collect())
        });
        runs.flatten().unwrap_or_default()
    }

    fn metad_lists_guess(&self, nsid: Nsid, block: u64) -> bool {
        let state = &self.metad.state;
        let mut ranges = state.volumes[&state.slices[&nsid].volume]
            .guesses
            .ranges
            .iter();
        ranges.any(|range| (range.start..range.end()).contains(&block))
    }
}
