//! Records the identities that join the cluster, and revokes their certificates.

use super::{Step, check_limit, check_name};
use crate::limits;
use crate::refusal::{Refusal, RefusalCode};
use crate::security::{Certificate, Identity, KeyId, NewIdentity, Revocation, Role, SecurityMode};
use uuid::Uuid;

fn check_public_key(public_key: &[u8]) -> Result<(), Refusal> {
    if (1..=limits::PUBLIC_KEY_BYTES_MAX).contains(&public_key.len()) {
        return Ok(());
    }
    Err(Refusal::invalid(
        format!("a public key of {} bytes is invalid", public_key.len()),
        "use `ubsctl join`, which generates the key",
    ))
}

impl Step<'_> {
    pub(super) fn join(&mut self, new: NewIdentity) -> Result<(), Refusal> {
        let NewIdentity { role, name, .. } = &new;
        check_name("identity", name)?;
        check_public_key(&new.public_key)?;
        let security = self.state.security();
        let named = security.identity_named(*role, name);
        if let Some((uuid, identity)) = named
            && identity.public_key == new.public_key
            && !security.is_revoked(uuid, identity.serial)
        {
            return Ok(());
        }
        let existing = self.state.uuid_named(*role, name);
        let uuid = existing.unwrap_or(new.uuid);
        if !security.identities.contains_key(&uuid) {
            let count = security.identities.len();
            check_limit("identity", count, limits::IDENTITIES_MAX)?;
        }
        let made = new.named_token_unix_ms.unwrap_or(0);
        let serial = self.at_unix_ms.max(made);
        let serial = serial.max(security.last_serial(uuid).saturating_add(1));
        let mut text = format!("{role} {name} joined as {uuid}");
        self.check_token(&new, existing.is_some())?;
        if existing.is_some() {
            self.revoke_up_to(uuid, serial - 1)?;
            text.push_str(", and its earlier certificates are revoked");
        }
        if new.role == Role::Csi && self.state.security().mode == SecurityMode::Optional {
            self.adopt_csi_volumes();
        }
        if new.named_token_unix_ms.is_some() {
            self.spend_tokens(new.role, new.name.clone(), serial);
        }
        self.record_identity(uuid, new.role, new.name, serial, new.public_key);
        self.security_event("IdentityJoined", text);
        Ok(())
    }

    /// Only a token that was made for a name can take it over, and only if the token is newer than the name's last
    /// join, revocation and removal. Such a token therefore works once, and does not undo a revocation.
    fn check_token(&self, new: &NewIdentity, is_in_use: bool) -> Result<(), Refusal> {
        let NewIdentity { role, name, .. } = new;
        let sentence = match new.named_token_unix_ms {
            Some(made) if made > self.state.tokens_spent_until(*role, name) => return Ok(()),
            None if !is_in_use => return Ok(()),
            Some(_) => format!(
                "{role} {name} has joined or was revoked or removed since the token was made"
            ),
            None => format!("the name {name} is in use for the role {role}"),
        };
        Err(Refusal::new(
            RefusalCode::NameTaken,
            sentence,
            format!(
                "to replace its key, join with a new token from `ubsctl token {role} --for {name}`"
            ),
        ))
    }

    /// Accepts the first request for the certificate of a registered daemon. The request is not authenticated, so this
    /// is possible only while plaintext is accepted.
    pub(super) fn claim(&mut self, uuid: Uuid, public_key: Vec<u8>) -> Result<(), Refusal> {
        check_public_key(&public_key)?;
        let registered = self.state.daemons().find(|(_, other, _)| *other == uuid);
        // A certificate with the nil UUID could not be revoked.
        let Some((role, _, name)) = registered.filter(|_| !uuid.is_nil()) else {
            return Err(Refusal::new(
                RefusalCode::NotFound,
                format!("no server or host has the UUID {uuid}"),
                "use `ubsctl token` and `ubsctl join`",
            ));
        };
        let security = self.state.security();
        let known = security.identities.get(&uuid);
        let is_open = security.mode == SecurityMode::Optional;
        let is_repeated = known
            .is_some_and(|k| k.public_key == public_key && !security.is_revoked(uuid, k.serial));
        if is_open && is_repeated {
            return Ok(());
        }
        if !is_open || known.is_some() || security.revoked.contains_key(&uuid) {
            return Err(Refusal::new(
                RefusalCode::Forbidden,
                format!("{role} {name} was already issued a certificate, or was revoked"),
                format!("run `ubsctl token {role} --for {name}`, and `ubsctl join` on {name}"),
            ));
        }
        let count = security.identities.len();
        check_limit("identity", count, limits::IDENTITIES_MAX)?;
        let (name, serial) = (name.to_owned(), self.at_unix_ms.max(1));
        let text = format!("{role} {name} was issued its first certificate");
        self.record_identity(uuid, role, name, serial, public_key);
        self.security_event("IdentityJoined", text);
        Ok(())
    }

    /// Updates the record of an identity from its certificate, or creates the record.
    pub(super) fn observe(&mut self, seen: Certificate) {
        let Certificate {
            uuid,
            role,
            serial,
            key,
        } = seen;
        let security = self.state.security();
        if !security.is_outdated_by(&seen) {
            return;
        }
        let recorded = security.identities.get(&uuid).map(|known| known.serial);
        if recorded != Some(serial) {
            let name = self.state.identity_name(uuid);
            let is_free = |name: &&str| {
                let holder = security.identity_named(role, name);
                holder.is_none_or(|(holder, _)| holder == uuid)
            };
            let name = name.filter(is_free);
            let name = name.map_or_else(|| uuid.to_string(), str::to_owned);
            let mut text = format!("{role} {name} connected with a certificate that had no record");
            // The join that issued the newer certificate had also revoked the older ones.
            if recorded.is_some() && self.revoke_up_to(uuid, serial - 1).is_ok() {
                text.push_str(", and its earlier certificates are revoked");
            }
            self.record_identity(uuid, role, name, serial, Vec::new());
            self.security_event("IdentityRecorded", text);
        }
        let identity = self.security_mut().identities.get_mut(&uuid);
        identity.expect("it has a record").key = key;
    }

    pub(super) fn revoke(&mut self, uuid: Uuid) -> Result<(), Refusal> {
        if uuid.is_nil() {
            return Err(Refusal::invalid(
                "the holders of the cluster key cannot be revoked",
                "rotate the key with `ubsctl security rekey`",
            ));
        }
        let name = self.state.identity_name(uuid);
        let name = name.map_or_else(|| uuid.to_string(), |name| format!("{name} ({uuid})"));
        // If the clock is behind the last serial number, tokens for the name carry the next number as their time.
        let next = self.state.security().last_serial(uuid).saturating_add(1);
        self.revoke_up_to(uuid, self.at_unix_ms.max(next))?;
        let text = format!("the certificates of {name} were revoked");
        self.security_event("IdentityRevoked", text);
        Ok(())
    }

    /// Records a revoked token. Only a full list drops the expired ones, because a clock may be wrong.
    pub(super) fn revoke_token(&mut self, id: Uuid, expires_unix_ms: u64) -> Result<(), Refusal> {
        let now = self.at_unix_ms;
        let revoked = &mut self.security_mut().revoked_tokens;
        if revoked
            .get(&id)
            .is_some_and(|known| *known >= expires_unix_ms)
        {
            return Ok(());
        }
        if revoked.len() >= limits::REVOCATIONS_MAX {
            revoked.retain(|_, expires| *expires > now);
        }
        if revoked.len() >= limits::REVOCATIONS_MAX {
            return Err(Refusal::new(
                RefusalCode::Limit,
                format!("the cluster has {} revoked tokens", revoked.len()),
                "rotate the cluster key with `ubsctl security rekey`, which invalidates all tokens",
            ));
        }
        revoked.insert(id, expires_unix_ms);
        self.security_event("TokenRevoked", format!("join token {id} was revoked"));
        Ok(())
    }

    /// Revokes the certificates of a server or host that is being removed, and frees its name.
    pub(super) fn remove_identity(&mut self, role: Role, uuid: Uuid) -> Result<(), Refusal> {
        if self.state.security().mode != SecurityMode::Off && !uuid.is_nil() {
            self.revoke(uuid)?;
            if let Some(name) = self.state.identity_name(uuid).map(str::to_owned) {
                self.spend_tokens(role, name, self.state.security().last_serial(uuid));
            }
            self.security_mut().identities.remove(&uuid);
        }
        Ok(())
    }

    /// Cancels the tokens for a name that were made up to this time. A full list loses its oldest entry.
    fn spend_tokens(&mut self, role: Role, name: String, until_unix_ms: u64) {
        let spent = &mut self.security_mut().spent_tokens;
        let until = spent.entry((role, name)).or_default();
        *until = until_unix_ms.max(*until);
        if spent.len() > limits::REVOCATIONS_MAX {
            let oldest = spent.iter().min_by_key(|(_, until)| **until);
            let oldest = oldest.map(|(key, _)| key.clone());
            spent.remove(&oldest.expect("the list is full"));
        }
    }

    /// Refuses the name of a registering daemon if another identity has joined under it.
    pub(super) fn check_identity_name(
        &self,
        role: Role,
        uuid: Uuid,
        name: &str,
    ) -> Result<(), Refusal> {
        let security = self.state.security();
        match security.identity_named(role, name) {
            Some((other, identity))
                if other != uuid && !security.is_revoked(other, identity.serial) =>
            {
                Err(Refusal::new(
                    RefusalCode::NameTaken,
                    format!("another machine has joined as {role} {name}"),
                    format!("choose another name, or run `ubsctl security revoke {name}`"),
                ))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Gives an identity the name under which its daemon has registered. A revoked identity loses that name.
    pub(super) fn rename_identity(&mut self, role: Role, uuid: Uuid, name: &str) {
        let identities = &mut self.security_mut().identities;
        identities.retain(|other, i| *other == uuid || i.role != role || i.name != name);
        if let Some(identity) = identities.get_mut(&uuid).filter(|i| i.role == role) {
            name.clone_into(&mut identity.name);
        }
    }

    fn signing_key(&self) -> KeyId {
        let key = self.state.security().newest_key();
        key.expect("security is not off")
    }

    pub(super) fn revoke_up_to(&mut self, uuid: Uuid, up_to_serial: u64) -> Result<(), Refusal> {
        let (key, may_be_server) = (self.signing_key(), self.may_be_server(uuid));
        let revoked = &mut self.security_mut().revoked;
        if !revoked.contains_key(&uuid) && revoked.len() >= limits::REVOCATIONS_MAX {
            return Err(Refusal::new(
                RefusalCode::Limit,
                format!("the cluster has {} revocations", revoked.len()),
                "rotate the cluster key with `ubsctl security rekey`, which shortens the list",
            ));
        }
        revoked.insert(
            uuid,
            Revocation {
                up_to_serial,
                key,
                may_be_server,
            },
        );
        if may_be_server {
            self.on_policy_changed();
        } else {
            self.woken.security = true;
            self.wake_servers();
        }
        self.on_identity_changed(uuid);
        Ok(())
    }

    fn record_identity(
        &mut self,
        uuid: Uuid,
        role: Role,
        name: String,
        serial: u64,
        public_key: Vec<u8>,
    ) {
        let identity = Identity {
            name,
            role,
            serial,
            public_key,
            key: self.signing_key(),
        };
        self.security_mut().identities.insert(uuid, identity);
        if self.state.security().revoked.contains_key(&uuid) {
            self.on_identity_changed(uuid);
        }
    }
}
