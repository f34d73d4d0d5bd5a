//! Collects the results of `snapshot compare`: the ranges in which replicas differ or are unreadable, in ascending
//! order.

use shardmap::units::{BlockRange, Blocks, EXTENT_BLOCKS, Lba, ReplicaId};
use std::cmp::Reverse;
use std::fmt;

/// The maximum number of ranges that are listed. Further ranges are only counted.
const LISTED_MAX: usize = 1000;

/// A store's answer for one chunk of 64 KiB.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChunkState {
    Digest(u64),
    /// A bitmap of the blocks that the store cannot read.
    Unreadable(u16),
}

/// A problem that the comparison has found in a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    /// The replicas differ. The stores are grouped by their content, the largest group first.
    Differs(Vec<Vec<ReplicaId>>),
    Unreadable(ReplicaId),
}

impl Finding {
    /// Returns the stores that differ from the majority, or none if there is no majority.
    pub fn minority(&self) -> Vec<ReplicaId> {
        let Self::Differs(groups) = self else {
            return Vec::new();
        };
        let stores: usize = groups.iter().map(Vec::len).sum();
        if groups[0].len() * 2 <= stores {
            return Vec::new();
        }
        groups[1..].concat()
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreadable(store) => write!(f, "{store} cannot read it"),
            Self::Differs(groups) => {
                let minority = self.minority();
                if minority.is_empty() {
                    let groups: Vec<String> = groups.iter().map(|g| names(g)).collect();
                    write!(f, "{} differ", groups.join(" | "))
                } else {
                    write!(f, "{} differs from {}", names(&minority), names(&groups[0]))
                }
            }
        }
    }
}

