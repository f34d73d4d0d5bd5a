//! `ubsctl volume create`: creates a volume, or shows its placement with `--dry-run`.

use super::{io_limits, or_still_running, reservation};
use crate::complete;
use crate::context::Context;
use crate::output::{Format, document, eprint_line, print_line, size, table, whole_blocks};
use crate::s3_replica;
use backup::restore::Overrides;
use clap::ValueEnum;
use clap::builder::{NonEmptyStringValueParser, PossibleValue};
use control_api::client::MetadError;
use control_api::{PlanView, VolumeView};
use control_health::pools::other_server;
use control_state::{Command, DurableChecksums, NewVolume, Phase, Pool, Reservation};
use documents::volume::slow_replicas;
use input::size::parse;
use operations::creation::{self, domain};
use operations::lookup::deleted_meanwhile;
use operations::{Failure, existing};
use serde_json::{Value, json};
use shardmap::device::SectorSize;
use shardmap::map::Layout;
use shardmap::units::VolumeId;
use uuid::Uuid;

/// The arguments of `volume create`.
#[derive(clap::Args)]
pub(crate) struct Create {
    /// Name of the new volume.
    pub(super) name: String,
    /// Give the volume this size, such as 10GiB.
    #[arg(long, value_parser = parse, allow_hyphen_values = true)]
    pub(super) size: u64,
    #[command(flatten)]
    pub(super) options: Options,
    /// Keep an S3 replica in addition to the full replicas. It holds recent writes on another server, and older data in
    /// backups in the bucket of /etc/ublkstor/buckets/BUCKET.toml.
    #[arg(long, value_name = "BUCKET", value_parser = NonEmptyStringValueParser::new())]
    pub(super) s3_replica: Option<String>,
    /// Choose what happens to a replica that is much slower than the others [default: remove]
    #[arg(long, value_name = "ACTION", value_enum)]
    slow_replicas: Option<SlowReplicas>,
    /// Reserve this much space for each replica, snapshots included, so that no other volume can take it. `full`
    /// reserves the size of the volume, also after it has grown. `guaranteed` reserves that size besides the snapshots,
    /// and refuses a snapshot that leaves too little.
    #[arg(long, value_name = "SIZE", value_parser = reservation::parse)]
    reserve: Option<Reservation>,
    /// Make a block's new checksum durable before each overwrite, so that a power cut leaves no guessed blocks: on, off
    /// or auto. Overwrites then take longer. `auto` enables it for volumes with one full replica
    /// [default: auto]
    #[arg(long, value_name = "SETTING")]
    durable_checksums: Option<DurableChecksums>,
    /// Create the volume with a majority of its replicas if the other servers are offline or in maintenance mode. It
    /// gets the missing replicas when those servers return or are replaced.
    #[arg(long)]
    allow_degraded: bool,
    /// Expose the volume directly to standard NVMe/TCP hosts, without clientd. Needs --replicas 1 --stride 1.
    #[arg(long)]
    pub(super) open_access: bool,
    /// Do nothing, instead of failing, if a volume with this name and size already exists. Another pool or limit is an
    /// error; other replicas or labels cause a warning.
    #[arg(long)]
    pub(super) if_not_exists: bool,
    /// Show where the volume would be placed, without creating it.
    #[arg(long)]
    pub(super) dry_run: bool,
    /// Wait until the volume is ready, its in-sync stores hold its reservation, and its S3 replica, if it has one, is
    /// in sync.
    #[arg(long)]
    wait: bool,
}

