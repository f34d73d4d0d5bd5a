//! `ubsctl security`: shows the security mode, the identities, and the next step of a migration or a key rotation.

use crate::context::Context;
use crate::output::{Format, document, print_line, table, time};
use control_api::client::MetadError;
use control_api::{IdentityView, PlaintextDataPeer, SecurityView};
use control_state::{RefusalCode, SecurityMode, WireMode};
use documents::status::{mode_name, wire_name};
use operations::Failure;
use serde_json::{Value, json};
use shardmap::level::Level;

/// The first level that has security.
pub(super) const SECURITY_SINCE: Level = Level(13);

/// Describes the settings in one line.
pub(crate) const fn summary(mode: SecurityMode, wire: WireMode) -> &'static str {
    match (mode, wire) {
        (SecurityMode::Off, _) => "off",
        (SecurityMode::Optional, _) => "optional: plaintext is still accepted",
        (SecurityMode::Required, WireMode::Clear) => "required, wire clear",
        (SecurityMode::Required, WireMode::Encrypted) => "required, wire encrypted",
    }
}

/// Returns the state of security. It is off below level 13, where the leader may not know the question.
pub(crate) async fn fetch(context: &Context) -> Result<SecurityView, MetadError> {
    if context.client.cluster().await?.level < SECURITY_SINCE {
        return Ok(SecurityView::default());
    }
    context.client.security().await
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
        (SecurityMode::Optional, None) if view.data_path_peers.iter().any(|p| !p.standard) => {
            "wait for the daemons to replace their plaintext connections to the storage servers, and for programs \
             without an identity to finish"
        }
        (SecurityMode::Optional, None) if !view.data_path_peers.is_empty() => {
            "connect each standard host again with the options from `ubsctl host secret NAME`, after which it is still \
             listed, and then run `ubsctl security require --force`"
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
        (SecurityMode::Required, None) if !view.standard_hosts.is_empty() => {
            "give each standard host its new secrets from `ubsctl host secret NAME`, and run `ubsctl security rekey \
             --finish`; add --force when it names only standard hosts"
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

fn line(label: &str, text: &str) {
    print_line(&format!("{label:10} {text}"));
}

fn describe_data_peer(peer: &PlaintextDataPeer) -> String {
    let kind = if peer.standard { "standard host " } else { "" };
    let name = if peer.name.is_empty() {
        &peer.host_nqn
    } else {
        &peer.name
    };
    let from = if peer.address.is_empty() {
        ""
    } else {
        " from "
    };
    format!(
        "{kind}{}{from}{}, connected to server {}",
        name.escape_debug(),
        peer.address.escape_debug(),
        peer.server
    )
}

fn print_settings(view: &SecurityView) {
    let meaning = match view.mode {
        SecurityMode::Off => {
            "any machine that reaches the daemons can administer the cluster and use its volumes"
        }
        SecurityMode::Optional => {
            "TLS is accepted, but any machine can still use the volumes in plaintext, and administer the cluster if \
             metad has allow_plaintext_network"
        }
        SecurityMode::Required => "metad and the storage servers accept only authenticated peers",
    };
    line("mode", &format!("{}: {meaning}", mode_name(view.mode)));
    let meaning = match view.wire {
        WireMode::Clear => "volume data is not encrypted",
        WireMode::Encrypted => "volume data is encrypted between machines that have certificates",
    };
    line("wire", &format!("{}: {meaning}", wire_name(view.wire)));
    if view.mode != SecurityMode::Off && !view.standard_hosts.is_empty() {
        let hosts = view.standard_hosts.join(", ");
        line(
            "note",
            &format!(
                "standard hosts authenticate with secrets, and their data is not encrypted: {hosts}"
            ),
        );
    }
}

fn print(view: &SecurityView) {
    print_settings(view);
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
    for peer in &view.data_path_peers {
        line("plaintext", &describe_data_peer(peer));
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
    let data_peers = view.data_path_peers.iter().map(|p| {
        json!({
            "server": p.server, "hostNqn": p.host_nqn, "standardHost": p.standard,
            "name": Some(&p.name).filter(|name| !name.is_empty()),
            "address": Some(&p.address).filter(|address| !address.is_empty()),
        })
    });
    let members = view.members_without_key.iter();
    let members = members.map(|m| json!({ "id": m.id, "address": m.address }));
    json!({
        "mode": mode_name(view.mode),
        "wire": wire_name(view.wire),
        "dataPathAuthenticated": view.mode == SecurityMode::Required,
        "plaintextDataPeers": Value::from_iter(data_peers),
        "standardHosts": view.standard_hosts,
        "keys": Value::from_iter(view.keys.iter().map(ToString::to_string)),
        "identities": Value::from_iter(identities),
        "withoutCertificate": Value::from_iter(daemons),
        "plaintextPeers": Value::from_iter(peers),
        "membersWithoutKey": Value::from_iter(members),
        "revocations": view.revocations,
        "next": next_step(view),
    })
}
