//! `ubsctl volume attach|detach|force-detach`.

use super::still_going;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{Format, document, done, or_dash, remark, say};
use clap::ValueEnum;
use control::api::{VolumeHealth, VolumeView};
use control::core::VolumeChange;
use serde_json::{Value, json};
use shardmap::device::Via;
use std::path::Path;
use std::time::{Duration, Instant};

/// Where clientd says which volume a device is, for udev.
const DESCRIBED: &str = "/run/ublkstor/clientd/udev";
/// There while udev runs.
const UDEV: &str = "/run/udev/control";
/// Longest wait for udev. What it does not name is usable all the same.
const NAMED_WITHIN: Duration = Duration::from_secs(10);

/// The values of `--via`.
#[derive(Clone, Copy, ValueEnum)]
pub(crate) enum ViaArg {
    /// A block device, /dev/ublkbN.
    Ublk,
    /// An NBD export on the host's Unix socket.
    Nbd,
    /// An NBD export on the host's TCP listener.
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

/// Without `via`, a volume that is already attached keeps its front end.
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
    for volume in &volumes {
        match via {
            None => context.client.want_attached(volume.id, host.id).await?,
            Some(via) => {
                let change = VolumeChange::AttachVia { host: host.id, via };
                context.client.change_volume(volume.id, change).await?;
            }
        }
        if !wait {
            let sentence = format!("{on} is asked to attach volume {}", volume.name);
            done(context.format, &sentence);
        }
    }
    if !wait {
        return Ok(());
    }
    let mut attached = Vec::new();
    for VolumeView { id, name, .. } in &volumes {
        let device = until_attached(context, &id.to_string(), name, on).await?;
        until_named(&device, &id.to_string()).await;
        if context.format != Format::Json {
            say(&device);
        }
        attached.push(json!({ "volume": name, "host": on, "device": device }));
    }
    if context.format == Format::Json {
        print(attached);
    }
    Ok(())
}

/// Waits for the device. If the host reports why it cannot serve the volume yet, that is shown at once.
async fn until_attached(
    context: &Context,
    id: &str,
    name: &str,
    on: &str,
) -> Result<String, Failure> {
    let mut reason = String::new();
    let look = |v: Option<&VolumeView>| {
        let report = v.and_then(|v| v.report.as_ref());
        let attaching =
            report.filter(|r| r.health == VolumeHealth::Attaching && !r.note.is_empty());
        let now = attaching
            .map(|r| format!(": {}", r.note))
            .unwrap_or_default();
        if now != reason && !now.is_empty() && context.format == Format::Table {
            remark(&format!(
                "ubsctl: waiting for {on} to attach volume {name}{now}"
            ));
        }
        reason = now;
        device(name, on, v)
    };
    let device = context.follow_volume(id, look).await?;
    still_going(device, || {
        format!(
            "volume {name} is not attached on {on} yet{reason}; see `ubsctl volume explain {name}`"
        )
    })
}

/// On the host itself, the device has its names when this ends: whoever waits for it uses them next.
async fn until_named(device: &str, id: &str) {
    let Some(described) = device.strip_prefix("/dev/") else {
        return;
    };
    let described = std::fs::read_to_string(Path::new(DESCRIBED).join(described));
    let described = described.ok().filter(|text| text.contains(id));
    let name = described.as_deref().and_then(|text| {
        let mut lines = text.lines();
        lines.find_map(|line| line.strip_prefix("UBLKSTOR_NAME="))
    });
    let Some(name) = name.filter(|_| Path::new(UDEV).exists()) else {
        return;
    };
    let link = Path::new("/dev/ublkstor").join(name);
    let end = Instant::now() + NAMED_WITHIN;
    while Instant::now() < end
        && std::fs::canonicalize(&link).ok().as_deref() != Some(Path::new(device))
    {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// One document for one volume, as for those who attach one at a time.
fn print(mut attached: Vec<Value>) {
    match attached.pop() {
        Some(only) if attached.is_empty() => document("Attachment", only),
        last => {
            attached.extend(last);
            document("AttachmentList", json!({ "items": attached }));
        }
    }
}

/// The path or NBD URI of the device once it serves.
fn device(name: &str, on: &str, v: Option<&VolumeView>) -> Result<Option<String>, Failure> {
    let Some(v) = v else {
        return Err(Failure::not_found("volume", name));
    };
    let Some(report) = v.report.as_ref().filter(|_| v.held_by == on) else {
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
    for volume in &volumes {
        context.client.want_detached(volume.id).await?;
    }
    for VolumeView {
        id, name, held_by, ..
    } in &volumes
    {
        if held_by.is_empty() {
            done(context.format, &format!("volume {name} is not attached"));
        } else if wait {
            until_detached(context, &id.to_string(), name).await?;
            done(
                context.format,
                &format!("volume {name} is detached from {held_by}"),
            );
        } else {
            done(
                context.format,
                &format!("{held_by} is asked to detach volume {name}"),
            );
        }
    }
    Ok(())
}

async fn until_detached(context: &Context, id: &str, name: &str) -> Result<(), Failure> {
    let free = |v: Option<&VolumeView>| Ok(v.is_none_or(|v| v.held_by.is_empty()).then_some(()));
    if context.follow_volume(id, free).await?.is_some() {
        return Ok(());
    }
    let why = context.volume(id).await?.report.map(|r| r.note);
    let why = why.filter(|note| !note.is_empty()).unwrap_or_else(|| {
        "something may have its device open (`fuser -vm`), or its host is away".into()
    });
    Err(Failure::StillGoing(format!(
        "volume {name} is still attached and goes when it can: {why}"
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
            "taking volume {} from {} loses what it has not flushed; say --yes if that host \
             is gone for good",
            held.name, held.held_by
        )));
    }
    for volume in volumes {
        context.client.force_detach(volume.id).await?;
        let name = &volume.name;
        let what = match (volume.held_by.as_str(), volume.desired_on.as_str()) {
            ("", "") => format!("volume {name} was not attached"),
            ("", host) => {
                format!("volume {name} was not attached, and {host} is not to have it any more")
            }
            (host, _) => format!("volume {name} is taken from {host}"),
        };
        done(context.format, &what);
    }
    Ok(())
}
