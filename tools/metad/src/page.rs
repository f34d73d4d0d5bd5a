//! Serves the web dashboard and `status.json`, a single document that combines the lists of `ubsctl -o json`. Every
//! metad member serves them, and queries the leader like any other client.

pub(crate) mod dashboard;

use control_api::Filter;
use control_api::client::{ClientConfig, MetadClient, MetadError};
use daemon::metrics::Page;
use documents::{API_VERSION, event, host, resilver, server, store, volume};
use serde_json::{Value, json};
use std::net::SocketAddr;
use uuid::Uuid;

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

/// Returns the page at `path`, or `None` if there is none. Only `/overview.json` awaits `overview`.
pub(crate) async fn at(
    path: &str,
    client: &MetadClient,
    overview: impl Future<Output = Result<Value, Value>>,
) -> Option<Page> {
    let fixed = |kind, text: &'static str| Page {
        kind,
        ok: true,
        body: text.into(),
    };
    Some(match path {
        "/" => fixed("text/html; charset=utf-8", include_str!("page/index.html")),
        "/page.css" => fixed("text/css; charset=utf-8", include_str!("page/page.css")),
        "/page.js" => fixed(
            "text/javascript; charset=utf-8",
            include_str!("page/page.js"),
        ),
        "/status.json" => document(status(client).await.map_err(error_json)),
        "/overview.json" => document(overview.await),
        "/volumes.json" => document(dashboard::volumes(client).await.map_err(error_json)),
        _ => {
            let id = path.strip_prefix("/volume/")?.strip_suffix(".json")?;
            let found = dashboard::one_volume(client, Uuid::try_parse(id).ok()?).await;
            document(found.map_err(error_json))
        }
    })
}

pub(crate) fn error_json(error: impl ToString) -> Value {
    json!({ "apiVersion": API_VERSION, "kind": "Error", "message": error.to_string() })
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
        "servers": servers?.list.iter().map(server::to_json).collect::<Vec<_>>(),
        "stores": stores?.list.iter().map(store::to_json).collect::<Vec<_>>(),
        "hosts": hosts?.list.iter().map(host::to_json).collect::<Vec<_>>(),
        "volumes": volumes?.list.iter().map(volume::to_json).collect::<Vec<_>>(),
        "resilvers": resilvers.map(resilver::to_json).collect::<Vec<_>>(),
        "events": events.map(event::to_json).collect::<Vec<_>>(),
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
