//! Chooses the target of a leadership transfer.
//!
//! The leader votes for the target, but followers refuse while they have heard from a leader within the election
//! timeout. With more than three voters, two votes are no quorum, and only an election can change the leader.

use super::{MembershipView, member_of};
use control_state::{Refusal, RefusalCode};
use std::collections::BTreeSet;

/// The largest number of voters of which two are a quorum.
const VOTERS_MAX: usize = 3;

/// Chooses the next leader, or checks that the requested member can lead.
pub fn transfer_target(view: &MembershipView, member: Option<u64>) -> Result<u64, Refusal> {
    let later = |reason: String| {
        Refusal::new(
            RefusalCode::NotReady,
            reason,
            "try again when `ubsctl meta members` shows no problem and no pending change",
        )
    };
    let [voters] = &view.voters[..] else {
        return Err(later("a membership change of metad is in progress".into()));
    };
    if voters.len() > VOTERS_MAX {
        return Err(Refusal::new(
            RefusalCode::NotReady,
            format!(
                "metad has {} voters, so only an election can change the leader",
                voters.len()
            ),
            "stop metad on the leader: the other members elect a new leader within seconds",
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
        .filter(|id| *id != view.us && view.answers(*id));
    let others: BTreeSet<u64> = others.collect();
    let wanted = view.desired_members();
    let is_meant = |id: &u64| member.is_none_or(|member| member == member_of(*id));
    let fitness = |id: &u64| {
        (
            wanted.contains_key(&member_of(*id)),
            view.matched.get(id).copied(),
            *id,
        )
    };
    let Some(to) = others.iter().copied().filter(is_meant).max_by_key(fitness) else {
        return Err(later(match member {
            Some(member) => format!("member {member} of metad does not answer"),
            None => "no other member of metad answers".into(),
        }));
    };
    Ok(to)
}
