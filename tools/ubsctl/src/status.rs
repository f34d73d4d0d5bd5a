//! `ubsctl status`: a one-screen summary of the cluster's health, quorum, servers, capacity and volumes.

use crate::cluster::{Standing as Quorum, taking_part};
use crate::colour;
use crate::context::Context;
use crate::doctor::{self, Finding, Level};
use crate::failure::Failure;
use crate::output::{Format, document, say, size};
use crate::survey::{Asked, Survey};
use control_api::Liveness;
use control_api::health::{Health, assess};
use control_state::Standing;
use documents::volume;
use serde_json::{Value, json};
use shardmap::level::Level as ClusterLevel;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long to wait for a leader if the members know of none. An election takes less than this.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait if no member answers. The client reports refused connections before this.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(6);

struct Seen {
    members: Vec<Asked>,
    survey: Survey,
    findings: Vec<Finding>,
}

pub(crate) async fn run(context: &Context) -> Result<(), Failure> {
    let mut members = context.client.member_statuses().await;
    let survey = match Quorum::of(&members) {
        Quorum::Led => Survey::take(context).await?,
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
            Survey::take(context).await?
        }
    };
    let mut findings = doctor::members(&members, &survey.members);
    findings.extend(doctor::survey(&survey));
    if survey.cluster.level >= ClusterLevel(12) {
        findings.extend(doctor::without_place(
            &context.client.moves(BTreeSet::new(), false).await?,
        ));
    }
    let seen = Seen {
        findings: needing_attention(findings),
        members,
        survey,
    };
    match context.format {
        Format::Json => document("Status", to_json(&seen)),
        Format::Table => print(&seen),
        Format::Name => say(health(&seen.findings)),
    }
    Ok(())
}

/// Prints the status of each member when metad has no quorum, and returns the error to exit with.
fn without_leader(format: Format, members: &[Asked]) -> Failure {
    let findings = needing_attention(doctor::members(members, &[]));
    match format {
        Format::Json => {
            let body = json!({
                "health": health(&findings),
                "attention": texts(&findings),
                "members": members.len(),
                "silentMembers": silent_members(members),
            });
            document("Status", body);
        }
        Format::Table => {
            say(&format!("health    {}", colour::word(health(&findings))));
            for (address, status) in members {
                say(&match status {
                    Ok(s) => format!(
                        "metad     {address} answers (member {}, {})",
                        s.facts.id, s.role
                    ),
                    Err(_) => format!("metad     {address} does not answer"),
                });
            }
            print_findings(&findings);
        }
        Format::Name => say(health(&findings)),
    }
    Failure::Unreachable(
        "metad has no quorum, so the health of servers and volumes is unknown; start a majority of its members".into(),
    )
}

/// Returns the warnings and problems among the findings of `doctor`, the worst first.
fn needing_attention(mut findings: Vec<Finding>) -> Vec<Finding> {
    findings.retain(|f| f.level >= Level::Warning);
    findings.sort_by_key(|f| std::cmp::Reverse(f.level));
    findings
}

fn texts(findings: &[Finding]) -> Vec<&str> {
    findings.iter().map(|f| f.found.as_str()).collect()
}

const fn level_name(level: Level) -> &'static str {
    match level {
        Level::Ok | Level::Hint => "ok",
        Level::Warning => "attention",
        Level::Problem => "critical",
    }
}

fn health(findings: &[Finding]) -> &'static str {
    level_name(findings.iter().map(|f| f.level).max().unwrap_or(Level::Ok))
}

fn print_findings(findings: &[Finding]) {
    for finding in findings {
        let level = colour::word(&format!("{:9}", level_name(finding.level)));
        say(&format!("{level} {}", finding.found));
    }
}

fn silent_members(members: &[Asked]) -> Vec<&str> {
    let silent = members.iter().filter(|(_, status)| status.is_err());
    silent.map(|(address, _)| address.as_str()).collect()
}

fn servers(seen: &Seen, standing: Standing) -> Vec<&str> {
    let servers = seen.survey.servers.iter();
    let such = servers.filter(|s| s.standing == standing);
    such.map(|s| s.name.as_str()).collect()
}

