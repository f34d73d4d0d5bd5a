//! `ubsctl backup delete` and `prune`: delete backups by name, or by a retention policy.

use super::cluster;
use super::terminal::Terminal;
use crate::complete;
use crate::context::{Context, Globals};
use crate::idempotent::IfExists;
use crate::output::{Format, document, eprint_line, print_line, print_success, size};
use crate::schedule::options::Keep;
use backup::jobs::find::BackupName;
use backup::jobs::{self, BackupTime, Cluster as _, DeletedBackups, JobError, Process, Repository};
use backup::schedule::core::Policy;
use backup::schedule::{find_zone, kept_backups};
use control_api::wall_clock::unix_ms;
use control_state::Retention;
use operations::Failure;
use operations::schedules::{local_zone, parse_zone};
use serde_json::json;
use std::cell::RefCell;
use std::collections::BTreeSet;

pub(super) async fn delete(
    globals: &Globals,
    repository: &Repository,
    names: &[BackupName],
    unpin: bool,
    yes: bool,
    if_exists: IfExists,
) -> Result<(), Failure> {
    if let Some(name) = names.iter().find(|name| name.id.is_none()) {
        return Err(Failure::usage(format!(
            "{name} does not name a backup; use {name}@NUMBER, as `ubsctl backup ls` shows it"
        )));
    }
    if !yes {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        return Err(Failure::Unsafe(format!(
            "data that exists only in {} will be lost; add --yes to confirm",
            names.join(", ")
        )));
    }
    let reach = async {
        let cluster = cluster(&Context::new(globals)?);
        cluster.uuid().await?;
        Ok::<_, Failure>(cluster)
    };
    let cluster = reach.await.inspect_err(|reason| {
        eprint_line(&format!(
            "ubsctl: continuing without a cluster, so current volume names and running restores are unknown: {reason}"
        ));
    });
    let process = Process(Terminal::default());
    for name in names {
        match jobs::delete(repository, cluster.as_ref().ok(), &process, name, unpin).await {
            Err(JobError::NoSuchBackup(_)) if if_exists.is_set => {
                print_success(
                    globals.format(),
                    &format!("there is no backup {name} to delete"),
                );
                if globals.format() == Format::Json {
                    print_document(&[], 0, 0);
                }
            }
            deleted => print(&deleted?, globals.format()),
        }
    }
    Ok(())
}

#[derive(clap::Args)]
#[group(id = "prune")]
pub(crate) struct Args {
    /// The volume whose backups are pruned, by name or UUID. A volume that is not in this cluster must be given by
    /// UUID.
    volume: String,
    #[command(flatten)]
    keep: Keep,
    /// Prune the backups that this schedule made [default: the backups that no schedule from `ubsctl schedule create`
    /// made]
    #[arg(long, value_name = "NAME", add = complete::schedules())]
    schedule: Option<String>,
    /// Use this time zone to decide where each hour, day, week, month and year begins for the --keep options [default:
    /// the time zone of the schedule whose backups are pruned, or else this machine's]
    #[arg(long, value_name = "ZONE", value_parser = parse_zone)]
    time_zone: Option<String>,
}

pub(super) async fn run(
    context: &Context,
    repository: &Repository,
    args: Args,
) -> Result<(), Failure> {
    let policy = policy(context, &args).await?;
    let schedule = args.schedule.as_deref();
    let schedule_names = RefCell::new(BTreeSet::new());
    let retention = |all: &[BackupTime]| {
        schedule_names.replace(
            all.iter()
                .filter_map(|backup| backup.schedule.clone())
                .collect(),
        );
        kept_backups(&policy, schedule, all)
    };
    let process = Process(Terminal::default());
    let deleted = jobs::prune(
        repository,
        &cluster(context),
        &process,
        &args.volume,
        &retention,
    )
    .await?;
    let schedule_names: Vec<String> = schedule_names.into_inner().into_iter().collect();
    match schedule {
        Some(name) if schedule_names.iter().all(|other| other != name) => {
            return Err(Failure::NotFound(format!(
                "schedule {name} has no backup of {} in this bucket; see `ubsctl backup ls`",
                deleted.volume
            )));
        }
        None if !schedule_names.is_empty() => eprint_line(&format!(
            "ubsctl: the backups of named schedules ({}) were not pruned; prune them with --schedule NAME",
            schedule_names.join(", ")
        )),
        Some(_) | None => {}
    }
    print(&deleted, context.format);
    Ok(())
}

async fn policy(context: &Context, args: &Args) -> Result<Policy, Failure> {
    let retention = args.keep.over(Retention::default());
    if retention.keeps_all() {
        return Err(Failure::usage(
            "specify the retention, with a count of at least 1, such as --keep 3 or --keep-daily 7",
        ));
    }
    let schedules = context.client.schedules().await?;
    let schedule = schedules
        .list
        .iter()
        .find(|s| Some(&s.name) == args.schedule.as_ref());
    let zone = args.time_zone.as_ref().or(schedule.map(|s| &s.time_zone));
    let zone = zone.cloned().unwrap_or_else(local_zone);
    let unknown = || {
        Failure::error(format!(
            "time zone {zone} is unknown; install tzdata, or use --time-zone UTC"
        ))
    };
    Ok(Policy {
        retention,
        zone: find_zone(&zone).ok_or_else(unknown)?,
        now_unix_ms: schedules.now_unix_ms.min(unix_ms()),
        keep_before_unix_ms: 0,
        interval_ms: None,
    })
}

fn print(deleted: &DeletedBackups, format: Format) {
    let names = deleted.names();
    let (bytes, objects) = (deleted.freed_bytes, deleted.freed_objects);
    let freed = format!("freed {} in {objects} objects", size(bytes));
    match format {
        Format::Table if names.is_empty() => {
            print_line(&format!("no backup of {} deleted; {freed}", deleted.volume));
        }
        Format::Table => print_line(&format!("{} deleted; {freed}", names.join(", "))),
        Format::Json => print_document(&names, bytes, objects),
        Format::Name => names.iter().for_each(|name| print_line(name)),
    }
}

fn print_document(names: &[String], bytes: u64, objects: u64) {
    let changed = !names.is_empty();
    let body = json!({ "deleted": names, "freedBytes": bytes, "freedObjects": objects, "changed": changed });
    document("BackupDeletion", body);
}
