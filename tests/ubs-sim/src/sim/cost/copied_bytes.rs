//! Checks that a resilver copies little more than its target has missed, and that it keeps a thin volume thin.

use super::SETTLED_S;
use super::load::WRITE;
use crate::cost_plan::Attachment;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::in_flight::Kind;
use crate::sim::metad::VOLUME;
use control_state::Command;
use shardmap::units::EXTENT_BLOCKS;
use std::collections::BTreeSet;
use std::ops::Range;
use store::Cursor;

const EXTENT: u64 = EXTENT_BLOCKS as u64;
/// The limit for the copied blocks, as a percentage of those that a resilver cannot avoid.
const COPIED_PERCENT_MAX: u64 = 110;

/// Returns the blocks of the extent that contains a block.
const fn extent_of(block: u64) -> Range<u64> {
    let start = block / EXTENT * EXTENT;
    start..start + EXTENT
}

impl Sim {
    pub(super) fn check_copied_bytes(&mut self, attachment: Attachment) -> Option<()> {
        let data = self.draw_thin_data();
        self.change_blocks(WRITE, &data)?;
        self.flush()?;
        self.run_for(SETTLED_S);
        let unflushed = self.draw_blocks(0, 8);
        self.change_blocks(WRITE, &unflushed)?;
        let target = self.choose(&self.disks_in_sync());
        self.begin_outage(target, attachment)?;
        for block in self.draw_blocks(0, 4) {
            self.change_blocks(Kind::Discard, &extent_of(block).collect::<Vec<_>>())?;
        }
        let missed = self.draw_blocks(8, 48);
        self.change_blocks(WRITE, &missed)?;
        self.flush()?;
        self.change_attachment(attachment)?;

        let copies = self.boot_and_log_copies(target);
        if attachment == Attachment::Ends {
            let what = "the detached volume is fully replicated";
            self.wait_until(what, Self::is_replicated_and_detached)?;
        } else {
            self.wait_until_in_sync()?;
        }
        let unavoidable: BTreeSet<u64> = missed.iter().chain(&unflushed).copied().collect();
        let limit = unavoidable.len() as u64 * COPIED_PERCENT_MAX / 100;
        self.require_at_least("blocks copied", copies.blocks(), missed.len() as u64)?;
        self.require_at_most("blocks copied", copies.blocks(), limit)?;
        let sources = self
            .disks_in_sync()
            .into_iter()
            .filter(|bay| *bay != target);
        let limit = sources.map(|bay| self.allocated_bytes(bay)).max();
        let what = "bytes allocated on the resilvered store";
        self.require_at_most(what, self.allocated_bytes(target), limit.unwrap_or(0))
    }

    /// Draws the contents of the volume: full extents, extents with one block, and holes between them.
    fn draw_thin_data(&mut self) -> Vec<u64> {
        let kinds = self.fault_prng.within(3, 6);
        let mut blocks = Vec::new();
        for start in (0..self.plan.size_blocks()).step_by(EXTENT_BLOCKS as usize) {
            match self.fault_prng.below(kinds) {
                0 => blocks.extend(extent_of(start)),
                1 => blocks.push(start + self.fault_prng.below(EXTENT)),
                _ => {}
            }
        }
        blocks
    }

    /// Draws distinct blocks from the whole volume, in ascending order.
    fn draw_blocks(&mut self, fewest: u64, most: u64) -> Vec<u64> {
        let count = self.fault_prng.within(fewest, most);
        let blocks = (0..count).map(|_| self.fault_prng.below(self.plan.size_blocks()));
        blocks.collect::<BTreeSet<_>>().into_iter().collect()
    }

    pub(super) fn begin_outage(
        &mut self,
        Bay { server, .. }: Bay,
        attachment: Attachment,
    ) -> Option<()> {
        if attachment == Attachment::Crashes {
            self.log_fault(format_args!("server {server} and host 0: power cut"));
            self.cut_server(server);
            self.crash_host(0, true);
            self.move_volume_to(1, true);
            return Some(());
        }
        let (name, inject) = self.choose::<(_, fn(&mut Self, usize))>(&[
            ("clean stop requested", Self::stop_server),
            ("kill -9", Self::crash_server),
            ("power cut", Self::cut_server),
        ]);
        self.log_fault(format_args!("server {server}: {name}"));
        inject(self, server);
        self.wait_until("the server has stopped", |s| !s.servers[server].is_up())
    }

    pub(super) fn change_attachment(&mut self, attachment: Attachment) -> Option<()> {
        self.wait_until("the operator is idle", |s| s.operator.todo.is_empty())?;
        if matches!(attachment, Attachment::Moves | Attachment::Ends) {
            let detach = Command::ClearDesiredAttachment { volume: VOLUME };
            self.operator.todo.push_back(detach);
            self.operate();
            self.wait_until("the volume is detached", |s| {
                s.main_volume().attachment.is_none() && s.operator.todo.is_empty()
            })?;
        }
        if attachment == Attachment::Moves {
            let host = self.choose(&[0, 1]);
            self.move_volume_to(host, false);
            self.wait_for_holder()?;
        }
        Some(())
    }

    /// Returns the size of the extents in a store's map.
    fn allocated_bytes(&self, bay: Bay) -> u64 {
        let store = self.disk(bay).store.expect("the store is registered");
        let usage = self.with_store(store, |it| it.slice_usage(Cursor::default(), usize::MAX));
        let slices = usage.expect("the store is online").allocated_bytes;
        slices.into_iter().map(|(_, bytes)| bytes).sum()
    }
}
