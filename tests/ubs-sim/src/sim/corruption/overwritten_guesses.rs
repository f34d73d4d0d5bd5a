//! Checks that a guess leaves metad's list only when no generation has it (rule Q7).

use super::Block;
use crate::sim::Sim;
use crate::sim::task::Party;
use crate::stamp::HEAD;
use control_state::{Command, GuessedRange, HeadGuesses, VolumeChange};
use shardmap::generations::Rollback;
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

    pub(crate) fn note_rollback_of_guesses(&mut self, volume: VolumeId, rollback: Rollback) {
        self.guesses.rollbacks.push((volume, rollback));
    }

    /// Returns whether a guess that a slice has made in a generation needs no listing any more.
    ///
    /// A wrong guess must be gone from every generation. The content of a right one can remain: the host may have
    /// written it again, for example in a takeover, and the snapshot of a rollback may have had it before the guess.
    pub(super) fn is_guess_replaced(&self, nsid: Nsid, block: u64, guessed_in: Generation) -> bool {
        let key = (self.metad.state.slices[&nsid].volume, block);
        let mut versions = self.versions_of(nsid, block);
        if self.guesses.overwritten.contains(&key) {
            return !versions.any(|(_, it)| self.guesses.has_block(block, &it));
        }
        let Some(checksums) = self.guesses.checksums.get(&key) else {
            return false;
        };
        let rollback = self.rollback_past(key.0, guessed_in);
        !versions.any(|(generation, content)| {
            if rollback.is_none_or(|it| (guessed_in..=it.before).contains(&generation)) {
                checksums.contains(&block_checksum(&content))
            } else {
                self.guesses.has_block(block, &content)
            }
        })
    }

    /// Returns the first rollback that has replaced the writes of a generation.
    fn rollback_past(&self, volume: VolumeId, generation: Generation) -> Option<Rollback> {
        let mut rollbacks = self.guesses.rollbacks.iter();
        rollbacks
            .find(|(of, it)| *of == volume && it.to < generation && generation <= it.before)
            .map(|(_, it)| *it)
    }

    /// Iterates over the contents of a block in the generations of a slice.
    fn versions_of(&self, nsid: Nsid, block: u64) -> impl Iterator<Item = (Generation, Block)> {
        let slice = &self.metad.state.slices[&nsid];
        let volume = &self.metad.state.volumes[&slice.volume];
        let snapshots = volume.snapshots.keys().chain(volume.retained.keys());
        snapshots.chain([&HEAD]).filter_map(move |generation| {
            let copy = self.copy_of((slice.store, nsid), block, *generation)?;
            Some((*generation, self.content(copy.bay, copy.offset_bytes)))
        })
    }
}
