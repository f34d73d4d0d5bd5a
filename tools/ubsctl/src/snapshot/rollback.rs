//! `ubsctl snapshot rollback`: starts the rollback of a volume to a snapshot, and optionally waits for its outcome.

use super::{SnapshotName, full_name, snapshot};
use crate::complete;
use crate::context::Context;
use crate::output::{Format, document, print_detail, print_line};
use control_api::{SnapshotView, VolumeView};
use control_state::{EventRecord, Phase, Subject};
use documents::snapshot::Rollback;
use indicatif::ProgressBar;
use operations::lookup::deleted_meanwhile;
use operations::rollback::{Prepared, check_space, prepare};
use operations::{Confirmation, Failure};
use serde_json::json;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The snapshot to roll back to. It must not be pending (still being created). --dry-run takes one for each of
    /// several volumes.
    #[arg(required = true, value_name = "VOLUME@NAME", add = complete::snapshots())]
    snapshots: Vec<SnapshotName>,
    /// Save the current contents as a snapshot with this name [default: before-rollback- followed by the time in
    /// UTC]
    #[arg(long, value_name = "NAME")]
    keep_as: Option<String>,
    /// Confirm the rollback.
    #[arg(long)]
    yes: bool,
    /// Wait until the rollback is complete.
    #[arg(long)]
    wait: bool,
    /// Only check that the stores have space for all the rollbacks together. The volumes may still be attached.
    #[arg(long, conflicts_with = "keep_as")]
    dry_run: bool,
}

pub(super) async fn run(context: &Context, args: Args) -> Result<(), Failure> {
    match args.snapshots.as_slice() {
        all if args.dry_run => check(context, all).await,
        [only] => start(context, only, args.keep_as, args.yes, args.wait).await,
        _ => Err(Failure::usage(
            "only --dry-run takes several snapshots; roll back one volume at a time",
        )),
    }
}

async fn check(context: &Context, wanted: &[SnapshotName]) -> Result<(), Failure> {
    let mut snapshots: Vec<SnapshotView> = Vec::new();
    for name in wanted {
        let to = snapshot(context, name).await?;
        if snapshots.iter().any(|other| other.volume == to.volume) {
            return Err(Failure::usage(format!(
                "volume {} is named twice; give one snapshot of each volume",
                to.volume_name
            )));
        }
        snapshots.push(to);
    }
    let warnings = check_space(context, &snapshots).await?;
    if !warnings.is_empty() {
        return Err(Failure::error(warnings.join("; ")));
    }
    let names = Vec::from_iter(snapshots.iter().map(full_name));
    match context.format {
        Format::Table => print_line(&format!(
            "the stores have enough free space to roll back to {}",
            names.join(", ")
        )),
        Format::Json => document("RollbackCheck", json!({ "snapshots": names })),
        Format::Name => names.iter().for_each(|name| print_line(name)),
    }
    Ok(())
}

/// Starts a rollback. `keep_as` names the snapshot that saves the current contents; by default the name is derived from
/// the time.
async fn start(
    context: &Context,
    wanted: &SnapshotName,
    keep_as: Option<String>,
    yes: bool,
    wait: bool,
) -> Result<(), Failure> {
    let to = snapshot(context, wanted).await?;
    let Prepared { keep_as, warnings } =
        prepare(context, &to, keep_as, Confirmation::of_flag(yes)).await?;
    warnings
        .iter()
        .for_each(|warning| context.observer.notice(warning));
    let client = &context.client;
    // Remember the newest event, because the events of this rollback follow it.
    let newest = if wait {
        client.events(0, false).await?.last().map_or(0, |e| e.index)
    } else {
        0
    };
    client
        .roll_back(to.volume, to.generation, keep_as.clone())
        .await?;
    let saved = format!("{}@{keep_as}", to.volume_name);
    // Print this before waiting, so that an operator who interrupts the wait knows how to undo the rollback.
    print_started(context, &to, &Rollback::of(&to, &keep_as, warnings), &saved);
    if wait {
        until_done(context, &to, newest, &saved).await?;
        if context.format == Format::Table {
            let (volume, to) = (&to.volume_name, full_name(&to));
            print_line(&format!("volume {volume} was rolled back to {to}"));
        }
    }
    Ok(())
}

fn print_started(context: &Context, to: &SnapshotView, started: &Rollback, saved: &str) {
    let (volume, back_to) = (&to.volume_name, full_name(to));
    let pairs = [
        ("volume", volume.clone()),
        ("rolls back to", back_to.clone()),
        ("kept as", saved.to_owned()),
        ("progress", format!("ubsctl volume explain {volume}")),
        ("undo", format!("ubsctl snapshot rollback {saved} --yes")),
    ];
    let json = json!(started);
    print_detail(context.format, "Rollback", saved, &pairs, json);
}

