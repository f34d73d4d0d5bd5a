//! Compares the replicas of a volume with each other, block by block. This needs no record of what was written.

use super::stamp::Content;
use crate::limits::DIFFERENCES_MAX;
use shardmap::units::{BLOCK_BYTES, Lba};

/// A block that is not the same on all replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference<R> {
    pub lba: Lba,
    pub contents: Vec<(R, Content)>,
}

/// Collects the differences between the replicas of a volume. `R` identifies a replica.
#[derive(Clone, Debug)]
pub struct Comparison<R> {
    pub blocks_compared: u64,
    pub blocks_differing: u64,
    pub first: Vec<Difference<R>>,
}

impl<R> Default for Comparison<R> {
    fn default() -> Self {
        Self {
            blocks_compared: 0,
            blocks_differing: 0,
            first: Vec::new(),
        }
    }
}

impl<R: Clone> Comparison<R> {
    /// Returns true if no compared block differed.
    pub const fn is_identical(&self) -> bool {
        self.blocks_differing == 0
    }

    /// Compares the blocks from `start` on. Every replica must supply the same number of whole blocks.
    pub fn add(&mut self, start: Lba, replicas: &[(R, &[u8])]) {
        let block_bytes = BLOCK_BYTES as usize;
        let len_bytes = replicas.first().map_or(0, |(_, bytes)| bytes.len());
        assert!(
            len_bytes.is_multiple_of(block_bytes),
            "whole blocks are compared"
        );
        assert!(
            replicas.iter().all(|(_, bytes)| bytes.len() == len_bytes),
            "equally many blocks of each replica"
        );
        for (lba, at) in (start.0..).zip((0..len_bytes).step_by(block_bytes)) {
            self.blocks_compared += 1;
            let block = |bytes: &&[u8]| -> Vec<u8> { bytes[at..at + block_bytes].to_vec() };
            let same = replicas
                .windows(2)
                .all(|w| w[0].1[at..at + block_bytes] == w[1].1[at..at + block_bytes]);
            if same {
                continue;
            }
            self.blocks_differing += 1;
            if self.first.len() < DIFFERENCES_MAX {
                let held = replicas.iter();
                self.first.push(Difference {
                    lba: Lba(lba),
                    contents: held
                        .map(|(r, b)| (r.clone(), Content::of(&block(b))))
                        .collect(),
                });
            }
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::core::record::WriterId;
    use crate::core::stamp::Stamp;
    use shardmap::units::{Generation, VolumeId};

    #[test]
    fn differing_blocks_are_reported_with_their_replicas() {
        let mut old = vec![0; 3 * 4096];
        let mut new = old.clone();
        let stamp = Stamp {
            volume: VolumeId([1; 16]),
            lba: Lba(11),
            seq: 4,
            generation: Generation(0),
            writer: WriterId(1),
        };
        stamp.fill(&mut new[4096..8192]);
        old[8192] = 1;
        new[8192] = 1;
        let mut comparison = Comparison::default();
        comparison.add(Lba(10), &[("a", &old), ("b", &new), ("c", &old)]);
        assert_eq!(
            (comparison.blocks_compared, comparison.blocks_differing),
            (3, 1)
        );
        let held = vec![
            ("a", Content::Zero),
            ("b", Content::Stamped(stamp)),
            ("c", Content::Zero),
        ];
        assert_eq!(
            comparison.first,
            [Difference {
                lba: Lba(11),
                contents: held
            }]
        );
    }
}
