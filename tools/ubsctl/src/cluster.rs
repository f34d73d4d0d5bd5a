//! `ubsctl cluster …`: the status and quorum of metad's members, and the limits that apply to the whole cluster.

use crate::context::Context;
use crate::duration::parse_seconds;
use crate::output::note_changed;
use crate::output::{Row, or_dash, print_detail, print_list};
use crate::volume::seconds;
use clap::Subcommand;
use control_api::MemberStatus;
use control_api::client::MetadError;
use control_health::members::Quorum;
use control_state::NewSpaceLimits;
use documents::member::to_json;
use operations::Failure;
use operations::listings::check_access;
use serde_json::json;

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// Show the status of each metad member, including unreachable ones. Works without a leader.
    Status,
    /// Show or change the cluster's settings: the capacity limits of stores, how long deleted volumes stay in the
    /// trash, and when failed stores are replaced.
    #[command(
        after_help = "Example: ubsctl cluster limits --overcommit-percent 400 --high-water-percent 80\n\
        Lowering the overcommit limit does not affect what is already provisioned."
    )]
    Limits {
        /// Limit thin provisioning: the space that volumes would use on a store if they were fully written may be at
        /// most this percentage of its capacity, 10 to 10000.
        #[arg(long, value_name = "PERCENT")]
        overcommit_percent: Option<u32>,
        /// Place no new volumes on a store whose usage has reached this percentage, 1 to 100, and move replicas off it
        /// if another store has space.
        #[arg(long, value_name = "PERCENT")]
        high_water_percent: Option<u32>,
        /// Keep deleted volumes in the trash for this long, such as 7d. With 0s, they are deleted immediately.
        #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
        keep_deleted: Option<u64>,
        /// Rebuild a store's replicas elsewhere after it has been offline, faulted or slow for this long, such as 1h.
        /// With 0s, stores are never replaced automatically, and no replica leaves a full store by itself.
        #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
        replace_after: Option<u64>,
    },
}

pub(crate) async fn run(verb: Verb, context: &Context) -> Result<(), Failure> {
    match verb {
        Verb::Status => status(context).await,
        Verb::Limits {
            overcommit_percent,
            high_water_percent,
            keep_deleted,
            replace_after,
        } => {
            let new = NewSpaceLimits {
                overcommit_percent,
                high_water_percent,
                keep_deleted_s: keep_deleted,
                replace_after_s: replace_after,
                even_out: None,
            };
            limits(context, new).await
        }
    }
}

async fn limits(context: &Context, new: NewSpaceLimits) -> Result<(), Failure> {
    let client = &context.client;
    let before = client.cluster().await?.space;
    if new != NewSpaceLimits::default() {
        client.set_space_limits(new).await?;
    }
    let cluster = client.cluster().await?;
    let space = cluster.space;
    note_changed(new != NewSpaceLimits::default() && space != before);
    let kept = match space.keep_deleted_s {
        0 => "not kept".into(),
        s => format!("kept for {}", seconds(s)),
    };
    let replaced = match space.replace_after_s {
        0 => "not replaced".into(),
        s => format!("replaced after {}", seconds(s)),
    };
    let pairs = [
        ("overcommit", format!("{} %", space.overcommit_percent)),
        ("high water", format!("{} %", space.high_water_percent)),
        ("deleted volumes", kept),
        ("lost stores", replaced),
    ];
    let json = json!({
        "overcommitPercent": space.overcommit_percent,
        "highWaterPercent": space.high_water_percent,
        "keepDeletedSeconds": space.keep_deleted_s,
        "replaceAfterSeconds": space.replace_after_s,
    });
    print_detail(context.format, "ClusterLimits", &cluster.name, &pairs, json);
    Ok(())
}

/// Prints the status that each member reports. Fails if there is no leader with a quorum.
async fn status(context: &Context) -> Result<(), Failure> {
    let members = context.client.member_statuses().await;
    check_access(&members)?;
    let quorum = Quorum::of(&members);
    let rows = members.iter().map(|(address, status)| row(address, status));
    let columns = &[
        "MEMBER", "ADDRESS", "ROLE", "TERM", "LEADER", "APPLIED", "VERSION", "NOTE",
    ];
    print_list(context.format, "MemberList", columns, rows);
    match quorum {
        Quorum::HasLeader => Ok(()),
        Quorum::Leaderless => Err(Failure::error(
            "metad has no leader; a quorum (a majority of the members) must be running and able to reach each other",
        )),
        Quorum::Minority { answering, voters } => Err(Failure::error(format!(
            "{answering} of {voters} members answer, so metad has no quorum; a majority must be running and \
             able to reach each other"
        ))),
    }
}

fn row(address: &str, status: &Result<MemberStatus, MetadError>) -> Row {
    let s = match status {
        Ok(s) => s,
        Err(e) => {
            let mut cells = vec!["-".to_owned(), address.to_owned(), "unreachable".into()];
            cells.extend(["-", "-", "-", "-"].map(str::to_owned));
            cells.push(e.last());
            return Row {
                name: address.to_owned(),
                cells,
                json: to_json(address, status),
            };
        }
    };
    Row {
        name: s.info.id.to_string(),
        cells: vec![
            s.info.id.to_string(),
            address.to_owned(),
            s.role.clone(),
            s.term.to_string(),
            if s.leader == 0 {
                "-".into()
            } else {
                s.leader.to_string()
            },
            s.applied_index.to_string(),
            s.version.clone(),
            or_dash(&s.note),
        ],
        json: to_json(address, status),
    }
}
