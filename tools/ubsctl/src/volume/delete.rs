//! `ubsctl volume delete` and `restore`: delete volumes permanently or move them to the trash, and restore them from
//! the trash.

use super::or_still_running;
use crate::complete;
use crate::context::Context;
use crate::duration::parse_seconds;
use crate::idempotent::{Deletions, IfExists};
use crate::output::{eprint_line, note_changed, print_success};
use control_api::VolumeView;
use control_state::{Command, Phase, VolumeChange};
use operations::deletion::{
    Request, confirm, dependents_first, find_deleted, is_already_deleted, plan, refuse_uuid_prefix,
};
use operations::{Confirmation, Failure};

/// The arguments of `volume delete`.
#[derive(clap::Args)]
pub(crate) struct Delete {
    /// Names or complete UUIDs of the volumes.
    #[arg(required = true, value_name = "VOLUME", add = complete::volumes())]
    volumes: Vec<String>,
    /// Confirm the deletion.
    #[arg(long)]
    yes: bool,
    /// Delete the volumes' snapshots too. By default, a volume that has snapshots is refused.
    #[arg(long)]
    with_snapshots: bool,
    /// Delete the volumes but keep their snapshots, which can still be read and cloned. A volume is removed completely
    /// when its last snapshot is deleted.
    #[arg(long, conflicts_with_all = ["with_snapshots", "keep_for", "now"])]
    keep_snapshots: bool,
    /// Keep the volumes in the trash for this long, such as 7d or 12h. Until then they can be restored.
    #[arg(long, value_name = "TIME", value_parser = parse_seconds)]
    keep_for: Option<u64>,
    /// Delete the volumes permanently, even if `ubsctl cluster limits --keep-deleted` would keep them in the trash. To
    /// delete a volume that is already in the trash, give its UUID.
    #[arg(long, conflicts_with = "keep_for")]
    now: bool,
    /// Wait until every server has deleted the data. Has no effect on volumes that go to the trash.
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    if_exists: IfExists,
}

pub(super) async fn run(context: &Context, args: &Delete) -> Result<(), Failure> {
    let request = Request {
        volumes: args.volumes.clone(),
        with_snapshots: args.with_snapshots,
        keep_snapshots: args.keep_snapshots,
        keep_for: args.keep_for,
        now: args.now,
    };
    let mut deletions = Deletions::new(context, "volume", args.if_exists);
    let (mut volumes, mut awaited) = (Vec::new(), Vec::new());
    for volume in find_all(context, args, &mut deletions).await? {
        if args.if_exists.is_set && is_already_deleted(&request, &volume) {
            deletions.skip(&volume.name);
            let is_awaited = args.wait && volume.phase == Phase::Deleting;
            awaited.extend(is_awaited.then_some((volume.id, volume.name)));
        } else {
            volumes.push(volume);
        }
    }
    confirm(&volumes, Confirmation::of_flag(args.yes))?;
    let volumes = dependents_first(volumes);
    let keep_s = request.retention_s(context).await?;
    let plans = volumes.iter().map(|volume| plan(&request, volume, keep_s));
    let plans: Vec<(Option<Command>, String)> = plans.collect();
    let commands = plans.iter().filter_map(|(command, _)| command.clone());
    if args.keep_snapshots {
        // Even one volume needs several commands, because its scheduled snapshots change their owner first.
        deletions.check(context.dry_run(commands.collect()).await)?;
    } else {
        deletions.check(context.check_all(commands.collect()).await)?;
    }
    for (volume, (command, sentence)) in volumes.iter().zip(plans) {
        let is_awaited = args.wait && matches!(command, Some(Command::DeleteVolume { .. }));
        let is_skipped = args.now && command.is_none();
        note_changed(false);
        if let Some(command) = command {
            if args.keep_snapshots {
                crate::snapshot::owner::keep_scheduled(context, volume.id).await?;
            }
            if !deletions.run(&volume.name, command).await? {
                continue;
            }
        }
        if is_awaited {
            awaited.push((volume.id, volume.name.clone()));
        } else if is_skipped {
            eprint_line(&format!("ubsctl: no space was freed: {sentence}"));
        } else {
            print_success(context.format, &sentence);
        }
    }
    for (id, name) in awaited {
        let gone = |v: Option<&VolumeView>| Ok(v.is_none().then_some(()));
        or_still_running(context.follow_volume(&id.to_string(), gone).await?, || {
            format!(
                "volume {name} is being deleted; an offline server deletes its replica when it returns"
            )
        })?;
        print_success(
            context.format,
            &format!("volume {name} was permanently deleted"),
        );
    }
    deletions.print();
    Ok(())
}

/// Looks up the named volumes, and removes duplicates.
async fn find_all(
    context: &Context,
    args: &Delete,
    deletions: &mut Deletions<'_>,
) -> Result<Vec<VolumeView>, Failure> {
    let (mut names, mut volumes) = (Vec::new(), Vec::<VolumeView>::new());
    for wanted in &args.volumes {
        if let Some(volume) = deletions.found(wanted, context.volume(wanted).await)? {
            if volume.retired && args.with_snapshots && !args.if_exists.is_set {
                find_deleted(context, wanted).await?;
            }
            names.push(wanted);
            if volumes.iter().all(|other| other.id != volume.id) {
                volumes.push(volume);
            }
        }
    }
    names
        .into_iter()
        .try_for_each(|wanted| refuse_uuid_prefix(wanted, &volumes))?;
    Ok(volumes)
}

pub(super) async fn restore(
    context: &Context,
    volumes: &[String],
    name: Option<String>,
) -> Result<(), Failure> {
    if volumes.len() > 1 && name.is_some() {
        let text = "--as needs a single volume; restore the volumes one at a time";
        return Err(Failure::usage(text));
    }
    let mut deleted = Vec::new();
    for wanted in volumes {
        deleted.push(find_deleted(context, wanted.trim()).await?);
    }
    // A clone can be restored only after the volume that it was made from.
    let steps = dependents_first(deleted.into_iter().rev().collect())
        .into_iter()
        .rev()
        .map(|volume| {
            let name = name.clone().unwrap_or(volume.name);
            let sentence = format!("volume {name} was restored");
            (
                Command::ChangeVolume {
                    volume: volume.id,
                    change: VolumeChange::Restore(name),
                },
                sentence,
            )
        });
    context.run_all(steps.collect()).await
}

#[cfg(test)]
mod test {
    use super::*;
    use control_state::Origin;
    use shardmap::units::{Generation, VolumeId};

    #[test]
    fn clones_and_views_are_deleted_before_their_origins() {
        let volume = |id: u8, name: &str, of: Option<u8>, shows: &str| VolumeView {
            id: VolumeId([id; 16]),
            name: name.into(),
            shows: shows.into(),
            begins_with: of.map(|of| Origin {
                volume: VolumeId([of; 16]),
                generation: Generation(1),
            }),
            ..control_health::fixtures::volume([true; 3])
        };
        let all = vec![
            volume(1, "db", None, ""),
            volume(2, "clone", Some(1), ""),
            volume(3, "view", None, "clone@mon"),
            volume(4, "w", None, ""),
            volume(5, "other", Some(9), ""),
        ];
        let names = dependents_first(all).into_iter().map(|v| v.name);
        let names: Vec<String> = names.collect();
        assert_eq!(names, ["view", "clone", "db", "w", "other"]);
    }
}
