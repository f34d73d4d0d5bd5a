//! `ubsctl doctor` checks whether this host is set up correctly and whether the cluster is healthy. Each finding says
//! what was found, what is required, and what to do.
//!
//! [`host`] inspects this machine, as far as the user's permissions allow. `control_health` evaluates what metad
//! reports.

mod configs;
mod host;
mod nbd_driver;
mod reachability;
mod security;
mod stores;
mod ublk_driver;

pub(crate) use host::probe_io_uring;

use crate::colour;
use crate::context::{Context, Globals};
use crate::output::{Format, count_of, document, print_line};
use configs::Configs;
use control_api::wall_clock::unix_ms;
use control_health::findings;
use control_health::findings::{Finding, Level, members};
use control_health::listings::Listings;
use control_health::members::{MemberReply, Quorum};
use control_state::RefusalCode;
use operations::Failure;
use operations::listings::{check_access, fetch_listings, stuck_resilvers};
use serde_json::json;
use std::path::PathBuf;
use std::time::Duration;
use uuid::Uuid;

/// How long to wait for a resilver to make progress. It exceeds any daemon's report interval.
const RESILVER_TIMEOUT: Duration = Duration::from_secs(11);

/// Check this host and the cluster.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Check only this host, without contacting metad
    #[arg(long, conflicts_with = "cluster_only")]
    host_only: bool,
    /// Check only the cluster
    #[arg(long)]
    cluster_only: bool,
    /// Read the daemons' configurations from this directory: the files whose names begin with metad, storaged or
    /// clientd and end with .toml
    #[arg(long, default_value = "/etc/ublkstor", value_name = "DIR")]
    config_dir: PathBuf,
}

/// The findings, each with its scope: the host or the cluster.
type Diagnosis = Vec<(&'static str, Finding)>;

pub(crate) async fn run(args: &Args, globals: &Globals) -> Result<(), Failure> {
    let configs = if args.cluster_only {
        Configs::default()
    } else {
        Configs::read(&args.config_dir)
    };
    let mut diagnosis = Diagnosis::new();
    let mut cluster = None;
    if !args.host_only {
        let (found, uuid) = examine_cluster(globals, &configs, args.cluster_only).await;
        diagnosis.extend(found.into_iter().map(|f| ("cluster", f)));
        cluster = uuid;
    }
    if !args.cluster_only {
        let mut found = host::findings(&configs, cluster);
        found.extend(security::key_files(&configs));
        diagnosis.splice(0..0, found.into_iter().map(|f| ("host", f)));
    }
    report(&diagnosis, globals.format())
}

/// Returns the findings about the cluster, and the cluster's UUID.
async fn examine_cluster(
    globals: &Globals,
    configs: &Configs,
    is_required: bool,
) -> (Vec<Finding>, Option<Uuid>) {
    let members = match Context::members(globals) {
        Ok(members) => members,
        Err(failure) => {
            return (
                vec![Finding::of_error(Level::Problem, "ubsctl.toml", &failure)],
                None,
            );
        }
    };
    // If no metad address was given, use those in the configurations of this host's daemons.
    let members = members.or_else(|| configs.metad_addresses());
    let expected = is_required || members.is_some();
    let context = match Context::with_members(globals, members) {
        Ok(context) => context,
        Err(failure) => {
            return (
                vec![Finding::of_error(Level::Problem, "metad", &failure)],
                None,
            );
        }
    };
    let replies = context.client.member_statuses().await;
    if let Err(denial) = check_access(&replies) {
        return (
            vec![Finding::of_error(Level::Problem, "security", &denial)],
            None,
        );
    }
    let none_answers = replies.iter().all(|(_, status)| status.is_err());
    if none_answers && !expected {
        let hint = Finding::new(
            Level::Hint,
            "metad",
            "no metad address is configured and no metad answers on this host, so the cluster was not checked",
            "give the addresses of metad with --metad, UBS_METAD or /etc/ublkstor/ubsctl.toml",
        );
        return (vec![hint], None);
    }
    let mut found = cluster_findings(&context, &replies).await;
    let uuid = replies.iter().flat_map(|(_, s)| s).map(|s| s.info.cluster);
    let uuid = uuid.into_iter().find(|uuid| !uuid.is_nil());
    found.sort_by_key(|f| std::cmp::Reverse(f.level));
    (found, uuid)
}

async fn cluster_findings(context: &Context, replies: &[MemberReply]) -> Vec<Finding> {
    if Quorum::of(replies) != Quorum::HasLeader {
        return members(replies, &[]);
    }
    let problem = |failure: Failure| Finding::of_error(Level::Problem, "metad", &failure);
    let listings = match fetch_listings(context).await {
        Ok(listings) => listings,
        Err(failure) => {
            let mut found = members(replies, &[]);
            found.push(problem(failure));
            return found;
        }
    };
    let mut found = findings::of_cluster(replies, &listings);
    found.extend(findings::local_clock(&listings, unix_ms()));
    match leader_checks(context, &listings).await {
        Ok(more) => found.extend(more),
        Err(failure) => found.push(problem(failure)),
    }
    found
}

/// Runs the checks that are too slow for `ubsctl status`, or depend on this host.
async fn leader_checks(context: &Context, listings: &Listings) -> Result<Vec<Finding>, Failure> {
    let mut found =
        Vec::from_iter(reachability::servers(&listings.servers, &listings.stores).await);
    found.extend(security::cluster(context, listings).await?);
    match context.client.fsck().await {
        Ok(report) => found.extend(findings::fsck(&report)),
        Err(error) if error.refusal() == Some(RefusalCode::Forbidden) => found.push(Finding::new(
            Level::Hint,
            "security",
            "the metadata and the identities were not checked, because this identity's role may not read them",
            "run the doctor as an administrator or a viewer",
        )),
        Err(error) => return Err(error.into()),
    }
    let stuck = stuck_resilvers(listings, context, RESILVER_TIMEOUT).await?;
    found.extend(findings::stuck(&stuck));
    Ok(found)
}

fn report(diagnosis: &Diagnosis, format: Format) -> Result<(), Failure> {
    let summary = documents::finding::Diagnosis::of(diagnosis);
    let (problems, warnings) = (summary.problems, summary.warnings);
    match format {
        Format::Table => {
            for (scope, finding) in diagnosis {
                print(scope, finding);
            }
            print_line(&format!(
                "{}, {}",
                count_of(problems, "problem"),
                count_of(warnings, "warning")
            ));
        }
        Format::Json => document("Diagnosis", json!(summary)),
        Format::Name => {
            for (scope, f) in diagnosis.iter().filter(|(_, f)| f.level >= Level::Warning) {
                print_line(&format!("{scope}/{}", f.check));
            }
        }
    }
    if problems == 0 {
        return Ok(());
    }
    let problems = count_of(problems, "problem");
    Err(Failure::error(format!(
        "{problems} found; see the remedies above"
    )))
}

fn print(scope: &str, f: &Finding) {
    let level = colour::word(&format!("{:8}", f.level.name()));
    print_line(&format!(
        "{level} {scope:7} {:14} {}",
        f.check,
        f.found.trim_end()
    ));
    for (label, text) in [("needed", &f.needed), ("do", &f.remedy)] {
        let mut lines = text.lines();
        if let Some(first) = lines.next() {
            print_line(&format!("{:32}{label}: {first}", ""));
        }
        lines.for_each(|line| print_line(&format!("{:36}{line}", "")));
    }
}
