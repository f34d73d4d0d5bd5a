//! `ubsctl volume attach`, `detach` and `force-detach`: record in metad which host should have a volume attached, and
//! optionally wait until the host has carried out the change.

use super::earlier_users;
use super::or_still_running;
use crate::context::Context;
use crate::failure::Failure;
use crate::lookup::not_deleted;
use crate::output::{Format, document, eprint_line, or_dash, print_line, print_success};
use clap::ValueEnum;
use control_api::{Filter, Liveness, VolumeHealth, VolumeReport, VolumeView};
use control_health::explain::how_to_stop_users;
use control_health::operations::unfinished_operation;
use control_state::{Command, Phase, VolumeChange};
use serde_json::{Value, json};
use shardmap::device::Via;
use std::path::Path;
use std::time::{Duration, Instant};

/// The directory in which clientd records the volume of each device, for udev.
const UDEV_INFO_DIR: &str = "/run/ublkstor/clientd/udev";
/// This socket exists while udev is running.
const UDEV: &str = "/run/udev/control";
/// The timeout for udev to create a device's symbolic links. The device is usable without them.
const UDEV_TIMEOUT: Duration = Duration::from_secs(10);
/// A host that is online reports at least every 5 s, so a report that outlasts this is current.
const REPORT_REPLACED_WITHIN: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The values of `--via`.
#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum ViaArg {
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

/// Attaches volumes to the host `on`. Without `via`, a volume that is already attached keeps its front end.
pub(super) async fn attach(
    context: &Context,
    names: &[String],
    on: &str,
    via: Option<Via>,
    wait: bool,
) -> Result<(), Failure> {
    let volumes = context.volumes(names).await?;
    let host = context.host(on).await?;
    let on = host.name.as_str();
    let command = |volume: &VolumeView| {
        let (volume, host) = (volume.id, host.id);
        match via {
            None => Command::SetDesiredAttachment { volume, host },
            Some(via) => Command::ChangeVolume {
                volume,
                change: VolumeChange::AttachVia { host, via },
            },
        }
    };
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
        return Ok(());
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
        print(attached);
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
        if before.held_by == on && before.desired_on == on {
            return Ok(Self::default());
        }
        Ok(Self {
            report: context.volume(&before.id.to_string()).await?.report,
            held_since: None,
        })
    }

    /// Returns whether `v` still shows this report. The new attachment may produce an identical report, so the report
    /// is accepted once the host has had time to replace it.
    fn is_shown(&mut self, v: &VolumeView, on: &str, now: Instant) -> bool {
        let held = v.held_by == on && v.holder_liveness == Liveness::Online;
        self.held_since = held.then(|| self.held_since.unwrap_or(now));
        let expired = |since: Instant| now >= since + REPORT_REPLACED_WITHIN;
        if self.report != v.report || self.held_since.is_some_and(expired) {
            self.report = None;
        }
        self.report.is_some()
    }
}

