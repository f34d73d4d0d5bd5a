//! Runs each blocking operation on an NBD device on its own short-lived thread, and passes the result to the reactor.

use nbd::ExportSpec;
use nbd::kernel::{Device, Error, Event};
use reactor::Doorbell;
use shardmap::units::VolumeId;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::mpsc::{Receiver, Sender, channel};

#[derive(Clone, Debug)]
pub(super) enum Job {
    Create {
        identifier: String,
        spec: ExportSpec,
    },
    Reconnect(Device),
    Configure {
        device: Device,
        /// The device has no users yet.
        is_new: bool,
    },
    Resize {
        device: Device,
        size_bytes: u64,
    },
    Stop(Device),
}

#[derive(Debug)]
pub(super) enum JobResult {
    /// The device has a new connection, which the reactor must serve.
    Connection(Device, OwnedFd),
    Event(Event),
}

impl Job {
    fn run(&self) -> Result<JobResult, Error> {
        let event = match self {
            Self::Create { identifier, spec } => {
                let (device, socket) = Device::create(identifier.clone(), spec)?;
                return Ok(JobResult::Connection(device, socket));
            }
            Self::Reconnect(device) => {
                return Ok(JobResult::Connection(device.clone(), device.reconnect()?));
            }
            Self::Configure { device, is_new } => match device.configure() {
                Err(error) if *is_new => device
                    .disconnect()
                    .map(|()| Event::Configured(Err(error.to_string()))),
                done => done.map(|()| Event::Configured(Ok(()))),
            },
            Self::Resize { device, size_bytes } => {
                device.resize(*size_bytes).map(|()| Event::Resized(Ok(())))
            }
            Self::Stop(device) => device.stop().map(|()| Event::Stopped(Ok(()))),
        };
        event.map(JobResult::Event)
    }

    fn failure(&self, error: &Error) -> JobResult {
        JobResult::Event(match (self, error) {
            (Self::Create { .. }, _) | (Self::Reconnect(_), Error::Disconnected(_)) => {
                Event::Lost(error.to_string())
            }
            (Self::Reconnect(_), _) => {
                tracing::warn!(%error, "cannot reconnect the device yet; its IO waits");
                Event::Closed
            }
            (Self::Configure { .. }, _) => {
                tracing::error!(%error, "the device keeps its present queue settings");
                Event::Configured(Ok(()))
            }
            (Self::Resize { .. }, _) => Event::Resized(Err(error.to_string())),
            (Self::Stop(_), _) => Event::Stopped(Err(error.to_string())),
        })
    }
}

/// The jobs of one reactor. A device has at most two at a time, which bounds the queue of results.
#[derive(Debug)]
pub(super) struct Jobs {
    sender: Sender<(VolumeId, JobResult)>,
    results: Receiver<(VolumeId, JobResult)>,
    bell: Doorbell,
}

impl Jobs {
    pub(super) fn new(bell: Doorbell) -> Self {
        let (sender, results) = channel();
        Self {
            sender,
            results,
            bell,
        }
    }

    /// Starts a job. The doorbell rings when its result is ready.
    pub(super) fn start(&self, volume: VolumeId, job: Job) {
        let (sender, bell) = (self.sender.clone(), self.bell.clone());
        let finish = move |job: &Job, result: Result<JobResult, Error>| {
            let result = result.unwrap_or_else(|error| job.failure(&error));
            sender
                .send((volume, result))
                .expect("a reactor ends only with the process");
            bell.ring();
        };
        let (started, finish_started) = (job.clone(), finish.clone());
        if let Err(cause) = spawn(move || finish_started(&started, started.run())) {
            let what = "start a thread for an NBD device".to_owned();
            finish(&job, Err(Error::Call { what, cause }));
        }
    }

    pub(super) fn next_result(&self) -> Option<(VolumeId, JobResult)> {
        self.results.try_recv().ok()
    }
}

pub(super) fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let thread = std::thread::Builder::new().name("nbd-control".to_owned());
    thread.spawn(work).map(drop)
}
