//! Builds a metad member's Raft id from its configured id and its *incarnation*, a number that changes when the member
//! loses its data directory. Such a member has forgotten its votes and acknowledgements, so it must return under a new
//! Raft id.

use uuid::Uuid;

/// The cluster, lineage and incarnation in which a member takes part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberIdentity {
    /// The cluster's UUID, or nil if the member has no cluster.
    pub cluster: Uuid,
    /// The lineage, starting at 1.
    pub lineage: u16,
    /// The incarnation: it increases when the member restarts with an empty directory.
    pub incarnation: u16,
}

impl MemberIdentity {
    /// Returns the identity of a founding member of a cluster.
    pub const fn first(cluster: Uuid) -> Self {
        Self {
            cluster,
            lineage: 1,
            incarnation: 0,
        }
    }
}

/// Member ids fit in this many bits.
const BITS: u32 = 48;

/// Returns the Raft id of an incarnation. That of the first one equals the member id.
pub const fn id_of(member: u64, incarnation: u16) -> u64 {
    member | (incarnation as u64) << BITS
}

pub const fn member_of(id: u64) -> u64 {
    id & ((1 << BITS) - 1)
}

pub const fn incarnation_of(id: u64) -> u16 {
    (id >> BITS) as u16
}

/// Returns whether a message is addressed to this id. Releases before level 12 name no receiver, and know only first
/// incarnations.
pub const fn is_for(receiver: u64, id: u64) -> bool {
    receiver == id || (receiver == 0 && incarnation_of(id) == 0)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn each_incarnation_of_a_member_has_its_own_raft_id() {
        for (member, incarnation) in [(1, 0), (3, 1), (100_000, u16::MAX)] {
            let id = id_of(member, incarnation);
            assert_eq!((member_of(id), incarnation_of(id)), (member, incarnation));
        }
        assert_eq!(id_of(7, 0), 7);
        assert!(is_for(3, 3) && is_for(0, 3) && is_for(id_of(3, 1), id_of(3, 1)));
        assert!(!is_for(3, id_of(3, 1)) && !is_for(0, id_of(3, 1)) && !is_for(id_of(3, 1), 3));
    }
}
