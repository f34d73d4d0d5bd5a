//! Who a member is for consensus: its id, and how often it has begun anew with an empty directory. It may have voted
//! or acknowledged entries before, and has forgotten it; so it comes back as another one.

use uuid::Uuid;

/// Where in the history of a cluster a member takes part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    /// Nil: none.
    pub(crate) cluster: Uuid,
    /// Which history, from 1.
    pub(crate) lineage: u16,
    /// How often it has begun anew with an empty directory.
    pub(crate) life: u16,
}

impl Place {
    /// At the beginning of a cluster.
    pub(crate) const fn first(cluster: Uuid) -> Self {
        Self {
            cluster,
            lineage: 1,
            life: 0,
        }
    }
}

/// Ids of members are below.
const BITS: u32 = 48;

/// A member in one of its lives; in the first, its own id.
pub(crate) const fn id_of(member: u64, life: u16) -> u64 {
    member | (life as u64) << BITS
}

pub(crate) const fn member_of(id: u64) -> u64 {
    id & ((1 << BITS) - 1)
}

pub(crate) const fn life_of(id: u64) -> u16 {
    (id >> BITS) as u16
}

/// Whom a message is for, as it says: releases before level 12 say nothing, and know first lives only.
pub(crate) const fn is_for(receiver: u64, id: u64) -> bool {
    receiver == id || (receiver == 0 && life_of(id) == 0)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_member_is_another_one_in_each_life() {
        for (member, life) in [(1, 0), (3, 1), (100_000, u16::MAX)] {
            let id = id_of(member, life);
            assert_eq!((member_of(id), life_of(id)), (member, life));
        }
        assert_eq!(id_of(7, 0), 7);
        assert!(is_for(3, 3) && is_for(0, 3) && is_for(id_of(3, 1), id_of(3, 1)));
        assert!(!is_for(3, id_of(3, 1)) && !is_for(0, id_of(3, 1)) && !is_for(id_of(3, 1), 3));
    }
}
