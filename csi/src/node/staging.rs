//! Stages a volume by performing the steps that [`stage::stage`] decides.

use super::luks::{self, Key, Mapped};
use super::mounts::{Device, Mounts};
use super::operations::{Operations, clientd_unavailable, device_of, failed, mapped, mounts};
use super::programs;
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
}

/// The volume and the devices that a staging action operates on.
struct Subject<'a> {
    held: HeldVolume,
    below: Option<Device>,
    mapped: Option<Mapped>,
    staging: &'a Staging,
}

impl Subject<'_> {
    fn below(&self) -> &Path {
        &self
            .below
            .as_ref()
            .expect("this action is chosen only if the device exists")
            .path
    }

    /// Returns the device that pods write to: the LUKS mapping if one is open.
    fn device(&self) -> &Path {
        let open = self.mapped.as_ref();
        open.map_or_else(|| self.below(), |open| &open.device.path)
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
            let seen = Observed {
                device: below.as_ref().map(|d| d.number),
                mapping: mapped.as_ref().map(|open| Mapping {
                    number: open.device.number,
                    is_current: open.is_current,
                }),
                mounted: mounts()?.at(&staging.path).map(|m| m.number),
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
            self.wait_for_update(version).await?;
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
                luks::encrypt(of.below(), of.key()).await?;
                done.encrypted = true;
            }
            Action::Open => luks::open(&volume.to_string(), of.below(), of.key()).await?,
            Action::Format(fs) => {
                if !self.may_format(&of.held).await? {
                    return Ok(false);
                }
                programs::format(fs, of.device()).await?;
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
            Action::Probe => done.found = Some(programs::probe(of.device()).await?),
            Action::Check(fs) => {
                programs::check(fs, of.device()).await?;
                done.checked = true;
            }
            Action::Mount(fs) => {
                fs::create_dir_all(path).map_err(|e| failed("create", path, &e))?;
                programs::mount(fs, of.device(), path, &of.staging.options).await?;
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

/// Grows the LUKS mapping and the mounted file system to the size of the volume.
pub(super) async fn grow(open: Option<&Mapped>, device: &Path, path: &Path) -> Result<(), Status> {
    if let Some(open) = open {
        luks::grow(&open.name).await?;
    }
    let mounts: Mounts = mounts()?;
    let kind = mounts.at(path).map_or("", |m| m.kind.as_str());
    programs::grow(kind, device, path).await
}
