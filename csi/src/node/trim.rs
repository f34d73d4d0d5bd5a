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
use tokio::task::{JoinHandle, spawn_local};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

const POLL_INTERVAL: Duration = Duration::from_secs(60);
/// How long one trim delays the next. Its volume may be stalled, and a step cannot be cancelled.
const WAIT_MAX: Duration = Duration::from_secs(3600);

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Trimmed,
    /// The next round tries again.
    Postponed,
    /// The trim has failed or is still running. The next one is due after the interval.
    Unfinished,
}

/// The trims that have outlasted their wait, at most one for each volume.
#[derive(Default)]
struct Tasks(BTreeMap<VolumeId, JoinHandle<Outcome>>);

impl Tasks {
    /// Runs a trim, which continues in the background after `wait`.
    async fn run(
        &mut self,
        volume: VolumeId,
        wait: Duration,
        work: impl Future<Output = Outcome> + 'static,
    ) -> Outcome {
        self.0.retain(|_, task| !task.is_finished());
        if self.0.contains_key(&volume) {
            return Outcome::Postponed;
        }
        let mut task = spawn_local(work);
        if let Ok(ended) = timeout(wait, &mut task).await {
            return ended.expect("a trim neither panics nor is aborted");
        }
        tracing::warn!(%volume, "the trim is still running; continuing with the other volumes");
        self.0.insert(volume, task);
        Outcome::Unfinished
    }
}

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
    tasks: Tasks,
}

/// Never returns.
pub(super) async fn run(operations: Rc<Operations>, interval: Duration) {
    let mut trimmer = Trimmer {
        operations,
        interval,
        started: Instant::now(),
        schedules: BTreeMap::new(),
        tasks: Tasks::default(),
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
        for held in volumes {
            let (volume, now) = (held.report.volume, self.started.elapsed());
            let new = Schedule::new(volume, now, self.interval);
            let schedule = self.schedules.entry(volume).or_insert(new);
            let written = device_of(&held).and_then(|device| device.written_sectors());
            if !schedule.is_due(now, written) {
                continue;
            }
            let work = trim_and_log(Rc::clone(&self.operations), held);
            match self.tasks.run(volume, WAIT_MAX, work).await {
                Outcome::Trimmed => schedule.on_end(now, written),
                Outcome::Postponed => {}
                Outcome::Unfinished => schedule.on_end(now, None),
            }
        }
        Ok(())
    }
}

async fn trim_and_log(operations: Rc<Operations>, held: HeldVolume) -> Outcome {
    let volume = held.report.volume;
    match trim(&operations, &held).await {
        Ok(false) => Outcome::Postponed,
        Ok(true) => {
            tracing::info!(%volume, "trimmed the file system");
            Outcome::Trimmed
        }
        Err(error) => {
            tracing::warn!(%volume, "cannot trim the file system: {}", error.message());
            Outcome::Unfinished
        }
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
        operations
            .trimming
            .send_if_modified(|open| open.insert(path.clone()));
        let trimmed = programs::trim(path, offset, length).await;
        operations
            .trimming
            .send_if_modified(|open| open.remove(path));
        trimmed?;
        // The application has the volume to itself for half of the time.
        sleep(began.elapsed().min(POLL_INTERVAL)).await;
    }
    Ok(true)
}

#[cfg(test)]
mod test {
    use super::*;
    use std::future::{pending, ready};

    #[tokio::test]
    async fn a_stalled_trim_blocks_only_its_own_volume() {
        let (stalled, other) = (VolumeId([1; 16]), VolumeId([2; 16]));
        let mut tasks = Tasks::default();
        let trims = async {
            [
                tasks.run(stalled, Duration::ZERO, pending()).await,
                tasks.run(other, WAIT_MAX, ready(Outcome::Trimmed)).await,
                tasks.run(stalled, WAIT_MAX, ready(Outcome::Trimmed)).await,
            ]
        };
        assert_eq!(
            tokio::task::LocalSet::new().run_until(trims).await,
            [Outcome::Unfinished, Outcome::Trimmed, Outcome::Postponed]
        );
    }
}