/// The options that `volume create`, `volume import` and `backup restore` share.
#[derive(clap::Args)]
pub(crate) struct Options {
    /// Keep this many replicas of the data [default: 3]
    #[arg(long, value_name = "N")]
    replicas: Option<u8>,
    /// Pause IO to any part of the volume that has fewer than this many in-sync replicas [default: 1]
    #[arg(long, value_name = "N")]
    min_in_sync: Option<u8>,
    /// Divide the volume into shards of this size, a power of two from 4MiB to 1GiB. A shard is the unit of placement:
    /// each replica of a shard is on one store [default: 64MiB]
    #[arg(long, value_name = "SIZE", value_parser = parse)]
    shard: Option<u64>,
    /// Distribute the shards over the stores in this pattern [default: ring]
    #[arg(long, value_name = "PATTERN", value_enum)]
    layout: Option<LayoutArg>,
    /// Spread the volume over this many stores. More stores give it the speed and capacity of more disks. `max` chooses
    /// the widest valid stride in the pool, up to 12. With `auto`, metad starts with up to twice the number of replicas,
    /// and widens the stride when the data needs that [default: auto]
    #[arg(long, value_name = "N", value_parser = parse_initial_stride)]
    stride: Option<u16>,
    /// Place the volume on the stores of this pool [default: default]
    #[arg(long, add = complete::pools())]
    pool: Option<Pool>,
    /// Place the only full replica on the server with this name. Needs --replicas 1. A drain or a rebalance may move
    /// it later.
    #[arg(long, add = complete::servers(), value_parser = NonEmptyStringValueParser::new())]
    server: Option<String>,
    /// Limit the volume to this many operations per second, at least 100 [default: no limit]
    #[arg(long, value_name = "N", value_parser = io_limits::parse_iops)]
    iops_max: Option<u64>,
    /// Limit the volume to this many bytes per second, at least 8MiB [default: no limit]
    #[arg(long, value_name = "SIZE", value_parser = io_limits::parse_bandwidth)]
    bytes_per_s_max: Option<u64>,
    /// Place replicas in different failure domains of this kind: store, server, or the key of a server label such as
    /// rack [default: server]
    #[arg(long, value_name = "KIND")]
    domain: Option<String>,
    /// Use this logical sector size, in bytes: 512 or 4096 [default: 4096]
    #[arg(long, value_name = "BYTES", value_parser = super::parse_sector_size)]
    pub(super) sector_size: Option<SectorSize>,
    /// Add a label, such as app=web. May be repeated.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = super::parse_label)]
    pub(super) labels: Vec<(String, String)>,
}

impl Options {
    /// Returns the options that the operator has given.
    pub(crate) fn overrides(&self, size_bytes: Option<u64>) -> Overrides {
        Overrides {
            size_bytes,
            replicas: self.replicas,
            min_in_sync: self.min_in_sync,
            shard_bytes: self.shard,
            layout: self.layout.map(|layout| match layout {
                LayoutArg::Ring => Layout::Ring,
                LayoutArg::Block => Layout::Block,
            }),
            stride: self.stride,
            pool: self.pool.clone(),
            server: self.server.clone().unwrap_or_default(),
            iops_max: self.iops_max,
            bytes_per_s_max: self.bytes_per_s_max,
            domain: self.domain.as_deref().map(domain),
            sector_size: self.sector_size,
            labels: self.labels.clone(),
        }
    }
}

#[derive(Clone, Copy, ValueEnum)]
enum LayoutArg {
    /// Place shards on overlapping groups of stores, so that more stores share the work of rebuilding a replica.
    Ring,
    /// Place shards on fixed groups of stores, so that fewer combinations of failed stores lose data.
    Block,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum SlowReplicas {
    /// Report it, continue without it if enough replicas remain, and eventually move it to another store.
    Remove,
    /// Wait for it at every write. Use this for a deliberately distant replica.
    Keep,
}

impl Create {
    pub(super) fn check_labels(&self) -> Result<(), Failure> {
        creation::check_labels(&self.name, &self.options.labels)
    }

    /// Accepts an existing volume for `--if-not-exists`, and leaves it unchanged.
    pub(super) fn accept(&self, v: &VolumeView, size_bytes: u64) -> Result<(), Failure> {
        self.check_sizes_and_bucket(v, size_bytes)?;
        self.compare_settings(v)
    }

    fn check_sizes_and_bucket(&self, v: &VolumeView, size_bytes: u64) -> Result<(), Failure> {
        existing::check_sizes(v, &self.options.overrides(Some(size_bytes)))?;
        self.s3_replica
            .as_ref()
            .map_or(Ok(()), |bucket| check_has_s3_replica(v, bucket))
    }

