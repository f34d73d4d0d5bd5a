//! Makes the decisions for restarting metad from a single member, with its own data or a metadata backup. Checks
//! whether a quorum has survived, which makes recovery unnecessary. Chooses new numbers for the cluster's history
//! (*lineage*) and for the member (*incarnation*), so that neither is confused with an earlier one.

use super::{incarnation_of, member_of};
use control_api::{MemberAddress, MemberInfo, Stage};
use std::collections::BTreeSet;
use uuid::Uuid;

/// The number of members that can each start a lineage without a collision.
pub const LINEAGE_CLASSES: usize = 8;
/// How many lineages a restore skips. Members may have started them after the backup, without any bucket recording it.
pub const LINEAGES_SKIPPED: u16 = 64;

/// Returns the first lineage after `after` that a member may start. Members with different classes, which are residues
/// modulo `LINEAGE_CLASSES`, never start the same one.
pub fn lineage_after(after: u16, lineage_class: usize) -> Option<u16> {
    let mut later = after.saturating_add(1)..=u16::MAX;
    later.find(|lineage| usize::from(*lineage) % LINEAGE_CLASSES == lineage_class % LINEAGE_CLASSES)
}

/// If a quorum still has its data, returns how many voters have it, and the total. `others` are the members that
/// answer.
pub fn surviving_quorum(
    us: u64,
    cluster: Uuid,
    voters: &[BTreeSet<u64>],
    others: &[MemberInfo],
) -> Option<(usize, usize)> {
    let has_data = |id: &&u64| {
        // A member that was admitted again since then has at least this member's data.
        let is_it = |info: &MemberInfo| {
            let same = info.cluster == cluster && info.id == member_of(**id);
            same && info.incarnation >= incarnation_of(**id) && info.stage == Stage::Running
        };
        member_of(**id) == us || others.iter().any(is_it)
    };
    let there = |voters: &BTreeSet<u64>| voters.iter().filter(has_data).count();
    let is_alone = voters.iter().flatten().all(|id| member_of(*id) == us);
    let has_quorum = !is_alone && voters.iter().all(|v| there(v) > v.len() / 2);
    let newest = voters.last().filter(|_| has_quorum)?;
    Some((there(newest), newest.len()))
}

/// Returns a member's class, which selects the lineages that it may start. The class depends on the id alone, because
/// configurations differ after membership changes. Only if the initial ids collide does it depend on the position in
/// the list.
pub fn lineage_class(us: u64, members: &[MemberAddress]) -> usize {
    let of = |id: u64| {
        usize::try_from((id - 1) % LINEAGE_CLASSES as u64).expect("the remainder is small")
    };
    let classes: BTreeSet<usize> = members.iter().map(|m| of(m.id)).collect();
    if classes.len() == members.len() {
        return of(us);
    }
    members.iter().filter(|m| m.id < us).count()
}

/// Returns an incarnation number above `ours` and above those of all these ids.
pub fn next_incarnation(ids: impl IntoIterator<Item = u64>, ours: u16) -> u16 {
    let incarnations = ids.into_iter().map(incarnation_of);
    incarnations.fold(ours, u16::max).saturating_add(1)
}
