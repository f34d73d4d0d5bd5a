//! Defines `Removal`, which a metad member keeps once it learns that it was removed from the cluster. The member uses
//! it to explain its status to the operator, and to redirect clients to the remaining members.

use control_api::MemberAddress;

/// Why and where the cluster continues without this member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Removal {
    /// The message for the operator, with the remedy.
    pub(super) reason: String,
    /// The cluster's current leader, if it is known.
    pub(super) leader: Option<MemberAddress>,
    pub(super) current_members: Vec<MemberAddress>,
}
