//! Keeps a join from replacing a server or host that has come online since the token was created.

use crate::LeaderView;
use control_api::{Liveness, Reporter};
use control_state::{NewIdentity, Refusal, RefusalCode, Role};

impl LeaderView<'_> {
    /// Refuses a join that would revoke the certificate of a daemon that reports to this leader.
    pub fn check_replaces_no_online_daemon(&self, new: &NewIdentity) -> Result<(), Refusal> {
        let (state, role, name) = (self.state, new.role, &new.name);
        // The state machine answers a repeated join, and refuses a token that cannot take over the name.
        let known = state.security().identity_named(role, name);
        let replaces = known.is_none_or(|(_, known)| known.public_key != new.public_key)
            && new
                .named_token_unix_ms
                .is_some_and(|made| made > state.tokens_spent_until(role, name));
        let servers = state
            .servers
            .iter()
            .map(|(id, s)| (Role::Storage, &s.name, Reporter::Server(*id)));
        let hosts = state
            .hosts
            .iter()
            .map(|(id, h)| (Role::Client, &h.name, Reporter::Host(*id)));
        let is_online = servers.chain(hosts).any(|(its_role, its_name, daemon)| {
            (its_role, its_name) == (role, name)
                && self.health.liveness(self.now, daemon) == Liveness::Online
        });
        if replaces && is_online {
            return Err(Refusal::new(
                RefusalCode::NameTaken,
                format!("{role} {name} is online, and this join would replace it"),
                format!(
                    "stop the daemon on {name} and repeat the command, or use a token from `ubsctl token {role} --for \
                     {name} --force`"
                ),
            ));
        }
        Ok(())
    }
}
