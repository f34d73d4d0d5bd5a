//! Who leads next, when the leader goes.
//!
//! A leader that is asked for its vote gives it. Followers do not, as long as they have heard of a leader within the time of
//! an election: with more than three voters two votes are too few, and only an election finds another leader.

use super::Seen;
use crate::raft::life::member_of;
use control_state::{Refusal, RefusalCode};
use std::collections::BTreeSet;

/// Voters that two votes are enough of.
const VOTERS_MAX: usize = 3;

/// Chooses who is to lead, or looks whether that member can.
pub(crate) fn heir(seen: &Seen, member: Option<u64>) -> Result<u64, Refusal> {
    let later = |why: String| {
        Refusal::new(
            RefusalCode::NotReady,
            why,
            "try again when `ubsctl meta members` shows that it is over",
        )
    };
    let [voters] = &seen.voters[..] else {
        return Err(later("the members of metad are being changed".into()));
    };
    if voters.len() > VOTERS_MAX {
        return Err(Refusal::new(
            RefusalCode::NotReady,
            format!(
                "{} members of metad vote, and only an election finds another leader",
                voters.len()
            ),
            "stop metad where it leads: the others elect one of them within seconds",
        ));
    }
    if let Some(member) = member
        && !voters.iter().any(|id| member_of(*id) == member)
    {
        return Err(Refusal::new(
            RefusalCode::NotFound,
            format!("there is no member {member} of metad that votes"),
            "see `ubsctl meta members`",
        ));
    }
    let others = voters
        .iter()
        .copied()
        .filter(|id| *id != seen.us && seen.answers(*id));
    let others: BTreeSet<u64> = others.collect();
    let wanted = seen.wanted();
    let is_meant = |id: &u64| member.is_none_or(|member| member == member_of(*id));
    let fitness = |id: &u64| {
        (
            wanted.contains_key(&member_of(*id)),
            seen.matched.get(id).copied(),
            *id,
        )
    };
    let Some(to) = others.iter().copied().filter(is_meant).max_by_key(fitness) else {
        let who = member.map_or("no other member".into(), |m| format!("member {m}"));
        return Err(later(format!("{who} of metad answers")));
    };
    Ok(to)
}
