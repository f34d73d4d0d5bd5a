//! Performs kubelet's requests on this host: stages, publishes, inspects and expands volumes.

use super::failed_calls::failed_publishing;
use super::file_error::failed;
use super::luks::{self, Mapped};
use super::mounts::{Device, Mounts};
use super::programs;
use super::staging::{Staging, grow};
use super::trim_list::TrimList;
use super::write_protection;
use crate::call::Deadline;
use crate::core::{Next, names, publish};
use crate::proto::volume_usage::Unit;
use crate::proto::{NodeGetVolumeStatsResponse, VolumeCondition, VolumeUsage};
use control_api::host::{HeldVolume, HostClient, HostState};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;

/// clientd counts as unavailable if it does not respond within this time. Any access to its devices would then hang.
const CLIENTD_TIMEOUT: Duration = Duration::from_secs(5);
/// The poll interval. A call may wait for something that clientd sends no update for.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a call waits for a device to grow. An attached device grows immediately, or, before Linux 6.16, not at all.
const GROWTH_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an unmount waits for the current step of a trim, before kubelet has to retry.
const TRIM_STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// A request to publish a volume for a pod.
#[derive(Clone, Debug)]
pub(super) struct Publishing {
    pub(super) staging: Staging,
    /// Whether the pod must be the only one that uses the volume (ReadWriteOncePod).
    pub(super) single_pod: bool,
    pub(super) read_only: bool,
}

/// A request to expand a pod's volume.
#[derive(Clone, Debug)]
pub(super) struct Expansion {
    /// The volume's path in the pod. For a raw block volume kubelet may send the staging path, where nothing is
    /// mounted.
    pub(super) path: PathBuf,
    pub(super) is_block: bool,
    pub(super) min_bytes: u64,
}

#[derive(Debug)]
pub(super) struct Operations {
    /// The path of clientd's socket.
    host: PathBuf,
    /// The volumes for which a call is in progress.
    busy: RefCell<BTreeSet<String>>,
    /// The mounts that the steps of trims hold open. No step begins while a call for its volume is in progress.
    pub(super) trimming: watch::Sender<BTreeSet<PathBuf>>,
    pub(super) trim_list: TrimList,
}

/// A lock that reserves a volume for one call until it is dropped.
struct VolumeLock<'a>(&'a Operations, String);

impl Drop for VolumeLock<'_> {
    fn drop(&mut self) {
        self.0.busy.borrow_mut().remove(&self.1);
    }
}

struct LocalVolume {
    /// The version of clientd's state.
    version: u64,
    held: HeldVolume,
    below: Device,
    mapped: Option<Mapped>,
}

impl LocalVolume {
    /// Returns the device that pods write to: the LUKS mapping if one is open.
    fn device(&self) -> &Device {
        let open = self.mapped.as_ref();
        open.map_or(&self.below, |open| &open.device)
    }
}

pub(super) fn clientd_unavailable(host: &Path, reason: impl std::fmt::Display) -> Status {
    Status::unavailable(format!(
        "clientd does not answer at {}: {reason}; see `systemctl status clientd` on this host",
        host.display()
    ))
}

fn not_at(volume: &str, path: &Path) -> Status {
    let path = path.display();
    Status::not_found(format!("volume {volume} is not at {path} on this host"))
}

pub(super) fn mounts() -> Result<Mounts, Status> {
    Mounts::read().map_err(|e| failed("read", Path::new("mountinfo"), &e))
}

/// Finds the open LUKS mapping of a volume whose current device is `below`.
pub(super) fn mapped(volume: &str, below: Option<&Device>) -> Result<Option<Mapped>, Status> {
    let found = luks::mapped(volume, below);
    found.map_err(|e| failed("read", Path::new("/sys/block"), &e))
}

impl Operations {
    pub(super) fn new(host: PathBuf, trim_list: PathBuf) -> Self {
        Self {
            host,
            busy: RefCell::new(BTreeSet::new()),
            trimming: watch::Sender::new(BTreeSet::new()),
            trim_list: TrimList(trim_list),
        }
    }

