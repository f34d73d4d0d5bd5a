//! Handles a change of the metad members' network addresses. If a member no longer answers at the address in the Raft
//! membership but answers at the one in the configuration file, the leader records the new address.

use super::node::Node;
use control_api::MemberAddress;
use control_leader::members::{MembershipView, member_of};
use control_state::Command;
use std::rc::Rc;

impl Node {
    /// Does what `ubsctl meta add ID ADDRESS` does, with the same checks. Returns whether an address was recorded.
    pub(super) async fn record_new_addresses(self: &Rc<Self>, seen: &MembershipView) -> bool {
        let own_address = self.configured_address(self.config.id).unwrap_or_default();
        let renumbered = self.elections.core.borrow().renumbered(own_address);
        let mut has_recorded = false;
        for MemberAddress { id, address } in renumbered {
            if !self.has_lost_its_address(seen, id).await {
                continue;
            }
            let member = member_of(id);
            let mut command = Command::SetMember {
                member,
                address: address.clone(),
                last_incarnation: 0,
                if_not_exists: false,
            };
            if let Err(refusal) = self.check_set_member(&mut command).await {
                tracing::warn!(member, address, %refusal, "cannot record the configured address of a member");
            } else if self.propose(command).await {
                tracing::info!(
                    member,
                    address,
                    "recorded the configured address of a member"
                );
                has_recorded = true;
            }
        }
        has_recorded
    }

    /// Whether a member does not answer at its replicated address, and no move or removal of it is pending.
    async fn has_lost_its_address(&self, seen: &MembershipView, id: u64) -> bool {
        let Some(replicated) = seen.nodes.get(&id) else {
            return false;
        };
        if seen.desired_members().get(&member_of(id)) != Some(replicated) {
            return false;
        }
        let there = self.info_at(replicated.clone()).await;
        there.is_none_or(|info| (info.cluster, info.id) != (self.cluster(), member_of(id)))
    }
}
