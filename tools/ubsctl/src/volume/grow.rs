//! `ubsctl volume grow`: grows a volume, and reports the devices and clients that keep the old size.

use super::or_still_running;
use super::udev;
use crate::complete;
use crate::context::Context;
use crate::output::{Format, document, eprint_line, print_success, size, whole_blocks};
use control_api::{Liveness, VolumeView};
use control_health::explain::blocked_growth;
use operations::Failure;
use operations::lookup::not_deleted;
use serde_json::json;
use shardmap::units::BLOCK_BYTES;
use std::time::{Duration, Instant};

/// How clientd begins the note about a device that it could not resize.
const OLD_SIZE_NOTE: &str = "its device keeps its old size";
/// A host reports at least every 5 s, and reports nothing about a device that has grown.
const REPORT_WAIT: Duration = Duration::from_secs(6);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NewSize {
    Total(u64),
    More(u64),
}

impl NewSize {
    fn parse(text: &str) -> Result<Self, String> {
        match text.strip_prefix('+') {
            Some(more) => input::size::parse(more).map(Self::More),
            None => input::size::parse(text).map(Self::Total),
        }
    }

    const fn bytes(self, current_bytes: u64) -> u64 {
        match self {
            Self::Total(bytes) => bytes,
            Self::More(bytes) => current_bytes.saturating_add(bytes),
        }
    }
}

#[derive(clap::Args)]
pub(crate) struct Grow {
    /// Name or UUID of the volume.
    #[arg(add = complete::volumes())]
    volume: String,
    /// Grow the volume to this size, such as 200GiB, or by this much, such as +10GiB.
    #[arg(long, value_parser = NewSize::parse, allow_hyphen_values = true)]
    size: NewSize,
    /// Wait until the volume has the new size, and say if its device has not grown.
    #[arg(long)]
    wait: bool,
}

pub(super) async fn run(context: &Context, args: &Grow) -> Result<(), Failure> {
    let volume = context.volume(&args.volume).await?;
    let requested_bytes = volume.growing_to * u64::from(BLOCK_BYTES);
    let before = volume.map.size_bytes().max(requested_bytes);
    let to = whole_blocks(args.size.bytes(before));
    context.client.grow_volume(volume.id, to).await?;
    let (id, name) = (volume.id.to_string(), &volume.name);
    for problem in blocked_growth(&context.volume(&id).await?) {
        let (what, remedy) = (problem.description, problem.remedy);
        eprint_line(&format!("ubsctl: volume {name}: {what}; {remedy}"));
    }
    if context.format == Format::Table {
        warn_of_nbd_clients(&volume, to);
    }
    let mut small_device = None;
    if args.wait {
        let grown = |v: Option<&VolumeView>| {
            let size_bytes = not_deleted(v, name)?.map.size_bytes();
            Ok((size_bytes >= to).then_some(()))
        };
        or_still_running(context.follow_volume(&id, grown).await?, || {
            format!("volume {name} is still growing; see `ubsctl volume explain {name}`")
        })?;
        small_device = device_with_old_size(context, &id, to).await?;
    }
    let state = if args.wait { "has grown" } else { "is growing" };
    print_success(
        context.format,
        &format!("volume {name} {state} to {}", size(to)),
    );
    let advice = crate::mount::advice_after_growth(&volume, small_device.is_none());
    if context.format == Format::Json {
        let body = json!({
            "name": name, "id": id, "sizeBytes": to, "changed": to > before, "deviceWithOldSize": small_device,
        });
        document("VolumeGrowth", body);
        return Ok(());
    }
    if let Some(device) = small_device {
        eprint_line(&format!(
            "ubsctl: {device} on {} keeps its old size, as ublk devices do before Linux 6.16; unmount it, and detach \
             and attach volume {name}, before you resize its file system",
            volume.held_by
        ));
    }
    if let Some(advice) = advice {
        eprint_line(&format!("ubsctl: {advice}"));
    }
    Ok(())
}

/// NBD cannot announce a new size on an open connection.
fn warn_of_nbd_clients(v: &VolumeView, to: u64) {
    for (host, client) in documents::volume::clients(v) {
        if client.connected && (1..to).contains(&client.size_bytes) {
            eprint_line(&format!(
                "ubsctl: volume {}: the NBD client {} on {host} keeps the size {} until it reconnects",
                v.name,
                client.name,
                size(client.size_bytes)
            ));
        }
    }
}

/// Waits until it is known whether the volume's block device has grown. Returns its path if it has not.
async fn device_with_old_size(
    context: &Context,
    id: &str,
    to: u64,
) -> Result<Option<String>, Failure> {
    let began = Instant::now();
    loop {
        let v = context.volume(id).await?;
        let report = v.report.filter(|_| v.holder_liveness == Liveness::Online);
        let Some(report) = report.filter(|it| it.device.starts_with("/dev/")) else {
            return Ok(None);
        };
        let has_grown = local_size(&report.device, id).map(|bytes| bytes >= to);
        let is_reported = report.note.starts_with(OLD_SIZE_NOTE);
        if has_grown == Some(true) {
            return Ok(None);
        } else if is_reported || began.elapsed() >= REPORT_WAIT {
            return Ok((is_reported || has_grown.is_some()).then_some(report.device));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns the size of a block device, if it belongs to this volume on this machine.
fn local_size(device: &str, id: &str) -> Option<u64> {
    let name = device.strip_prefix("/dev/")?;
    udev::description(device, id)?;
    let sectors = std::fs::read_to_string(format!("/sys/block/{name}/size")).ok()?;
    sectors.trim().parse::<u64>().ok()?.checked_mul(512)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_size_with_a_plus_is_added() {
        let bytes = |text| NewSize::parse(text).map(|size| size.bytes(4096)).ok();
        let found = ["8K", "+8K", "+", "++8K", "-8K"].map(bytes);
        assert_eq!(found, [Some(8192), Some(12288), None, None, None]);
    }
}
