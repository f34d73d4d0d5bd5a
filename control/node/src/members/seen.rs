//! What the leader sees of the members at one moment.

use crate::raft::life::{Place, id_of, life_of, member_of};
use control_api::{Doubt, MemberAddress, MemberFacts, Stage};
use control_state::MemberWish;
use std::collections::{BTreeMap, BTreeSet};

/// Ids are those of consensus, but for wishes and the configuration.
#[derive(Clone, Debug)]
pub(crate) struct Seen {
    /// Who leads: we.
    pub(crate) us: u64,
    /// Where we take part.
    pub(crate) place: Place,
    /// Who votes; two sets while one takes the place of the other, the newer one last.
    pub(crate) voters: Vec<BTreeSet<u64>>,
    /// Who gets the log, and where. Voters do.
    pub(crate) nodes: BTreeMap<u64, String>,
    /// Of the last entry of the log.
    pub(crate) last_index: u64,
    /// Up to which entry each has the log on its disk.
    pub(crate) matched: BTreeMap<u64, u64>,
    /// What commands have said, by member.
    pub(crate) wishes: BTreeMap<u64, MemberWish>,
    /// The members of our configuration.
    pub(crate) listed: Vec<MemberAddress>,
    /// Who answers, by address.
    pub(crate) answers: BTreeMap<String, MemberFacts>,
}

impl Seen {
    /// Who is to take part, and where. What was said by a command counts more than what is, and that more than the
    /// configuration.
    pub(crate) fn wanted(&self) -> BTreeMap<u64, String> {
        let listed = self.listed.iter().map(|m| (m.id, m.address.clone()));
        // Later lives have greater ids.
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

    /// Where somebody may answer who matters.
    pub(crate) fn addresses(&self) -> BTreeSet<String> {
        let there = self.nodes.values().cloned();
        there.chain(self.wanted().into_values()).collect()
    }

    /// Who a member is, or was, and is not forgotten yet.
    pub(crate) fn ids_of(&self, member: u64) -> impl Iterator<Item = u64> {
        let ids = self.nodes.keys().copied();
        ids.filter(move |id| member_of(*id) == member)
    }

    pub(crate) fn newest_voters(&self) -> Option<&BTreeSet<u64>> {
        self.voters.last()
    }

    pub(crate) fn votes(&self, id: u64) -> bool {
        self.newest_voters()
            .is_some_and(|voters| voters.contains(&id))
    }

    pub(crate) fn voters_without(&self, ids: &BTreeSet<u64>) -> BTreeSet<u64> {
        let voters = self.newest_voters().into_iter().flatten().copied();
        voters.filter(|id| !ids.contains(id)).collect()
    }

    /// Lives of a member up to this one are over, unless it has them still.
    pub(crate) fn last_life_of(&self, member: u64) -> u16 {
        let over = self.wishes.get(&member).map_or(0, |wish| wish.over);
        self.ids_of(member).map(life_of).fold(over, u16::max)
    }

    /// What [`MemberWish::over`] is to be when this is wanted. Whoever was adopted at another address, and has not been
    /// heard of since, must not come back in the life that somebody else gets now.
    pub(crate) fn over_with(&self, member: u64, address: &str) -> u16 {
        let now = self.wanted().remove(&member).unwrap_or_default();
        if now == address {
            return self.last_life_of(member);
        }
        self.newest_life().saturating_add(1)
    }

    /// Of all members: the next one is nobody's.
    pub(crate) fn newest_life(&self) -> u16 {
        let there = self.nodes.keys().map(|id| life_of(*id));
        let over = self.wishes.values().map(|wish| wish.over);
        there.chain(over).fold(self.place.life, u16::max)
    }

    /// Whether this id is there, with its data.
    pub(crate) fn answers(&self, id: u64) -> bool {
        let facts = self.nodes.get(&id).and_then(|at| self.answers.get(at));
        let is_it = |facts: &MemberFacts| {
            let here = (facts.cluster, facts.lineage) == (self.place.cluster, self.place.lineage);
            let is_sound = facts.stage != Stage::Blank && facts.doubt != Doubt::Parted;
            here && is_sound && id_of(facts.id, facts.life) == id
        };
        id == self.us || facts.is_some_and(is_it)
    }

    /// Whether these would have a majority.
    pub(crate) fn can_go_on(&self, voters: &BTreeSet<u64>) -> bool {
        let there = voters.iter().filter(|id| self.answers(**id)).count();
        there > voters.len() / 2
    }
}