/// Waits for the rollback to end. `saved` is the name of the saved snapshot, for messages. `newest` is the index of the
/// last event before the rollback began.
async fn until_done(
    context: &Context,
    to: &SnapshotView,
    newest: u64,
    saved: &str,
) -> Result<(), Failure> {
    let (volume, back_to) = (&to.volume_name, full_name(to));
    // The spinner is drawn on standard error, and only if that is a terminal.
    let progress = ProgressBar::new_spinner();
    let id = to.volume.to_string();
    let check_ended = |v: Option<&VolumeView>| {
        if let Some(report) = v.and_then(|v| v.report.as_ref()) {
            context.deadline.observe(&report.note);
            progress.set_message(report.note.clone());
            progress.tick();
        }
        has_ended(to, v)
    };
    let ended = context.follow_volume(&id, check_ended).await;
    progress.finish_and_clear();
    if ended?.is_none() {
        return Err(Failure::StillRunning(format!(
            "volume {volume} is still being rolled back to {back_to}; its previous contents are kept as \
             {saved}; see `ubsctl volume explain {volume}`"
        )));
    }
    match outcome(to, &context.client.events(newest, false).await?) {
        Outcome::Completed => Ok(()),
        Outcome::BlocksLost(event) => Err(Failure::error(format!(
            "the rollback to {back_to} has ended, but {event}"
        ))),
        Outcome::Replaced => Err(Failure::error(format!(
            "another command started a new rollback of volume {volume}, which replaced the rollback to \
             {back_to}; see `ubsctl events`"
        ))),
        Outcome::Abandoned => Err(Failure::error(format!(
            "the rollback of volume {volume} to {back_to} was aborted because metad was restored from a \
             backup, and may be incomplete; roll the volume back again before you use it"
        ))),
    }
}

/// Returns `Some` once the volume is no longer being rolled back to this snapshot.
fn has_ended(to: &SnapshotView, v: Option<&VolumeView>) -> Result<Option<()>, Failure> {
    let volume = &to.volume_name;
    let Some(v) = v else {
        return Err(deleted_meanwhile(volume));
    };
    match v.phase {
        Phase::RollingBack if v.rolls_back_to == to.name => Ok(None),
        // If another rollback is running, this one may have completed before it began.
        Phase::Ready | Phase::RollingBack => Ok(Some(())),
        Phase::Creating | Phase::Deleting => Err(Failure::error(format!(
            "volume {volume} is being deleted; see `ubsctl events`"
        ))),
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Completed,
    /// It completed without some blocks. This is the text of the event that says so.
    BlocksLost(String),
    /// Another rollback replaced it.
    Replaced,
    /// metad was restored from a backup. It does not continue the rollback, and may have no record of it.
    Abandoned,
}

/// Determines the outcome from the events since the request. The first rollback that began among them is the one that
/// this command requested.
fn outcome(to: &SnapshotView, events: &[EventRecord]) -> Outcome {
    let of_volume = |e: &&EventRecord| e.subject == Subject::Volume(to.volume);
    let end = events
        .iter()
        .filter(of_volume)
        .filter(|e| e.kind.starts_with("Rollback") || e.kind == "BlocksLost")
        .filter(|e| !e.is_flatten_loss())
        .skip_while(|e| e.kind != "RollbackBegun")
        .nth(1);
    match end.map(|e| (e.kind.as_str(), &e.text)) {
        Some(("RollbackCompleted", _)) => Outcome::Completed,
        Some(("BlocksLost", text)) => Outcome::BlocksLost(text.clone()),
        Some(("RollbackBegun", _)) => Outcome::Replaced,
        Some(_) | None => Outcome::Abandoned,
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use control_health::fixtures::rolling_back;
    use control_state::Content;
    use shardmap::device::SectorSize;
    use shardmap::units::{Generation, VolumeId};

    fn snapshot_named(name: &str) -> SnapshotView {
        SnapshotView {
            volume: VolumeId([1; 16]),
            volume_name: "v".into(),
            generation: Generation(1),
            name: name.into(),
            created_unix_ms: 0,
            pending: false,
            content: Content::Unknown,
            sector_size: SectorSize::default(),
            owner: control_state::SnapshotOwner::User,
            size_blocks: 0,
        }
    }

    #[test]
    fn the_wait_ends_when_another_rollback_or_a_deletion_starts() {
        let to = snapshot_named("good");
        let mut v = rolling_back([true; 3]);
        assert_eq!(has_ended(&to, Some(&v)), Ok(None));
        v.rolls_back_to = "bad".into();
        assert_eq!(has_ended(&to, Some(&v)), Ok(Some(())));
        v.phase = Phase::Deleting;
        assert!(has_ended(&to, Some(&v)).is_err());
        v.phase = Phase::Ready;
        assert_eq!(has_ended(&to, Some(&v)), Ok(Some(())));
        assert!(has_ended(&to, None).is_err());
    }

    #[test]
    fn the_outcome_ignores_the_events_of_other_rollbacks() {
        let to = snapshot_named("good");
        let event = |subject: VolumeId, kind: &str| EventRecord {
            index: 1,
            at_unix_ms: 0,
            subject: Subject::Volume(subject),
            kind: kind.into(),
            text: String::new(),
        };
        let (ours, other) = (to.volume, VolumeId([2; 16]));
        // A restored metad may have neither the start event nor the end event.
        assert_eq!(outcome(&to, &[]), Outcome::Abandoned);
        assert_eq!(
            outcome(&to, &[event(ours, "RollbackCompleted")]),
            Outcome::Abandoned
        );
        let begun = [
            event(other, "RollbackCompleted"),
            event(ours, "RollbackBegun"),
            event(ours, "Granted"),
            EventRecord {
                text: EventRecord::IN_FLATTEN.into(),
                ..event(ours, "BlocksLost")
            },
            event(other, "RollbackBegun"),
        ];
        for (then, expected) in [
            ("RollbackCompleted", Outcome::Completed),
            ("BlocksLost", Outcome::BlocksLost(String::new())),
            ("RollbackBegun", Outcome::Replaced),
            ("RollbackAbandoned", Outcome::Abandoned),
        ] {
            let mut events = begun.to_vec();
            events.push(event(ours, then));
            events.push(event(ours, "RollbackCompleted"));
            assert_eq!(outcome(&to, &events), expected);
        }
    }
}