/// Returns the reason why the host does not serve the volume yet, if that is known.
fn obstacle(v: &VolumeView) -> Option<String> {
    let host = [&v.held_by, &v.desired_on]
        .into_iter()
        .find(|host| !host.is_empty())?;
    if v.phase != Phase::RollingBack && v.holder_liveness != Liveness::Online {
        return Some(format!("clientd on {host} is not reporting to metad"));
    }
    let report = v.report.as_ref()?;
    (report.health == VolumeHealth::Attaching && !report.note.is_empty())
        .then(|| report.note.clone())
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
    let instead = match v.desired_on.as_str() {
        host if host == on => return Ok(()),
        "" => "detached it".to_owned(),
        host => format!("assigned it to {host}"),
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
            let now = obstacle(v)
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

/// Waits until udev has created `/dev/ublkstor/NAME`, if the device is on this machine. A script is likely to use that
/// name right after `attach --wait`.
async fn wait_for_udev_link(device: &str, id: &str) {
    let Some(described) = device.strip_prefix("/dev/") else {
        return;
    };
    let described = std::fs::read_to_string(Path::new(UDEV_INFO_DIR).join(described));
    let described = described.ok().filter(|text| text.contains(id));
    let name = described.as_deref().and_then(|text| {
        let mut lines = text.lines();
        lines.find_map(|line| line.strip_prefix("UBLKSTOR_NAME="))
    });
    let Some(name) = name.filter(|_| Path::new(UDEV).exists()) else {
        return;
    };
    let link = Path::new("/dev/ublkstor").join(name);
    let end = Instant::now() + UDEV_TIMEOUT;
    while Instant::now() < end
        && std::fs::canonicalize(&link).ok().as_deref() != Some(Path::new(device))
    {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Prints an `Attachment` document for one volume, and an `AttachmentList` for several.
fn print(mut attached: Vec<Value>) {
    match attached.pop() {
        Some(only) if attached.is_empty() => document("Attachment", only),
        last => {
            attached.extend(last);
            document("AttachmentList", json!({ "items": attached }));
        }
    }
}

/// Returns the path or NBD URI of the device, once the host serves it.
fn device(name: &str, on: &str, v: &VolumeView) -> Result<Option<String>, Failure> {
    // metad keeps the last report of a host that has stopped.
    let is_current = v.held_by == on && v.holder_liveness == Liveness::Online;
    let Some(report) = v.report.as_ref().filter(|_| is_current) else {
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

pub(super) async fn detach(context: &Context, names: &[String], wait: bool) -> Result<(), Failure> {
    let volumes = context.volumes(names).await?;
    let commands = volumes
        .iter()
        .map(|v| Command::ClearDesiredAttachment { volume: v.id });
    context.check_all(commands.collect()).await?;
    for volume in &volumes {
        context.client.request_detach(volume.id).await?;
    }
    for volume in &volumes {
        let (id, name, held_by) = (&volume.id, &volume.name, &volume.held_by);
        let held_by = if held_by.is_empty() {
            // The host may have attached the volume just before the request.
            let now = context.volume_by_id(*id).await?;
            now.map(|v| v.held_by).unwrap_or_default()
        } else {
            held_by.clone()
        };
        if held_by.is_empty() {
            earlier_users::finish_detach(context, volume, wait).await?;
        } else if wait {
            until_detached(context, &id.to_string(), name, &held_by).await?;
            print_success(
                context.format,
                &format!("volume {name} is detached from {held_by}"),
            );
        } else {
            print_success(
                context.format,
                &format!("{held_by} was asked to detach volume {name}"),
            );
        }
    }
    Ok(())
}

async fn until_detached(
    context: &Context,
    id: &str,
    name: &str,
    host: &str,
) -> Result<(), Failure> {
    let free = |v: Option<&VolumeView>| match v.filter(|v| v.held_by == host) {
        None => Ok(Some(())),
        Some(v) if v.desired_on == host => Err(Failure::error(format!(
            "the detach of volume {name} was cancelled: another command attached it on {host} again; see `ubsctl events`"
        ))),
        Some(_) => Ok(None),
    };
    if context.follow_volume(id, free).await?.is_some() {
        return Ok(());
    }
    let v = context.volume(id).await?;
    let reason = if v.holder_liveness == Liveness::Online {
        let note = v.report.as_ref().map(|r| r.note.clone());
        note.filter(|note| !note.is_empty())
            .unwrap_or_else(|| how_to_stop_users(&v))
    } else {
        format!(
            "{} is not reporting to metad; see `ubsctl volume explain {name}`",
            v.held_by
        )
    };
    Err(Failure::StillRunning(format!(
        "volume {name} is still attached, and will be detached as soon as possible: {reason}"
    )))
}

pub(super) async fn force_detach(
    context: &Context,
    names: &[String],
    yes: bool,
) -> Result<(), Failure> {
    let volumes = context.volumes(names).await?;
    if let Some(held) = volumes.iter().find(|v| !yes && !v.held_by.is_empty()) {
        return Err(Failure::Unsafe(format!(
            "force-detaching volume {} from {} discards the host's unflushed writes; add --yes if that host \
             is permanently lost",
            held.name, held.held_by
        )));
    }
    let mut steps = Vec::new();
    for volume in volumes {
        let name = &volume.name;
        let what = match (volume.held_by.as_str(), volume.desired_on.as_str()) {
            ("", "") => format!("volume {name} was not attached"),
            ("", host) => {
                format!(
                    "volume {name} was not attached, and its pending attach on {host} is cancelled"
                )
            }
            (host, _) => format!("volume {name} was force-detached from {host}"),
        };
        let what = format!(
            "{what}{}",
            earlier_users::caveat(earlier_users::of(&volume))
        );
        steps.push((Command::ForceDetach { volume: volume.id }, what));
    }
    context.run_all(steps).await
}
