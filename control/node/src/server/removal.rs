//! What a member knows about its own removal from the cluster.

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
