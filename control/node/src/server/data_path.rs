//! The leader's part in securing the data path: tickets in grants, the secrets of standard hosts, the recovery of
//! revocations, and the checks that a change of security interrupts no attached volume.

use super::desired_state::keys_checksum;
use super::node::Node;
use super::security::Failure;
use control_api::{Answer, HostSecrets, Report};
use control_leader::access::Caller;
use control_leader::data_path::{recovered_revocations, secrets_of_host};
use control_leader::tickets::Issuer;
use control_state::{Command, HostId, Refusal, RefusalCode, Reply, VolumeKey, list_names};
use std::rc::Rc;

impl Node {
    /// Adds the caller's ticket to the answer, if that is a grant.
    pub(super) fn sign_grant(&self, caller: Caller, answer: &mut Answer) {
        if let Answer::Command {
            reply: Reply::Granted(grant),
            ..
        } = answer
        {
            let state = self.machine.state();
            let ring = self.keys.signing_ring(&state);
            Issuer::new(&state, ring.as_ref(), caller).sign_grant(grant);
        }
    }

    /// Checks the ticket in a command that has one.
    pub(super) fn check_ticket(&self, caller: Caller, command: &Command) -> Result<(), Refusal> {
        let state = self.machine.state();
        let ring = self.keys.signing_ring(&state);
        Issuer::new(&state, ring.as_ref(), caller)
            .check_reclaim(command, self.keys.accepts_plaintext())
    }

    pub(super) fn host_secrets(&self, host: HostId) -> Result<Vec<HostSecrets>, Failure> {
        let ring = self.signing_ring()?;
        Ok(secrets_of_host(&self.machine.state(), &ring, host)?)
    }

    /// Commits the revocations in a storaged's report that a restore of metad has lost.
    pub(super) async fn recover_revocations(
        self: &Rc<Self>,
        caller: Caller,
        report: &Report,
    ) -> Result<(), Failure> {
        // Each command adds revocations or ends the recovery, and the state has a limited number of them.
        let next = || recovered_revocations(&self.machine.state(), caller, report);
        while let Some(Command::Security(change)) = next() {
            self.change_security(change).await?;
        }
        Ok(())
    }

    /// Refuses to end a rotation while a host has not confirmed that its tickets are signed with the new key.
    pub(super) fn check_tickets_renewed(&self) -> Result<(), Refusal> {
        let (state, lists) = (self.machine.state(), self.sent_states.borrow());
        let security = state.security();
        let keys = keys_checksum(self.keys.signing_ring(&state).as_ref());
        let behind = state.hosts.iter().filter(|(id, host)| {
            // The state machine refuses the change, with a better remedy, for a host that has only the old key.
            let has_new_key = security.identities.get(&host.uuid).is_some_and(|identity| {
                Some(identity.key) == security.newest_key()
                    && !security.is_revoked(host.uuid, identity.serial)
            });
            let mut volumes = state.volumes.by_key(VolumeKey::Host(**id));
            has_new_key
                && volumes.any(|(_, volume)| volume.attachment.is_some())
                && !lists.has_confirmed(**id, keys)
        });
        let behind: Vec<String> = behind.map(|(_, host)| host.name.clone()).collect();
        if behind.is_empty() {
            return Ok(());
        }
        Err(Refusal::new(
            RefusalCode::StillUsed,
            format!(
                "these hosts have not fetched new tickets for their volumes: {}",
                list_names(&behind)
            ),
            "let their clientd connect to metad, or detach the volumes; --force stops their IO until it connects",
        ))
    }
}
