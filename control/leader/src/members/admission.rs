//! Checks the operator's request to add or remove a member, so that an impossible one is refused at once.

use super::{SEATS, Seen, member_of, unfit};
use control_api::MemberFacts;
use control_state::{Refusal, RefusalCode, limits};

/// Checks adding a member. `there` is the status of the process at its address.
pub fn may_come(
    seen: &Seen,
    member: u64,
    address: &str,
    there: Option<&MemberFacts>,
) -> Result<(), Refusal> {
    let mut others = seen.wanted();
    others.remove(&member);
    if others.len() >= limits::MEMBERS_MAX {
        return Err(Refusal::new(
            RefusalCode::Limit,
            format!("metad has {} members, which is the maximum", others.len()),
            "remove one first (`ubsctl meta rm`)",
        ));
    }
    if let Some((other, _)) = others.iter().find(|(_, at)| *at == address) {
        return Err(Refusal::invalid(
            format!("member {other} of metad is at {address}"),
            "give each member an address of its own",
        ));
    }
    // Each member must be able to start lineages of its own (`--recover`).
    let seats = SEATS as u64;
    if let Some(other) = others.keys().find(|other| *other % seats == member % seats) {
        return Err(Refusal::invalid(
            format!(
                "member {member} of metad could not be distinguished from member {other} in a disaster recovery"
            ),
            format!("use an id from 1 to {seats} that no other member has"),
        ));
    }
    match there.and_then(|facts| unfit(seen, member, address, facts)) {
        None => Ok(()),
        Some((why, remedy)) => {
            let why = format!("member {member} at {address} {why}");
            Err(Refusal::new(RefusalCode::NotReady, why, remedy))
        }
    }
}

/// Checks removing a member.
pub fn may_leave(seen: &Seen, member: u64) -> Result<(), Refusal> {
    let mut others = seen.wanted();
    if others.remove(&member).is_none() {
        // It is leaving, or has left.
        return match seen.wishes.contains_key(&member) {
            true => Ok(()),
            false => Err(Refusal::new(
                RefusalCode::NotFound,
                format!("there is no member {member} of metad"),
                "see `ubsctl meta members`",
            )),
        };
    }
    if seen.ids_of(member).all(|id| !seen.votes(id)) {
        return Ok(());
    }
    let mut left = seen.voters_without(&seen.ids_of(member).collect());
    // Some may be leaving already.
    left.retain(|id| others.contains_key(&member_of(*id)));
    if seen.can_go_on(&left) {
        return Ok(());
    }
    let there = left.iter().filter(|id| seen.answers(**id)).count();
    Err(Refusal::new(
        RefusalCode::StillUsed,
        format!(
            "without member {member} of metad, {there} of {} members would be reachable, which is not a quorum",
            left.len()
        ),
        "start the others first, or add one (`ubsctl meta add`)",
    ))
}
