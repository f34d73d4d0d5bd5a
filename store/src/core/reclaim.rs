//! Extents on their way back: freed in memory, freed durably, out of reach of everything in flight, and
//! then into the pool, or trimmed; free.

use super::io::{Effect, IoKind, Outbox};
use super::leaf::Leaf;
use super::{Core, Phase};
use crate::limits::{TRIM_EXTENTS_MAX, TRIM_SORTED_MAX, TRIMS_MAX};
use shardmap::units::EXTENT_BYTES;
use std::collections::{BTreeMap, BTreeSet, VecDeque, btree_map};

/// Where an extent goes that nothing reaches any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    /// A user gave it back: the device is to have it.
    Device,
    /// A merge or a deletion: the next layer will want some. What the pool has no room for goes to the
    /// device.
    Pool,
}

/// Extents that are given up. Those of a removed slice may be many millions: they are named leaf by leaf, as they are
/// given back.
#[derive(Debug, Default)]
pub(super) struct Freed {
    extents: std::vec::IntoIter<u32>,
    leaves: btree_map::IntoValues<u32, Leaf>,
}

impl Freed {
    fn is_empty(&self) -> bool {
        self.extents.len() == 0 && self.leaves.len() == 0
    }
}

impl From<Vec<u32>> for Freed {
    fn from(extents: Vec<u32>) -> Self {
        Self {
            extents: extents.into_iter(),
            leaves: btree_map::IntoValues::default(),
        }
    }
}

impl From<BTreeMap<u32, Leaf>> for Freed {
    fn from(leaves: BTreeMap<u32, Leaf>) -> Self {
        Self {
            extents: Vec::new().into_iter(),
            leaves: leaves.into_values(),
        }
    }
}

impl Iterator for Freed {
    type Item = u32;

    fn next(&mut self) -> Option<u32> {
        loop {
            if let Some(extent) = self.extents.next() {
                return Some(extent);
            }
            let extents: Vec<u32> = self.leaves.next()?.physical().collect();
            self.extents = extents.into_iter();
        }
    }
}

/// State of the way back.
#[derive(Debug, Default)]
pub(super) struct Reclaim {
    /// Extents given up and not yet free, at any stage.
    pub(super) waiting: u64,
    /// Durably freed; device operations of that turn may still be in flight at them.
    draining: VecDeque<(u64, Freed, Way)>,
    /// Out of reach; given back as trims make room for them, some at a time.
    returning: VecDeque<(Freed, Way)>,
    trim: BTreeSet<u32>,
    trims: usize,
    /// Free extents below this one may not be trimmed yet: earlier lives ended with some on their way, or in the
    /// pool. `None`: all are.
    sweep: Option<u32>,
}

impl Reclaim {
    pub(super) const fn is_trimming(&self) -> bool {
        self.trims > 0
    }

    /// Extents sorted for the next trims.
    #[cfg(test)]
    pub(super) fn sorted(&self) -> usize {
        self.trim.len()
    }
}

impl Core {
    pub(super) const fn not_yet_free(&self) -> u64 {
        self.reclaim.waiting
    }

    /// The journal says that these extents are free; what began before may still reach them.
    pub(super) fn quarantine(&mut self, freed: Freed, way: Way, out: &mut Outbox) {
        if freed.is_empty() {
            return;
        }
        let turn = self.data.next_turn();
        self.reclaim.draining.push_back((turn, freed, way));
        self.release_drained(out);
    }

    pub(super) fn release_drained(&mut self, out: &mut Outbox) {
        while let Some((turn, ..)) = self.reclaim.draining.front() {
            if !self.data.is_over(*turn) {
                break;
            }
            let (_, freed, way) = self.reclaim.draining.pop_front().expect("just seen");
            self.reclaim.returning.push_back((freed, way));
        }
        self.continue_returning(out);
    }

    /// The next of what has to wait: after each event there is some more.
    pub(super) fn continue_returning(&mut self, out: &mut Outbox) {
        if !self.reclaim.returning.is_empty() && self.give_some_back() {
            self.retry_parked(out);
        }
    }