    pub(super) fn allow_trim(&self, volume: &str, is_allowed: bool) -> Result<(), Status> {
        let Some(volume) = names::volume_id(volume) else {
            return Ok(());
        };
        let updated = self.trim_list.set(volume, is_allowed);
        updated.map_err(|e| failed("update", &self.trim_list.0, &e))
    }

    pub(super) fn is_busy(&self, volume: &str) -> bool {
        self.busy.borrow().contains(volume)
    }

    fn lock_volume(&self, volume: &str) -> Result<VolumeLock<'_>, Status> {
        if self.busy.borrow_mut().insert(volume.to_owned()) {
            return Ok(VolumeLock(self, volume.to_owned()));
        }
        Err(Status::aborted(format!(
            "another call for volume {volume} is in progress"
        )))
    }

    pub(super) fn socket(&self) -> &Path {
        &self.host
    }

    pub(super) async fn clientd(&self) -> Result<HostClient, Status> {
        let connected = HostClient::connect(&self.host).await;
        connected.map_err(|error| clientd_unavailable(&self.host, error))
    }

    /// Fetches the host's current state from clientd.
    pub(super) async fn host(&self) -> Result<HostState, Status> {
        let clientd = self.clientd().await?;
        let state = timeout(CLIENTD_TIMEOUT, clientd.state(0)).await;
        let state = state.map_err(|_| clientd_unavailable(&self.host, "the request timed out"))?;
        state.map_err(|error| clientd_unavailable(&self.host, error))
    }

    /// Returns the version of clientd's state, and the current state of the volume if this host has it.
    pub(super) async fn held(&self, id: &str) -> Result<(u64, Option<HeldVolume>), Status> {
        let state = self.host().await?;
        let id = names::volume_id(id);
        let held = state
            .volumes
            .into_iter()
            .find(|v| Some(v.report.volume) == id);
        Ok((state.version, held))
    }

    /// Waits briefly for clientd's state to change.
    pub(super) async fn wait_for_update(
        &self,
        version: u64,
        deadline: Deadline,
    ) -> Result<(), Status> {
        let clientd = self.clientd().await?;
        let wait = deadline.at_most(POLL_INTERVAL).remaining();
        match timeout(wait, clientd.state(version)).await {
            Ok(Err(error)) => Err(clientd_unavailable(&self.host, error)),
            Ok(Ok(_)) | Err(_) => Ok(()),
        }
    }

    /// Stages the volume at `path`. An invalid request is passed in too, because an earlier call may have left a mount.
    pub(super) async fn stage(
        &self,
        deadline: Deadline,
        volume: String,
        path: PathBuf,
        staging: Result<Staging, Status>,
    ) -> Result<(), Status> {
        let _lock = self.lock_volume(&volume)?;
        let staged = async { self.staged(deadline, &volume, &staging?).await };
        match staged.await {
            Ok(_) => Ok(()),
            Err(error) => Err(self.failed_staging(&volume, &path, error).await),
        }
    }

    pub(super) async fn unstage(&self, volume: String, path: PathBuf) -> Result<(), Status> {
        let _lock = self.lock_volume(&volume)?;
        self.remove_staging(&volume, &path).await
    }

    /// Unmounts the staging path and closes the LUKS mapping. The caller holds the volume's lock.
    pub(super) async fn remove_staging(&self, volume: &str, path: &Path) -> Result<(), Status> {
        self.allow_trim(volume, false)?;
        let open = mapped(volume, None)?;
        if open.is_none() && mounts()?.at(path).is_none() {
            return Ok(());
        }
        self.host().await?; // without clientd the unmount would hang
        self.unmount_all(path).await?;
        match open {
            None => Ok(()),
            Some(open) => luks::close(&open.name).await,
        }
    }

    /// Unmounts everything at a path. Mounts can be stacked there if two calls ran concurrently.
    async fn unmount_all(&self, path: &Path) -> Result<(), Status> {
        let mut trimming = self.trimming.subscribe();
        loop {
            let Some(mount) = mounts()?.at(path).cloned() else {
                return Ok(());
            };
            let step_ended = trimming.wait_for(|open| !open.contains(&mount.path));
            if timeout(TRIM_STEP_TIMEOUT, step_ended).await.is_err() {
                return Err(Status::aborted(format!(
                    "a trim of {} is still running; if this persists, see `ubsctl volume explain`",
                    path.display()
                )));
            }
            programs::unmount(path).await?;
        }
    }

    /// Publishes the volume at `target`. Like `stage`, this also takes an invalid request.
    pub(super) async fn publish(
        &self,
        deadline: Deadline,
        volume: String,
        target: PathBuf,
        wanted: Result<Publishing, Status>,
    ) -> Result<(), Status> {
        let _lock = self.lock_volume(&volume)?;
        let published = async { self.published(deadline, &volume, &target, &wanted?).await };
        let published = published.await;
        published.map_err(|error| failed_publishing(&target, error))
    }

    async fn published(
        &self,
        deadline: Deadline,
        volume: &str,
        target: &Path,
        wanted: &Publishing,
    ) -> Result<(), Status> {
        // Stage again here, because kubelet does not when a pod restarts after its device has failed.
        let device = self.staged(deadline, volume, &wanted.staging).await?;
        let staged = &wanted.staging.path;
        let mut is_bound = false;
        loop {
            let mounts = mounts()?;
            if is_bound && mounts.shows(target, &device) != publish::TargetState::Volume {
                programs::unmount(target)
                    .await
                    .map_err(|error| Status::aborted(error.message()))?;
                return Err(Status::internal(format!(
                    "volume {volume} was mounted at {}, and the mount table does not show it there; is a part of \
                     that path a symbolic link?",
                    target.display()
                )));
            }
            let others = mounts.others(&device, [target, staged]);
            match publish::publish(mounts.shows(target, &device), &others, wanted.single_pod) {
                Next::Done(()) if wanted.staging.fs.is_some() => return Ok(()),
                Next::Done(()) => {
                    let read_only = wanted.read_only;
                    return write_protection::after_publish(&mounts, &device, target, read_only)
                        .await;
                }
                Next::Refuse(code, reason) => return Err(Status::new(code, reason)),
                Next::Wait(reason) => return Err(Status::aborted(reason)),
                Next::Do(publish::Action::Unmount) => programs::unmount(target).await?,
                Next::Do(publish::Action::Bind) => {
                    let from = if wanted.staging.fs.is_some() {
                        fs::create_dir_all(target).map_err(|e| failed("create", target, &e))?;
                        staged
                    } else {
                        create_file(target).map_err(|e| failed("create", target, &e))?;
                        &device.path
                    };
                    programs::bind(from, target, wanted.read_only).await?;
                    is_bound = true;
                }
            }
        }
    }

    /// Unmounts and removes a pod's path. This does no IO on the volume, so pods can terminate while clientd is down.
    pub(super) async fn unpublish(&self, volume: String, target: PathBuf) -> Result<(), Status> {
        let _lock = self.lock_volume(&volume)?;
        write_protection::before_unpublish(&mounts()?, &target).await?;
        self.unmount_all(&target).await?;
        let removed = match fs::symlink_metadata(&target) {
            Ok(found) if found.is_dir() => fs::remove_dir(&target),
            Ok(_) => fs::remove_file(&target),
            Err(error) => Err(error),
        };
        match removed {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                Err(failed("remove", &target, &error))
            }
            _ => Ok(()),
        }
    }

    /// Looks up a volume of this host. Fails unless the volume has a device and `path` exists.
    async fn local_volume(&self, id: &str, path: &Path) -> Result<LocalVolume, Status> {
        let (version, held) = self.held(id).await?;
        let held = held.filter(|_| path.exists());
        let held = held.ok_or_else(|| not_at(id, path))?;
        let below = device_of(&held).ok_or_else(|| not_at(id, path))?;
        let mapped = mapped(id, Some(&below))?;
        Ok(LocalVolume {
            version,
            held,
            below,
            mapped,
        })
    }

    /// Looks up a volume like `here`, and also checks that it is mounted at `path`.
    async fn mounted_volume(&self, id: &str, path: &Path) -> Result<LocalVolume, Status> {
        let here = self.local_volume(id, path).await?;
        match mounts()?.shows(path, here.device()) {
            publish::TargetState::Volume => Ok(here),
            publish::TargetState::Nothing | publish::TargetState::Other => Err(not_at(id, path)),
        }
    }

    pub(super) async fn usage(
        &self,
        volume: String,
        path: PathBuf,
    ) -> Result<NodeGetVolumeStatsResponse, Status> {
        let here = self.mounted_volume(&volume, &path).await?;
        let usage = if path.is_dir() {
            let found = rustix::fs::statvfs(&path);
            usage_of(&found.map_err(|e| failed("inspect", &path, &e.into()))?)
        } else {
            let size = here.device().size_bytes();
            let size = size.map_err(|e| failed("inspect", &path, &e))?;
            vec![amount(Unit::Bytes, size, 0, 0)]
        };
        let abnormal = here.held.report.health.is_abnormal();
        Ok(NodeGetVolumeStatsResponse {
            usage,
            volume_condition: Some(VolumeCondition {
                abnormal,
                message: here.held.report.note,
            }),
        })
    }

    /// Grows a pod's mapping and file system after its volume has grown. Returns the new size.
    pub(super) async fn expand(
        &self,
        deadline: Deadline,
        volume: String,
        wanted: Expansion,
    ) -> Result<u64, Status> {
        let _lock = self.lock_volume(&volume)?;
        let deadline = deadline.at_most(GROWTH_TIMEOUT);
        let (path, min_bytes) = (&wanted.path, wanted.min_bytes);
        loop {
            let here = if wanted.is_block {
                self.local_volume(&volume, path).await?
            } else {
                self.mounted_volume(&volume, path).await?
            };
            let device = here.below.path.as_path();
            let size = here.below.size_bytes();
            let size = size.map_err(|e| failed("inspect", device, &e))?;
            if size >= min_bytes {
                grow(here.mapped.as_ref(), here.device(), path).await?;
                return Ok(size);
            }
            if deadline.has_passed() {
                // kubelet does not retry after this error, and the next staging grows the file system.
                let note = &here.held.report.note;
                let says = if note.is_empty() {
                    ""
                } else {
                    "; clientd says: "
                };
                return Err(Status::failed_precondition(format!(
                    "{} has {size} bytes, but {min_bytes} are requested: it grows the next time the volume is \
                     attached{says}{note}",
                    device.display(),
                )));
            }
            self.wait_for_update(here.version, deadline).await?;
        }
    }
}

pub(super) fn device_of(held: &HeldVolume) -> Option<Device> {
    let path = Some(&held.report.device).filter(|path| path.starts_with('/'))?;
    Device::at(Path::new(path))
}

/// Creates an empty file as the mount point for a raw block device.
fn create_file(path: &Path) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    let file = fs::File::options().append(true).create(true).open(path);
    file.map(drop)
}

fn amount(unit: Unit, total: u64, used: u64, available: u64) -> VolumeUsage {
    let signed = |n| i64::try_from(n).unwrap_or(i64::MAX);
    VolumeUsage {
        available: signed(available),
        total: signed(total),
        used: signed(used),
        unit: unit.into(),
    }
}

fn usage_of(found: &rustix::fs::StatVfs) -> Vec<VolumeUsage> {
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize);
    let used = found.f_blocks.saturating_sub(found.f_bfree);
    let inodes = found.f_files.saturating_sub(found.f_ffree);
    vec![
        amount(
            Unit::Bytes,
            bytes(found.f_blocks),
            bytes(used),
            bytes(found.f_bavail),
        ),
        amount(Unit::Inodes, found.f_files, inodes, found.f_ffree),
    ]
}
