//! Issues credentials: join tokens, certificates, and the cluster key for a joining member.

use super::gate::role_of;
use super::node::Node;
use super::security::Failure;
use control_api::wall_clock::unix_ms;
use control_api::{Answer, Issued, NewToken, Secret};
use control_leader::access::{self, Caller};
use control_state::{
    ClientId, KeyId, NewIdentity, Refusal, RefusalCode, Role, SecurityChange, SecurityMode,
    check_name, limits,
};
use std::rc::Rc;
use trust::{CertificateRequest, Claims, KeyRing, Name, Token};
use uuid::{Builder, Uuid, Version};

/// The longest lifetime of a token, in seconds: ten years.
const VALID_S_MAX: u64 = 10 * 365 * 86_400;
/// The longest lifetime of a member's token, in seconds. It is short because the token yields the cluster key.
const MEMBER_VALID_S_MAX: u64 = 600;

/// The UUID version in the ID of a token that must not replace an online daemon. The ID is signed, and older releases
/// accept any ID, whereas they could not parse a token with a further field.
const ONLY_IF_OFFLINE: Version = Version::Custom;

fn new_token_id(new: &NewToken) -> Uuid {
    let mut id = Builder::from_bytes(Uuid::new_v4().into_bytes());
    if new.only_if_offline {
        id.set_version(ONLY_IF_OFFLINE);
    }
    id.into_uuid()
}

fn certificate_role(role: Role) -> trust::Role {
    let found = trust::Role::ALL.into_iter().find(|r| role_of(*r) == role);
    found.expect("both types have the same roles")
}

fn refuse_token(reason: impl Into<String>, role: trust::Role) -> Refusal {
    let remedy = format!("create a new one with `ubsctl token {role}`");
    Refusal::new(RefusalCode::Forbidden, reason, remedy)
}

/// Returns the claims of a token that this ring has signed and that has not expired.
fn verify(ring: &KeyRing, token: &Secret) -> Result<Claims, Refusal> {
    let malformed = |e: trust::Error| Refusal::new(RefusalCode::Forbidden, e.to_string(), "");
    let token = Token::parse(&token.text).map_err(malformed)?;
    let (claims, now) = (token.claims(), unix_ms() / 1_000);
    match ring.verify_token(&token) {
        Err(error @ trust::Error::UnknownKey { .. }) => Err(refuse_token(
            format!("the token is invalid: {error}"),
            claims.role,
        )),
        Err(error) => Err(malformed(error)),
        Ok(()) if claims.is_expired(now) => {
            let reason = format!("the token expired {} s ago", now - claims.expires_at);
            Err(refuse_token(reason, claims.role))
        }
        Ok(()) => Ok(claims.clone()),
    }
}

fn check_new_token(new: &NewToken) -> Result<(), Refusal> {
    if !(1..=VALID_S_MAX).contains(&new.valid_s) {
        let sentence = format!("a token cannot be valid for {} s", new.valid_s);
        return Err(Refusal::invalid(
            sentence,
            "use at least a second and at most ten years",
        ));
    }
    if (new.role == Role::Metad) != limits::MEMBER_ID_RANGE.contains(&new.member) {
        return Err(Refusal::invalid(
            format!(
                "a token for the role {} cannot be for member {}",
                new.role, new.member
            ),
            "give a member's ID for the role metad, and for no other role",
        ));
    }
    if new.name.is_empty() {
        return Ok(());
    }
    check_name("identity", &new.name)
}

fn parse_public_key(public_key: &[u8]) -> Result<CertificateRequest, Refusal> {
    CertificateRequest::from_bytes(public_key)
        .map_err(|e| Refusal::invalid(e.to_string(), "use `ubsctl join`, which generates the key"))
}

impl Node {
    /// Returns the keys with which the leader signs and verifies.
    pub(super) fn signing_ring(&self) -> Result<KeyRing, Failure> {
        let state = self.machine.state();
        if state.cluster.is_none() {
            return Err(Failure::unavailable("the cluster is not initialized yet"));
        }
        if state.security().mode == SecurityMode::Off {
            return Err(Refusal::security_is_off().into());
        }
        let missing = || Refusal::new(RefusalCode::NotReady, self.missing_key_message(), "");
        Ok(self.keys.signing_ring(&state).ok_or_else(missing)?)
    }

    /// Returns all keys of this member, whatever the state says.
    pub(super) fn own_ring(&self) -> Result<KeyRing, Failure> {
        self.keys
            .ring()
            .ok_or_else(|| Failure::unavailable(self.missing_key_message()))
    }

    pub(super) fn create_token(&self, new: NewToken) -> Result<Secret, Failure> {
        check_new_token(&new)?;
        let (now, mut members) = (unix_ms(), self.status().members);
        let is_for_member = new.role == Role::Metad;
        let (ring, valid_s) = match is_for_member {
            true => (self.own_ring()?, new.valid_s.min(MEMBER_VALID_S_MAX)),
            false => (self.signing_ring()?, new.valid_s),
        };
        members.retain(|member| !is_for_member || member.id == self.config.id);
        let claims = Claims {
            id: new_token_id(&new),
            role: certificate_role(new.role),
            issued_unix_ms: now.max(self.earliest_takeover_ms(&new)),
            expires_at: now / 1_000 + valid_s,
            members: members.into_iter().map(|member| member.address).collect(),
            name: new.name,
            member: new.member,
        };
        if is_for_member {
            self.member_tokens.add(&claims)?;
        }
        let token = ring
            .token(claims)
            .map_err(|e| Refusal::invalid(e.to_string(), ""))?;
        Ok(Secret {
            text: token.encode(),
        })
    }

