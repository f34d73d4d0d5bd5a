//! ublk user recovery: taking over a device after its daemon has died.

use super::{Command, Control, DeviceInfo, DeviceState, is_refusal, open_char_device, retry};
use crate::error::ControlError;
use crate::limits::RECOVERY_WAIT_SECONDS;
use crate::sys;
use reactor::Errno;
use std::time::Duration;

impl Control {
    /// Starts the recovery of a device whose daemon has died. Waits until the kernel has cleaned up after that daemon.
    pub fn start_recovery(
        &mut self,
        device: u32,
        owner_tag: u64,
    ) -> Result<DeviceInfo, ControlError> {
        let info = self.info(device)?;
        if info.owner_tag != owner_tag {
            return Err(ControlError::WrongOwner {
                device,
                found: info.owner_tag,
                wanted: owner_tag,
            });
        }
        if info.state == DeviceState::Dead {
            return Err(ControlError::NothingToRecover { device });
        }
        match self.begin(&info) {
            Err(e) if is_refusal(&e, libc::EINVAL) => {
                if self.info(device)?.state != DeviceState::Waiting {
                    return Err(e);
                }
                repair_broken_recovery(&info)?;
                self.begin(&info)?;
            }
            begun => begun?,
        }
        self.info(device)
    }

    fn begin(&mut self, info: &DeviceInfo) -> Result<(), ControlError> {
        let begun = retry(
            Duration::from_secs(RECOVERY_WAIT_SECONDS),
            || {
                self.run(Command::StartUserRecovery, info.id, 0, Vec::new())
                    .map(drop)
            },
            |error| is_refusal(error, libc::EBUSY),
        );
        begun.map_err(|error| match error {
            e if is_refusal(&e, libc::EBUSY) => ControlError::StillServed {
                device: info.id,
                pid: info.daemon_pid.unwrap_or(-1),
                seconds: RECOVERY_WAIT_SECONDS,
            },
            e => e,
        })
    }

    /// Finishes the recovery of a device. Returns once all tags have been fetched.
    pub fn end_recovery(&mut self, device: u32) -> Result<(), ControlError> {
        let pid = u64::from(std::process::id());
        self.run(Command::EndUserRecovery, device, pid, Vec::new())
            .map(drop)
    }
}

/// Makes a device recoverable again after its previous recovery was interrupted.
///
/// Drivers before Linux 6.16 reset their daemon state only in `START_USER_RECOVERY`, and reject that command (`EINVAL`)
/// unless all tags have been fetched since the previous one. If a new daemon dies between starting its recovery and its
/// last fetch, the device therefore cannot be mapped or recovered, and cannot be removed without IO errors.
///
/// The workaround is to fetch the remaining tags on a temporary thread and ring, which end immediately. All tags have
/// then been fetched by a daemon that is dead, so recovery can start.
fn repair_broken_recovery(info: &DeviceInfo) -> Result<(), ControlError> {
    tracing::warn!(
        device = info.id,
        "an earlier recovery was interrupted; repairing the device"
    );
    let char_device = open_char_device(info.id)?;
    let (queue_count, depth) = (info.queue_count, info.queue_depth);
    let fetch = move || sys::fetch_all_and_close(char_device, queue_count, depth);
    // The driver treats this thread as the daemon, so the thread must exit before recovery starts.
    let thread = std::thread::Builder::new()
        .name("ublk-repair".to_owned())
        .spawn(fetch);
    let fetched = match thread {
        Ok(thread) => thread.join().expect("it does not panic"),
        Err(e) => Err(e),
    };
    fetched.map_err(|e| ControlError::NoThread {
        errno: Errno(e.raw_os_error().unwrap_or(libc::EAGAIN)),
    })
}
