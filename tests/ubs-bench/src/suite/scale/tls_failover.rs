//! Kills the leader of a cluster that requires TLS. Every daemon then performs a handshake with the new leader, which
//! must neither cause another election nor delay commits.

use super::metads::{self, MetadCluster, MockDaemons};
use super::state::{self, Size};
use super::upper_bound::at_most;
use crate::suite::progress;
use crate::suite::report::{Budget, Row};
use anyhow::{Context, Result, ensure};
use control_api::client::{Credentials, MetadClient};
use control_api::{Filter, Liveness};
use control_state::{Command, Subject};
use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};
use trust::{ClusterKey, KeyRing, Name, tls};

/// The timeout for all daemons to report to a leader.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const COMMIT_INTERVAL: Duration = Duration::from_millis(20);

/// Measures a cluster in which a fifth of the daemons are servers, and each host has attached a volume.
pub(super) async fn measure(dir: &Path, daemons: u32) -> Result<Budget> {
    progress(&format!("leader failover with {daemons} daemons over TLS"));
    let (servers, ring) = (daemons / 5, KeyRing::new(ClusterKey::generate()));
    let size = Size {
        name: "TLS",
        // Server 1 has no mock daemon.
        servers: servers + 1,
        stores: 2 * servers,
        hosts: daemons - servers,
        volumes: daemons - servers,
    };
    let state = state::require_security(state::make(size)?, &ring)?;
    let mut metads = MetadCluster::start_with_key(dir, &state, Some(&ring)).await?;
    let client = metads::client(&metads.addresses);
    client.set_credentials(Credentials::new(tls::client_config(
        &ring.identity(Name::ROOT),
    )));
    metads.leader(&client).await?;
    let _mock_daemons = MockDaemons::start(&metads, size)?;
    until_online(&client, daemons).await?;

    let (leader, term) = (metads.leader(&client).await?, highest_term(&client).await?);
    let (killed, is_done) = (Instant::now(), Cell::new(false));
    metads.kill(leader)?;
    let reconnect = async {
        let online = until_online(&client, daemons).await;
        is_done.set(true);
        online.map(|()| killed.elapsed())
    };
    let (reconnected, longest) = tokio::join!(reconnect, longest_commit(&client, &is_done));
    let elections = highest_term(&client).await? - term;
    let rows = vec![
        at_most("elections", elections as f64, 1.0),
        at_most("s for the slowest commit", longest?.as_secs_f64(), 5.0),
        Row {
            aim: None,
            ..at_most("s until all have reported", reconnected?.as_secs_f64(), 0.0)
        },
    ];
    let named = rows.into_iter().map(|row| Row {
        name: format!("{}, {daemons} daemons", row.name),
        ..row
    });
    Ok(Budget {
        rows: named.collect(),
        absent: None,
        ..Budget::absent("D11", "leader killed, with TLS", "the design", "")
    })
}

async fn highest_term(client: &MetadClient) -> Result<u64> {
    let statuses = client.member_statuses().await.into_iter();
    let terms = statuses.filter_map(|(_, status)| Some(status.ok()?.term));
    terms.max().context("no member answers")
}

/// Waits until this many daemons have reported to the current leader.
async fn until_online(client: &MetadClient, daemons: u32) -> Result<()> {
    let began = Instant::now();
    loop {
        let servers = client.servers(Filter::default()).await?.list.into_iter();
        let hosts = client.hosts(Filter::default()).await?.list.into_iter();
        let all = servers.map(|s| s.liveness).chain(hosts.map(|h| h.liveness));
        let online = all.filter(|liveness| *liveness == Liveness::Online).count();
        if online >= daemons as usize {
            return Ok(());
        }
        ensure!(
            began.elapsed() < RECONNECT_TIMEOUT,
            "only {online} of {daemons} daemons have reported after {RECONNECT_TIMEOUT:?}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Commits one command after another until `is_done`, and returns the longest duration. The first includes the
/// election.
async fn longest_commit(client: &MetadClient, is_done: &Cell<bool>) -> Result<Duration> {
    let mut longest = Duration::ZERO;
    loop {
        let (began, subject, text) = (Instant::now(), Subject::Cluster, "failover".into());
        client.command(Command::Note { subject, text }).await?;
        longest = longest.max(began.elapsed());
        if is_done.get() {
            return Ok(longest);
        }
        tokio::time::sleep(COMMIT_INTERVAL).await;
    }
}
