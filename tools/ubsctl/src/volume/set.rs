//! `ubsctl volume set`: changes a volume's number of replicas, S3 replica, failure domain, stride (the number of stores
//! that it is spread over), minimum of in-sync replicas, sector size, reservation, pool, IO limits or treatment of slow
//! replicas.

use super::arguments::STRIDE_AUTO;
use super::create::SlowReplicas;
use super::{durable_checksums, io_limits, pool, requested, reservation};
use crate::complete;
use crate::context::Context;
use crate::moves::{self, MoveOptions, MovedVolumes};
use crate::output::{count_of, print_success};
use crate::s3_replica;
use clap::builder::NonEmptyStringValueParser;
use control_api::{MoveView, VolumeView};
use control_state::limits::STRIDE_WIDEST;
use control_state::{Command, DurableChecksums, Pool, Replication, Reservation, VolumeChange};
use operations::Failure;
use operations::creation::domain;
use operations::lookup::not_deleted;
use shardmap::device::SectorSize;

/// The arguments of `volume set`.
#[derive(clap::Args)]
pub(crate) struct Set {
    /// Name or UUID of the volume.
    #[arg(add = complete::volumes())]
    volume: String,
    #[command(flatten)]
    what: Changes,
    #[command(flatten)]
    how: MoveOptions,
    /// Confirm a change of the sector size.
    #[arg(long)]
    yes: bool,
}

#[derive(clap::Args)]
#[group(required = true, multiple = true)]
struct Changes {
    /// Keep this many full replicas of the data.
    #[arg(long, value_name = "N")]
    replicas: Option<u8>,
    /// Add an S3 replica. It holds recent writes on another server, and older data in backups in the bucket of
    /// /etc/ublkstor/buckets/BUCKET.toml.
    #[arg(long, value_name = "BUCKET", value_parser = NonEmptyStringValueParser::new(), conflicts_with = "stride")]
    s3_replica: Option<String>,
    /// Remove the S3 replica, as soon as all full replicas are in sync. The backups and their schedule are kept.
    #[arg(long, conflicts_with_all = ["s3_replica", "stride"])]
    no_s3_replica: bool,
    /// Place replicas in different failure domains of this kind: store, server, or the key of a server label such as
    /// rack.
    #[arg(long, value_name = "KIND")]
    domain: Option<String>,
    /// Spread the volume over this many stores. The number must be a multiple of the stride that the volume was created
    /// with. `max` chooses the widest valid stride in the pool, up to 12. After `auto` or `max`, metad widens it when the
    /// data needs that.
    #[arg(long, value_name = "N", value_parser = super::parse_stride)]
    stride: Option<u16>,
    /// Pause IO to any part of the volume that has fewer than this many in-sync replicas.
    #[arg(long, value_name = "N")]
    min_in_sync: Option<u8>,
    /// Change the logical sector size, in bytes: 512 or 4096. The volume must be detached.
    #[arg(long, value_name = "BYTES", value_parser = super::parse_sector_size,
        conflicts_with_all = ["replicas", "s3_replica", "no_s3_replica", "domain", "stride", "min_in_sync", "dry_run",
            "partly"])]
    sector_size: Option<SectorSize>,
    /// Choose what happens to a replica that is much slower than the others.
    #[arg(long, value_name = "ACTION", value_enum,
        conflicts_with_all = ["replicas", "s3_replica", "no_s3_replica", "domain", "stride", "min_in_sync", "dry_run",
            "partly", "sector_size"])]
    slow_replicas: Option<SlowReplicas>,
    /// Reserve this much space for each replica, snapshots included, so that no other volume can take it. `full`
    /// reserves the size of the volume, also after it has grown. `guaranteed` reserves that size besides the
    /// snapshots, and refuses a snapshot that leaves too little. 0 ends the reservation. --wait waits until the
    /// in-sync stores hold it.
    #[arg(long, value_name = "SIZE", value_parser = reservation::parse,
        conflicts_with_all = ["replicas", "s3_replica", "no_s3_replica", "domain", "stride", "min_in_sync", "dry_run",
            "partly", "sector_size", "slow_replicas"])]
    reserve: Option<Reservation>,
    /// Move the volume and its clones to the stores of this pool.
    #[arg(long, add = complete::pools(), conflicts_with_all = OTHER_CHANGES)]
    pool: Option<Pool>,
    /// Limit the volume to this many operations per second, at least 100. 0 removes the limit.
    #[arg(long, value_name = "N", value_parser = io_limits::parse_iops,
        conflicts_with_all = OTHER_CHANGES, conflicts_with_all = ["pool", "dry_run", "partly"])]
    iops_max: Option<u64>,
    /// Limit the volume to this many bytes per second, at least 8MiB. 0 removes the limit.
    #[arg(long, value_name = "SIZE", value_parser = io_limits::parse_bandwidth,
        conflicts_with_all = OTHER_CHANGES, conflicts_with_all = ["pool", "dry_run", "partly"])]
    bytes_per_s_max: Option<u64>,
    /// Make a block's new checksum durable before each overwrite, so that a power cut leaves no guessed blocks: on, off
    /// or auto. Overwrites then take longer. `auto` enables it for volumes with one full replica. --wait waits until
    /// the in-sync stores have applied it.
    #[arg(long, value_name = "SETTING", conflicts_with_all = OTHER_CHANGES,
        conflicts_with_all = ["pool", "iops_max", "bytes_per_s_max", "dry_run", "partly"])]
    durable_checksums: Option<DurableChecksums>,
}

