//! IO engines, in fio's sense: they send the load generator's requests to an NVMe/TCP namespace or to a volume.

mod target;
mod volume;

pub(crate) use target::{TargetEngine, TargetOptions};
pub(crate) use volume::{VolumeEngine, VolumeOptions};

use crate::pattern::Direction;
use reactor::{Buf, BufMut, Completion, Driver};
use reactor_tls::Credentials;

/// The completion owner for the load generator's timers and mailbox.
pub(crate) const OWNER_LOAD: u8 = 1;
pub(crate) const OWNER_INITIATOR: u8 = 2;
/// The completion owner for the volume core's timers.
pub(crate) const OWNER_VOLUMES: u8 = 3;

/// The type of a request, with its buffer. Buffers are reused.
#[derive(Debug)]
pub(crate) enum Payload {
    Read(BufMut),
    Write(Buf),
    /// A flush, which makes all completed writes durable and has no buffer.
    Flush,
}

impl Payload {
    /// Returns the direction of the request. A flush counts as part of the write before it.
    pub(crate) const fn direction(&self) -> Direction {
        match self {
            Self::Read(_) => Direction::Read,
            Self::Write(_) | Self::Flush => Direction::Write,
        }
    }
}

#[derive(Debug)]
pub(crate) struct IoRequest {
    /// The request's slot, which is returned with its completion.
    pub(crate) slot: u32,
    pub(crate) lba: u64,
    pub(crate) blocks: u32,
    pub(crate) payload: Payload,
}

#[derive(Debug)]
pub(crate) enum EngineEvent {
    Ready {
        size_blocks: u64,
    },
    Done {
        slot: u32,
        payload: Payload,
        fault: Option<String>,
    },
    /// The volume has learned of a pending snapshot.
    SnapshotBegan,
    /// The snapshot is complete on every in-sync store.
    SnapshotEnded,
    /// The resilver of a replica has started.
    ResilverBegan,
    /// The resilver has finished, and the replica is in sync.
    ResilverEnded {
        bytes_missed: u64,
        bytes_moved: u64,
    },
    Failed(String),
    /// The engine has closed everything after `stop`.
    Stopped,
}

/// The interface between the load generator and the storage under test.
pub(crate) trait Engine {
    const NAME: &'static str;

    /// Returns the number of connections. Slots are assigned to them round-robin.
    fn connections(&self) -> u32;

    /// Returns the credentials for the engine's connections.
    fn credentials(&self) -> Credentials {
        Credentials::new()
    }

    /// Starts connecting. The result is [`EngineEvent::Ready`] or [`EngineEvent::Failed`].
    fn start(&mut self, io: &mut dyn Driver, out: &mut Vec<EngineEvent>);

    /// Starts a request. If the queue is full, returns the request so that it can be retried later.
    fn submit(&mut self, io: &mut dyn Driver, request: IoRequest) -> Result<(), IoRequest>;

    /// Handles a completion that does not belong to [`OWNER_LOAD`].
    fn on_completion(
        &mut self,
        io: &mut dyn Driver,
        completion: Completion,
        out: &mut Vec<EngineEvent>,
    );

    fn on_doorbell(&mut self, _io: &mut dyn Driver, _out: &mut Vec<EngineEvent>) {}

    /// Sends the requests that were batched during this reactor iteration.
    fn on_iteration_end(&mut self, io: &mut dyn Driver, out: &mut Vec<EngineEvent>);

    /// Disconnects or detaches once the load has ended. The result is [`EngineEvent::Stopped`].
    fn stop(&mut self, io: &mut dyn Driver, out: &mut Vec<EngineEvent>);
}