    /// A difference that release 0.3 accepted causes only a warning, because scripts rely on the exit code.
    fn compare_settings(&self, v: &VolumeView) -> Result<(), Failure> {
        existing::check_finished(v)?;
        let given = self.options.overrides(None);
        existing::check_pool_and_limits(v, &given)?;
        let action = self
            .slow_replicas
            .and_then(|action| action.to_possible_value());
        existing::compare(
            v,
            "slow-replicas",
            slow_replicas(v),
            action.as_ref().map(PossibleValue::get_name),
        )?;
        existing::compare(
            v,
            "durable-checksums",
            v.durable_checksums,
            self.durable_checksums,
        )?;
        if let Some(requested) = self.reserve {
            reservation::check_has(v, requested)?;
        }
        let mut differences = existing::differences(v, &given);
        differences.extend(existing::check_complete(v, false).err());
        if self.open_access && !v.open_access {
            differences.push(Failure::error(format!(
                "volume {} already exists without --open-access; choose another name",
                v.name
            )));
        }
        differences.extend(check_is_on(v, &given.server).err());
        for difference in differences {
            eprint_line(&format!("ubsctl: warning: {difference}"));
        }
        Ok(())
    }

    pub(super) fn volume(&self, id: VolumeId, size_bytes: u64) -> NewVolume {
        NewVolume {
            open_access: self.open_access,
            allow_degraded: self.allow_degraded,
            keep_slow_replicas: self.slow_replicas == Some(SlowReplicas::Keep),
            reservation: self.reserve.unwrap_or_default(),
            durable_checksums: self.durable_checksums.unwrap_or_default(),
            s3_replica: self.s3_replica.clone().unwrap_or_default(),
            ..creation::new_volume(
                id,
                self.name.clone(),
                size_bytes,
                self.options.overrides(None),
            )
        }
    }
}

/// Parses the stride of a new volume. With 0, metad chooses it.
fn parse_initial_stride(text: &str) -> Result<u16, String> {
    match text.parse::<u16>() {
        Ok(0) => Ok(0),
        _ => super::parse_stride(text),
    }
}

pub(super) async fn run(context: &Context, create: Create) -> Result<(), Failure> {
    create.check_labels()?;
    let new_id = VolumeId(Uuid::new_v4().into_bytes());
    let name = &create.name;
    let new = create.volume(new_id, whole_blocks(create.size));
    if create.s3_replica.is_some() {
        s3_replica::check_counts(name, new.replicas, new.min_in_sync)?;
    }
    if create.dry_run {
        return dry_run(context, &create, new).await;
    }
    let found =
        creation::volume(context, &new, &create.options.labels, create.if_not_exists).await?;
    let id = found.as_ref().map_or(new_id, |volume| volume.id);
    if let Some(volume) = &found {
        create.accept(volume, new.size_bytes)?;
    }
    if create.wait {
        until_ready(context, id, name).await?;
        if found.as_ref().is_none_or(|v| v.phase == Phase::Creating) {
            check_server(context, id, &new.server).await?;
        }
        if let Some(requested) = create.reserve {
            reservation::until_held(context, id, name, requested).await?;
        }
        if let Some(bucket) = &create.s3_replica {
            s3_replica::wait(context, id, name, bucket).await?;
        }
    }
    report(context, name, id, found.is_none());
    Ok(())
}

/// Prints the placement whenever metad finds one, even for an existing volume, as release 0.3 did.
async fn dry_run(context: &Context, create: &Create, new: NewVolume) -> Result<(), Failure> {
    let (name, size_bytes) = (&create.name, new.size_bytes);
    context
        .client
        .check_level(&Command::CreateVolume(new.clone()))
        .await?;
    let found = match create.if_not_exists {
        true => context.live_volume(name).await?,
        false => None,
    };
    match (found, context.client.plan_volume(new).await) {
        (Some(volume), Ok(plan)) => {
            create.compare_settings(&volume)?;
            eprint_line(&match create.check_sizes_and_bucket(&volume, size_bytes) {
                Ok(()) => format!("ubsctl: volume {name} already exists, and would stay unchanged"),
                Err(reason) => format!("ubsctl: warning: the command would fail: {reason}"),
            });
            print_plan(context, name, &plan, false);
        }
        // An existing volume needs no placement.
        (Some(volume), Err(MetadError::Refused(_))) => {
            create.accept(&volume, size_bytes)?;
            report(context, name, volume.id, false);
        }
        (_, planned) => print_plan(context, name, &planned?, true),
    }
    Ok(())
}

fn report(context: &Context, name: &str, id: VolumeId, changed: bool) {
    let what = if changed { "created" } else { "already exists" };
    match context.format {
        Format::Table => print_line(&format!("volume {name} {what} ({id})")),
        Format::Json => document(
            "Volume",
            json!({ "name": name, "id": id.to_string(), "changed": changed }),
        ),
        Format::Name => print_line(name),
    }
}

/// Fails if an existing volume lacks the S3 replica that `--if-not-exists` asks for.
fn check_has_s3_replica(existing: &VolumeView, bucket: &str) -> Result<(), Failure> {
    if existing.s3_replica.iter().any(|r| r.bucket == bucket) {
        return Ok(());
    }
    Err(Failure::error(format!(
        "volume {0} already exists without an S3 replica in bucket {bucket}; add one with `ubsctl volume set {0} \
         --s3-replica {bucket}`",
        existing.name
    )))
}

/// Fails if a new volume has left the server that `--server` names. The volume is kept, because it may be in use.
pub(crate) async fn check_server(
    context: &Context,
    id: VolumeId,
    server: &str,
) -> Result<(), Failure> {
    if server.is_empty() {
        return Ok(());
    }
    check_is_on(&context.volume(&id.to_string()).await?, server)
}

fn check_is_on(v: &VolumeView, server: &str) -> Result<(), Failure> {
    let Some(other) = other_server(v, server) else {
        return Ok(());
    };
    Err(Failure::error(format!(
        "volume {0} exists, but uses server {other} instead of {server}; metad replaces a store that fails, fills or \
         drains (see `ubsctl events --volume {0}`); use the volume where it is, or create another one",
        v.name
    )))
}

/// Waits until the servers have created the slices of a new volume.
pub(crate) async fn until_ready(
    context: &Context,
    id: VolumeId,
    name: &str,
) -> Result<(), Failure> {
    let ready = |v: Option<&VolumeView>| match v.filter(|v| !v.is_deleted()) {
        None => Err(deleted_meanwhile(name)),
        Some(v) => Ok((v.phase == Phase::Ready).then_some(())),
    };
    // By ID, because the volume may be renamed, and another one may take its name.
    or_still_running(context.follow_volume(&id.to_string(), ready).await?, || {
        format!(
            "volume {name} is not ready yet; its servers are still creating it; see `ubsctl volume explain {name}`"
        )
    })
}

pub(crate) fn print_plan(context: &Context, name: &str, plan: &PlanView, changed: bool) {
    let places = || {
        plan.stores
            .iter()
            .zip(&plan.server_names)
            .zip(&plan.slice_bytes)
    };
    if context.format == Format::Json {
        let places: Vec<Value> = places()
            .map(|((store, server), bytes)| {
                json!({ "store": store.0, "server": server, "sliceBytes": bytes })
            })
            .collect();
        let body = json!({
            "name": name,
            "changed": changed,
            "reusedSet": plan.reused_set,
            "stride": plan.shape.stride,
            "replicas": plan.shape.replicas,
            "places": places,
            "copysets": plan.copysets,
            "lossProbability": plan.loss_probability,
            "resilverSeconds": plan.resilver_seconds,
        });
        return document("VolumePlan", body);
    }
    let rows: Vec<Vec<String>> = places()
        .map(|((store, server), bytes)| vec![store.to_string(), server.clone(), size(*bytes)])
        .collect();
    print_line(&table(&["STORE", "SERVER", "SLICE"], rows.iter()));
    let set = match plan.reused_set {
        0 => "a new stride set".to_owned(),
        set => format!("the existing stride set set-{set}"),
    };
    print_line(&format!(
        "volume {name} would use {set}, with {} copysets",
        plan.copysets
    ));
    for (lost, p) in (1..).zip(&plan.loss_probability) {
        print_line(&format!(
            "probability of data loss if {lost} of the servers fail at once: {p:.4}"
        ));
    }
    print_line(&format!(
        "a full replacement store is resilvered in about {} s",
        plan.resilver_seconds
    ));
}

#[cfg(test)]
mod test {
    use super::*;
    use clap::{Args as _, FromArgMatches as _};
    use shardmap::unfinished::Unfinished;

    #[test]
    fn an_existing_volume_with_partial_contents_is_refused() {
        let command = Create::augment_args(clap::Command::new("create"));
        let matches = command.try_get_matches_from(["create", "v", "--size", "1GiB"]);
        let create = Create::from_arg_matches(&matches.unwrap()).unwrap();
        let mut v = control_health::fixtures::volume([true; 3]);
        assert_eq!(create.accept(&v, v.map.size_bytes()), Ok(()));
        v.unfinished = Unfinished::Import;
        let failure = create.accept(&v, v.map.size_bytes()).unwrap_err();
        assert!(failure.to_string().contains("import has not finished"));
    }
}
