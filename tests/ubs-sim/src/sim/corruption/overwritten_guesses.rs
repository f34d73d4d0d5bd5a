//! Checks that a guess leaves metad's list only when no generation has it (rule Q7).

use super::Block;
use crate::sim::Sim;
use crate::sim::task::Party;
use crate::stamp::HEAD;
use control_state::{Command, GuessedRange, HeadGuesses, VolumeChange};
use shardmap::units::{Generation, Nsid, VolumeId};
use store::hash::block_checksum;

impl Sim {
    pub(crate) fn note_tracked_guesses(&mut self, volume: VolumeId, listed: &HeadGuesses) {
        let tracked = self.guesses.tracked.entry((volume, listed.version));
        tracked.or_default().extend(&listed.ranges);
    }

    /// Passes a host's report to metad. A report that is lost only leaves the guesses listed.
    pub(crate) fn report_overwrites(
        &mut self,
        index: usize,
        volume: VolumeId,
        change: VolumeChange,
    ) {
        let VolumeChange::GuessesOverwritten { remaining, .. } = &change else {
            unreachable!("the notice has no other change");
        };
        self.log(format_args!("host {index}: {volume} {change:?}"));
        if !self.reaches_metad(Party::Host(index)) {
            return;
        }
        let blocks = |range: &GuessedRange| range.start..range.end();
        let listed = self.guesses.tracked[&(volume, remaining.version)]
            .iter()
            .flat_map(blocks);
        let gone =
            listed.filter(|block| !remaining.ranges.iter().any(|it| blocks(it).contains(block)));
        self.guesses
            .overwritten
            .extend(gone.map(|block| (volume, block)));
        self.execute(Command::ChangeVolume { volume, change });
    }

    /// Notes that a rollback has replaced the guesses that are newer than its snapshot.
    pub(crate) fn note_rolled_back_guesses(&mut self, volume: VolumeId, to: Generation) {
        for nsid in self.metad.state.volumes[&volume].slices.clone() {
            let runs = self.guesses_in_store(nsid).into_iter();
            let newer = runs.filter(|run| run.generation > to);
            let blocks = newer.flat_map(|run| run.start.0..run.start.0 + run.blocks);
            let replaced = blocks.map(|block| (volume, block));
            self.guesses.overwritten.extend(replaced);
        }
    }

    /// Returns whether a guess of a slice needs no listing any more. The host may have written a right guess again, for
    /// example in a takeover, but a wrong one must be gone from every generation.
    pub(super) fn is_guess_replaced(&self, nsid: Nsid, block: u64) -> bool {
        let key = (self.metad.state.slices[&nsid].volume, block);
        let mut versions = self.versions_of(nsid, block);
        if self.guesses.overwritten.contains(&key) {
            return !versions.any(|it| self.guesses.has_block(block, &it));
        }
        let guessed = self.guesses.checksums.get(&key);
        guessed.is_some_and(|all| !versions.any(|it| all.contains(&block_checksum(&it))))
    }

    /// Iterates over the contents of a block in the generations of a slice.
    fn versions_of(&self, nsid: Nsid, block: u64) -> impl Iterator<Item = Block> {
        let slice = &self.metad.state.slices[&nsid];
        let volume = &self.metad.state.volumes[&slice.volume];
        let snapshots = volume.snapshots.keys().chain(volume.retained.keys());
        let copies = snapshots
            .chain([&HEAD])
            .filter_map(move |it| self.copy_of((slice.store, nsid), block, *it));
        copies.map(|copy| self.content(copy.bay, copy.offset_bytes))
    }
}
