//! The application on each reactor thread. It routes completions to the NVMe/TCP target, the stores, the offline
//! resilvers and the healer, and exchanges messages with the control thread.

use crate::heal::Healer;
use crate::messages::{Figures, News, Order, Tell};
use crate::namespaces::{Notable, Slices};
use crate::offline_resilver::Hosting;
use crate::store_stats::Fill;
use crate::tokens::{
    ROOM_CONTROL, ROOM_HEALER, ROOM_HEALER_INITIATOR, ROOM_INITIATOR, ROOM_STORE, ROOM_TARGET,
    ROOM_VOLUMES,
};
use nvmf::target::Target;
use reactor::{App, Completion, Driver, Mailbox};
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use storaged_core::heal::Healing;
use storaged_core::{Request, SliceNews, StoreNews};
use store::{ScrubPace, Witness};
use uuid::Uuid;

/// The phase of the daemon, from start to shutdown.
#[derive(Debug, PartialEq, Eq)]
enum Stage {
    /// The target does not listen yet.
    Waiting,
    /// The target listens.
    Serving,
    /// Some stores have not stopped.
    Stopping,
    /// Everything is closed.
    Finished,
}

pub struct Storaged {
    paths: Vec<PathBuf>,
    listen: SocketAddr,
    orders: Mailbox<Order>,
    news: Tell,
    target: Target,
    hosting: Hosting,
    slices: Slices,
    healer: Option<Healer>,
    stage: Stage,
    /// Whether the control thread still receives events. If it does not, the stores are closed as for a normal stop.
    is_heard: bool,
}

impl fmt::Debug for Storaged {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Storaged")
            .field("paths", &self.paths)
            .field("stage", &self.stage)
            .finish_non_exhaustive()
    }
}

impl Storaged {
    /// Creates the application for the stores at `paths`, served by `target` at `listen`. Stores open only when the
    /// control thread requests it.
    ///
    /// `fills` has one entry for each store. The target's completion owner must be [`ROOM_TARGET`], and the doorbell of
    /// `orders` must have the token [`CONTROL_TOKEN`](crate::CONTROL_TOKEN).
    pub fn new(
        (paths, fills): (Vec<PathBuf>, Arc<[Fill]>),
        (listen, target): (SocketAddr, Target),
        hosting: Hosting,
        orders: Mailbox<Order>,
        news: Tell,
    ) -> Self {
        assert_eq!(paths.len(), fills.len(), "statistics for each store");
        Self {
            paths,
            listen,
            orders,
            news,
            target,
            hosting,
            slices: Slices::new(fills),
            healer: None,
            stage: Stage::Waiting,
            is_heard: true,
        }
    }

    /// Sets the pace at which each store is scrubbed once it is open.
    #[must_use]
    pub fn scrubbed(mut self, pace: Option<ScrubPace>) -> Self {
        self.slices.scrub_at(pace);
        self
    }

    /// Sets whether stores on files punch holes where space is freed. They do by default.
    #[must_use]
    pub const fn trimming_files(mut self, trim_files: bool) -> Self {
        self.slices.trim_files = trim_files;
        self
    }

    /// Enables the healing of corrupt blocks from replicas on other servers. `server` is the identity with which this
    /// server connects to them.
    #[must_use]
    pub fn healed(mut self, server: Uuid) -> Self {
        self.healer = Some(Healer::new(server));
        self
    }

    /// Reports every command that a store executes as [`News::Performed`], for runs that are checked against the TLA+
    /// models.
    #[must_use]
    pub fn recording_commands(mut self) -> Self {
        self.slices.record_commands();
        self
    }

    /// Returns the state of the healing of corrupt blocks, if healing is enabled.
    pub fn healing(&self) -> Option<&Healing> {
        self.healer.as_ref().map(Healer::healing)
    }

    pub fn slices(&self) -> &Slices {
        &self.slices
    }

    /// Returns the volumes that are attached here for an offline resilver.
    pub fn hosting(&self) -> &Hosting {
        &self.hosting
    }

