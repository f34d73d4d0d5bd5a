//! The questions that the server's healer asks a store without IO.

use super::Store;
use shardmap::units::{BlockRange, Generation, Lba, Nsid};
use slice::inspect_replica::ReplicaReport;
use slice::recovery::BlockReport;
use std::collections::BTreeSet;

impl Store {
    /// Returns the generation that wrote the block that `generation` shows, if the slice itself has the block.
    pub fn generation_that_wrote(
        &self,
        nsid: Nsid,
        lba: Lba,
        generation: Generation,
    ) -> Option<Generation> {
        self.core.generation_that_wrote(nsid, lba, generation)
    }

    /// Returns the newest later generation that still shows a snapshot's version of a block.
    pub fn newest_to_inherit(
        &self,
        nsid: Nsid,
        lba: Lba,
        snapshot: Generation,
    ) -> Option<Generation> {
        self.core.newest_to_inherit(nsid, lba, snapshot)
    }

    /// Returns the clones that read one of these blocks from a parent, in any of their generations.
    pub fn clones_that_inherit(
        &self,
        blocks: &BTreeSet<(Nsid, Generation, Lba)>,
    ) -> impl Iterator<Item = Nsid> {
        self.core.clones_that_inherit(blocks)
    }

    /// Completes the result of an inspection that has just ended. Returns `None` if the slice has been deleted.
    pub fn replica_report(
        &self,
        nsid: Nsid,
        range: BlockRange,
        generation: Generation,
        contents: Vec<BlockReport>,
    ) -> Option<ReplicaReport> {
        self.core.replica_report(nsid, range, generation, contents)
    }

    /// Starts recording the writes to a range, instead of those to the previous one.
    pub fn watch_writes(&mut self, nsid: Nsid, range: BlockRange, generation: Generation) {
        self.core.watch_writes(nsid, range, generation);
    }

    /// Returns the blocks that no write has touched since [`Self::watch_writes`], in ascending order. There are none
    /// if the store has been reopened since.
    pub fn untouched_blocks(&self) -> Vec<Lba> {
        self.core.untouched_blocks()
    }
}
