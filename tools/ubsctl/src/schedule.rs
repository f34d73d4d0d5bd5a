//! `ubsctl schedule …`: named schedules for backups and snapshots.

pub(crate) mod options;
mod show;

use crate::backup::{schedule::warn_if_bucket_unusable, scheduler};
use crate::complete;
use crate::context::{Context, Globals};
use crate::idempotent::{Deletions, IfExists};
use crate::output::note_changed;
use crate::output::{eprint_line, print_success};
use clap::{ArgGroup, Subcommand};
use control_state::{Command, Retention, Schedule, ScheduleAction, Selector, Timing};
use operations::Failure;
use operations::backups::{bucket_names, only_bucket};
use operations::schedules::{self, find, local_zone};
use options::Settings;
use std::collections::BTreeMap;

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// Create a schedule for backups or snapshots.
    #[command(
        group = ArgGroup::new("destination").args(["bucket", "snapshots"]),
        group = ArgGroup::new("which-volumes").required(true).multiple(true).args(["volume", "selector", "all_volumes"]),
        group = ArgGroup::new("when").required(true).multiple(true).args(["every", "at"]),
        after_help = "Examples:\n  ubsctl schedule create nightly --selector tier=gold --bucket site --at 02:30 \
             --keep-daily 7 --keep-weekly 4\n  ubsctl schedule create hourly --volume data --snapshots --every \
             1h --keep-hourly 24\n  ubsctl schedule create weekend --all-volumes --bucket site --at 01:00 \
             --days sat,sun --time-zone Europe/Berlin\nSchedules are executed by the machines that run \
             ubs-backups.service. A backup or snapshot is kept if any --keep option keeps it. A schedule deletes \
             only the backups and snapshots that it has created."
    )]
    Create {
        /// Name of the schedule. The names of its snapshots begin with it.
        name: String,
        /// Back up to this bucket of `ubsctl bucket ls` [default: the only one]
        #[arg(long, value_name = "BUCKET")]
        bucket: Option<String>,
        /// Take snapshots in the cluster instead of making backups. Needs a --keep option.
        #[arg(long)]
        snapshots: bool,
        #[command(flatten)]
        settings: Settings,
        /// Do nothing, instead of failing, if a schedule with this name exists and agrees with the given options.
        #[arg(long)]
        if_not_exists: bool,
    },
    /// Change a schedule. Options that are not given keep their values.
    #[command(after_help = "Examples:\n  ubsctl schedule set nightly --at 03:00\n  \
        ubsctl schedule set nightly --keep-monthly 12 --keep-weekly 0    # 0 turns a --keep option off\n\
        Changed --keep options take effect after the next successful run.")]
    Set {
        /// Name of the schedule.
        #[arg(add = complete::schedules())]
        name: String,
        #[command(flatten)]
        settings: Settings,
    },
    /// List the schedules, with their next run and their state.
    #[command(visible_alias = "list")]
    Ls,
    /// Show a schedule, and its last and next run for each volume that it covers.
    #[command(visible_alias = "info")]
    Show {
        /// Name of the schedule.
        #[arg(add = complete::schedules())]
        name: String,
    },
    /// Make a schedule's backups or snapshots now, on this machine, for all of its volumes. Then delete the old ones
    /// that its --keep options do not keep.
    Run {
        /// Name of the schedule.
        #[arg(add = complete::schedules())]
        name: String,
    },
    /// Pause a schedule until it is resumed.
    Pause {
        /// Name of the schedule.
        #[arg(add = complete::schedules())]
        name: String,
    },
    /// Resume a paused schedule.
    Resume {
        /// Name of the schedule.
        #[arg(add = complete::schedules())]
        name: String,
    },
    /// Delete a schedule. Its backups and snapshots are kept.
    #[command(visible_alias = "rm")]
    Delete {
        /// Name of the schedule.
        #[arg(add = complete::schedules())]
        name: String,
        #[command(flatten)]
        if_exists: IfExists,
    },
}

pub(crate) async fn run(verb: Verb, globals: &Globals) -> Result<(), Failure> {
    let context = &Context::new(globals)?;
    match verb {
        Verb::Create {
            name,
            bucket,
            snapshots,
            settings,
            if_not_exists,
        } => {
            let bucket = match bucket {
                None if !snapshots => {
                    let only = only_bucket(
                        &bucket_names(context, &globals.buckets()).await?,
                        "--bucket",
                    );
                    Some(only.map_err(|failure| {
                        Failure::usage(format!("{failure}; for snapshots, add --snapshots"))
                    })?)
                }
                given => given,
            };
            create(context, name, bucket.clone(), settings, if_not_exists).await?;
            let Some(bucket) = bucket else { return Ok(()) };
            warn_if_bucket_unusable(context, &bucket, globals).await
        }
        Verb::Set { name, settings } => set(context, &name, settings).await,
        Verb::Ls => show::list(context).await,
        Verb::Show { name } => show::show(context, &name, None).await,
        Verb::Run { name } => {
            find(context, &name).await?;
            scheduler::run_once(context, globals, Some(&name)).await
        }
        Verb::Pause { name } => set_paused(context, &name, true).await,
        Verb::Resume { name } => set_paused(context, &name, false).await,
        Verb::Delete { name, if_exists } => {
            let sentence =
                format!("schedule {name} is deleted; its backups and snapshots are kept");
            let step = (Command::DeleteSchedule { name: name.clone() }, sentence);
            Deletions::new(context, "schedule", if_exists)
                .run_all(vec![(name, step)])
                .await
        }
    }
}

async fn create(
    context: &Context,
    name: String,
    bucket: Option<String>,
    settings: Settings,
    if_not_exists: bool,
) -> Result<(), Failure> {
    // The command line requires the options that replace this selector and this timing.
    let mut schedule = Schedule {
        name,
        action: bucket.map_or(ScheduleAction::Snapshot, ScheduleAction::Backup),
        selector: Selector::Labels(BTreeMap::new()),
        timing: Timing::Every(0),
        time_zone: local_zone(),
        retention: Retention::default(),
        paused: false,
    };
    settings.clone().apply(context, &mut schedule).await?;
    let name = &schedule.name;
    let existing = schedules::create(context, &schedule, if_not_exists).await?;
    if let Some(existing) = &existing {
        let mut requested = Schedule {
            action: schedule.action.clone(),
            ..existing.clone()
        };
        settings.apply(context, &mut requested).await?;
        if requested != *existing {
            return Err(schedules::has_other_settings(name));
        }
    } else if schedule.retention.keeps_all() {
        eprint_line("ubsctl: the schedule has no --keep option, so it keeps all of its backups");
    }
    show::show(context, name, if_not_exists.then_some(existing.is_none())).await
}

async fn set(context: &Context, name: &str, settings: Settings) -> Result<(), Failure> {
    if settings == Settings::default() {
        return Err(Failure::usage(
            "no setting was given; see `ubsctl schedule set --help`",
        ));
    }
    let before = find(context, name).await?;
    let mut schedule = before.clone();
    settings.apply(context, &mut schedule).await?;
    note_changed(schedule != before);
    let update = true;
    context
        .client
        .command(Command::SetSchedule { schedule, update })
        .await?;
    show::show(context, name, None).await
}

async fn set_paused(context: &Context, name: &str, paused: bool) -> Result<(), Failure> {
    note_changed(schedules::set_paused(context, name, paused).await?);
    let state = if paused { "paused" } else { "active" };
    print_success(context.format, &format!("schedule {name} is {state}"));
    Ok(())
}