/// Formats the lists of cordoned and draining servers.
fn apart(seen: &Seen) -> String {
    let kinds = [
        ("cordoned", Standing::Cordoned),
        ("draining", Standing::Draining),
    ];
    let listed = kinds.map(|(word, standing)| match servers(seen, standing) {
        none if none.is_empty() => String::new(),
        some => format!(", {word}: {}", some.join(", ")),
    });
    listed.concat()
}

fn volumes_with(seen: &Seen, health: Health) -> usize {
    let live = seen.survey.volumes.iter().filter(|v| !v.is_deleted());
    live.filter_map(assess)
        .filter(|found| found.health() == health)
        .count()
}

fn states(seen: &Seen) -> BTreeMap<String, usize> {
    let mut states = BTreeMap::new();
    for v in &seen.survey.volumes {
        *states.entry(volume::state(v)).or_insert(0) += 1;
    }
    states
}

fn print(seen: &Seen) {
    let s = &seen.survey;
    let c = &s.cluster;
    let members = c.members.len();
    say(&format!("cluster   {} ({})", c.name, c.uuid));
    say(&format!(
        "health    {}",
        colour::word(health(&seen.findings))
    ));
    say(&format!(
        "metad     {} of {members} members answer, member {} leads",
        taking_part(&seen.members).len(),
        c.leader.id
    ));
    let online = s.servers.iter().filter(|s| s.liveness == Liveness::Online);
    say(&format!(
        "servers   {} of {} online{}",
        online.count(),
        s.servers.len(),
        apart(seen)
    ));
    let total: u64 = s.stores.iter().map(|s| s.size_bytes).sum();
    let reports = s.stores.iter().flat_map(|s| &s.report);
    let used: u64 = reports.map(|r| r.used_bytes).sum();
    let promised: u64 = s.stores.iter().map(|s| s.promised_bytes).sum();
    say(&format!(
        "stores    {}: {} used of {}, {} provisioned",
        s.stores.len(),
        size(used),
        size(total),
        size(promised)
    ));
    let states: Vec<String> = states(seen)
        .into_iter()
        .map(|(state, count)| format!("{count} {state}"))
        .collect();
    let count = s.volumes.len();
    let colon = if count == 0 { "" } else { ": " };
    say(&format!("volumes   {count}{colon}{}", states.join(", ")));
    if count > 0 {
        let counts =
            Health::ALL.map(|health| format!("{} {}", volumes_with(seen, health), health.name()));
        say(&format!("          {}", counts.join(", ")));
    }
    for r in &s.resilvers.running {
        let percent = r.report.done_bytes * 100 / r.report.total_bytes.max(1);
        let rate = size(r.report.bytes_per_s);
        let (volume, store) = (&r.volume_name, &r.store_name);
        say(&format!(
            "resilver  {volume} to {store}: {percent} %, {rate}/s"
        ));
    }
    print_findings(&seen.findings);
}

fn to_json(seen: &Seen) -> Value {
    let s = &seen.survey;
    let nothing_new = [Standing::Cordoned, Standing::Draining].map(|s| servers(seen, s));
    json!({
        "cluster": { "name": s.cluster.name, "uuid": s.cluster.uuid },
        "health": health(&seen.findings),
        "attention": texts(&seen.findings),
        "leader": { "id": s.cluster.leader.id, "address": s.cluster.leader.address },
        "members": s.cluster.members.len(),
        "silentMembers": silent_members(&seen.members),
        "servers": s.servers.len(),
        "serversOnline": s.servers.iter().filter(|s| s.liveness == Liveness::Online).count(),
        "serversCordoned": nothing_new.concat(),
        "serversDraining": servers(seen, Standing::Draining),
        "stores": s.stores.len(),
        "sizeBytes": s.stores.iter().map(|s| s.size_bytes).sum::<u64>(),
        "usedBytes": s.stores.iter().flat_map(|s| &s.report).map(|r| r.used_bytes).sum::<u64>(),
        "promisedBytes": s.stores.iter().map(|s| s.promised_bytes).sum::<u64>(),
        "volumes": states(seen),
        "volumeHealth": BTreeMap::from(Health::ALL.map(|health| (health.name(), volumes_with(seen, health)))),
        "resilversRunning": s.resilvers.running.len(),
    })
}
