//! Stages a volume by performing the steps that [`stage::stage`] decides.

use super::file_error::failed;
use super::luks::{self, Key, Mapped};
use super::mounts::{Device, Mounts};
use super::operations::{Operations, clientd_unavailable, device_of, mapped, mounts};
use super::{programs, write_protection};
use crate::call::Deadline;
use crate::core::Next;
use crate::core::stage::{self, Action, Done, Fs, Mapping, Observed, Wanted};
use control_api::host::HeldVolume;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use tonic::Status;

#[derive(Clone, Debug)]
pub(super) struct Staging {
    /// The file system, or `None` for a raw block device.
    pub(super) fs: Option<Fs>,
    pub(super) path: PathBuf,
    /// The mount options.
    pub(super) options: Vec<String>,
    /// Whether the StorageClass requests encryption.
    pub(super) encrypted: bool,
    pub(super) key: Option<Key>,
    /// Whether the file system is trimmed periodically.
    pub(super) trim: bool,
}

/// The volume and the devices that a staging action operates on.
struct Subject<'a> {
    held: HeldVolume,
    below: Option<Device>,
    mapped: Option<Mapped>,
    staging: &'a Staging,
}

impl Subject<'_> {
    fn below(&self) -> &Device {
        let below = self.below.as_ref();
        below.expect("this action is chosen only if the device exists")
    }

    /// Returns the device that pods write to: the LUKS mapping if one is open.
    fn device(&self) -> &Device {
        let open = self.mapped.as_ref();
        open.map_or_else(|| self.below(), |open| &open.device)
    }

    fn key(&self) -> &Key {
        let key = self.staging.key.as_ref();
        key.expect("this action is chosen only if there is a key")
    }

    async fn close(&self) -> Result<(), Status> {
        match &self.mapped {
            None => Ok(()),
            Some(open) => luks::close(&open.name).await,
        }
    }
}

impl Operations {
    /// Stages the volume, and returns the device that pods write to.
    pub(super) async fn staged(
        &self,
        deadline: Deadline,
        volume: &str,
        staging: &Staging,
    ) -> Result<Device, Status> {
        self.allow_trim(volume, staging.trim)?;
        let mut done = Done::default();
        let wanted = Wanted {
            fs: staging.fs,
            encrypted: staging.encrypted,
            has_key: staging.key.is_some(),
        };
        loop {
            let (version, held) = self.held(volume).await?;
            let below = held.as_ref().and_then(device_of);
            let mapped = mapped(volume, below.as_ref())?;
            let mounted = mounts()?.at(&staging.path).cloned();
            let seen = Observed {
                device: below.as_ref().map(|d| d.number),
                mapping: mapped.as_ref().map(|open| Mapping {
                    number: open.device.number,
                    is_current: open.is_current,
                }),
                mounted: mounted.as_ref().map(|m| m.number),
                is_read_only: mounted.is_some_and(|m| m.is_read_only),
                volume: held,
                done: done.clone(),
            };
            let reason = match (stage::stage(wanted, &seen), seen.volume) {
                (Next::Refuse(code, reason), _) => return Err(Status::new(code, reason)),
                (Next::Done(()), _) => {
                    let device = mapped.map(|open| open.device).or(below);
                    return Ok(device.expect("it is staged"));
                }
                (Next::Wait(reason), _) => reason,
                (Next::Do(action), held) => {
                    let of = Subject {
                        held: held.expect("an action is chosen only for a known volume"),
                        below,
                        mapped,
                        staging,
                    };
                    let is_done = self.perform(action, &of, &mut done).await?;
                    if is_done && (done.is_unrecorded() || !deadline.has_passed()) {
                        continue;
                    }
                    format!(
                        "clientd has not received the latest state of volume {volume} from metad yet"
                    )
                }
            };
            if deadline.has_passed() {
                return Err(Status::aborted(reason));
            }
            self.wait_for_update(version, deadline).await?;
        }
    }

    /// Performs one action. Returns `false` if metad does not allow it now, in which case the caller must read the
    /// state again.
    async fn perform(
        &self,
        action: Action,
        of: &Subject<'_>,
        done: &mut Done,
    ) -> Result<bool, Status> {
        let (volume, epoch, path) = (of.held.report.volume, of.held.epoch, &of.staging.path);
        let device = &of.held.report.device;
        tracing::info!(%volume, device, path = %path.display(), ?action, "staging");
        let unavailable = |error: io::Error| clientd_unavailable(self.socket(), error);
        match action {
            Action::Unmount => programs::unmount(path).await?,
            Action::Close => of.close().await?,
            Action::Renew => {
                self.clientd()
                    .await?
                    .renew(volume)
                    .await
                    .map_err(unavailable)?;
                done.renewed = Some(epoch);
            }
            Action::Encrypt => {
                if !self.may_format(&of.held).await? {
                    return Ok(false);
                }
                of.close().await?;
                luks::encrypt(&of.below().path, of.key()).await?;
                done.encrypted = true;
            }
            Action::Open => luks::open(&volume.to_string(), &of.below().path, of.key()).await?,
            Action::Format(fs) => {
                if !self.may_format(&of.held).await? {
                    return Ok(false);
                }
                programs::format(fs, &of.device().path).await?;
                done.formatted = true;
            }
            Action::Record(content) => {
                let clientd = self.clientd().await?;
                let ours = clientd.record(volume, epoch, content).await;
                if !ours.map_err(unavailable)? {
                    return Ok(false);
                }
                done.recorded = Some(content);
            }
            Action::Probe => done.found = Some(programs::probe(&of.device().path).await?),
            Action::Check(fs) => {
                programs::check(fs, &of.device().path).await?;
                done.checked = true;
            }
            Action::Mount(fs) => {
                fs::create_dir_all(path).map_err(|e| failed("create", path, &e))?;
                programs::mount(fs, &of.device().path, path, &of.staging.options).await?;
            }
            Action::Grow => {
                grow(of.mapped.as_ref(), of.device(), path).await?;
                done.grown = true;
            }
        }
        Ok(true)
    }

    /// Asks metad whether the volume may be formatted. clientd's cached state may not yet show what another call or
    /// host has done.
    async fn may_format(&self, held: &HeldVolume) -> Result<bool, Status> {
        let clientd = self.clientd().await?;
        let may = clientd.may_format(held.report.volume, held.epoch).await;
        may.map_err(|error| clientd_unavailable(self.socket(), error))
    }
}

/// Grows the LUKS mapping and the file system at `path`, if there is one, to the size of the volume.
pub(super) async fn grow(
    open: Option<&Mapped>,
    device: &Device,
    path: &Path,
) -> Result<(), Status> {
    if let Some(open) = open {
        // cryptsetup would reload a protected mapping as read-only, which a later writer could not undo.
        let is_protected = write_protection::is_set(&open.device)?;
        write_protection::set(&open.device, false).await?;
        let grown = luks::grow(&open.name).await;
        write_protection::set(&open.device, is_protected).await?;
        grown?;
    }
    let mounts: Mounts = mounts()?;
    if mounts.at(path).is_none_or(|m| m.number != device.number) {
        return Ok(()); // a raw block device
    }
    // A pod's own mount may be read-only while the staging mount is not.
    let Some(writable) = mounts.writable(device) else {
        // kubelet starts the pod despite this error.
        return Err(Status::failed_precondition(format!(
            "the file system at {} is read-only; it grows the next time it is mounted read-write",
            path.display()
        )));
    };
    programs::grow(&writable.kind, &device.path, &writable.path).await
}
