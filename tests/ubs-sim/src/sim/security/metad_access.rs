//! Applies the leader's real access rules to the daemons' commands, and carries the security part of their reports, as
//! `control_node` and storaged's control thread do.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::task::Party;
use control_api::{DataPathPeer, DataPathReport, Question, Report};
use control_leader::access::{Denial, check_store_move, may};
use control_leader::data_path::recovered_revocations;
use control_state::{
    ClientId, Command, DataPathPolicy, RefusalCode, Reply, SecurityChange, SecurityMode,
};

impl Sim {
    /// Returns metad's reply to a command that the sender's certificate does not permit.
    pub(crate) fn deny(
        &mut self,
        party: Party,
        client: ClientId,
        command: &Command,
    ) -> Option<Reply> {
        self.security.as_ref()?;
        let (caller, state) = (self.caller(self.uuid_of(party)), &self.metad.state);
        let question = Question::Command {
            client,
            sequence: 0,
            command: command.clone(),
        };
        let refusal = match may(caller, state, &question) {
            Ok(()) => {
                let accepts_plaintext = self.security_mode() != SecurityMode::Required;
                self.issuer(self.uuid_of(party))
                    .check_reclaim(command, accepts_plaintext)
                    .and_then(|()| check_store_move(caller, state, command))
                    .err()?
            }
            Err(Denial::Fenced(epoch)) => return Some(Reply::Fenced { epoch }),
            Err(Denial::Refused(refusal)) => refusal,
        };
        if refusal.code == RefusalCode::StillUsed {
            self.allow_store_move(party, command);
        }
        Some(Reply::Refused(refusal))
    }

    /// Has the operator confirm the move of a disk, so that the server's next attempt succeeds.
    fn allow_store_move(&mut self, party: Party, refused: &Command) {
        let (state, sender) = (&self.metad.state, self.uuid_of(party));
        let store = if let Command::RegisterStore(new) = refused {
            let found = state.stores.iter().find(|(_, it)| it.uuid == new.uuid);
            *found.expect("metad knows the store").0
        } else if let Command::ReportReverted { store } = refused {
            *store
        } else {
            unreachable!("{refused:?} does not concern a moved disk")
        };
        let found = state.servers.iter().find(|(_, it)| it.uuid == sender);
        let server = *found.expect("metad knows the server").0;
        let change = SecurityChange::AllowStoreMove { store, server };
        self.change_security(change, Rare::StoreMoveAllowed);
    }

    pub(crate) fn data_path_report(&self, index: usize) -> DataPathReport {
        let server = &self.servers[index];
        let policy = server.control.as_ref().and_then(|control| control.policy());
        let peers = server.plaintext_peers.values().flatten();
        let peers = peers.map(|peer| DataPathPeer {
            host_nqn: peer.host_nqn.clone(),
            address: String::new(),
        });
        DataPathReport {
            revoked: policy.and_then(DataPathPolicy::revocations_to_report),
            plaintext_peers: peers.take(DataPathReport::PEERS_MAX).collect(),
        }
    }

    /// Commits the revocations that a server has kept over a restore of metad.
    pub(crate) fn recover_revocations(&mut self, party: Party, report: &Report) {
        let caller = self.caller(self.uuid_of(party));
        while let Some(command) = recovered_revocations(&self.metad.state, caller, report) {
            if let Reply::Refused(refusal) = self.commit(command) {
                return self.fail(format!("{party:?}: its revocations are refused: {refusal}"));
            }
        }
    }
}