/// The options that cannot be combined with a change of the pool, the IO limits or the durable checksums.
const OTHER_CHANGES: [&str; 9] = [
    "replicas",
    "s3_replica",
    "no_s3_replica",
    "domain",
    "stride",
    "min_in_sync",
    "sector_size",
    "slow_replicas",
    "reserve",
];

impl Set {
    pub(super) fn new_s3_bucket(&self) -> Option<&str> {
        self.what.s3_replica.as_deref()
    }
}

pub(super) async fn run(context: &Context, set: &Set) -> Result<(), Failure> {
    let before = context.volume(&set.volume).await?;
    change(context, before.clone(), set).await?;
    match set.how.dry_run {
        true => Ok(()),
        false => requested::print_change(context, &[before]).await,
    }
}

async fn change(context: &Context, volume: VolumeView, set: &Set) -> Result<(), Failure> {
    if let Some(size) = set.what.sector_size {
        return set_sector_size(context, &volume, size, set.yes).await;
    }
    if let Some(action) = set.what.slow_replicas {
        return set_slow_replicas(context, &volume, action).await;
    }
    if let Some(requested) = set.what.reserve {
        return reservation::set(context, &volume, requested, set.how.wait).await;
    }
    if let Some(setting) = set.what.durable_checksums {
        return durable_checksums::set(context, &volume, setting, set.how.wait).await;
    }
    if let Some(requested) = &set.what.pool {
        return pool::set(context, &volume, requested, &set.how).await;
    }
    if set.what.iops_max.or(set.what.bytes_per_s_max).is_some() {
        return io_limits::set(
            context,
            &volume,
            set.what.iops_max,
            set.what.bytes_per_s_max,
        )
        .await;
    }
    if set.what.stride == Some(STRIDE_AUTO) {
        return set_auto_stride(context, &volume, set).await;
    }
    set_replicas(context, volume, set).await
}

