//! `ubsctl security`: shows the security mode, the identities, and the next step of a migration or a key rotation.

use crate::context::Context;
use crate::failure::Failure;
use crate::output::{Format, document, print_line, table, time};
use control_api::client::MetadError;
use control_api::{IdentityView, SecurityView};
use control_state::{RefusalCode, SecurityMode};
use serde_json::{Value, json};
use shardmap::level::Level;

/// The first level that has security.
pub(super) const SECURITY_SINCE: Level = Level(13);

pub(crate) const DATA_PATH_NOTICE: &str = "the data path (NVMe/TCP and NBD) is neither authenticated nor encrypted \
    yet, so keep the cluster on a dedicated network";

const fn mode_name(mode: SecurityMode) -> &'static str {
    match mode {
        SecurityMode::Off => "off",
        SecurityMode::Optional => "optional",
        SecurityMode::Required => "required",
    }
}

/// Returns the state of security. It is off below level 13, where the leader may not know the question.
pub(super) async fn fetch(context: &Context) -> Result<SecurityView, Failure> {
    if context.client.cluster().await?.level < SECURITY_SINCE {
        return Ok(SecurityView::default());
    }
    Ok(context.client.security().await?)
}

pub(super) fn state(view: &SecurityView, identity: &IdentityView) -> &'static str {
    if identity.revoked {
        "revoked"
    } else if Some(&identity.key) == view.keys.last() {
        "valid"
    } else if view.keys.contains(&identity.key) {
        "old-key"
    } else {
        "locked-out"
    }
}

/// Converts the error of a request that needs TLS. If the leader lacks the key, it is reached in plaintext, and reports
/// only that the request needs a certificate.
pub(crate) async fn explain_refusal(context: &Context, error: MetadError) -> Failure {
    let has_key = context
        .identity
        .as_ref()
        .is_some_and(|own| own.key_ring().is_some());
    if has_key
        && error.refusal() == Some(RefusalCode::Forbidden)
        && let Ok(view) = fetch(context).await
        && let Some(step) = next_step(&view).filter(|_| !view.members_without_key.is_empty())
    {
        return Failure::Unsafe(format!(
            "not all members of metad have the cluster key; {step}"
        ));
    }
    error.into()
}

/// Returns the servers and hosts that metad refuses because they have no valid certificate, except revoked ones.
pub(crate) fn locked_out(view: &SecurityView) -> Vec<String> {
    if view.mode != SecurityMode::Required {
        return Vec::new();
    }
    let outdated = view
        .identities
        .iter()
        .filter(|i| state(view, i) == "locked-out");
    let outdated = outdated.map(|i| format!("{} {}", i.role, i.name));
    let missing = view.without_certificate.iter();
    outdated
        .chain(missing.map(|d| format!("{} {}", d.role, d.name)))
        .collect()
}

/// Returns what the operator has to do to complete a migration or a key rotation.
pub(crate) fn next_step(view: &SecurityView) -> Option<String> {
    let has_old_key = |i: &IdentityView| state(view, i) == "old-key";
    let has_plaintext = view.plaintext_peers.iter().any(|p| p.connections > 0);
    let step = match (view.mode, view.members_without_key.first()) {
        (SecurityMode::Off, _) => "run `ubsctl security begin` as root on a member of metad",
        (_, Some(member)) => {
            let id = member.id;
            return Some(format!(
                "start member {id} if it is offline; if it lacks the key, run `ubsctl token metad --for {id}` on a \
                 member that has it, and `ubsctl join` on member {id}"
            ));
        }
        (SecurityMode::Optional, None) if !view.without_certificate.is_empty() => {
            "wait for the daemons to fetch their certificates; start or remove those that are offline"
        }
        (SecurityMode::Optional, None) if has_plaintext => {
            "give the programs that use plaintext an identity, with `ubsctl token` and `ubsctl join`"
        }
        (SecurityMode::Optional, None) => "run `ubsctl security require`",
        (SecurityMode::Required, None) if !locked_out(view).is_empty() => {
            "join the daemons in the states locked-out and no-certificate again, with `ubsctl token ROLE --for NAME` \
             and `ubsctl join --again`, or remove them"
        }
        (SecurityMode::Required, None) if view.keys.len() < 2 => return None,
        (SecurityMode::Required, None) if view.identities.iter().any(has_old_key) => {
            "renew the identities in the state old-key with `ubsctl security renew`, start their daemons, or revoke \
             them"
        }
        (SecurityMode::Required, None) => "run `ubsctl security rekey --finish`",
    };
    Some(step.to_owned())
}