    fn on_order(&mut self, io: &mut dyn Driver, order: Order) {
        match order {
            Order::Request(request) => self.on_request(io, request),
            Order::Maintain(grant, rollback) => self.hosting.begin(io, &grant, rollback),
            Order::LetGo(volume) => self.hosting.let_go(io, volume),
            Order::Abandon(volume) => {
                let why = "it could not be detached cleanly".into();
                self.hosting.abandon(io, volume, why);
            }
            Order::Generations(volume, generations) => {
                self.hosting.set_generations(io, volume, generations);
            }
            Order::Metad(answer) => self.hosting.on_metad(io, answer),
            Order::Replicas(volume, replicas) => {
                if let Some(healer) = &mut self.healer {
                    healer.on_replicas(io, &mut self.slices, volume, replicas);
                }
            }
            Order::Bring(brought) => self.slices.bring(io, brought),
            Order::Look(look) => (look.0)(Figures {
                slices: &self.slices,
                target: &self.target,
                hosting: &self.hosting,
                healing: self.healer.as_ref().map(Healer::healing),
                reactor: io.counters(),
            }),
            Order::Stop => self.stop(io),
        }
    }

    fn on_request(&mut self, io: &mut dyn Driver, request: Request) {
        match request {
            Request::Open {
                store_index,
                cluster,
                witness,
            } => self.open(io, store_index, (cluster, witness)),
            Request::Close { store_index } => self.slices.close(io, store_index),
            Request::Recall { store_index, life } => {
                if let Some(life) = self.slices.recall(store_index, life) {
                    self.tell(News::Store(store_index, StoreNews::Recalled(life)));
                }
            }
            Request::Listen => self.listen(io),
            Request::Create {
                store_index,
                spec,
                confirmed,
            } => self.slices.create(io, store_index, spec, confirmed),
            Request::Remove { store_index, nsid } => self.slices.remove(io, store_index, nsid),
            Request::KeepGenerations {
                nsid, generations, ..
            } => {
                self.slices.keep_generations(nsid, generations);
            }
            Request::Hosts(nqns) => {
                if self.slices.admit_hosts(nqns) {
                    // The hosts' kernels rescan the namespaces and remove their devices.
                    self.target.namespaces_changed(io);
                }
            }
        }
    }

    fn open(&mut self, io: &mut dyn Driver, store_index: usize, whose: (Uuid, Witness)) {
        if matches!(self.stage, Stage::Waiting | Stage::Serving) {
            let path = &self.paths[store_index];
            self.slices.open(io, ROOM_STORE, store_index, path, whose);
        }
    }

    fn listen(&mut self, io: &mut dyn Driver) {
        if self.stage != Stage::Waiting {
            return;
        }
        match self.target.listen(io, self.listen) {
            Ok(address) => {
                tracing::info!(%address, "listening");
                self.stage = Stage::Serving;
                self.tell(News::Listening { address });
            }
            Err(error) => panic!("{error}"),
        }
    }

    fn stop(&mut self, io: &mut dyn Driver) {
        if matches!(self.stage, Stage::Stopping | Stage::Finished) {
            return;
        }
        let open = self.slices.stores().count();
        tracing::info!(stores = open, "stopping");
        self.stage = Stage::Stopping;
        self.target.stop(io);
        self.slices.stop(io);
        self.finish_if_closed();
    }

    fn finish_if_closed(&mut self) {
        if self.stage == Stage::Stopping && self.slices.is_closed() {
            self.stage = Stage::Finished;
        }
    }

    fn on_notable(&mut self, io: &mut dyn Driver, notable: Notable) {
        match notable {
            Notable::Store(store_index, news) => {
                log(&self.paths[store_index], &news);
                if let StoreNews::Opened(_) = news {
                    self.slices.scrub(io, store_index);
                    // Standard hosts may have scanned the namespaces before the store opened.
                    self.target.namespaces_changed(io);
                }
                self.tell(News::Store(store_index, news));
                self.finish_if_closed();
            }
            Notable::Slice(nsid, news) => {
                if let SliceNews::Done(_) = &news {
                    self.target.namespaces_changed(io);
                } else if news == SliceNews::CloneWaits {
                    tracing::info!(%nsid, "a clone's slice waits until its parent snapshot is complete on this store");
                }
                self.tell(News::Slice(nsid, news));
            }
            Notable::Performed(performed) => self.tell(News::Performed(performed)),
        }
    }

    fn tell(&mut self, news: News) {
        if !(self.news)(news) && self.is_heard {
            tracing::error!("the control thread has ended; stopping");
            self.is_heard = false;
        }
    }

    /// Returns whether the target listens and no stop has begun. Offline resilvers need no cleanup when the server
    /// stops, because the next holder opens their stores under a new epoch.
    fn is_serving(&self) -> bool {
        self.stage == Stage::Serving
    }

