//! The messages between the control thread and a reactor thread: requests go to the reactor, and events come back.

use crate::command_trace::Performed;
use crate::namespaces::Slices;
use crate::offline_resilver::{Hosting, MaintenanceNews};
use crate::restore_request::Brought;
use control_state::Rollback;
use nvmf::target::Target;
use shardmap::generations::VolumeGenerations;
use shardmap::units::{BlockRange, Nsid, VolumeId};
use std::fmt;
use storaged_core::heal::{Healing, Replicas};
use storaged_core::{Request, SliceNews, StoreNews, reactor_of};
use volume::{AttachGrant, MetadAnswer};

#[derive(Debug)]
pub enum Order {
    /// A request of the server's state machine.
    Request(Request),
    /// Attach a volume for an offline resilver, and perform the rollback if there is one. [`MaintenanceNews::Ended`]
    /// reports the end of the attachment.
    Maintain(Box<AttachGrant>, Option<Rollback>),
    /// Detach a volume that was attached for an offline resilver.
    LetGo(VolumeId),
    /// Drop at once a volume whose detach does not finish.
    Abandon(VolumeId),
    /// metad's current head and snapshots of a volume that is attached for an offline resilver.
    Generations(VolumeId, VolumeGenerations),
    /// metad's answer to [`MaintenanceNews::AskMetad`].
    Metad(MetadAnswer),
    /// A volume's slices according to metad. `None` means that metad did not answer or has no such volume.
    Replicas(VolumeId, Option<Replicas>),
    /// One step of the instant restore of a slice.
    Bring(Brought),
    /// Run a callback that inspects the reactor's state.
    Look(Look),
    /// Stop cleanly: accept no new commands, flush the stores and mark them clean.
    Stop,
}

impl Order {
    /// Routes the message to the reactors that need it: the one that owns its store, the first one (which runs the
    /// offline resilvers), or all of them.
    pub fn deal(self, reactors: usize) -> Vec<(usize, Self)> {
        let all = |one: &dyn Fn() -> Self| (0..reactors).map(|reactor| (reactor, one())).collect();
        match self {
            Self::Request(request) => match request.store_index() {
                Some(store) => vec![(reactor_of(store, reactors), Self::Request(request))],
                None => all(&|| Self::Request(request.clone())),
            },
            // A reactor that did not ask ignores the answer.
            Self::Replicas(volume, replicas) => all(&|| Self::Replicas(volume, replicas.clone())),
            Self::Bring(brought) => {
                vec![(
                    reactor_of(brought.store_index, reactors),
                    Self::Bring(brought),
                )]
            }
            Self::Stop => all(&|| Self::Stop),
            Self::Maintain(..)
            | Self::LetGo(_)
            | Self::Abandon(_)
            | Self::Generations(..)
            | Self::Metad(_)
            | Self::Look(_) => vec![(0, self)],
        }
    }
}

/// The reactor's state that a callback can inspect, for metrics and status.
#[derive(Clone, Copy, Debug)]
pub struct Figures<'a> {
    pub slices: &'a Slices,
    pub target: &'a Target,
    /// The volumes that are attached for an offline resilver.
    pub hosting: &'a Hosting,
    /// The state of the healing of corrupt blocks.
    pub healing: Option<&'a Healing>,
    pub reactor: reactor::Counters,
}

type Looker = dyn FnOnce(Figures<'_>) + Send;

/// A callback that inspects the reactor's state once, on the reactor's thread.
pub struct Look(pub Box<Looker>);

impl fmt::Debug for Look {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Look")
    }
}

#[derive(Debug)]
pub enum News {
    /// An event of the store with this index in the configuration.
    Store(usize, StoreNews),
    Slice(Nsid, SliceNews),
    Listening {
        address: std::net::SocketAddr,
    },
    /// Asks for the slices of a volume, to heal one of its blocks. Answered by [`Order::Replicas`]. Only one lookup is
    /// pending at a time, and it is repeated if no answer arrives.
    FindReplicas(VolumeId),
    /// A request is waiting for these blocks of an instant restore.
    Awaited(Nsid, BlockRange),
    /// An event of an offline resilver. Losing one is harmless, because the volume repeats its requests and its status
    /// is polled.
    Maintenance(MaintenanceNews),
    /// A store has executed a command. Sent only if
    /// [`Storaged::recording_commands`](crate::Storaged::recording_commands) enabled it.
    Performed(Performed),
}

/// Sends an event to the control thread. Returns false if that thread is gone.
pub type Tell = Box<dyn FnMut(News) -> bool>;
