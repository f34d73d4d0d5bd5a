//! Trims the mounted file systems periodically, one at a time, so that the stores free the space of deleted files.
//!
//! Only blocks that a file system lists as free are discarded, so preallocated files and raw block volumes keep theirs.

use super::file_error::failed;
use super::mounts::Device;
use super::operations::{Operations, device_of, mapped, mounts};
use super::programs;
use crate::core::trim::{Schedule, steps};
use control_api::VolumeHealth;
use control_api::host::HeldVolume;
use shardmap::units::VolumeId;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tonic::Status;

const POLL_INTERVAL: Duration = Duration::from_secs(60);

/// A file system that can be trimmed now.
#[derive(PartialEq, Eq)]
struct Target {
    /// The LUKS mapping if one is open, which passes discards on.
    device: Device,
    path: PathBuf,
}

struct Trimmer {
    operations: Rc<Operations>,
    interval: Duration,
    started: Instant,
    schedules: BTreeMap<VolumeId, Schedule>,
}

/// Never returns.
pub(super) async fn run(operations: Rc<Operations>, interval: Duration) {
    let mut trimmer = Trimmer {
        operations,
        interval,
        started: Instant::now(),
        schedules: BTreeMap::new(),
    };
    loop {
        sleep(interval.min(POLL_INTERVAL)).await;
        if let Err(error) = trimmer.round().await {
            tracing::warn!("cannot trim the volumes: {}", error.message());
        }
    }
}

impl Trimmer {
    async fn round(&mut self) -> Result<(), Status> {
        let volumes = self.operations.host().await?.volumes;
        self.schedules
            .retain(|id, _| volumes.iter().any(|held| held.report.volume == *id));
        for held in &volumes {
            let (volume, now) = (held.report.volume, self.started.elapsed());
            let new = Schedule::new(volume, now, self.interval);
            let schedule = self.schedules.entry(volume).or_insert(new);
            let written = device_of(held).and_then(|device| device.written_sectors());
            if !schedule.is_due(now, written) {
                continue;
            }
            match trim(&self.operations, held).await {
                Ok(false) => {}
                Ok(true) => {
                    tracing::info!(%volume, "trimmed the file system");
                    schedule.on_end(now, written);
                }
                Err(error) => {
                    tracing::warn!(%volume, "cannot trim the file system: {}", error.message());
                    schedule.on_end(now, None);
                }
            }
        }
        Ok(())
    }
}

/// Returns `None` if the volume must not be trimmed, if it has no writable file system, if its IO would wait, or if
/// kubelet is working on it.
fn target(operations: &Operations, held: &HeldVolume) -> Result<Option<Target>, Status> {
    let is_listed = operations.trim_list.contains(held.report.volume);
    if !is_listed.map_err(|e| failed("read", &operations.trim_list.0, &e))? {
        return Ok(None);
    }
    let volume = held.report.volume.to_string();
    let serves = matches!(
        held.report.health,
        VolumeHealth::Online | VolumeHealth::Degraded
    );
    let below = device_of(held).filter(|_| serves && held.wanted && !operations.is_busy(&volume));
    let Some(below) = below else {
        return Ok(None);
    };
    let open = mapped(&volume, Some(&below))?.filter(|open| open.is_current);
    let device = open.map_or(below, |open| open.device);
    let path = mounts()?.writable(&device).map(|mount| mount.path.clone());
    Ok(path.map(|path| Target { device, path }))
}

/// Returns false if the file system cannot be trimmed now, or if the trim was interrupted.
async fn trim(operations: &Operations, held: &HeldVolume) -> Result<bool, Status> {
    let Some(first) = target(operations, held)? else {
        return Ok(false);
    };
    let (volume, path) = (held.report.volume.to_string(), &first.path);
    let found = rustix::fs::statvfs(path).map_err(|e| failed("inspect", path, &e.into()))?;
    for (offset, length) in steps(found.f_blocks.saturating_mul(found.f_frsize)) {
        let (_, Some(held)) = operations.held(&volume).await? else {
            return Ok(false);
        };
        // Nothing is awaited between this check and the announcement, so no unmount can begin in between.
        if target(operations, &held)?.as_ref() != Some(&first) {
            return Ok(false);
        }
        let began = Instant::now();
        operations.trimming.send_replace(Some(path.clone()));
        let trimmed = programs::trim(path, offset, length).await;
        operations.trimming.send_replace(None);
        trimmed?;
        // The application has the volume to itself for half of the time.
        sleep(began.elapsed().min(POLL_INTERVAL)).await;
    }
    Ok(true)
}
