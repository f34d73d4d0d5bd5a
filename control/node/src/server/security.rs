//! The leader's part in managing security: it shows the state, checks that a change locks out no member or program, and
//! distributes the new key of a rotation.

use super::bootstrap::{connect, member_client, with_timeout};
use super::keys::{dialer_of, ids_of};
use super::node::Node;
use crate::raft::dialer::Dialer;
use control_api::{Answer, DaemonView, IdentityView, MemberAddress, SecurityView};
use control_leader::access::{Caller, check_store_move, new_csi_volume, refused_move_event};
use control_state::{
    Command, Identity, KeyId, Refusal, RefusalCode, Reply, SecurityChange, SecurityMode, limits,
    list_names,
};
use std::rc::Rc;
use std::time::Duration;
use trust::{ClusterKey, KeyRing};
use ubs_capnp::wire::Wire as _;
use uuid::Uuid;

/// The timeout for asking a member which keys it has. It is shorter than a client's answer timeout.
const KEYS_TIMEOUT: Duration = Duration::from_secs(2);

/// The answer to a request that was refused or cannot be served now.
#[derive(Debug)]
pub(super) struct Failure(pub(super) Box<Answer>);

impl Failure {
    pub(super) fn unavailable(reason: impl Into<String>) -> Self {
        Self(Box::new(Answer::Unavailable(reason.into())))
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        Self(Box::new(Answer::Refused(refusal)))
    }
}

impl From<Failure> for Answer {
    fn from(failure: Failure) -> Self {
        *failure.0
    }
}

/// A member that is not known to have a key.
#[derive(Debug)]
pub(super) struct Lacking {
    member: MemberAddress,
    has_answered: bool,
}

impl Node {
    /// Commits a change that the leader itself proposes.
    pub(super) async fn change_security(
        self: &Rc<Self>,
        change: SecurityChange,
    ) -> Result<(), Failure> {
        let (client, sequence) = (self.own_client, self.next_own_sequence());
        let answer = self
            .execute_command(client, sequence, Command::Security(change))
            .await;
        let Answer::Command { reply, .. } = answer else {
            return Err(Failure(Box::new(answer)));
        };
        let Reply::Refused(refusal) = reply else {
            return Ok(());
        };
        Err(refusal.into())
    }

