//! Serves the web dashboard and `status.json`, a single document that combines the lists of `ubsctl -o json`. Every
//! metad member serves them, and queries the leader like any other client.

use control_api::Filter;
use control_api::client::{ClientConfig, MetadClient, MetadError};
use daemon::metrics::Page;
use dashboard::survey::Survey;
use dashboard::{Mode, OnDemand};
use documents::{API_VERSION, event, host, resilver, server, store, volume};
use serde_json::{Value, json};
use std::net::SocketAddr;

/// The number of recent events in `status.json`.
const EVENTS_MAX: usize = 100;
/// After this time without an answer from the leader, the request fails with status 503.
const DEADLINE_MS: u64 = 3_000;

const JSON: &str = "application/json";

/// Creates the metad client that the pages use.
pub(crate) fn client(members: Vec<String>) -> MetadClient {
    let mut config = ClientConfig::new(members, concat!("status page ", env!("CARGO_PKG_VERSION")));
    config.deadline_ms = DEADLINE_MS;
    config.answer_timeout_ms = DEADLINE_MS;
    config.connect_timeout_ms = DEADLINE_MS / 3;
    MetadClient::new(config)
}

/// Returns the page with which a private dashboard refuses a client on another machine.
pub(crate) fn refusal(is_private: bool, peer: SocketAddr) -> Option<Page> {
    const TEXT: &str = "this cluster requires TLS, so the dashboard is served only on loopback; use an SSH tunnel, or \
        set public_dashboard = true in metad.toml\n";
    (is_private && !peer.ip().to_canonical().is_loopback()).then(|| Page {
        kind: "text/plain; charset=utf-8",
        ok: false,
        body: TEXT.into(),
    })
}

/// Returns the page at `path`, or `None` if there is none.
pub(crate) async fn at(
    path: &str,
    client: &MetadClient,
    surveys: &OnDemand<Survey>,
) -> Option<Page> {
    if let Some(file) = dashboard::file(path, Mode::ReadOnly) {
        return Some(Page {
            kind: file.media_type,
            ok: true,
            body: file.text.into(),
        });
    }
    if path == "/status.json" {
        return Some(document(
            status(client).await.map_err(dashboard::error_json),
        ));
    }
    dashboard::document(path, client, surveys)
        .await
        .map(document)
}

fn document(result: Result<Value, Value>) -> Page {
    let (Ok(body) | Err(body)) = &result;
    Page {
        kind: JSON,
        ok: result.is_ok(),
        body: body.to_string().into(),
    }
}

async fn status(client: &MetadClient) -> Result<Value, MetadError> {
    let all = Filter::default;
    let (cluster, servers, stores, hosts, volumes, resilvers, events, members) = tokio::join!(
        client.cluster(),
        client.servers(all()),
        client.stores(all()),
        client.hosts(all()),
        client.volumes(all()),
        client.resilvers(all()),
        client.events(0, false),
        client.member_statuses(),
    );
    let (cluster, resilvers) = (cluster?, resilvers?);
    let resilvers = resilvers
        .running
        .iter()
        .chain(resilvers.history.iter().rev());
    let events = events?;
    let events = events.iter().rev().take(EVENTS_MAX);
    Ok(json!({
        "apiVersion": API_VERSION,
        "kind": "ClusterStatus",
        "cluster": { "name": cluster.name, "uuid": cluster.uuid },
        "members": dashboard::members_json(&members),
        "servers": servers?.list.iter().map(server::Server::from).collect::<Vec<_>>(),
        "stores": stores?.list.iter().map(store::Store::from).collect::<Vec<_>>(),
        "hosts": hosts?.list.iter().map(host::Host::from).collect::<Vec<_>>(),
        "volumes": volumes?.list.iter().map(volume::Volume::from).collect::<Vec<_>>(),
        "resilvers": resilvers.map(resilver::Resilver::from).collect::<Vec<_>>(),
        "events": events.map(event::Event::from).collect::<Vec<_>>(),
    }))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_private_dashboard_is_served_only_on_loopback() {
        let is_served =
            |is_private, peer: &str| refusal(is_private, peer.parse().unwrap()).is_none();
        for local in ["127.0.0.1:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
            assert!(is_served(true, local), "{local}");
        }
        assert!(is_served(false, "192.0.2.1:1") && !is_served(true, "192.0.2.1:1"));
    }
}