    /// A token replaces the identity of its name only if it is newer than that identity's last join or revocation.
    /// Returns the first issue time for which that holds, because clocks may be wrong.
    fn earliest_takeover_ms(&self, new: &NewToken) -> u64 {
        let state = self.machine.state();
        state
            .tokens_spent_until(new.role, &new.name)
            .saturating_add(1)
    }

    pub(super) fn join_member(
        &self,
        token: &Secret,
        member: u64,
        client: ClientId,
    ) -> Result<Secret, Failure> {
        let ring = self.own_ring()?;
        let claims = verify(&ring, token)?;
        let reason = if (claims.role, claims.member) != (trust::Role::Metad, member) {
            format!("the token is not for member {member} of metad")
        } else if !self.member_tokens.redeem(claims.id, client) {
            "the token was already used, or the member that made it has restarted".into()
        } else {
            return Ok(Secret {
                text: ring.encode(),
            });
        };
        Err(refuse_token(reason, trust::Role::Metad).into())
    }

    pub(super) async fn join(
        self: &Rc<Self>,
        token: &Secret,
        name: String,
        public_key: Vec<u8>,
    ) -> Result<Issued, Failure> {
        let claims = verify(&self.signing_ring()?, token)?;
        // A new leader may not have applied the token's revocation yet.
        if let Some(refused) = self.linearizable().await {
            return Err(Failure(Box::new(refused)));
        }
        if self
            .machine
            .state()
            .security()
            .revoked_tokens
            .contains_key(&claims.id)
        {
            return Err(refuse_token("the token was revoked", claims.role).into());
        }
        let (role, is_named) = (role_of(claims.role), !claims.name.is_empty());
        if role == Role::Metad || is_named && claims.name != name {
            let reason = match role == Role::Metad {
                true => "the token is for a member of metad".into(),
                false => format!("the token is only for the name {}", claims.name),
            };
            return Err(refuse_token(reason, claims.role).into());
        }
        let request = parse_public_key(&public_key)?;
        let new = NewIdentity {
            uuid: Uuid::new_v4(),
            role,
            name: name.clone(),
            public_key,
            named_token_unix_ms: is_named.then_some(claims.issued_unix_ms),
        };
        if claims.id.get_version() == Some(ONLY_IF_OFFLINE) {
            self.with_view(|view| view.check_replaces_no_online_daemon(&new))?;
        }
        self.change_security(SecurityChange::Join(new)).await?;
        let uuid = self.machine.state().uuid_named(role, &name);
        self.issue_recorded(uuid, request).await
    }

    /// Renews the caller's certificates, or issues the first one to a daemon that connects in plaintext.
    pub(super) async fn certify(
        self: &Rc<Self>,
        caller: Caller,
        uuid: Uuid,
        public_key: Vec<u8>,
    ) -> Result<Issued, Failure> {
        let request = parse_public_key(&public_key)?;
        if let Caller::Certified(own) = caller {
            let name = access::name_of(&self.machine.state(), &own);
            return self
                .issue(own.role, own.uuid, name, own.serial, request)
                .await;
        }
        if self.keys.on_all_members.get() != Some(KeyId(self.signing_ring()?.newest().0)) {
            return Err(Failure::from(Refusal::new(
                RefusalCode::NotReady,
                "not every member of metad is known to have the cluster key",
                "see `ubsctl security`",
            )));
        }
        self.change_security(SecurityChange::Claim { uuid, public_key })
            .await?;
        self.issue_recorded(Some(uuid), request).await
    }

    /// Issues the certificates of an identity that was just recorded with this public key.
    async fn issue_recorded(
        &self,
        uuid: Option<Uuid>,
        request: CertificateRequest,
    ) -> Result<Issued, Failure> {
        let record = |uuid| {
            Some((
                uuid,
                self.machine
                    .state()
                    .security()
                    .identities
                    .get(&uuid)?
                    .clone(),
            ))
        };
        let found = uuid
            .and_then(record)
            .filter(|(_, r)| r.public_key == request.as_bytes());
        let changed = || Failure::unavailable("the identity was changed during the request");
        let (uuid, identity) = found.ok_or_else(changed)?;
        self.issue(identity.role, uuid, identity.name, identity.serial, request)
            .await
    }

    async fn issue(
        &self,
        role: Role,
        uuid: Uuid,
        name: String,
        serial: u64,
        request: CertificateRequest,
    ) -> Result<Issued, Failure> {
        let (ring, role) = (self.signing_ring()?, certificate_role(role));
        let signed = async move { ring.issue(&request, Name { role, uuid }, serial) };
        let certificates = self.gate.crypto.run(signed).await;
        Ok(Issued {
            uuid,
            name,
            certificates: certificates.map_err(Failure::unavailable)?,
        })
    }

    pub(super) async fn watch_keys(self: &Rc<Self>, known: &[KeyId]) -> Answer {
        self.wait_for_answer(true, vec![self.keys.changed.subscribe()], |node| {
            let state = node.machine.state();
            let security = state.security();
            let newest = security.newest_key()?;
            let is_ready = !known.is_empty() || node.keys.on_all_members.get() == Some(newest);
            (is_ready && security.keys != known).then(|| Answer::Keys(security.keys.clone()))
        })
        .await
    }
}
