//! `ubsctl volume attach`: records in metad which host should have a volume attached, and optionally waits until the
//! host serves it.

use super::host_status::HostStatus;
use super::udev::wait_for_udev_link;
use super::{or_still_running, requested};
use crate::complete;
use crate::context::{Context, Globals};
use crate::join::config_file::read_unless_example;
use crate::output::{Format, document, eprint_line, or_dash, print_line, print_success};
use clap::ValueEnum;
use control_api::{Filter, VolumeHealth, VolumeReport, VolumeView};
use control_health::operations::unfinished_operation;
use control_state::Phase;
use operations::Failure;
use operations::attachment::Request;
use operations::lookup::not_deleted;
use serde_json::{Value, json};
use shardmap::device::Via;
use std::time::{Duration, Instant};

/// A host that is online reports at least every 5 s, so a report that outlasts this is current.
const REPORT_REPLACED_WITHIN: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The values of `--via`.
#[derive(Clone, Copy, ValueEnum)]
enum ViaArg {
    /// Serve the volume as a block device, /dev/ublkbN.
    Ublk,
    /// Serve the volume as an NBD export on the host's Unix socket.
    Nbd,
    /// Serve the volume as an NBD export on the host's TCP address.
    NbdTcp,
}

impl From<ViaArg> for Via {
    fn from(arg: ViaArg) -> Self {
        match arg {
            ViaArg::Ublk => Self::Ublk,
            ViaArg::Nbd => Self::Nbd,
            ViaArg::NbdTcp => Self::NbdTcp,
        }
    }
}

#[derive(clap::Args)]
pub(crate) struct Attach {
    /// Names or UUIDs of the volumes.
    #[arg(required = true, value_name = "VOLUME", add = complete::volumes())]
    volumes: Vec<String>,
    /// Attach the volumes to this host [default: the `name` in this machine's clientd.toml]
    #[arg(long, value_name = "HOST", add = complete::hosts())]
    on: Option<String>,
    /// Choose how the host presents the volumes: as block devices or as NBD exports [default: a block device, or
    /// nbd if the host has disabled them]
    #[arg(long, value_enum, value_name = "FRONT_END")]
    via: Option<ViaArg>,
    /// Attach the volumes as disks of a virtual machine. They can then migrate, and the host does not activate the
    /// guest's LVM or RAID.
    #[arg(long)]
    vm: bool,
    /// Add this host as the target of a live migration, while the source keeps its devices. Implies --vm.
    #[arg(long)]
    migrate: bool,
    /// Wait for the devices and print their paths or NBD URIs.
    #[arg(long)]
    wait: bool,
}

impl Attach {
    pub(super) fn default_to_this_host(&mut self, globals: &Globals) -> Result<(), Failure> {
        if self.on.is_none() {
            let config = read_unless_example(&globals.daemon_config("clientd"))?;
            self.on = config.and_then(|config| config.name);
        }
        Ok(())
    }
}

pub(super) async fn run(context: &Context, args: &Attach) -> Result<(), Failure> {
    let on = args.on.as_deref().ok_or_else(|| {
        Failure::usage(
            "this machine has no clientd.toml of its own with a `name`; name the host with --on HOST (see `ubsctl host ls`)",
        )
    })?;
    let volumes = context.volumes(&args.volumes).await?;
    let host = context.host(on).await?;
    let (on, wait) = (host.name.as_str(), args.wait);
    let request = Request {
        via: args.via.map(Via::from),
        vm: args.vm,
        migrate: args.migrate,
    };
    let command = |volume: &VolumeView| request.command(volume.id, host.id);
    context
        .check_all(volumes.iter().map(command).collect())
        .await?;
    let mut earlier_reports = Vec::new();
    for volume in &volumes {
        context.client.run::<()>(command(volume)).await?;
        if wait {
            earlier_reports.push(EarlierReport::fetch(context, volume, on).await?);
        } else {
            let sentence = format!("{on} was asked to attach volume {}", volume.name);
            print_success(context.format, &sentence);
        }
    }
    if !wait {
        return requested::print_change(context, &volumes).await;
    }
    let mut attached = Vec::new();
    for (VolumeView { id, name, .. }, earlier) in volumes.iter().zip(earlier_reports) {
        let device = until_attached(context, &id.to_string(), name, on, earlier).await?;
        wait_for_udev_link(&device, &id.to_string()).await;
        if context.format != Format::Json {
            print_line(&device);
        }
        attached.push(json!({ "volume": name, "host": on, "device": device }));
    }
    if context.format == Format::Json {
        print(
            attached,
            operations::requested::has_changed(context, &volumes).await?,
        );
    }
    Ok(())
}

/// A report that may describe the previous attachment of the volume on the same host.
///
/// Reports do not name their attachment, and they reach metad later than the host's requests to
/// detach and attach. metad can therefore show the new attachment together with the old report.
#[derive(Default)]
struct EarlierReport {
    report: Option<VolumeReport>,
    /// Since when the host has been online and has held the volume.
    held_since: Option<Instant>,
}

impl EarlierReport {
    /// Fetches the report. Call this directly after the attach request. `before` is the volume before that request.
    async fn fetch(context: &Context, before: &VolumeView, on: &str) -> Result<Self, Failure> {
        let status = HostStatus::of(before, on);
        if status.is_attached && status.is_requested {
            return Ok(Self::default());
        }
        let now = context.volume(&before.id.to_string()).await?;
        Ok(Self {
            report: now.report_of(on).cloned(),
            held_since: None,
        })
    }