async fn set_auto_stride(context: &Context, volume: &VolumeView, set: &Set) -> Result<(), Failure> {
    let (what, name) = (&set.what, &volume.name);
    if what.replicas.or(what.min_in_sync).is_some() || what.domain.is_some() {
        return Err(Failure::usage(
            "--stride auto cannot be combined with another change; run two commands".to_owned(),
        ));
    }
    let command = Command::ChangeVolume {
        volume: volume.id,
        change: VolumeChange::AutoStride,
    };
    context.client.check_level(&command).await?;
    if set.how.dry_run {
        context.dry_run(vec![command]).await?;
        print_success(
            context.format,
            &format!("volume {name} would get its stride automatically"),
        );
        return Ok(());
    }
    context.client.run::<()>(command).await?;
    if set.how.wait {
        let is_ours = |m: &MoveView| m.volume == volume.id;
        let moved = moves::wait(context, is_ours, set.how.partly, async |is_idle| {
            Ok(is_idle)
        })
        .await?;
        moved.check_readable(context).await?;
    }
    let sentence = format!(
        "volume {name} gets its stride automatically; `ubsctl moves` shows when metad widens it"
    );
    print_success(context.format, &sentence);
    Ok(())
}

/// Changes the replicas of a volume, or their minimum.
async fn set_replicas(context: &Context, volume: VolumeView, set: &Set) -> Result<(), Failure> {
    let (lower_min, higher_min): (Option<u8>, Option<u8>) = match set.what.min_in_sync {
        Some(min) if min < volume.min_in_sync => (Some(min), None),
        min => (None, min),
    };
    let copies = set.what.copies(&volume);
    let minimum = lower_min.unwrap_or(volume.min_in_sync);
    if set.what.keeps_s3_replica(&volume) {
        let wanted = set.what.min_in_sync.unwrap_or(minimum);
        s3_replica::check_counts(&volume.name, copies.replicas, wanted)?;
    }
    if set.how.dry_run && copies.replicas < minimum {
        return Err(Failure::usage(format!(
            "volume {} needs {minimum} in-sync replicas for IO; add --min-in-sync {} or less",
            volume.name, copies.replicas
        )));
    }
    let changes_copies = set.what.changes_copies();
    if let Some(higher_min) = higher_min.filter(|_| changes_copies) {
        check_new_minimum(
            &volume,
            higher_min,
            copies.replicas,
            set.how.wait || set.how.dry_run,
        )?;
    }
    let commands = set.what.commands(&volume, lower_min);
    let mut planned = Vec::new();
    if set.what.s3_bucket().is_some() {
        for command in &commands {
            context.client.check_level(command).await?;
        }
        context.dry_run(commands.clone()).await?;
        if let Some(bucket) = &set.what.s3_replica {
            s3_replica::check_manual_backups(&volume, bucket)?;
        }
        if set.how.dry_run {
            let settings = settings(&copies, &set.what);
            let sentence = format!("volume {} would have {settings}", volume.name);
            print_success(context.format, &sentence);
        }
    } else if changes_copies {
        planned = context.client.moves_for(copies.clone(), None).await?;
        planned.retain(|m| m.volume == volume.id);
        if !set.how.may_start(context, &planned)? {
            return Ok(());
        }
    }
    if set.how.dry_run {
        return Ok(());
    }
    let copies = apply(context, &volume, set, commands, higher_min).await?;
    let is_immediate = planned.is_empty() && set.what.s3_bucket().is_none();
    let sentence = describe(&volume, &copies, &set.what, is_immediate || set.how.wait);
    print_success(context.format, &sentence);
    Ok(())
}

/// Describes the replicas that the volume has after the change.
fn settings(copies: &Replication, what: &Changes) -> String {
    let mut settings = count_of(copies.replicas.into(), "replica");
    if copies.stride > 0 {
        settings += &format!(", each on {} stores", copies.stride);
    }
    match what.s3_bucket() {
        None => {}
        Some("") => settings += " and no S3 replica",
        Some(bucket) => settings += &format!(" and an S3 replica in bucket {bucket}"),
    }
    settings
}

