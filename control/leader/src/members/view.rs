//! Defines `MembershipView`, the input from which the leader decides the next change of metad's Raft membership: the
//! voters and learners, their progress and status, and the operator's requests to add or remove members.

use crate::members::{MemberIdentity, id_of, incarnation_of, member_of};
use control_api::{DirectoryState, MemberAddress, MemberInfo, Stage};
use control_state::DesiredMember;
use std::collections::{BTreeMap, BTreeSet};

/// The input of a membership poll. All ids are Raft ids, except in `requests` and `listed`.
#[derive(Clone, Debug)]
pub struct MembershipView {
    /// The leader's own id.
    pub us: u64,
    /// The leader's cluster, lineage and incarnation.
    pub identity: MemberIdentity,
    /// The voters. During a joint configuration there are two sets, the newer one last.
    pub voters: Vec<BTreeSet<u64>>,
    /// The address of every voter and learner.
    pub nodes: BTreeMap<u64, String>,
    /// The index of the last log entry.
    pub last_index: u64,
    /// The last entry that each member has made durable.
    pub matched: BTreeMap<u64, u64>,
    /// The operator's requests, by member.
    pub requests: BTreeMap<u64, DesiredMember>,
    /// The members in the leader's configuration file.
    pub configured: Vec<MemberAddress>,
    /// The status of each process that answered, by address.
    pub answers: BTreeMap<String, MemberInfo>,
}

impl MembershipView {
    /// Returns the desired members and their addresses. A request overrides the current membership, which overrides the
    /// configuration file.
    pub fn desired_members(&self) -> BTreeMap<u64, String> {
        let listed = self.configured.iter().map(|m| (m.id, m.address.clone()));
        // Later incarnations have greater ids.
        let there = self
            .nodes
            .iter()
            .map(|(id, at)| (member_of(*id), at.clone()));
        let mut wanted: BTreeMap<u64, String> = listed.chain(there).collect();
        for (member, request) in &self.requests {
            if request.address.is_empty() {
                wanted.remove(member);
            } else {
                wanted.insert(*member, request.address.clone());
            }
        }
        wanted
    }

    /// Returns the addresses that a poll queries.
    pub fn addresses(&self) -> BTreeSet<String> {
        let there = self.nodes.values().cloned();
        there.chain(self.desired_members().into_values()).collect()
    }

    /// Iterates over the Raft ids of the member's incarnations that are still in the membership.
    pub fn ids_of(&self, member: u64) -> impl Iterator<Item = u64> {
        let ids = self.nodes.keys().copied();
        ids.filter(move |id| member_of(*id) == member)
    }

    pub fn newest_voters(&self) -> Option<&BTreeSet<u64>> {
        self.voters.last()
    }

    pub fn is_voter(&self, id: u64) -> bool {
        self.newest_voters()
            .is_some_and(|voters| voters.contains(&id))
    }

    pub fn voters_without(&self, ids: &BTreeSet<u64>) -> BTreeSet<u64> {
        let voters = self.newest_voters().into_iter().flatten().copied();
        voters.filter(|id| !ids.contains(id)).collect()
    }

    /// Returns the member's highest incarnation so far. None up to this one may be added again.
    pub fn last_incarnation_of(&self, member: u64) -> u16 {
        let over = self
            .requests
            .get(&member)
            .map_or(0, |request| request.last_incarnation);
        self.ids_of(member).map(incarnation_of).fold(over, u16::max)
    }

    /// Returns the value of [`DesiredMember::last_incarnation`] for this request. A directory that was initialized at
    /// another address and has not answered since must not return as the incarnation that the new one gets.
    pub fn last_incarnation_for(&self, member: u64, address: &str) -> u16 {
        let now = self.desired_members().remove(&member).unwrap_or_default();
        if now == address {
            return self.last_incarnation_of(member);
        }
        self.newest_incarnation().saturating_add(1)
    }

    /// Returns the highest incarnation of all members, so the next one is unused.
    pub fn newest_incarnation(&self) -> u16 {
        let there = self.nodes.keys().map(|id| incarnation_of(*id));
        let over = self
            .requests
            .values()
            .map(|request| request.last_incarnation);
        there.chain(over).fold(self.identity.incarnation, u16::max)
    }

    /// Returns whether this id answers and has its data.
    pub fn answers(&self, id: u64) -> bool {
        let info = self.nodes.get(&id).and_then(|at| self.answers.get(at));
        let is_it = |info: &MemberInfo| {
            let here =
                (info.cluster, info.lineage) == (self.identity.cluster, self.identity.lineage);
            let is_sound =
                info.stage != Stage::Blank && info.directory_state != DirectoryState::Diverged;
            here && is_sound && id_of(info.id, info.incarnation) == id
        };
        id == self.us || info.is_some_and(is_it)
    }

    /// Returns whether a quorum of these voters answers.
    pub fn has_quorum(&self, voters: &BTreeSet<u64>) -> bool {
        let there = voters.iter().filter(|id| self.answers(**id)).count();
        there > voters.len() / 2
    }
}