    /// Performs the checks and changes of security that must precede a client's command.
    pub(super) async fn prepare_command(
        self: &Rc<Self>,
        caller: Caller,
        command: &Command,
    ) -> Result<(), Failure> {
        self.check_ticket(caller, command)?;
        let created = new_csi_volume(caller, &self.machine.state(), command);
        if let Some(volume) = created {
            return self
                .change_security(SecurityChange::GiveToCsi { volume })
                .await;
        }
        let checked = check_store_move(caller, &self.machine.state(), command);
        if let Err(refusal) = checked {
            let event = refused_move_event(&self.machine.state(), &refusal);
            if let Some(text) = event {
                self.note(text).await;
            }
            return Err(refusal.into());
        }
        let Command::Security(change) = command else {
            return Ok(());
        };
        // The checks must see the mode and the keys to which the change will be applied.
        if let Some(answer) = self.linearizable().await {
            return Err(Failure(Box::new(answer)));
        }
        let (mode, keys) = {
            let state = self.machine.state();
            (state.security().mode, state.security().keys.clone())
        };
        match (change, &keys[..]) {
            (SecurityChange::Require { force }, [.., newest]) if mode == SecurityMode::Optional => {
                self.check_members_have(*newest, *force).await?;
                if !force {
                    self.check_no_plaintext_peers()?;
                    self.with_view(|view| view.check_no_pending_reclaims())?;
                    self.with_view(|view| view.check_no_plaintext_data_peers())?;
                }
                Ok(())
            }
            (SecurityChange::FinishRekey { force }, [_, newest]) => {
                self.check_members_have(*newest, *force).await?;
                self.reseal_buckets().await?;
                if *force {
                    self.revoke_users_of_old_key(caller).await?;
                } else {
                    self.with_view(|view| view.check_no_pending_reclaims())?;
                    self.check_tickets_renewed()?;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Revokes the identities that a forced end of a rotation locks out, except the caller. One of them may have
    /// fetched a certificate under the new key without using it.
    async fn revoke_users_of_old_key(self: &Rc<Self>, caller: Caller) -> Result<(), Failure> {
        let uuids: Vec<Uuid> = {
            let state = self.machine.state();
            let security = state.security();
            let users = security.identities.iter().filter(|(uuid, user)| {
                Some(user.key) != security.newest_key() && !security.is_revoked(**uuid, user.serial)
            });
            let users = users.map(|(uuid, _)| *uuid);
            let is_caller =
                |uuid: &Uuid| matches!(caller, Caller::Certified(own) if own.uuid == *uuid);
            users.filter(|uuid| !is_caller(uuid)).collect()
        };
        for some in uuids.chunks(limits::CLIENT_IN_FLIGHT_MAX) {
            let revoke = |uuid: &Uuid| self.change_security(SecurityChange::Revoke { uuid: *uuid });
            futures::future::try_join_all(some.iter().map(revoke)).await?;
        }
        Ok(())
    }

    /// Refuses a change that would lock out a member. `force` overlooks only members that do not answer, so the members
    /// that remain have a quorum.
    async fn check_members_have(&self, key: KeyId, force: bool) -> Result<(), Refusal> {
        let mut lacking = self.members_without(key).await;
        let has_quorum = 2 * lacking.len() < self.status().voters.len();
        lacking.retain(|one| one.has_answered || !force || !has_quorum);
        if lacking.is_empty() {
            return Ok(());
        }
        let describe = |Lacking {
                            member,
                            has_answered,
                        }| {
            let problem = if has_answered {
                "lacks it"
            } else {
                "does not answer"
            };
            format!("member {} at {} {problem}", member.id, member.address)
        };
        let lacking: Vec<String> = lacking.into_iter().map(describe).collect();
        Err(Refusal::new(
            RefusalCode::StillUsed,
            format!(
                "every member of metad needs key {key}, but {}",
                lacking.join(", and ")
            ),
            "start the member or remove it; give it the key with `ubsctl token metad --for ID` and `ubsctl join`",
        ))
    }

    fn check_no_plaintext_peers(&self) -> Result<(), Refusal> {
        let peers = self.plaintext_peers.list().into_iter();
        let open = peers.filter(|peer| peer.connections > 0);
        let open: Vec<String> = open
            .map(|p| format!("{} at {}", p.program, p.address))
            .collect();
        if open.is_empty() {
            return Ok(());
        }
        Err(Refusal::new(
            RefusalCode::StillUsed,
            format!("these are connected in plaintext: {}", list_names(&open)),
            "give them an identity with `ubsctl token` and `ubsctl join`, or stop them; --force locks them out",
        ))
    }

    /// Asks all members, including this one, whether they have a key.
    pub(super) async fn members_without(&self, key: KeyId) -> Vec<Lacking> {
        let ask = async |member: MemberAddress| {
            let keys = tokio::time::timeout(KEYS_TIMEOUT, self.keys_of(&member)).await;
            let keys = keys.ok().and_then(Result::ok);
            let has_answered = keys.is_some();
            let has_key = keys.is_some_and(|keys| keys.contains(&key));
            (!has_key).then_some(Lacking {
                member,
                has_answered,
            })
        };
        let asked = futures::future::join_all(self.status().members.into_iter().map(ask));
        asked.await.into_iter().flatten().collect()
    }

    async fn keys_of(&self, member: &MemberAddress) -> Result<Vec<KeyId>, String> {
        if member.id == self.config.id {
            self.reload_keys().await;
            return Ok(self.keys.ids());
        }
        let link = connect(&self.keys.dialer, member).await?;
        let request = member_client(&self.config, &link).keys_request();
        let asked = async { Vec::get(request.send().promise.await?.get()?.get_keys()) };
        with_timeout(member, asked).await
    }

    /// Serves `ubsctl security`.
    pub(super) async fn answer_security(self: &Rc<Self>) -> Answer {
        if let Some(refused) = self.linearizable().await {
            return refused;
        }
        let newest = self.machine.state().security().newest_key();
        let lacking = match newest {
            Some(key) => self.members_without(key).await,
            None => Vec::new(),
        };
        let data_path_peers = self.with_view(|view| view.plaintext_data_peers());
        let state = self.machine.state();
        let security = state.security();
        let identity = |(uuid, identity): (&Uuid, &Identity)| IdentityView {
            uuid: *uuid,
            role: identity.role,
            name: identity.name.clone(),
            serial: identity.serial,
            key: identity.key,
            revoked: security.is_revoked(*uuid, identity.serial),
        };
        let daemons = state
            .daemons_without_certificate()
            .map(|(role, uuid, name)| {
                let name = name.to_owned();
                DaemonView { uuid, role, name }
            });
        let mut plaintext_peers = self.plaintext_peers.list();
        plaintext_peers.retain(|_| security.mode != SecurityMode::Required);
        let standard_hosts = state.hosts.values().filter(|host| host.is_standard());
        Answer::Security(SecurityView {
            mode: security.mode,
            keys: security.keys.clone(),
            identities: security.identities.iter().map(identity).collect(),
            without_certificate: daemons.collect(),
            plaintext_peers,
            members_without_key: lacking.into_iter().map(|one| one.member).collect(),
            revocations: u32::try_from(security.revoked.len()).unwrap_or(u32::MAX),
            wire: security.wire,
            data_path_peers,
            standard_hosts: standard_hosts.map(|host| host.name.clone()).collect(),
        })
    }

    /// Stores a new key on every member, and then begins the rotation. If the leader's file already has a second key,
    /// from an interrupted attempt or from the operator, that is the new key.
    pub(super) async fn rekey(self: &Rc<Self>) -> Result<Vec<KeyId>, Failure> {
        let _alone = self.keys.rotating.lock().await;
        let current = self.signing_ring()?;
        self.check_members_have(ids_of(&current)[0], false).await?;
        let own = self.own_ring()?;
        let ring = own.with_key(ClusterKey::generate()).unwrap_or(own);
        // The keys are secret, so this dialer never falls back to plaintext.
        let dialer = dialer_of(&current, false);
        let members = self.status().members;
        let sent = members
            .iter()
            .map(|member| self.send_keys(&dialer, member, &ring));
        let sent = futures::future::join_all(sent).await;
        if let Some(reason) = sent.into_iter().find_map(Result::err) {
            return Err(Failure::from(Refusal::new(
                RefusalCode::NotReady,
                format!("the new key was not stored on every member: {reason}"),
                "correct this, and run `ubsctl security rekey` again",
            )));
        }
        let key = KeyId(ring.newest().0);
        self.change_security(SecurityChange::AddKey { key }).await?;
        self.reseal_buckets().await?;
        Ok(ids_of(&ring))
    }

    async fn send_keys(
        &self,
        dialer: &Dialer,
        member: &MemberAddress,
        ring: &KeyRing,
    ) -> Result<(), String> {
        if member.id == self.config.id {
            return self.store_keys(ring.clone()).await;
        }
        let link = connect(dialer, member).await?;
        let mut request = member_client(&self.config, &link).store_keys_request();
        request.get().set_keys(ring.encode());
        with_timeout(member, async { request.send().promise.await.map(drop) }).await
    }
}
