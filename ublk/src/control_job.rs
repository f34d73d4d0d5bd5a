//! Runs each blocking ublk control job on its own short-lived helper thread.
//!
//! `START_DEV` waits for the reactor and `STOP_DEV` waits for the volume, so neither may run on the
//! reactor's thread. There is no shared work queue, because a hung stop must not block other
//! devices. An idle device has no helper thread.

use crate::control::{Control, DeviceInfo, DeviceSpec, DeviceState, open_char_device};
use crate::error::ControlError;
use crate::lifecycle::Origin;
use reactor::Errno;
use reactor::driver::Doorbell;
use std::os::fd::OwnedFd;
use std::sync::mpsc::Sender;

#[derive(Debug)]
pub(crate) enum Job {
    Create(DeviceSpec),
    Recover { device: u32, owner_tag: u64 },
    Start { device: u32, origin: Origin },
    Stop { device: u32, force: bool },
    Remove { device: u32 },
    Grow { device: u32, size_blocks: u64 },
}

/// A device whose tags are ready to be fetched.
#[derive(Debug)]
pub(crate) struct Prepared {
    pub(crate) info: DeviceInfo,
    pub(crate) size_blocks: u64,
    pub(crate) char_device: OwnedFd,
}

#[derive(Debug)]
pub(crate) enum JobResult {
    Prepared(Result<Prepared, ControlError>),
    Started(Result<(), ControlError>),
    Stopped(Result<(), ControlError>),
    Removed(Result<(), ControlError>),
    Grown {
        size_blocks: u64,
        result: Result<(), ControlError>,
    },
}

impl Job {
    /// Starts the job on a new thread, which sends the result to `answers` and rings `bell`.
    pub(crate) fn spawn(self, answers: Sender<JobResult>, bell: Doorbell) {
        let refusal = (self.error_wrapper(), answers.clone(), bell.clone());
        let work = move || {
            let answer = self.run();
            // The send fails if the device was dropped, and then the result is not needed.
            drop(answers.send(answer));
            bell.ring();
        };
        if let Err(e) = std::thread::Builder::new()
            .name("ublk-control".to_owned())
            .spawn(work)
        {
            let (kind, answers, bell) = refusal;
            let errno = Errno(e.raw_os_error().unwrap_or(libc::EAGAIN));
            drop(answers.send(kind(ControlError::NoThread { errno })));
            bell.ring();
        }
    }

    /// Returns the function that wraps an error in this job's kind of `JobResult`.
    fn error_wrapper(&self) -> fn(ControlError) -> JobResult {
        match self {
            Self::Create(_) | Self::Recover { .. } => |e| JobResult::Prepared(Err(e)),
            Self::Start { .. } => |e| JobResult::Started(Err(e)),
            Self::Stop { .. } => |e| JobResult::Stopped(Err(e)),
            Self::Remove { .. } => |e| JobResult::Removed(Err(e)),
            Self::Grow { .. } => |e| JobResult::Grown {
                size_blocks: 0,
                result: Err(e),
            },
        }
    }

    fn run(self) -> JobResult {
        match self {
            Self::Create(spec) => JobResult::Prepared(create(&spec)),
            Self::Recover { device, owner_tag } => JobResult::Prepared(recover(device, owner_tag)),
            Self::Start { device, origin } => {
                JobResult::Started(Control::open().and_then(|mut control| match origin {
                    Origin::Created => control.start(device),
                    Origin::Recovered => control.end_recovery(device),
                }))
            }
            Self::Stop { device, force } => {
                JobResult::Stopped(Control::open().and_then(|mut it| it.stop(device, force)))
            }
            Self::Remove { device } => JobResult::Removed(remove(device)),
            Self::Grow {
                device,
                size_blocks,
            } => JobResult::Grown {
                size_blocks,
                result: Control::open()
                    .and_then(|mut control| control.update_size(device, size_blocks)),
            },
        }
    }
}

fn create(spec: &DeviceSpec) -> Result<Prepared, ControlError> {
    let mut control = Control::open()?;
    let info = control.add(spec)?;
    match open_char_device(info.id) {
        Ok(char_device) => Ok(Prepared {
            info,
            size_blocks: spec.size_blocks,
            char_device,
        }),
        Err(error) => {
            // The first error is the one to report.
            drop(control.delete(info.id));
            Err(error)
        }
    }
}

fn recover(device: u32, owner_tag: u64) -> Result<Prepared, ControlError> {
    let mut control = Control::open()?;
    let size_blocks = control.size_blocks(device)?;
    let info = control.start_recovery(device, owner_tag)?;
    let char_device = open_char_device(device)?;
    Ok(Prepared {
        info,
        size_blocks,
        char_device,
    })
}

/// Deletes a device if it is dead. A device that waits for another daemon is kept, because another
/// process quiesced it deliberately.
fn remove(device: u32) -> Result<(), ControlError> {
    let mut control = Control::open()?;
    let gone = |error: &ControlError| {
        matches!(
            error,
            ControlError::Refused {
                errno: Errno(libc::ENODEV),
                ..
            }
        )
    };
    let removed = match control.info(device) {
        Ok(info) if info.state == DeviceState::Dead => control.delete(device),
        Ok(_) => Ok(()),
        Err(error) => Err(error),
    };
    removed.or_else(|error| if gone(&error) { Ok(()) } else { Err(error) })
}
