//! Checks the operator's request to add or remove a metad member, so that an impossible request is refused at once.

use super::{LINEAGE_CLASSES, MembershipView, member_of, unusable_reason};
use control_api::MemberInfo;
use control_state::{Refusal, RefusalCode, limits};

/// Checks adding a member. `there` is the status of the process at its address.
pub fn check_add(
    view: &MembershipView,
    member: u64,
    address: &str,
    there: Option<&MemberInfo>,
) -> Result<(), Refusal> {
    let mut others = view.desired_members();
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
    let classes = LINEAGE_CLASSES as u64;
    if let Some(other) = others
        .keys()
        .find(|other| *other % classes == member % classes)
    {
        return Err(Refusal::invalid(
            format!(
                "member {member} of metad could not be distinguished from member {other} in a disaster recovery"
            ),
            format!("use an id from 1 to {classes} that no other member has"),
        ));
    }
    match there.and_then(|info| unusable_reason(view, member, address, info)) {
        None => Ok(()),
        Some((reason, remedy)) => {
            let reason = format!("member {member} at {address} {reason}");
            Err(Refusal::new(RefusalCode::NotReady, reason, remedy))
        }
    }
}

/// Checks removing a member.
pub fn check_remove(view: &MembershipView, member: u64) -> Result<(), Refusal> {
    let mut others = view.desired_members();
    if others.remove(&member).is_none() {
        // It is leaving, or has left.
        return match view.requests.contains_key(&member) {
            true => Ok(()),
            false => Err(Refusal::new(
                RefusalCode::NotFound,
                format!("there is no member {member} of metad"),
                "see `ubsctl meta members`",
            )),
        };
    }
    if view.ids_of(member).all(|id| !view.is_voter(id)) {
        return Ok(());
    }
    let mut left = view.voters_without(&view.ids_of(member).collect());
    // Some may be leaving already.
    left.retain(|id| others.contains_key(&member_of(*id)));
    if view.has_quorum(&left) {
        return Ok(());
    }
    let there = left.iter().filter(|id| view.answers(**id)).count();
    Err(Refusal::new(
        RefusalCode::StillUsed,
        format!(
            "without member {member} of metad, {there} of {} members would be reachable, which is not a quorum",
            left.len()
        ),
        "start the others first, or add one (`ubsctl meta add`)",
    ))
}