    /// Returns whether `v` still shows this report. The new attachment may produce an identical report, so the report
    /// is accepted once the host has had time to replace it.
    fn is_shown(&mut self, v: &VolumeView, on: &str, now: Instant) -> bool {
        let held = HostStatus::of(v, on).is_current();
        self.held_since = held.then(|| self.held_since.unwrap_or(now));
        let expired = |since: Instant| now >= since + REPORT_REPLACED_WITHIN;
        if self.report.as_ref() != v.report_of(on) || self.held_since.is_some_and(expired) {
            self.report = None;
        }
        self.report.is_some()
    }
}

/// Returns the reason why the host does not serve the volume yet, if that is known.
fn obstacle(v: &VolumeView, on: &str) -> Option<String> {
    // Outside a migration, an earlier holder must detach first.
    let host = if v.pair.is_some() || v.held_by.is_empty() {
        on
    } else {
        v.held_by.as_str()
    };
    let status = HostStatus::of(v, host);
    if v.phase != Phase::RollingBack && !status.is_online {
        return Some(format!("clientd on {host} is not reporting to metad"));
    }
    let report = status.report?;
    let is_retrying = report.health == VolumeHealth::Attaching
        || (report.health == VolumeHealth::Failed && !status.is_attached);
    (is_retrying && !report.note.is_empty()).then(|| report.note.clone())
}

/// Fails if the attach request was withdrawn. metad records it at once and its reads are linearizable, so no transient
/// state lacks it.
fn check_still_requested(v: &VolumeView, on: &str) -> Result<(), Failure> {
    // metad itself withdraws the request when it finds that the volume is unfinished.
    if let Some(problem) = unfinished_operation(v).filter(|_| v.desired_on.is_empty()) {
        return Err(Failure::error(format!(
            "volume {}: {}; {}",
            v.name, problem.description, problem.remedy
        )));
    }
    if HostStatus::of(v, on).is_requested {
        return Ok(());
    }
    let instead = if v.desired_on.is_empty() || v.pair.is_some() {
        "detached it".to_owned()
    } else {
        format!("assigned it to {}", v.desired_on)
    };
    Err(Failure::error(format!(
        "the attach of volume {} on {on} was cancelled: another command {instead}; see `ubsctl events`",
        v.name
    )))
}

/// Waits for the device. If it is known why the host cannot serve the volume yet, that is shown at once.
async fn until_attached(
    context: &Context,
    id: &str,
    name: &str,
    on: &str,
    mut earlier: EarlierReport,
) -> Result<String, Failure> {
    let mut reason = String::new();
    let follow = async {
        let mut version = 0;
        loop {
            let filter = Filter {
                name: id.to_owned(),
                version,
            };
            let seen = context.client.volumes(filter).await?;
            let v = not_deleted(seen.list.first(), name)?;
            check_still_requested(v, on)?;
            let now = obstacle(v, on)
                .map(|why| format!(": {why}"))
                .unwrap_or_default();
            if now != reason && !now.is_empty() && context.format == Format::Table {
                eprint_line(&format!(
                    "ubsctl: waiting for {on} to attach volume {name}{now}"
                ));
            }
            reason = now;
            version = seen.version;
            if earlier.is_shown(v, on, Instant::now()) {
                // The report can expire without a change in metad, so do not wait for one.
                version = 0;
                tokio::time::sleep(POLL_INTERVAL).await;
            } else if let Some(device) = device(name, on, v)? {
                return Ok::<_, Failure>(device);
            }
        }
    };
    let in_time = tokio::time::timeout(context.timeout, follow);
    let ended = context.interrupts.during(in_time).await;
    let device = ended.and_then(Result::ok).transpose()?;
    or_still_running(device, || {
        format!(
            "volume {name} is not attached on {on} yet{reason}; see `ubsctl volume explain {name}`"
        )
    })
}

/// Prints an `Attachment` document for one volume, and an `AttachmentList` for several.
fn print(mut attached: Vec<Value>, changed: bool) {
    match attached.pop() {
        Some(mut only) if attached.is_empty() => {
            only["changed"] = changed.into();
            document("Attachment", only);
        }
        last => {
            attached.extend(last);
            document(
                "AttachmentList",
                json!({ "items": attached, "changed": changed }),
            );
        }
    }
}

/// Returns the path or NBD URI of the device, once the host serves it.
fn device(name: &str, on: &str, v: &VolumeView) -> Result<Option<String>, Failure> {
    let status = HostStatus::of(v, on);
    let Some(report) = status.report.filter(|_| status.is_current()) else {
        return Ok(None);
    };
    match report.health {
        VolumeHealth::Failed => Err(Failure::error(format!(
            "volume {name} failed on {on}: {}",
            or_dash(&report.note)
        ))),
        VolumeHealth::Online | VolumeHealth::Degraded | VolumeHealth::Stalled => {
            Ok(Some(report.device.clone()).filter(|d| !d.is_empty()))
        }
        VolumeHealth::Attaching | VolumeHealth::Detaching => Ok(None),
    }
}
