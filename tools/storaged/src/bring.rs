//! Brings slices what their volumes are restored from. A thread with a runtime of its own fetches, unpacks and compares
//! it; there is none until a volume is restored.

mod board;
mod heard;
mod slice;

use crate::bridge::Reactors;
use crate::report::note;
use anyhow::{Context as _, Result};
use board::{Board, State};
use control_api::client::ResilverLog;
use control_api::wall_clock::unix_ms;
use control_api::{NotRestored, ResilverReport};
use server::Bringing;
use shardmap::units::{BlockRange, Nsid, StoreId, VolumeId};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::thread;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::task::{AbortHandle, LocalSet};

/// Where the files of buckets are: beside the daemon's own configuration.
pub(crate) fn buckets_beside(config: &Path) -> PathBuf {
    config.parent().unwrap_or(Path::new(".")).join("buckets")
}

#[derive(Debug)]
enum Task {
    Begin(Box<Bringing>),
    Want(Nsid, BlockRange),
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Bringer {
    buckets: PathBuf,
    /// Of this server, for others who use the bucket.
    name: String,
    reactors: Reactors,
    tasks: Option<UnboundedSender<Task>>,
    board: Board,
    log: ResilverLog,
}

impl Bringer {
    pub(crate) fn new(buckets: PathBuf, name: String, reactors: Reactors) -> Self {
        Self {
            buckets,
            name,
            reactors,
            tasks: None,
            board: Board::default(),
            log: ResilverLog::default(),
        }
    }

    /// Brings a slice what it lacks, from the start if that is under way.
    pub(crate) fn bring(&mut self, bringing: Bringing) -> Result<()> {
        let slice = &bringing.slice;
        let state = State::new(slice.volume, slice.store);
        self.board.all().insert(slice.nsid, state);
        if self.tasks.is_none() {
            self.tasks = Some(self.start()?);
        }
        self.tell(Task::Begin(Box::new(bringing)));
        Ok(())
    }

    /// Somebody waits for blocks.
    pub(crate) fn want(&self, nsid: Nsid, range: BlockRange) {
        self.tell(Task::Want(nsid, range));
    }

    fn tell(&self, task: Task) {
        if let Some(tasks) = &self.tasks
            && tasks.send(task).is_err()
        {
            tracing::error!("the thread that restores volumes has ended; restart storaged");
        }
    }

    fn start(&self) -> Result<UnboundedSender<Task>> {
        let (tasks, tasks_in) = unbounded_channel();
        let supplier = slice::Supplier {
            buckets: self.buckets.clone(),
            name: self.name.clone(),
            reactors: self.reactors.clone(),
            board: self.board.clone(),
        };
        let runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = { runtime }.enable_all().build()?;
        thread::Builder::new()
            .name("restore".into())
            .spawn(move || LocalSet::new().block_on(&runtime, work(&supplier, tasks_in)))
            .context("cannot start the thread that restores volumes")?;
        Ok(tasks)
    }

    /// How far all are.
    pub(crate) fn reports(&mut self) -> Vec<ResilverReport> {
        self.board.report(&mut self.log, unix_ms());
        self.log.reports()
    }

    /// What people have not heard of yet.
    pub(crate) fn take_troubles(&self) -> Vec<(VolumeId, String)> {
        let mut board = self.board.all();
        let troubles = board.values_mut().filter_map(|state| {
            let volume = state.volume;
            let why = state.news()?;
            Some((
                volume,
                note(&format!("not restored on {}: {why}", self.name)),
            ))
        });
        troubles.collect()
    }

    /// What keeps volumes on a store from being restored.
    pub(crate) fn troubles_of(&self, store: StoreId) -> Vec<NotRestored> {
        let (board, now) = (self.board.all(), unix_ms());
        let here = board.values().filter(|state| state.store.disk() == store);
        let troubles = here.filter_map(|state| state.trouble(now));
        let brief = |trouble: NotRestored| NotRestored {
            why: note(&trouble.why),
            ..trouble
        };
        troubles.map(brief).collect()
    }
}

/// Begins what is to be done, until the program ends.
async fn work(supplier: &slice::Supplier, mut tasks: UnboundedReceiver<Task>) {
    let mut slices: BTreeMap<Nsid, (UnboundedSender<BlockRange>, AbortHandle)> = BTreeMap::new();
    while let Some(task) = tasks.recv().await {
        match task {
            Task::Begin(bringing) => {
                let (want, wanted) = unbounded_channel();
                let nsid = bringing.slice.nsid;
                let supplying = supplier.clone().supply(bringing, wanted);
                let handle = tokio::task::spawn_local(supplying).abort_handle();
                if let Some((_, before)) = slices.insert(nsid, (want, handle)) {
                    before.abort();
                }
            }
            Task::Want(nsid, range) => {
                // What nobody hears is asked for again when it is known what the backup has.
                let heard = slices.get(&nsid).map(|(want, _)| want.send(range));
                if !matches!(heard, Some(Ok(()))) {
                    tracing::debug!(%nsid, "nobody brings anything there now");
                }
            }
        }
    }
}
