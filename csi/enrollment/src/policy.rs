//! Decides where a member's key comes from, and which pod gets which identity. It performs no IO.

use crate::signing_request::SigningRequest;
use control_api::{IdentityView, Liveness};
use control_state::{KeyId, Role, check_name};
use std::collections::BTreeMap;
use trust::{CertificateRequest, Identity};

/// What a starting member knows if it lacks either data or a key.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct KeyState {
    pub(crate) secret_has_key: bool,
    pub(crate) secret_is_writable: bool,
    pub(crate) member_has_data: bool,
    pub(crate) is_any_member_running: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeySource {
    Secret,
    New,
    /// The member waits until the operator, or the leader's issuer, has filled the Secret.
    Operator,
}

/// A key is created only if there is no sign of an existing cluster.
pub(crate) const fn key_source(state: KeyState) -> KeySource {
    if state.secret_has_key {
        KeySource::Secret
    } else if state.secret_is_writable && !state.member_has_data && !state.is_any_member_running {
        KeySource::New
    } else {
        KeySource::Operator
    }
}

/// The identity that a request may have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Applicant {
    pub(crate) role: Role,
    pub(crate) name: String,
    pub(crate) public_key: CertificateRequest,
}

/// The role follows from the service account, and the name from the node. The requester chooses only the key.
fn applicant(request: &SigningRequest, namespace: &str) -> Result<Applicant, String> {
    let user = request.user();
    let role = match user.strip_prefix(&format!("system:serviceaccount:{namespace}:")) {
        Some("storaged") => Role::Storage,
        Some("clientd") => Role::Client,
        Some(_) | None => {
            return Err(format!(
                "{user} is not the service account storaged or clientd of {namespace}"
            ));
        }
    };
    let name = match request.node() {
        (name, _) if check_name("node", name).is_ok() => name.to_owned(),
        ("", _) | (_, "") => return Err("the token does not belong to a pod on a node".into()),
        // The node's name is too long for metad. The daemon renames the identity when it registers.
        (_, uid) => format!("node-{uid}"),
    };
    let public_key = request
        .public_key()
        .ok_or("the public key is not an Ed25519 key")?;
    Ok(Applicant {
        role,
        name,
        public_key,
    })
}

/// Returns the unanswered requests, each with its applicant or the reason to refuse it. Only the newest request of a
/// daemon counts, because the answer to an older one would revoke the certificate that the daemon uses.
pub(crate) fn open_requests(
    mut all: Vec<SigningRequest>,
    namespace: &str,
) -> Vec<(SigningRequest, Result<Applicant, String>)> {
    all.sort_by(|a, b| b.created().cmp(a.created()));
    let (mut newest, mut open) = (BTreeMap::new(), Vec::new());
    for request in all {
        let verdict = applicant(&request, namespace).and_then(|applicant| {
            let daemon = (request.user().to_owned(), applicant.name.clone());
            match newest
                .entry(daemon)
                .or_insert_with(|| request.name().to_owned())
            {
                name if name == request.name() => Ok(applicant),
                name => Err(format!("the request {name} has replaced it")),
            }
        });
        if request.certificates().is_none() && request.refusal().is_none() {
            open.push((request, verdict));
        }
    }
    open
}

/// What metad knows about the name of an applicant.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NameState {
    /// `None` if no daemon has registered under the name.
    pub(crate) liveness: Option<Liveness>,
    pub(crate) is_revoked: bool,
    /// Whether the name belongs to a standard NVMe host.
    pub(crate) is_standard_host: bool,
}

/// Returns why an applicant must wait. `may_replace` allows it to take over a registered name without an approval.
pub(crate) fn obstacle(
    state: NameState,
    may_replace: bool,
    is_approved: bool,
) -> Option<&'static str> {
    if state.is_standard_host {
        Some("a standard NVMe host has this name; rename or remove that host")
    } else if state.is_revoked && !is_approved {
        Some(
            "the identity was revoked; to admit the node again, run `kubectl certificate approve` for this request",
        )
    } else if state
        .liveness
        .is_some_and(|liveness| liveness != Liveness::Offline)
    {
        Some("the earlier daemon of this name is not offline yet")
    } else if state.liveness.is_some() && !may_replace && !is_approved {
        Some(
            "an earlier daemon has this name; to replace it, run `kubectl certificate approve` for this request",
        )
    } else {
        None
    }
}

/// What to do with an identity that the pods of a Deployment share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Maintenance {
    Keep,
    /// Sign its public key with the cluster's current keys.
    Renew,
    Replace,
}

pub(crate) fn maintenance(
    stored: &Identity,
    keys: &[KeyId],
    records: &[IdentityView],
) -> Maintenance {
    let signed: Vec<_> = stored.key_ids().into_iter().map(|id| KeyId(id.0)).collect();
    // An identity can lack a record after a restore of metad, and is valid nevertheless.
    let record = records
        .iter()
        .find(|record| record.uuid == stored.name().uuid);
    let is_revoked = record.is_some_and(|record| record.revoked || record.serial > stored.serial());
    if is_revoked || !signed.iter().any(|id| keys.contains(id)) {
        Maintenance::Replace
    } else if signed == keys {
        Maintenance::Keep
    } else {
        Maintenance::Renew
    }
}

#[cfg(test)]
mod test;
