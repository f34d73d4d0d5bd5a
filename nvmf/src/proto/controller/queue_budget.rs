//! Shares the target's connections among the hosts. Each queue is a connection, and a standard host asks for one per
//! CPU core, so later hosts get fewer queues, and some connections are reserved for the cluster's own programs.
//! Their extra IO queues use only connections that no host needs.

use super::association::Association;
use super::{Core, limits};
use slice::wire::OWN_NQN_PREFIX;

/// The IO queues of a standard host, by the number of connections that must still be available to standard hosts.
const GRANTS: [(usize, u16); 3] = [(256, limits::IO_QUEUES_MAX), (160, 4), (2, 1)];

impl Core {
    /// Raises the limits by this many associations of the cluster's own programs, as far as the controller IDs suffice.
    pub fn allow_further_associations(&mut self, count: usize) {
        let spare_cntlids = self.cntlids.len() - limits::CONNECTIONS_MAX - 1;
        self.further_associations = count.min(spare_cntlids / 2);
    }

    pub const fn further_associations(&self) -> usize {
        self.further_associations
    }

    pub const fn connections_max(&self) -> usize {
        limits::CONNECTIONS_MAX + 2 * self.further_associations
    }

    /// Returns how many IO queues a host may have, or `None` if no connections are left for it. `admin` is the
    /// connection of its admin queue.
    pub(super) fn queues_available(&self, host_nqn: &str, admin: u32) -> Option<u16> {
        if host_nqn.starts_with(OWN_NQN_PREFIX) {
            return Some(limits::IO_QUEUES_MAX);
        }
        let is_other = |a: &&Association| !a.discovery && a.admin != admin;
        let (mut own, mut standard) = (0, 0);
        for other in self.associations.iter().flatten().filter(is_other) {
            if other.host_nqn.starts_with(OWN_NQN_PREFIX) {
                own += 1 + (other.queues.len() - other.extra_queues().count()).max(1);
            } else {
                // Granted queues count before they connect, because many hosts may be connecting at once.
                standard += 1 + usize::from(other.queues_granted);
            }
        }
        let reserved = limits::OWN_CONNECTIONS_RESERVED + 2 * self.further_associations;
        let taken = standard + own.max(reserved);
        let available = self.connections_max().saturating_sub(taken);
        let (_, queues) = GRANTS
            .into_iter()
            .find(|(needed, _)| available >= *needed)?;
        Some(queues)
    }

    /// Limits the total depth of an association with extra queues. It applies to later Connect commands.
    pub const fn set_extra_depth_max(&mut self, commands: u32) {
        self.extra_depth_max = commands;
    }

    /// Returns whether there are few extra queues, and connections and buffers are plentiful. The queues with lower IDs
    /// count as open, and as equally deep.
    pub(super) fn admits_extra_queue(&self, qid: u16, depth: u16) -> bool {
        let all = self.associations.iter().flatten();
        let extra: usize = all.map(|a| a.extra_queues().count()).sum();
        self.large_capsules
            && u32::from(qid) * u32::from(depth) <= self.extra_depth_max
            && extra < limits::EXTRA_QUEUES_MAX
            && self.has_fewer_connections_than(limits::EXTRA_REFUSAL_CONNECTIONS)
    }

    /// Returns the connection of an extra queue, if connections have become scarce.
    pub(super) fn extra_queue_to_evict(&self) -> Option<u32> {
        if self.has_fewer_connections_than(limits::EXTRA_EVICTION_CONNECTIONS) {
            return None;
        }
        self.associations
            .iter()
            .flatten()
            .find_map(|a| a.extra_queues().next())
    }

    /// Compares the connections with a limit, which the further associations raise.
    fn has_fewer_connections_than(&self, limit: usize) -> bool {
        self.admitted_connections() < limit + 2 * self.further_associations
    }

    fn admitted_connections(&self) -> usize {
        let admitted = self.associations.iter().flatten().filter(|a| !a.discovery);
        admitted.map(|a| 1 + a.queues.len()).sum()
    }
}
