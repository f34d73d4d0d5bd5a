//! What a server hears, and what it wants done.

use crate::fates::Fault;
use control_state::{Command, DesiredSlice, NewServer, Reply};
use shardmap::generations::VolumeGenerations;
use shardmap::units::{Life, Nsid, ServerId, StoreId};
use std::collections::BTreeMap;
use std::path::PathBuf;
use store::{Growth, OpenFacts, SliceSpec, Witness};
use uuid::Uuid;

#[derive(Clone, Debug)]
pub enum Event {
    /// The moment of [`crate::Server::next_due`] has come.
    Due,
    /// Ends [`Effect::Look`].
    Looked {
        store_index: usize,
        /// What is there, if it is a store of this cluster.
        store: Option<Uuid>,
        /// New random numbers, for [`Witness::random`].
        random: [u32; 2],
    },
    Store(usize, StoreNews),
    Slice(Nsid, SliceNews),
    /// Hosts can connect to one of the reactors: ends [`Request::Listen`] there.
    Listening {
        reactor: usize,
        /// How metad is to know the server, with the address of this reactor.
        us: NewServer,
    },
    /// Ends [`Effect::Ask`].
    Answer(Answer),
    /// metad has said what it wants of the server: all of it.
    Desired {
        /// When that changed last, for the next watch.
        index: u64,
        /// Slices that its stores should hold, or let go.
        slices: Vec<DesiredSlice>,
        host_nqns: Vec<String>,
    },
}

/// What happened to a store. The texts are sentences for people.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreNews {
    /// It serves: ends [`Request::Open`].
    Opened(Box<OpenFacts>),
    /// It does not: ends [`Request::Open`].
    Failed(Fault, String),
    /// What it has acknowledged may be gone, so that it serves no more. Only a new incarnation says so to its clients:
    /// it has to be opened again, after [`Self::Released`].
    Poisoned(String),
    /// The device of a poisoned store has ended all that it was asked, and is closed.
    Released,
    /// Somebody was told of a life that it has never had: it was set back, and is to be opened again by somebody who
    /// knows.
    Doubted(Life),
    /// It can account for the life that it was asked for, and is in this one.
    Recalled(Life),
    /// It was stopped in order, and this is how that is called.
    Stopped(Life),
    /// Its device has stopped answering, or answers again. Meanwhile the store takes nothing.
    Silent(bool),
    /// It has taken in what its device has become larger by.
    Grown(Growth),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SliceNews {
    /// It was made or removed, or not: ends [`Request::Create`] and [`Request::Remove`].
    Done(SliceEnd),
    /// It is a clone's and cannot be made yet, because what it begins with is not whole here: ends
    /// [`Request::Create`].
    CloneWaits,
    /// It is whole, or has another complete snapshot.
    Changed,
    /// It has all of the backup that its volume is restored from: ends [`Effect::Bring`].
    Arrived,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SliceEnd {
    Made {
        /// It has to be resilvered: what is there was made anew, and that has not ended yet.
        incomplete: bool,
        /// It lacks some of the backup that its volume is restored from.
        arriving: bool,
        /// Its size in blocks. It exceeds the requested size if metad was restored from before a growth.
        size_blocks: u64,
    },
    Removed,
    /// It is as it was, for this reason.
    Refused(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Answer {
    Reply(Reply),
    /// To [`Question::Find`]; `None`: it knows no such store.
    Found(Option<Registered>),
    /// To either: this is why not.
    Refused(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Registered {
    pub id: StoreId,
    /// The server that it was in last.
    pub server: ServerId,
    /// The last life that it has told; zero: none yet; `None`: metad keeps none, as the cluster's upgrade is not
    /// finished.
    pub life: Option<Life>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Find out which store is there. Ends in [`Event::Looked`].
    Look(usize),
    /// Ask the reactor, which has the stores.
    Request(Request),
    /// Ask metad, until it answers. Ends in [`Event::Answer`]; nothing else is asked before.
    Ask(Question),
    /// For the next process: which store was behind a path when it opened last.
    KeepStores(BTreeMap<PathBuf, Uuid>),
    /// For the next process: the last life that each store has told.
    KeepLives(BTreeMap<Uuid, Life>),
    /// For the next process: the hosts that may connect.
    KeepHosts(Vec<String>),
    /// Bring a slice what its volume is restored from, from the start if that is under way. Ends in
    /// [`SliceNews::Arrived`].
    Bring(Box<Bringing>),
    /// Tell people why a store does not open; said once for each reason.
    NotOpened(String),
    /// Tell people why a slice is not made or removed; said once for each reason.
    SliceRefused(Nsid, String),
    /// This process cannot go on, for this reason.
    End(String),
}

/// A slice whose volume is restored from a backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bringing {
    /// Its store, by its place.
    pub store_index: usize,
    /// The slice, as metad wants it.
    pub slice: DesiredSlice,
}

/// What metad is asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Question {
    /// To carry this out.
    Command(Command),
    /// What it knows of a store.
    Find(Uuid),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Request {
    /// Open a store that is not open. Ends in [`StoreNews::Opened`] or [`StoreNews::Failed`].
    Open {
        store_index: usize,
        /// The cluster that it must belong to.
        cluster: Uuid,
        /// What is known of the lives of stores.
        witness: Witness,
    },
    /// Stop a store in order. Ends in [`StoreNews::Stopped`].
    Close {
        store_index: usize,
    },
    /// Somebody was told of a life of a store. Ends in [`StoreNews::Recalled`] or [`StoreNews::Doubted`], if it is
    /// open.
    Recall {
        store_index: usize,
        /// Zero: of none.
        life: Life,
    },
    /// Let hosts connect. Ends in [`Event::Listening`], for each reactor.
    Listen,
    /// Make a slice, or grow it. A larger slice keeps its size. Ends in [`SliceNews::Done`] or [`SliceNews::CloneWaits`].
    Create {
        store_index: usize,
        spec: SliceSpec,
        /// If it is not there: it was, and is lost; what is made must be resilvered.
        confirmed: bool,
    },
    /// Remove a slice. Ends in [`SliceNews::Done`].
    Remove {
        store_index: usize,
        nsid: Nsid,
    },
    /// Let go of the generations of a slice that are before the head and not among the snapshots, now and when one of
    /// them is completed.
    KeepGenerations {
        store_index: usize,
        nsid: Nsid,
        generations: VolumeGenerations,
    },
    Hosts(Vec<String>),
}

impl Request {
    /// The store that it is about; `None`: whatever there is.
    pub const fn store_index(&self) -> Option<usize> {
        match self {
            Self::Open { store_index, .. }
            | Self::Close { store_index }
            | Self::Recall { store_index, .. }
            | Self::Create { store_index, .. }
            | Self::Remove { store_index, .. }
            | Self::KeepGenerations { store_index, .. } => Some(*store_index),
            Self::Listen | Self::Hosts(_) => None,
        }
    }
}