    /// What has to wait goes on when a trim has ended. Whether anything is free now.
    fn give_some_back(&mut self) -> bool {
        let (mut released, mut steps) = (false, 0);
        while self.reclaim.trim.len() < TRIM_SORTED_MAX
            && steps < TRIM_SORTED_MAX
            && let Some((extents, way)) = self.reclaim.returning.front_mut()
        {
            let way = *way;
            steps += 1;
            match extents.next() {
                Some(extent) => released |= self.give_back(extent, way),
                None => drop(self.reclaim.returning.pop_front()),
            }
        }
        released
    }

    /// Whether it is free now.
    fn give_back(&mut self, extent: u32, way: Way) -> bool {
        self.mend_extent(extent, u16::MAX);
        if way == Way::Pool && self.space.has_room_in_pool() {
            self.space.recycle(extent);
        } else if self.config.can_trim {
            self.reclaim.trim.insert(extent);
            return false;
        } else {
            self.space.release(extent);
        }
        self.reclaim.waiting -= 1;
        true
    }

    /// The store has been opened: what is free then is trimmed once.
    pub(super) fn start_sweep(&mut self) {
        let extents = self.sb.geometry.extents();
        self.reclaim.sweep = self.config.can_sweep.then_some(extents);
    }

    /// Another piece is trimmed, if nobody is being served at the moment. From the end, as writes take what
    /// is free from the start; and never more than half of it, so that they need not wait.
    fn continue_sweep(&mut self) {
        let idle = self.active_count == 0 && matches!(self.phase, Phase::Serving);
        if !idle || self.reclaim.is_trimming() || !self.reclaim.trim.is_empty() {
            return;
        }
        if let Some(upto) = self.reclaim.sweep {
            let most = TRIM_EXTENTS_MAX.min(self.space.free() / 2);
            let piece = self.space.take_last(upto, most);
            self.reclaim.sweep = (!piece.is_empty()).then_some(piece.start);
            self.reclaim.waiting += piece.len() as u64;
            self.reclaim.trim.extend(piece);
        }
    }

    /// Freed extents are reused without a trim from now on.
    pub const fn disable_trims(&mut self) {
        self.config.can_trim = false;
    }

    /// How many trims may be in flight now.
    fn trims_max(&self) -> usize {
        if !self.config.trim_blocks_io {
            return TRIMS_MAX;
        }
        // Extents cannot be allocated until they are trimmed. A resilver runs out first, because it may not use the reserve.
        let is_short = u64::from(self.space.free_while_filled()) < self.reclaim.waiting;
        // A busy store may have millions of holes left to punch, and a clean stop must not wait for them.
        let is_due = matches!(self.phase, Phase::Serving) && (self.active_count == 0 || is_short);
        usize::from(is_due || !self.parked.is_empty())
    }

    pub(super) fn start_trims(&mut self, out: &mut Outbox) {
        self.continue_sweep();
        while !self.reclaim.trim.is_empty() && self.reclaim.trims < self.trims_max() {
            let first = self.reclaim.trim.pop_first().expect("not empty");
            let mut count = 1;
            while count < TRIM_EXTENTS_MAX
                && self.reclaim.trim.contains(&(first + count))
                && self.sb.geometry.is_behind_the_last(first + count)
            {
                self.reclaim.trim.remove(&(first + count));
                count += 1;
            }
            self.reclaim.trims += 1;
            let io = self.ios.start(IoKind::Trim { first, count });
            let offset_bytes = self.sb.geometry.extent_offset(first);
            let len_bytes = u64::from(count) * u64::from(EXTENT_BYTES);
            out.push(Effect::Discard {
                io,
                offset_bytes,
                len_bytes,
            });
        }
    }

    /// A trim is advice: whether the device took it or not, the extents are free now.
    pub(super) fn on_trimmed(&mut self, first: u32, count: u32, out: &mut Outbox) {
        self.reclaim.trims -= 1;
        for extent in first..first + count {
            self.space.release(extent);
            self.reclaim.waiting -= 1;
        }
        self.give_some_back();
        self.retry_parked(out);
    }
}
