//! Enumerates the network partitions that the election tests try, as sets of one-way links between metad members.
//! Partitions that differ only in the numbering of the followers are listed once.

use std::fmt;

/// Which member can open connections to which. Member 0 is the leader at the time of the cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Pattern {
    pub(super) members: usize,
    /// One bit for each link that works, at the position [`bit`].
    links: u32,
}

const fn bit(members: usize, from: usize, to: usize) -> u32 {
    1 << (from * (members - 1) + if to > from { to - 1 } else { to })
}

fn links_among(group: &[usize]) -> impl Iterator<Item = (usize, usize)> {
    let pairs = group.iter().flat_map(|a| group.iter().map(|b| (*a, *b)));
    pairs.filter(|(a, b)| a != b)
}

fn permutations(items: &[usize]) -> Vec<Vec<usize>> {
    let Some((first, rest)) = items.split_first() else {
        return vec![Vec::new()];
    };
    let insert_everywhere = |order: Vec<usize>| {
        (0..=order.len()).map(move |at| [&order[..at], &[*first], &order[at..]].concat())
    };
    let orders = permutations(rest).into_iter();
    orders.flat_map(insert_everywhere).collect()
}

/// Returns, for each smallest majority, the links between its members.
fn majorities(members: usize) -> Vec<u32> {
    let sets = (0u32..1 << members).filter(|set| set.count_ones() as usize == members / 2 + 1);
    let links_of = |set: u32| {
        let group: Vec<usize> = (0..members).filter(|m| set & (1 << m) != 0).collect();
        links_among(&group).map(|(a, b)| bit(members, a, b)).sum()
    };
    sets.map(links_of).collect()
}

/// Returns, for each way to renumber the followers, where each bit goes.
fn renumberings(members: usize) -> Vec<Vec<(u32, u32)>> {
    let all: Vec<usize> = (0..members).collect();
    let moves = |followers: Vec<usize>| {
        let new = [&[0], &followers[..]].concat();
        let moved = |(a, b): (usize, usize)| (bit(members, a, b), bit(members, new[a], new[b]));
        links_among(&all).map(moved).collect()
    };
    permutations(&all[1..]).into_iter().map(moves).collect()
}

impl Pattern {
    /// Returns every pattern with at least one cut link in which the members of some majority can all connect to each
    /// other. Of the patterns that differ only in the numbers of the followers, it returns one.
    pub(super) fn all(members: usize) -> Vec<Self> {
        let (majorities, renumberings) = (majorities(members), renumberings(members));
        let has_majority = |links: &u32| majorities.iter().any(|all| all & !links == 0);
        let is_lowest = |links: &u32| {
            renumberings.iter().all(|moves| {
                let present = moves.iter().filter(|(from, _)| links & from != 0);
                present.map(|(_, to)| to).sum::<u32>() >= *links
            })
        };
        let uncut = (1u32 << (members * (members - 1))) - 1;
        let patterns = (0..uncut).filter(has_majority).filter(is_lowest);
        patterns.map(|links| Self { members, links }).collect()
    }

    /// Returns the pattern in which the links are cut for which `is_cut(from, to)` holds.
    pub(super) fn cutting(members: usize, is_cut: impl Fn(usize, usize) -> bool) -> Self {
        let all: Vec<usize> = (0..members).collect();
        let working = links_among(&all).filter(|(from, to)| !is_cut(*from, *to));
        let links = working.map(|(from, to)| bit(members, from, to)).sum();
        Self { members, links }
    }

    pub(super) const fn connects(self, from: usize, to: usize) -> bool {
        from == to || self.links & bit(self.members, from, to) != 0
    }

    pub(super) fn accepts_no_connections(self, member: usize) -> bool {
        (0..self.members).all(|from| from == member || !self.connects(from, member))
    }

    /// Returns whether a member is connected in both directions to enough others to lead.
    pub(super) fn can_lead(self, member: usize) -> bool {
        let both_ways =
            |other: &usize| self.connects(member, *other) && self.connects(*other, member);
        (0..self.members).filter(both_ways).count() > self.members / 2
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let all: Vec<usize> = (0..self.members).collect();
        write!(f, "{} members, cut:", self.members)?;
        let mut cut = links_among(&all).filter(|(from, to)| !self.connects(*from, *to));
        cut.try_for_each(|(from, to)| write!(f, " {from}>{to}"))
    }
}
