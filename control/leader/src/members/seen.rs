//! What the leader sees of the members at one moment.

use crate::members::{Place, id_of, life_of, member_of};
use control_api::{Doubt, MemberAddress, MemberFacts, Stage};
use control_state::MemberWish;
use std::collections::{BTreeMap, BTreeSet};

/// The input of a membership poll. All ids are Raft ids, except in `wishes` and `listed`.
#[derive(Clone, Debug)]
pub struct Seen {
    /// The leader's own id.
    pub us: u64,
    /// The leader's cluster, lineage and incarnation.
    pub place: Place,
    /// The voters. During a joint configuration there are two sets, the newer one last.
    pub voters: Vec<BTreeSet<u64>>,
    /// The address of every voter and learner.
    pub nodes: BTreeMap<u64, String>,
    /// The index of the last log entry.
    pub last_index: u64,
    /// The last entry that each member has made durable.
    pub matched: BTreeMap<u64, u64>,
    /// The operator's requests, by member.
    pub wishes: BTreeMap<u64, MemberWish>,
    /// The members in the leader's configuration file.
    pub listed: Vec<MemberAddress>,
    /// The status of each process that answered, by address.
    pub answers: BTreeMap<String, MemberFacts>,
}

impl Seen {
    /// Returns the desired members and their addresses. A request overrides the current membership, which overrides the
    /// configuration file.
    pub fn wanted(&self) -> BTreeMap<u64, String> {
        let listed = self.listed.iter().map(|m| (m.id, m.address.clone()));
        // Later incarnations have greater ids.
        let there = self
            .nodes
            .iter()
            .map(|(id, at)| (member_of(*id), at.clone()));
        let mut wanted: BTreeMap<u64, String> = listed.chain(there).collect();
        for (member, wish) in &self.wishes {
            if wish.address.is_empty() {
                wanted.remove(member);
            } else {
                wanted.insert(*member, wish.address.clone());
            }
        }
        wanted
    }

    /// Returns the addresses that a poll queries.
    pub fn addresses(&self) -> BTreeSet<String> {
        let there = self.nodes.values().cloned();
        there.chain(self.wanted().into_values()).collect()
    }

    /// Iterates over the Raft ids of the member's incarnations that are still in the membership.
    pub fn ids_of(&self, member: u64) -> impl Iterator<Item = u64> {
        let ids = self.nodes.keys().copied();
        ids.filter(move |id| member_of(*id) == member)
    }

    pub fn newest_voters(&self) -> Option<&BTreeSet<u64>> {
        self.voters.last()
    }

    pub fn votes(&self, id: u64) -> bool {
        self.newest_voters()
            .is_some_and(|voters| voters.contains(&id))
    }

    pub fn voters_without(&self, ids: &BTreeSet<u64>) -> BTreeSet<u64> {
        let voters = self.newest_voters().into_iter().flatten().copied();
        voters.filter(|id| !ids.contains(id)).collect()
    }

    /// Returns the member's highest incarnation so far. None up to this one may be added again.
    pub fn last_life_of(&self, member: u64) -> u16 {
        let over = self.wishes.get(&member).map_or(0, |wish| wish.over);
        self.ids_of(member).map(life_of).fold(over, u16::max)
    }

    /// Returns the value of [`MemberWish::over`] for this request. A directory that was initialized at another address
    /// and has not answered since must not return as the incarnation that the new one gets.
    pub fn over_with(&self, member: u64, address: &str) -> u16 {
        let now = self.wanted().remove(&member).unwrap_or_default();
        if now == address {
            return self.last_life_of(member);
        }
        self.newest_life().saturating_add(1)
    }

    /// Returns the highest incarnation of all members, so the next one is unused.
    pub fn newest_life(&self) -> u16 {
        let there = self.nodes.keys().map(|id| life_of(*id));
        let over = self.wishes.values().map(|wish| wish.over);
        there.chain(over).fold(self.place.life, u16::max)
    }

    /// Returns whether this id answers and has its data.
    pub fn answers(&self, id: u64) -> bool {
        let facts = self.nodes.get(&id).and_then(|at| self.answers.get(at));
        let is_it = |facts: &MemberFacts| {
            let here = (facts.cluster, facts.lineage) == (self.place.cluster, self.place.lineage);
            let is_sound = facts.stage != Stage::Blank && facts.doubt != Doubt::Parted;
            here && is_sound && id_of(facts.id, facts.life) == id
        };
        id == self.us || facts.is_some_and(is_it)
    }

    /// Returns whether a quorum of these voters answers.
    pub fn can_go_on(&self, voters: &BTreeSet<u64>) -> bool {
        let there = voters.iter().filter(|id| self.answers(**id)).count();
        there > voters.len() / 2
    }
}
