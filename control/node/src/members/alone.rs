//! One member goes on alone, with its own data or with an image: whether it has to, and who it is then.

use crate::raft::history::SEATS;
use crate::raft::life::{life_of, member_of};
use control_api::{MemberAddress, MemberFacts, Stage};
use std::collections::BTreeSet;
use uuid::Uuid;

/// How many of how many voters have their data, if these can go on together. `others` are those that answer.
pub(crate) fn majority_left(
    (us, cluster): (u64, Uuid),
    voters: &[BTreeSet<u64>],
    others: &[MemberFacts],
) -> Option<(usize, usize)> {
    let has_data = |id: &&u64| {
        // One that was taken in again since has all that we have, and more.
        let is_it = |facts: &MemberFacts| {
            let same = facts.cluster == cluster && facts.id == member_of(**id);
            same && facts.life >= life_of(**id) && facts.stage == Stage::Running
        };
        member_of(**id) == us || others.iter().any(is_it)
    };
    let there = |voters: &BTreeSet<u64>| voters.iter().filter(has_data).count();
    let is_alone = voters.iter().flatten().all(|id| member_of(*id) == us);
    let can_go_on = !is_alone && voters.iter().all(|v| there(v) > v.len() / 2);
    let newest = voters.last().filter(|_| can_go_on)?;
    Some((there(newest), newest.len()))
}

/// Which lineages a member may begin. It follows from its id alone, as configurations differ once members have come and
/// gone, unless ids were chosen at the beginning that do not tell members apart.
pub(crate) fn seat(us: u64, members: &[MemberAddress]) -> usize {
    let of = |id: u64| usize::try_from((id - 1) % SEATS as u64).expect("less than that");
    let seats: BTreeSet<usize> = members.iter().map(|m| of(m.id)).collect();
    if seats.len() == members.len() {
        return of(us);
    }
    members.iter().filter(|m| m.id < us).count()
}

/// A life that none of these ids has, nor anybody before `ours`.
pub(crate) fn next_life(ids: impl IntoIterator<Item = u64>, ours: u16) -> u16 {
    let lives = ids.into_iter().map(life_of);
    lives.fold(ours, u16::max).saturating_add(1)
}
