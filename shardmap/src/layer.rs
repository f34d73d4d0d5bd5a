//! Replica sets of a volume. The number of a replica set also encodes its stride, which is the number of
//! stores that it is spread over.

use serde::{Deserialize, Serialize};

/// The number of additional replica sets that share one stride.
const OF_ONE_STRIDE: u8 = 10;

/// A replica set: replica slots that were added to a volume together. A volume is created with the first set. The next
/// ten sets have the same stride, the ten after those have twice that stride, and so on.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Layer(pub u8);

impl Layer {
    /// The replica set that a volume is created with.
    pub const FIRST: Self = Self(0);

    /// Iterates in order over all replica sets whose stride is `widening` times that of the first set.
    pub fn widened(widening: u8) -> impl Iterator<Item = Self> {
        let before = widening.saturating_sub(1).checked_mul(OF_ONE_STRIDE);
        let first = (widening == 1).then_some(Self::FIRST);
        let further = (1..=OF_ONE_STRIDE).filter_map(move |nth| before?.checked_add(nth));
        first.into_iter().chain(further.map(Self))
    }

    /// Returns the stride of this set as a multiple of the stride of the first set.
    pub const fn widening(self) -> u8 {
        self.0.saturating_sub(1) / OF_ONE_STRIDE + 1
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
        for widening in 1..=u8::try_from(STRIDE_MAX).unwrap() {
            let layers: Vec<Layer> = Layer::widened(widening).collect();
            assert!(layers.len() >= 2 * usize::from(REPLICAS_MAX), "{widening}");
            assert!(layers.iter().all(|layer| layer.widening() == widening));
            all.extend(layers);
        }
        assert!(all.is_sorted_by(|a, b| a < b));
        assert_eq!(all[..3], [Layer::FIRST, Layer(1), Layer(2)]);
    }
}
