//! `ubsctl status`: a one-screen summary of the cluster's health, quorum, servers, capacity and volumes.

use crate::colour;
use crate::context::Context;
use crate::output::{Format, count_of, document, print_line, size};
use crate::resilver::rate_and_eta;
use crate::security;
use control_api::{Liveness, PoolView};
use control_health::assessment::Health;
use control_health::capacity::PoolCapacity;
use control_health::findings;
use control_health::findings::{Finding, health, needing_attention};
use control_health::listings::Listings;
use control_health::members::{MemberReply, Quorum, current_members};
use control_state::{AdminState, Pool};
use documents::status::{Status, Summary, attention, silent_members};
use operations::Failure;
use operations::listings::{check_access, fetch_listings};
use serde_json::json;
use std::time::Duration;

/// How long to wait for a leader if the members know of none. An election takes less than this.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait if no member answers. The client reports refused connections before this.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(6);

pub(crate) async fn run(context: &Context) -> Result<(), Failure> {
    let mut members = context.client.member_statuses().await;
    check_access(&members)?;
    let listings = match Quorum::of(&members) {
        Quorum::HasLeader => fetch_listings(context).await?,
        quorum @ (Quorum::Leaderless | Quorum::Minority { .. }) => {
            let none_answers = matches!(quorum, Quorum::Minority { answering: 0, .. });
            let timeout = if none_answers {
                CONNECT_TIMEOUT
            } else {
                LEADER_TIMEOUT
            };
            match tokio::time::timeout(timeout, context.client.cluster()).await {
                Ok(Ok(_)) => members = context.client.member_statuses().await,
                Ok(Err(error)) if none_answers => return Err(error.into()),
                Ok(Err(_)) | Err(_) => return Err(without_leader(context.format, &members)),
            }
            fetch_listings(context).await?
        }
    };

    let summary = Summary::new(members, listings, context.client.data_path_policy().await?);
    match context.format {
        Format::Json => document("Status", json!(Status::from(&summary))),
        Format::Table => print(&summary),
        Format::Name => print_line(health(&summary.findings)),
    }
    Ok(())
}

/// Prints the status of each member when metad has no quorum, and returns the error to exit with.
fn without_leader(format: Format, members: &[MemberReply]) -> Failure {
    let findings = needing_attention(findings::members(members, &[]));
    match format {
        Format::Json => {
            let body = json!({
                "health": health(&findings),
                "attention": attention(&findings),
                "members": members.len(),
                "silentMembers": silent_members(members),
            });
            document("Status", body);
        }
        Format::Table => {
            print_line(&format!("health    {}", colour::word(health(&findings))));
            for (address, status) in members {
                print_line(&match status {
                    Ok(s) => format!(
                        "metad     {address} answers (member {}, {})",
                        s.info.id, s.role
                    ),
                    Err(_) => format!("metad     {address} does not answer"),
                });
            }
            print_findings(&findings);
        }
        Format::Name => print_line(health(&findings)),
    }
    Failure::Unreachable(
        "metad has no quorum, so the health of servers and volumes is unknown; start a majority of its members".into(),
    )
}

fn print_findings(findings: &[Finding]) {
    for finding in findings {
        let level = colour::word(&format!("{:9}", finding.level.cluster_health()));
        print_line(&format!("{level} {}", finding.found));
    }
}

/// Formats the lists of cordoned and draining servers.
fn cordoned_and_draining(summary: &Summary) -> String {
    let kinds = [
        ("cordoned", AdminState::Cordoned),
        ("draining", AdminState::Draining),
    ];
    let listed = kinds.map(|(word, standing)| match summary.servers(standing) {
        none if none.is_empty() => String::new(),
        some => format!(", {word}: {}", some.join(", ")),
    });
    listed.concat()
}

fn print_capacity(s: &Listings) {
    let total: u64 = s.stores.iter().map(|s| s.size_bytes).sum();
    let reports = s.stores.iter().flat_map(|s| &s.report);
    let used: u64 = reports.map(|r| r.used_bytes).sum();
    let promised: u64 = s.stores.iter().map(|s| s.provisioned_bytes).sum();
    print_line(&format!(
        "stores    {}: {} used of {}, {} provisioned",
        s.stores.len(),
        size(used),
        size(total),
        size(promised)
    ));
    let free = |pool: &Pool| {
        let capacity = PoolCapacity::of(pool, &s.stores, s.cluster.space.high_water_percent);
        let replicas = usize::try_from(capacity.replicas()).expect("a few");
        format!(
            "{} more data fits with {}",
            size(capacity.free_data_bytes()),
            count_of(replicas, "replica")
        )
    };
    if s.stores.iter().all(|s| s.pool.is_default()) {
        if let Some(store) = s.stores.first() {
            print_line(&format!("space     {}", free(&store.pool)));
        }
        return;
    }
    for p in &PoolView::list(&s.stores) {
        print_line(&format!(
            "pool      {} ({}): {} used of {}, {} provisioned; {}",
            p.pool,
            count_of(p.stores as usize, "store"),
            size(p.used_bytes),
            size(p.size_bytes),
            size(p.provisioned_bytes),
            free(&p.pool)
        ));
    }
}

fn print(summary: &Summary) {
    let s = &summary.listings;
    let c = &s.cluster;
    let members = c.members.len();
    // A member that was just removed may still answer.
    let mut answering = current_members(&summary.members);
    answering.retain(|status| c.members.iter().any(|m| m.id == status.info.id));
    print_line(&format!("cluster   {} ({})", c.name, c.uuid));
    print_line(&format!(
        "health    {}",
        colour::word(health(&summary.findings))
    ));
    print_line(&format!(
        "metad     {} of {members} members answer, member {} leads",
        answering.len(),
        c.leader.id
    ));
    let policy = &summary.policy;
    print_line(&format!(
        "security  {}",
        security::summary(policy.mode, policy.wire)
    ));
    let online = s.servers.iter().filter(|s| s.liveness == Liveness::Online);
    print_line(&format!(
        "servers   {} of {} online{}",
        online.count(),
        s.servers.len(),
        cordoned_and_draining(summary)
    ));
    print_capacity(s);
    let states: Vec<String> = summary
        .states()
        .into_iter()
        .map(|(state, count)| format!("{count} {state}"))
        .collect();
    let count = s.volumes.len();
    let colon = if count == 0 { "" } else { ": " };
    print_line(&format!("volumes   {count}{colon}{}", states.join(", ")));
    if count > 0 {
        let counts =
            Health::ALL.map(|health| format!("{} {}", summary.volumes_with(health), health.name()));
        print_line(&format!("          {}", counts.join(", ")));
    }
    let s3_states = summary.s3_replica_states().into_iter();
    let s3_states = Vec::from_iter(s3_states.map(|(state, count)| format!("{count} {state}")));
    if !s3_states.is_empty() {
        print_line(&format!("          S3 replicas: {}", s3_states.join(", ")));
    }
    for r in &s.resilvers.running {
        let percent = r.report.done_bytes * 100 / r.report.total_bytes.max(1);
        let rate = rate_and_eta(&r.report);
        let (volume, store) = (&r.volume_name, &r.store_name);
        print_line(&format!(
            "resilver  {volume} to {store}: {percent} %, {rate}"
        ));
    }
    print_findings(&summary.findings);
}
