//! What the checksum journal has promised, and the check of those promises after a crash.

use super::{World, range};
use crate::core::Phase;
use crate::core::checksum_journal::SyncPoint;
use crate::core::io::{Command, Effect, Event, Response};
use crate::core::test::device::Content;
use shardmap::units::{Generation, Lba, Nsid};
use slice::Members;
use slice::recovery::{BlockReport, BlockState, Confirmation};
use std::collections::{BTreeMap, BTreeSet};

/// Blocks are identified by slice and address.
#[derive(Clone, Debug, Default)]
pub(in crate::core::test) struct Promises {
    /// The only blocks that a crash may make doubtful, with the version of their last write.
    pub(super) unsettled: BTreeMap<(u32, u64), u64>,
    /// The versions of the writes with durable checksums, which make no block doubtful.
    pub(super) with_intent: BTreeSet<u64>,
    /// The point that covers the writes before this version.
    pub(super) point: Option<(SyncPoint, u64)>,
    /// Blocks that the store has found corrupt, with their device block and their correct content.
    pub(in crate::core::test) corrupt: BTreeMap<(u32, u64), (u64, Content)>,
    /// Doubtful blocks that may become readable only with a recorded guess.
    pub(in crate::core::test) guessed: BTreeSet<(u32, u64)>,
    /// The crash peers that each slice must still know after the next crash.
    pub(in crate::core::test) peers: BTreeMap<u32, Members>,
}

impl World {
    /// Settles writes as early as the core allows.
    pub(super) fn track_promises(&mut self) {
        if !matches!(self.core.phase, Phase::Serving) {
            return;
        }
        let (core, promises) = (&self.core, &mut self.promises);
        if let Some((_, before)) = promises.point.take_if(|(point, _)| core.is_synced(*point)) {
            promises
                .unsettled
                .retain(|(nsid, _), version| *version >= before || core.is_unchecked(*nsid));
        }
        if promises.point.is_none() && !promises.unsettled.is_empty() {
            let oldest = self
                .outstanding
                .values()
                .next()
                .map_or(self.version + 1, |out| out.version);
            promises.point = Some((core.sync_point(), oldest));
        }
    }

    /// Advances the time to the core's deadline, if it has one.
    pub(in crate::core::test) fn expire_timer(&mut self) {
        if let Some(deadline) = self.core.deadline() {
            self.now = deadline.max(self.now);
            self.step(Event::Timer);
        }
    }

    pub(in crate::core::test) fn inspect(
        &mut self,
        nsid: u32,
        generation: u32,
        start: u64,
        blocks: u32,
    ) -> Vec<BlockReport> {
        match self.ok(
            nsid,
            Command::Inspect(range(start, blocks), Generation(generation)),
        ) {
            Response::Inspected(reports) => reports,
            other => panic!("{other:?}"),
        }
    }

    /// Checks the states of the writable blocks, and confirms the doubtful ones as the client of a single replica does.
    pub(in crate::core::test) fn decide_doubtful_blocks(&mut self, nsid: u32) {
        if !self.core.is_unchecked(nsid) {
            return;
        }
        if let Some(peers) = self.promises.peers.remove(&nsid) {
            let state = self.core.slice(Nsid(nsid)).unwrap();
            assert_eq!(state.stamp.isr.or(state.earlier_peers), peers);
        }
        let size_blocks = self.core.slices[&nsid].spec.size_blocks;
        let starts: BTreeSet<u64> = self
            .model
            .known_blocks(nsid)
            .iter()
            .map(|lba| lba / 32 * 32)
            .collect();
        for generation in self.model.generations(nsid).into_keys() {
            if self.core.slices[&nsid]
                .check_writable(Generation(generation))
                .is_err()
            {
                continue;
            }
            for &start in starts.range(..size_blocks) {
                let blocks = u32::try_from(32.min(size_blocks - start)).unwrap();
                let mut doubtful = Vec::new();
                for (lba, report) in (start..).zip(self.inspect(nsid, generation, start, blocks)) {
                    self.check_state(nsid, lba, report.state);
                    if report.state.needs_confirm() {
                        doubtful.push(Confirmation {
                            lba: Lba(lba),
                            checksum: report.checksum,
                            is_guess: start == 32,
                        });
                    }
                }
                if !doubtful.is_empty() {
                    self.ok(nsid, Command::Confirm(Generation(generation), doubtful));
                }
            }
        }
        let mut effects = Vec::new();
        self.core.end_unchecked(nsid, &mut effects);
        // Only the blocks that are lost anyway remain for the healer.
        for effect in effects {
            let Effect::Corrupt(blocks) = &effect else {
                panic!("{effect:?}")
            };
            for block in blocks {
                let report = self.inspect(nsid, block.generation.0, block.lba.0, 1);
                assert_eq!(report[0].state, BlockState::Lost, "{block:?}");
            }
        }
    }

    fn check_state(&mut self, nsid: u32, lba: u64, state: BlockState) {
        let key = (nsid, lba);
        let is_unsettled = self.promises.unsettled.contains_key(&key);
        assert!(
            is_unsettled || !state.needs_confirm(),
            "{key:?} was journaled, but is {state:?}"
        );
        if let Some((block, content)) = self.promises.corrupt.remove(&key) {
            assert_eq!(state, BlockState::Corrupt, "{key:?}");
            self.device.write(block, content, true);
        }
        if self.promises.guessed.remove(&key) && !state.needs_confirm() {
            assert!(
                self.guessed_blocks(nsid).contains(&lba),
                "{key:?} is readable without a guess"
            );
        }
    }

    pub(in crate::core::test) fn guessed_blocks(&self, nsid: u32) -> Vec<u64> {
        let own = self.core.guesses().filter(|(slice, _)| slice.0 == nsid);
        own.flat_map(|(_, runs)| runs)
            .flat_map(|run| run.start.0..run.start.0 + run.blocks)
            .collect()
    }
}