    /// Advances the healing of corrupt blocks. Returns true if store events are waiting, because a store may answer a
    /// request at once.
    fn heal(&mut self, io: &mut dyn Driver) -> bool {
        let serving = self.is_serving();
        let Some(healer) = &mut self.healer else {
            self.slices.log_found();
            return false;
        };
        if !serving {
            return false;
        }
        let asked = healer.settle(io, &mut self.slices);
        let any = self.slices.has_events();
        if let Some(volume) = asked {
            self.tell(News::FindReplicas(volume));
        }
        any
    }

    fn settle(&mut self, io: &mut dyn Driver) {
        for news in self.hosting.take_news() {
            self.tell(News::Maintenance(news));
        }
        loop {
            while let Some(notable) = self.slices.next_notable() {
                self.on_notable(io, notable);
            }
            // A store may answer these requests at once, which produces more events.
            let mut any = self.slices.submit_queued(io);
            any |= self.slices.deallocate(io) || self.slices.tidy(io);
            any |= self.slices.submit_arrived(io) || self.slices.put_off_awaited(io);
            if !any && !self.heal(io) {
                break;
            }
        }
        for (nsid, range) in self.slices.take_awaited() {
            self.tell(News::Awaited(nsid, range));
        }
        for reply in self.slices.take_replies() {
            self.target.reply(io, reply);
        }
        if !self.is_heard {
            self.stop(io);
        }
    }
}

/// Logs the changes in a store's state that an operator needs to see.
fn log(path: &Path, news: &StoreNews) {
    let path = path.display();
    match news {
        StoreNews::Opened(facts) => {
            let uuid = Uuid::from_bytes(facts.store);
            tracing::info!(%path, %uuid, incarnation = facts.incarnation.0, clean = facts.clean,
                slices = facts.slices.len(), replayed = facts.replayed, "store open");
            if facts.set_back && facts.slices.is_empty() {
                tracing::warn!(%path, "an empty store replaces one that was in service; \
                    it will be resilvered from the other replicas");
            } else if facts.set_back {
                tracing::error!(%path, "the store was reverted to an older state; \
                    slices that have other replicas will be resilvered");
            }
            if facts.clean && facts.superblocks_whole < 2 {
                tracing::warn!(%path, "one copy of the superblock was corrupt and has been rewritten");
            }
        }
        StoreNews::Poisoned(why) => tracing::error!(%path, why = why, "store out of service"),
        StoreNews::Silent(true) => {
            tracing::error!(%path, "the device does not answer; the store accepts no requests until it does");
        }
        StoreNews::Silent(false) => tracing::info!(%path, "the device answers again"),
        StoreNews::Stopped(_) => tracing::info!(%path, "store closed, clean"),
        StoreNews::Grown(growth) => {
            tracing::info!(%path, before = growth.capacity_bytes_before, bytes = growth.capacity_bytes,
                device = growth.device_bytes, "store grown");
        }
        // The control thread logs these, once for each reason.
        StoreNews::Failed(..)
        | StoreNews::Released
        | StoreNews::Doubted(_)
        | StoreNews::Recalled(_) => {}
    }
}

impl App for Storaged {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        match completion.token.room {
            ROOM_TARGET => self.target.on_completion(io, &mut self.slices, completion),
            ROOM_STORE => self.slices.on_completion(io, completion),
            ROOM_VOLUMES | ROOM_INITIATOR if !self.is_serving() => {}
            ROOM_VOLUMES | ROOM_INITIATOR => self.hosting.on_completion(io, completion),
            ROOM_HEALER | ROOM_HEALER_INITIATOR => {
                let healer = self
                    .healer
                    .as_mut()
                    .filter(|_| self.stage == Stage::Serving);
                if let Some(healer) = healer {
                    healer.on_completion(io, &mut self.slices, completion);
                }
            }
            ROOM_CONTROL => {
                while let Some(order) = self.orders.recv() {
                    self.on_order(io, order);
                }
            }
            room => unreachable!("no completion owner {room} in storaged"),
        }
        self.settle(io);
    }

    fn on_turn_end(&mut self, io: &mut dyn Driver) {
        if self.is_serving() {
            self.hosting.on_turn_end(io);
            if let Some(healer) = &mut self.healer {
                healer.on_turn_end(io);
            }
        }
        self.target.on_turn_end(io, &mut self.slices);
        self.settle(io);
        self.slices
            .publish_all(self.healer.as_ref().map(Healer::healing));
    }

    fn is_finished(&self) -> bool {
        self.stage == Stage::Finished
    }
}

#[cfg(test)]
mod test;