fn names(stores: &[ReplicaId]) -> String {
    let names: Vec<String> = stores.iter().map(ToString::to_string).collect();
    names.join(", ")
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Found {
    pub start: Lba,
    pub blocks: u64,
    pub what: Finding,
}

#[derive(Debug, Default)]
pub struct Findings {
    /// The number of blocks for which at least two stores answered.
    pub compared_blocks: u64,
    /// The number of blocks for which only one store answered, or none.
    pub uncompared_blocks: u64,
    pub differing_blocks: u64,
    /// The number of unreadable blocks, summed over all stores.
    pub unreadable_blocks: u64,
    pub listed: Vec<Found>,
    pub unlisted: u64,
}

impl Findings {
    /// Records the answers for a range. `states` has each store's answers for the chunks of the range, in order.
    pub(super) fn add(&mut self, range: BlockRange, states: &[(ReplicaId, Vec<ChunkState>)]) {
        let blocks = u64::from(range.blocks().0);
        if states.len() < 2 {
            self.uncompared_blocks += blocks;
        } else {
            self.compared_blocks += blocks;
        }
        for (nth, chunk) in range.split_at_multiples(EXTENT_BLOCKS).enumerate() {
            let states = states.iter().map(|(store, all)| (*store, all[nth]));
            self.add_chunk(chunk, states);
        }
    }

    fn add_chunk(
        &mut self,
        chunk: BlockRange,
        states: impl Iterator<Item = (ReplicaId, ChunkState)>,
    ) {
        let mut groups: Vec<(u64, Vec<ReplicaId>)> = Vec::new();
        let mut unreadable = Vec::new();
        for (store, states) in states {
            match states {
                ChunkState::Digest(digest) => match groups.iter_mut().find(|(d, _)| *d == digest) {
                    Some((_, group)) => group.push(store),
                    None => groups.push((digest, vec![store])),
                },
                ChunkState::Unreadable(blocks) => unreadable.push((store, blocks)),
            }
        }
        if groups.len() > 1 {
            groups.sort_by_key(|(_, group)| Reverse(group.len()));
            let groups = groups.into_iter().map(|(_, group)| group).collect();
            self.differing_blocks += u64::from(chunk.blocks().0);
            self.note(chunk, Finding::Differs(groups));
        }
        for (store, blocks) in unreadable {
            for nth in (0..chunk.blocks().0).filter(|nth| blocks >> nth & 1 == 1) {
                let lba = Lba(chunk.start().0 + u64::from(nth));
                let block = BlockRange::new(lba, Blocks(1)).expect("the block is within the chunk");
                self.unreadable_blocks += 1;
                self.note(block, Finding::Unreadable(store));
            }
        }
    }

    /// Records a finding, and merges it with an equal one that ends where it begins.
    fn note(&mut self, range: BlockRange, what: Finding) {
        let (start, blocks) = (range.start(), u64::from(range.blocks().0));
        let has_capacity = self.listed.len() < LISTED_MAX;
        let last = self.listed.iter_mut().rev().find(|f| f.what == what);
        match last.filter(|f| f.start.0 + f.blocks == start.0) {
            Some(last) => last.blocks += blocks,
            None if has_capacity => self.listed.push(Found {
                start,
                blocks,
                what,
            }),
            None => self.unlisted += 1,
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use ChunkState::{Digest, Unreadable};

    fn range(start: u64, blocks: u32) -> BlockRange {
        BlockRange::new(Lba(start), Blocks(blocks)).unwrap()
    }

    fn add(findings: &mut Findings, range: BlockRange, states: &[&[ChunkState]]) {
        let stores = (1..).map(ReplicaId);
        let states: Vec<_> = stores.zip(states.iter().map(|h| h.to_vec())).collect();
        findings.add(range, &states);
    }

    fn descriptions(findings: &Findings) -> Vec<(u64, u64, String)> {
        let listed = findings.listed.iter();
        let descriptions = listed.map(|f| (f.start.0, f.blocks, f.what.to_string()));
        descriptions.collect()
    }

    #[test]
    fn adjacent_equal_findings_are_merged_and_the_minority_store_is_named() {
        let mut findings = Findings::default();
        let (a, b, c) = (Digest(1), Digest(2), Digest(3));
        add(&mut findings, range(0, 32), &[&[a, a], &[a, b], &[a, a]]);
        add(&mut findings, range(32, 32), &[&[b, a], &[c, a], &[b, a]]);
        add(&mut findings, range(96, 16), &[&[a], &[b], &[a]]);
        add(&mut findings, range(112, 16), &[&[a], &[b], &[c]]);
        // The last chunk of a volume may be short.
        add(&mut findings, range(128, 17), &[&[a, a], &[b, b]]);
        let minority = "store-2 differs from store-1, store-3".to_owned();
        let expected = [
            (16, 32, minority.clone()),
            (96, 16, minority),
            (112, 16, "store-1 | store-2 | store-3 differ".into()),
            (128, 17, "store-1 | store-2 differ".into()),
        ];
        assert_eq!(descriptions(&findings), expected);
        assert_eq!(findings.listed[0].what.minority(), [ReplicaId(2)]);
        assert_eq!(findings.listed[2].what.minority(), []);
        assert_eq!(
            (findings.compared_blocks, findings.differing_blocks),
            (113, 81)
        );
    }

    #[test]
    fn unreadable_blocks_count_neither_as_a_difference_nor_towards_a_majority() {
        let mut findings = Findings::default();
        let a = Digest(1);
        let states: [&[ChunkState]; 3] = [&[a, a], &[Unreadable(1 << 15), Unreadable(3)], &[a, a]];
        add(&mut findings, range(0, 32), &states);
        let states: [&[ChunkState]; 3] = [&[a], &[Digest(2)], &[Unreadable(1 << 4)]];
        add(&mut findings, range(32, 16), &states);
        let expected = [
            (15, 3, "store-2 cannot read it".to_owned()),
            (32, 16, "store-1 | store-2 differ".into()),
            (36, 1, "store-3 cannot read it".into()),
        ];
        assert_eq!(descriptions(&findings), expected);
        assert_eq!(
            (findings.differing_blocks, findings.unreadable_blocks),
            (16, 4)
        );
    }

    #[test]
    fn a_single_replica_is_not_compared_and_excess_findings_are_only_counted() {
        let mut findings = Findings::default();
        add(&mut findings, range(0, 16), &[&[Digest(1)]]);
        assert_eq!(
            (findings.uncompared_blocks, findings.compared_blocks),
            (16, 0)
        );
        let chunks = LISTED_MAX as u64 + 3;
        for chunk in 1..=chunks {
            let states: [&[ChunkState]; 2] = [&[Digest(1)], &[Digest(2)]];
            add(&mut findings, range(chunk * 32, 16), &states);
        }
        let counts = (findings.listed.len(), findings.unlisted);
        assert_eq!(counts, (LISTED_MAX, 3));
        assert_eq!(findings.differing_blocks, chunks * 16);
    }
}
