//! Test helpers that fail a write part-way (a torn write) and decide which later reads may fail because of it. Other
//! helpers count and identify the states that a power cut could leave, for `crash_states.rs`.

use super::model::written;
use super::world::{Outstanding, Pending, World};
use crate::core::io::{Command, Event, IoId};
use std::collections::BTreeMap;

/// A block that was hit by a failed write.
#[derive(Clone, Copy, Debug)]
pub(super) struct Torn {
    /// Reads may fail until a write with at least this version has completed.
    pub(super) until: u64,
    /// After a crash, reads may fail unless a write with at least this version is durable.
    pub(super) listed: u64,
}

impl Torn {
    pub(super) const fn until(version: u64) -> Self {
        let (until, listed) = (version, version);
        Self { until, listed }
    }
}

impl World {
    /// Counts the blocks whose survival would be uncertain if power were lost now.
    pub(super) fn volatile_blocks(&self) -> usize {
        let in_flight = self.pending.values().map(|pending| match pending {
            Pending::Write { blocks, .. } => blocks.len(),
            Pending::Read { .. }
            | Pending::MetaRead { .. }
            | Pending::Copy { .. }
            | Pending::Flush { .. }
            | Pending::Discard { .. } => 0,
        });
        self.device.unflushed() + in_flight.sum::<usize>()
    }

    /// Returns a hash that changes whenever the set of possible or legal crash states changes.
    pub(super) fn fingerprint(&self) -> u64 {
        use std::hash::{DefaultHasher, Hash, Hasher};
        let writes = self
            .pending
            .iter()
            .filter(|(_, p)| matches!(p, Pending::Write { .. }));
        let mut hasher = DefaultHasher::new();
        writes.for_each(|(io, _)| io.hash(&mut hasher));
        (self.device.unflushed(), self.version, self.responses.len()).hash(&mut hasher);
        hasher.finish()
    }

    /// Fails a data write in flight, and leaves each of its blocks with the old content, the new content or garbage.
    /// Then runs until the command completes. A crash before that point would count as a crash during a write, for
    /// which the device is assumed to write each block atomically.
    pub(super) fn tear(&mut self, nth: usize, mut coin: impl FnMut() -> bool) -> bool {
        let writes = self.order.iter().filter(|io| {
            let pending = &self.pending[io];
            matches!(pending, Pending::Write { data: true, .. })
        });
        let writes: Vec<u32> = writes.copied().collect();
        if writes.is_empty() {
            return false;
        }
        let io = writes[nth % writes.len()];
        let Some(Pending::Write { blocks, .. }) = self.pending.get(&io).cloned() else {
            unreachable!("just seen")
        };
        let mut failed = 0;
        for (block, content) in blocks {
            failed = written(&content).2;
            if coin() {
                let torn = b"torn".to_vec();
                self.device
                    .write(block, if coin() { content } else { torn }, false);
            }
        }
        self.order.retain(|other| *other != io);
        self.pending.remove(&io);
        let of_command = |out: &Outstanding| matches!(out.command, Command::Write { .. });
        let commands = self.outstanding.iter().filter(|(_, out)| of_command(out));
        // Other parts of the command may have been written.
        for (_, out) in commands.clone().filter(|(_, out)| out.version == failed) {
            if let Command::Write { range, .. } = &out.command {
                let blocks = range.start().0..range.end().0;
                self.torn
                    .extend(blocks.map(|lba| ((out.nsid, lba), Torn::until(failed))));
            }
        }
        let versions: BTreeMap<u64, u32> = commands.map(|(id, out)| (out.version, *id)).collect();
        let (io, result) = (IoId(io), Err(5));
        self.step(Event::IoDone { io, result });
        while self.outstanding.contains_key(&versions[&failed]) {
            assert!(
                self.complete(usize::from(coin())),
                "the failure is answered"
            );
        }
        true
    }

    /// Forgets the torn blocks that have since been durably overwritten.
    pub(super) fn forget_repaired(&mut self, nsid: u32, covers: &BTreeMap<(u32, u64), u64>) {
        let durable = |lba: &u64| {
            let of_block = covers.iter().filter(|((_, l), _)| l == lba);
            of_block.map(|(_, version)| *version).max().unwrap_or(0)
        };
        self.torn
            .retain(|(n, lba), torn| *n != nsid || durable(lba) < torn.listed);
    }

    /// Returns whether a read of a block is allowed to fail. `crashed` is whether the read follows a crash.
    pub(super) fn may_be_torn(
        &self,
        (nsid, generation): (u32, u32),
        lba: u64,
        crashed: bool,
    ) -> bool {
        let torn = self.torn.get(&(nsid, lba));
        torn.is_some_and(|t| crashed || self.model.newest((nsid, generation), lba) < t.until)
    }
}
