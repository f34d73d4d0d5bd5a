//! Numbers the *replica sets* of a volume, which are groups of replicas that were added together (see `map.rs`). The
//! number of a replica set also encodes its stride, which is the number of stores that it is spread over.

use serde::{Deserialize, Serialize};

/// The number of additional replica sets that share one stride.
const SETS_PER_STRIDE: u8 = 10;

/// A replica set: replica slots that were added to a volume together. A volume is created with the first set. The next
/// ten sets have the same stride, the ten after those have twice that stride, and so on.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ReplicaSet(pub u8);

impl ReplicaSet {
    /// The replica set that a volume is created with.
    pub const FIRST: Self = Self(0);
    /// The replica set of an S3 replica, whose slices keep their older data in a bucket. It has the stride of the first
    /// set, and no stride factor reaches its number.
    pub const S3: Self = Self(u8::MAX);

    /// Returns whether this is the replica set of an S3 replica.
    pub const fn is_s3(self) -> bool {
        self.0 == Self::S3.0
    }

    /// Iterates in order over all replica sets whose stride is `stride_factor` times that of the first set.
    pub fn with_stride_factor(stride_factor: u8) -> impl Iterator<Item = Self> {
        let before = stride_factor.saturating_sub(1).checked_mul(SETS_PER_STRIDE);
        let first = (stride_factor == 1).then_some(Self::FIRST);
        let additional = (1..=SETS_PER_STRIDE).filter_map(move |nth| before?.checked_add(nth));
        first.into_iter().chain(additional.map(Self))
    }

    /// Returns the stride of this set as a multiple of the stride of the first set.
    pub const fn stride_factor(self) -> u8 {
        if self.is_s3() {
            return 1;
        }
        self.0.saturating_sub(1) / SETS_PER_STRIDE + 1
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::placement::{REPLICAS_MAX, STRIDE_MAX};

    /// Each stride needs as many sets as a volume can have replicas, and as many again for sets that are being removed.
    #[test]
    fn every_stride_has_enough_replica_sets() {
        let mut all = Vec::new();
        for stride_factor in 1..=u8::try_from(STRIDE_MAX).unwrap() {
            let replica_sets: Vec<ReplicaSet> =
                ReplicaSet::with_stride_factor(stride_factor).collect();
            assert!(
                replica_sets.len() >= 2 * usize::from(REPLICAS_MAX),
                "{stride_factor}"
            );
            assert!(
                replica_sets
                    .iter()
                    .all(|replica_set| replica_set.stride_factor() == stride_factor)
            );
            all.extend(replica_sets);
        }
        assert!(!all.contains(&ReplicaSet::S3));
        assert!(all.is_sorted_by(|a, b| a < b));
        assert_eq!(all[..3], [ReplicaSet::FIRST, ReplicaSet(1), ReplicaSet(2)]);
    }
}
