//! Limits the buffers that one association can keep from the others.
//!
//! The host decides how long two kinds of buffers stay in use: that of a read until the host has taken the reply, and
//! that of an R2T until the host has sent the data. An association may claim only a share of the slots of each size for
//! these. Its further reads and R2Ts are deferred, and do not delay the commands of other associations.
//!
//! Buffers for in-capsule data are not counted. A connection receives only one at a time, and deferring it would block
//! the R2T data behind it.

use super::Target;
use super::buffers::Waiter;
use super::limits::{ASSOCIATION_SHARE, ASSOCIATION_SLOTS_MIN};
use crate::proto::controller::AssociationId;
use reactor::Arena;
use reactor::arena::SLOT_BYTES;
use std::collections::VecDeque;

/// Numbers of buffers, by slot size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct SlotCounts([u32; SLOT_BYTES.len()]);

impl SlotCounts {
    /// Returns the counts of a single buffer of this length.
    pub(super) fn one(len_bytes: u32) -> Self {
        let mut counts = Self::default();
        counts.add(len_bytes);
        counts
    }

    pub(super) fn add(&mut self, len_bytes: u32) {
        self.0[size_class(len_bytes)] += 1;
    }

    fn subtract(&mut self, other: Self) {
        for (count, less) in self.0.iter_mut().zip(other.0) {
            *count -= less;
        }
    }
}

fn size_class(len_bytes: u32) -> usize {
    let class = SLOT_BYTES.iter().position(|bytes| *bytes >= len_bytes);
    class.expect("a transfer fits the largest slot")
}

/// Returns the total depth of an association with extra queues. A host gives one of several stores at most half of its
/// commands, so the reads of a hung disk then cannot exceed the share of the smallest buffers.
pub(super) fn extra_depth_max(arena: &Arena) -> u32 {
    arena.slot_count(SLOT_BYTES[0]) / ASSOCIATION_SHARE * 2
}

/// Identifies the share of an association.
#[derive(Clone, Copy, Debug)]
pub(super) struct ShareId(usize);

#[derive(Debug)]
struct Share {
    association: AssociationId,
    /// The number of connections. An entry without any is free.
    members: u32,
    claimed: SlotCounts,
    /// The commands that exceed the share, by slot size and in order of arrival.
    deferred: [VecDeque<Waiter>; SLOT_BYTES.len()],
}

impl Share {
    fn has_capacity(&self, arena: &Arena, class: usize) -> bool {
        let share = arena.slot_count(SLOT_BYTES[class]) / ASSOCIATION_SHARE;
        self.claimed.0[class] < share.max(ASSOCIATION_SLOTS_MIN)
    }
}

#[derive(Debug, Default)]
pub(super) struct Shares {
    all: Vec<Share>,
    /// The number of deferred commands of all associations.
    deferred: usize,
}

impl Shares {
    /// Adds a connection to the share of its association, with what it has claimed for other Connect commands.
    pub(super) fn join(&mut self, association: AssociationId, claimed: SlotCounts) -> ShareId {
        let own = self
            .all
            .iter()
            .position(|share| share.association == association);
        let free = || self.all.iter().position(|share| share.members == 0);
        let index = own.or_else(free).unwrap_or_else(|| {
            self.all.push(Share {
                association,
                members: 0,
                claimed: SlotCounts::default(),
                deferred: Default::default(),
            });
            self.all.len() - 1
        });
        let share = &mut self.all[index];
        share.association = association;
        share.members += 1;
        for (count, more) in share.claimed.0.iter_mut().zip(claimed.0) {
            *count += more;
        }
        ShareId(index)
    }

    /// Removes the deferred commands of a connection that is closing.
    pub(super) fn remove_deferred(&mut self, id: ShareId, connection: u32) {
        for queue in &mut self.all[id.0].deferred {
            let before = queue.len();
            queue.retain(|waiter| waiter.connection != connection);
            self.deferred -= before - queue.len();
        }
    }

    /// Removes a connection that has closed, and releases its claims.
    pub(super) fn leave(&mut self, id: ShareId, claimed: SlotCounts) {
        let share = &mut self.all[id.0];
        share.claimed.subtract(claimed);
        share.members -= 1;
    }

    /// Returns whether no connection has a share and nothing is claimed or deferred.
    #[cfg(test)]
    pub(super) fn is_unused(&self) -> bool {
        let is_free = |share: &Share| share.members == 0 && share.claimed == SlotCounts::default();
        self.deferred == 0 && self.all.iter().all(is_free)
    }
}

impl Target {
    /// Claims a buffer for a read or an R2T, or defers the command and returns false. An unadmitted connection has no
    /// share, but can ask for no more than the data of two Connect commands.
    pub(super) fn claim_share(&mut self, arena: &Arena, waiter: Waiter) -> bool {
        if let Some(id) = self.link_mut(waiter.connection).share {
            let (share, class) = (&mut self.shares.all[id.0], size_class(waiter.len_bytes));
            if !share.deferred[class].is_empty() || !share.has_capacity(arena, class) {
                share.deferred[class].push_back(waiter);
                self.shares.deferred += 1;
                return false;
            }
        }
        self.charge_share(waiter.connection, waiter.len_bytes);
        true
    }

    /// Counts a buffer towards the share of the connection's association.
    pub(super) fn charge_share(&mut self, connection: u32, len_bytes: u32) {
        let link = self.link_mut(connection);
        link.claimed.add(len_bytes);
        if let Some(id) = link.share {
            self.shares.all[id.0].claimed.add(len_bytes);
        }
    }

    pub(super) fn release_share(&mut self, connection: u32, freed: SlotCounts) {
        let link = self.link_mut(connection);
        link.claimed.subtract(freed);
        if let Some(id) = link.share {
            self.shares.all[id.0].claimed.subtract(freed);
        }
    }

    /// Moves the deferred commands that now fit into their shares to the queues that wait for buffers.
    pub(super) fn resume_deferred(&mut self, arena: &Arena) {
        if self.shares.deferred == 0 {
            return;
        }
        for index in 0..self.shares.all.len() {
            for class in 0..SLOT_BYTES.len() {
                while self.shares.all[index].has_capacity(arena, class)
                    && let Some(waiter) = self.shares.all[index].deferred[class].pop_front()
                {
                    self.shares.deferred -= 1;
                    self.charge_share(waiter.connection, waiter.len_bytes);
                    self.buffers.enqueue(waiter);
                }
            }
        }
    }
}
