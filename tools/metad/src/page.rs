//! The status page: static files, and `status.json`, which is what `ubsctl -o json` shows, in one document. Any member
//! has it, as it asks the leader like everybody else.

use control_api::Filter;
use control_api::client::{ClientConfig, MetadClient, MetadError};
use daemon::metrics::Page;
use documents::{API_VERSION, event, host, member, resilver, server, store, volume};
use serde_json::{Value, json};

/// The newest events that are shown.
const EVENTS_MAX: usize = 100;
/// Longest wait for an answer; whoever looks is told then.
const DEADLINE_MS: u64 = 3_000;

const JSON: &str = "application/json";

/// Somebody who asks these members.
pub(crate) fn client(members: Vec<String>) -> MetadClient {
    let mut config = ClientConfig::new(members, concat!("status page ", env!("CARGO_PKG_VERSION")));
    config.deadline_ms = DEADLINE_MS;
    config.answer_timeout_ms = DEADLINE_MS;
    config.connect_timeout_ms = DEADLINE_MS / 3;
    MetadClient::new(config)
}

/// What is at this path, if anything.
pub(crate) async fn at(path: &str, client: &MetadClient) -> Option<Page> {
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
        "/status.json" => {
            let status = status(client).await;
            let ok = status.is_ok();
            let document = status.unwrap_or_else(
                |e| json!({ "apiVersion": API_VERSION, "kind": "Error", "message": e.to_string() }),
            );
            Page {
                kind: JSON,
                ok,
                body: document.to_string().into(),
            }
        }
        _ => return None,
    })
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
    let members = members
        .iter()
        .map(|(at, status)| member::to_json(at, status));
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
        "members": members.collect::<Vec<_>>(),
        "servers": servers?.list.iter().map(server::to_json).collect::<Vec<_>>(),
        "stores": stores?.list.iter().map(store::to_json).collect::<Vec<_>>(),
        "hosts": hosts?.list.iter().map(host::to_json).collect::<Vec<_>>(),
        "volumes": volumes?.list.iter().map(volume::to_json).collect::<Vec<_>>(),
        "resilvers": resilvers.map(resilver::to_json).collect::<Vec<_>>(),
        "events": events.map(event::to_json).collect::<Vec<_>>(),
    }))
}
