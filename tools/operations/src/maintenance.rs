//! Decides whether metad can spare servers that are to enter maintenance mode. The leader checks the volumes itself.

use crate::lookup::named;
use crate::{Failure, Session};
use control_api::ServerView;
use control_api::resolver::resolve;
use control_health::guards::quorum;
use control_state::Command;
use shardmap::units::ServerId;
use std::net::SocketAddr;
use std::time::Duration;

/// A member whose name does not resolve in this time is identified only by its boot ID.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The duration of the mode in a dry run, which must outlast the request.
const TRIAL_S: u64 = 3600;

/// Checks that the servers may stop for `for_s` seconds, and returns the time for [`set_mode`]. `None` ends the mode.
pub async fn end_time(
    session: &Session,
    stopping: &[ServerView],
    for_s: Option<u64>,
    assume_separate_metad: bool,
) -> Result<u64, Failure> {
    let Some(for_s) = for_s else { return Ok(0) };
    let servers = session.client.servers(named("")).await?.list;
    let paused = servers.iter().filter(|s| s.maintenance_until_unix_ms > 0);
    let ids: Vec<ServerId> = stopping.iter().chain(paused).map(|s| s.id).collect();
    if let Some(reason) = quorum_objection(session, &servers, &ids, assume_separate_metad).await {
        return Err(Failure::Unsafe(format!("{reason}; nothing was changed")));
    }
    if for_s > 0 {
        return leader_time_after(session, for_s).await;
    }
    // The mode ends at once, but the result must still say whether the servers may stop.
    let until = leader_time_after(session, TRIAL_S).await?;
    let trial = stopping.iter().map(|server| set_mode(server, until));
    session.dry_run(trial.collect()).await?;
    Ok(0)
}

/// The leader's clock ends the mode, and this machine's clock may differ from it.
async fn leader_time_after(session: &Session, seconds: u64) -> Result<u64, Failure> {
    let now_unix_ms = session.client.schedules().await?.now_unix_ms;
    Ok(now_unix_ms.saturating_add(seconds * 1_000))
}

/// The leader fills in `silent` and `unreadable`.
pub fn set_mode(server: &ServerView, until_unix_ms: u64) -> Command {
    Command::SetMaintenanceMode {
        server: server.id,
        until_unix_ms,
        silent: [].into(),
        unreadable: [].into(),
    }
}

/// Returns why metad could lose its quorum if these servers were stopped.
pub async fn quorum_objection(
    session: &Session,
    servers: &[ServerView],
    stopped: &[ServerId],
    assume_separate_metad: bool,
) -> Option<String> {
    let mut members = Vec::new();
    let replies = session.client.member_statuses().await;
    for status in replies.into_iter().flat_map(|(_, status)| status) {
        let sockets = match status.members.iter().find(|m| m.id == status.info.id) {
            Some(own) => resolve(&own.address, LOOKUP_TIMEOUT).await,
            None => Vec::new(),
        };
        let addresses = sockets.iter().map(SocketAddr::ip).collect();
        members.push(quorum::Member { status, addresses });
    }
    let servers: Vec<_> = servers
        .iter()
        .map(|s| quorum::Server::of(s, stopped))
        .collect();
    quorum::objection(&members, &servers, assume_separate_metad)
}