fn describe(
    volume: &VolumeView,
    copies: &Replication,
    what: &Changes,
    is_complete: bool,
) -> String {
    let (name, settings) = (&volume.name, settings(copies, what));
    if is_complete {
        return format!("volume {name} has {settings}");
    }
    let progress = match what.s3_bucket() {
        None => "moves".into(),
        Some(_) => format!("volume explain {name}"),
    };
    format!("volume {name} is changing to {settings}; `ubsctl {progress}` shows the progress")
}

/// Sends the commands. A higher minimum of in-sync replicas is set last, after the new replicas exist. Returns the
/// settings, with the stride that metad has chosen for `max`.
async fn apply(
    context: &Context,
    volume: &VolumeView,
    set: &Set,
    commands: Vec<Command>,
    higher_min: Option<u8>,
) -> Result<Replication, Failure> {
    let (how, mut copies) = (&set.how, set.what.copies(volume));
    let command = |change| Command::ChangeVolume {
        volume: volume.id,
        change,
    };
    let raise = higher_min.map(VolumeChange::MinInSync).map(command);
    let raise_now = raise.iter().filter(|_| !how.wait);
    context
        .check_all(commands.iter().chain(raise_now).cloned().collect())
        .await?;
    for command in commands {
        context.client.run::<()>(command).await?;
    }
    if copies.stride == STRIDE_WIDEST {
        copies.stride = context.volume(&volume.id.to_string()).await?.map.stride();
    }
    let mut moved = MovedVolumes::default();
    if how.wait {
        // A new S3 replica is in sync before a full replica leaves, and an old one leaves after the others are in sync.
        if let Some(bucket) = &set.what.s3_replica {
            s3_replica::wait(context, volume.id, &volume.name, bucket).await?;
        }
        let is_complete = async |is_idle| {
            let now = context.volume_by_id(volume.id).await?;
            check_not_superseded(not_deleted(now.as_ref(), &volume.name)?, &copies)?;
            Ok(is_idle)
        };
        let is_ours = |m: &MoveView| m.volume == volume.id;
        moved = moves::wait(context, is_ours, how.partly, is_complete).await?;
        moved = moved.including(set.what.changes_copies().then_some(volume.id));
        if set.what.no_s3_replica {
            s3_replica::wait(context, volume.id, &volume.name, "").await?;
        }
    }
    if let Some(raise) = raise {
        context.client.run::<()>(raise).await?;
    }
    moved.check_readable(context).await?;
    Ok(copies)
}

/// Fails if the volume's settings are no longer the requested ones.
fn check_not_superseded(now: &VolumeView, requested: &Replication) -> Result<(), Failure> {
    let (replicas, stride) = (now.map.replicas(), now.map.stride());
    let same_stride = requested.stride == 0 || requested.stride == stride;
    if replicas == requested.replicas && same_stride && domain(&now.domain) == requested.domain {
        return Ok(());
    }
    Err(Failure::error(format!(
        "another `ubsctl volume set` superseded this one: volume {} is now set to --replicas {replicas} --stride \
         {stride} --domain {}",
        now.name, now.domain
    )))
}

/// Validates a higher `--min-in-sync` in advance. It is set only after the replicas have changed, when it would be too
/// late to refuse it.
fn check_new_minimum(
    volume: &VolumeView,
    minimum: u8,
    replicas: u8,
    waits: bool,
) -> Result<(), Failure> {
    let name = &volume.name;
    if minimum > replicas {
        return Err(Failure::usage(format!(
            "volume {name} cannot require {minimum} in-sync replicas if it has {replicas}; use --min-in-sync {replicas} or less"
        )));
    }
    if minimum > volume.map.replicas() && !waits {
        return Err(Failure::error(format!(
            "volume {name} cannot require {minimum} in-sync replicas until the new ones exist; add --wait, or set \
             --min-in-sync later"
        )));
    }
    Ok(())
}

async fn set_slow_replicas(
    context: &Context,
    volume: &VolumeView,
    action: SlowReplicas,
) -> Result<(), Failure> {
    let keep = action == SlowReplicas::Keep;
    let change = VolumeChange::KeepSlowReplicas(keep);
    context.client.change_volume(volume.id, change).await?;
    let verb = if keep { "keeps" } else { "removes" };
    print_success(
        context.format,
        &format!("volume {} {verb} slow replicas", volume.name),
    );
    Ok(())
}