pub(super) async fn run(context: &Context) -> Result<(), Failure> {
    let view = fetch(context).await?;
    match context.format {
        Format::Json => document("Security", to_json(&view)),
        Format::Name => print_line(mode_name(view.mode)),
        Format::Table => print(&view),
    }
    Ok(())
}

fn print(view: &SecurityView) {
    let line = |label: &str, text: &str| print_line(&format!("{label:10} {text}"));
    let meaning = match view.mode {
        SecurityMode::Off => "any machine that reaches metad can administer the cluster",
        SecurityMode::Optional => {
            "metad accepts TLS, but any machine can still administer the cluster in plaintext"
        }
        SecurityMode::Required => "metad accepts only connections with a certificate",
    };
    line("mode", &format!("{}: {meaning}", mode_name(view.mode)));
    line("note", DATA_PATH_NOTICE);
    match view.keys[..] {
        [key] => line("key", &key.to_string()),
        [old, new] => line("key", &format!("rotating from {old} to {new}")),
        _ => {}
    }
    for member in &view.members_without_key {
        let (id, address) = (member.id, &member.address);
        line(
            "metad",
            &format!("member {id} at {address} lacks the key or is offline"),
        );
    }
    for peer in &view.plaintext_peers {
        let seen = match peer.connections {
            0 => format!("last seen at {}", time(peer.last_unix_ms)),
            _ => "connected".to_owned(),
        };
        line(
            "plaintext",
            &format!("{} from {}, {seen}", peer.program, peer.address),
        );
    }
    if let Some(step) = next_step(view) {
        line("next", &step);
    }
    let row = |name: &str, role: control_state::Role, state: &str, uuid: uuid::Uuid| {
        vec![
            name.to_owned(),
            role.to_string(),
            state.to_owned(),
            uuid.to_string(),
        ]
    };
    let identities = view.identities.iter();
    let identities = identities.map(|i| row(&i.name, i.role, state(view, i), i.uuid));
    let daemons = view.without_certificate.iter();
    let daemons = daemons.map(|d| row(&d.name, d.role, "no-certificate", d.uuid));
    let mut rows: Vec<Vec<String>> = identities.chain(daemons).collect();
    rows.sort();
    if view.mode != SecurityMode::Off && !rows.is_empty() {
        let columns = ["NAME", "ROLE", "STATE", "UUID"];
        print_line(&format!("\n{}", table(&columns, rows.iter())));
    }
}

pub(super) fn to_json(view: &SecurityView) -> Value {
    let identities = view.identities.iter().map(|i| {
        json!({
            "name": i.name, "role": i.role.to_string(), "uuid": i.uuid,
            "state": state(view, i), "key": i.key.to_string(), "serial": i.serial,
        })
    });
    let daemons = view.without_certificate.iter();
    let daemons =
        daemons.map(|d| json!({ "name": d.name, "role": d.role.to_string(), "uuid": d.uuid }));
    let peers = view.plaintext_peers.iter().map(|p| {
        json!({
            "address": p.address, "program": p.program,
            "connections": p.connections, "lastSeen": time(p.last_unix_ms),
        })
    });
    let members = view.members_without_key.iter();
    let members = members.map(|m| json!({ "id": m.id, "address": m.address }));
    json!({
        "mode": mode_name(view.mode),
        "dataPathAuthenticated": false,
        "keys": Value::from_iter(view.keys.iter().map(ToString::to_string)),
        "identities": Value::from_iter(identities),
        "withoutCertificate": Value::from_iter(daemons),
        "plaintextPeers": Value::from_iter(peers),
        "membersWithoutKey": Value::from_iter(members),
        "revocations": view.revocations,
        "next": next_step(view),
    })
}