async fn set_sector_size(
    context: &Context,
    volume: &VolumeView,
    size: SectorSize,
    yes: bool,
) -> Result<(), Failure> {
    let (name, current) = (&volume.name, volume.sector_size);
    if size == current {
        print_success(
            context.format,
            &format!("volume {name} already has {size}-byte sectors"),
        );
        return Ok(());
    }
    let command = Command::ChangeVolume {
        volume: volume.id,
        change: VolumeChange::SectorSize(size),
    };
    if !yes {
        context.client.check_level(&command).await?;
        return Err(Failure::Unsafe(format!(
            "partition tables and file systems depend on the sector size, and those on volume {name} may be \
             unreadable after a change from {current} to {size} bytes; the data is not converted, so you can \
             change it back; add --yes to continue"
        )));
    }
    context.client.run::<()>(command).await?;
    print_success(
        context.format,
        &format!("volume {name} now has {size}-byte sectors"),
    );
    Ok(())
}

impl Changes {
    const fn changes_copies(&self) -> bool {
        self.replicas.is_some() || self.domain.is_some() || self.stride.is_some()
    }

    /// Returns the requested bucket of the S3 replica. It is empty if the replica is to be removed.
    fn s3_bucket(&self) -> Option<&str> {
        let removal = self.no_s3_replica.then_some("");
        self.s3_replica.as_deref().or(removal)
    }

    /// Returns whether the volume has an S3 replica after the change.
    const fn keeps_s3_replica(&self, volume: &VolumeView) -> bool {
        self.s3_replica.is_some() || (volume.s3_replica.is_some() && !self.no_s3_replica)
    }

    /// Returns the commands in an order in which the volume is safe after each of them. The minimum of in-sync replicas
    /// is lowered first. Both kinds of replicas change in one command, so that metad removes none before it knows of
    /// the replacement.
    fn commands(&self, volume: &VolumeView, lower_min: Option<u8>) -> Vec<Command> {
        let Replication {
            volume,
            replicas,
            domain,
            stride,
        } = self.copies(volume);
        let change = match (self.s3_bucket().map(str::to_owned), self.changes_copies()) {
            (None, false) => None,
            (None, true) => Some(VolumeChange::Replication {
                replicas,
                domain,
                stride,
            }),
            (Some(bucket), false) => Some(VolumeChange::S3Replica { bucket }),
            (Some(bucket), true) => Some(VolumeChange::ReplicationWithS3 {
                replicas,
                domain,
                bucket,
            }),
        };
        let changes = lower_min
            .map(VolumeChange::MinInSync)
            .into_iter()
            .chain(change);
        let command = |change| Command::ChangeVolume { volume, change };
        changes.map(command).collect()
    }

    /// Returns the requested replica settings. An option that was not given leaves its setting unchanged.
    fn copies(&self, volume: &VolumeView) -> Replication {
        Replication {
            replicas: self.replicas.unwrap_or_else(|| volume.map.replicas()),
            volume: volume.id,
            domain: domain(self.domain.as_deref().unwrap_or(&volume.domain)),
            stride: self.stride.unwrap_or(0),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use control_health::fixtures::volume;

    #[test]
    fn a_change_of_any_requested_setting_supersedes_the_request() {
        let now = volume([true; 3]);
        let holds = |replicas, kind, stride| {
            let requested = Replication {
                volume: now.id,
                replicas,
                domain: domain(kind),
                stride,
            };
            check_not_superseded(&now, &requested).is_ok()
        };
        assert!(holds(3, "server", 0) && holds(3, "server", 3));
        assert!(!holds(2, "server", 0) && !holds(3, "rack", 0) && !holds(3, "server", 6));
    }
}
