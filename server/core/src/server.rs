//! Implements the top level of a storage server's state machine: registers the server with metad, decides when and
//! which hosts may connect, and runs the timers. `disks.rs` handles the stores.

use crate::access::{AccessRules, HostSecrets};
use crate::access_tracker::AccessTracker;
use crate::desired_slices::DesiredSlices;
use crate::disks::{Disk, POOLS_SINCE};
use crate::event::{Answer, Effect, Event, Request, SliceOutcome, SliceUpdate};
use crate::flatten::FlattenStatus;
use crate::guess_reports::GuessStep;
use crate::inventory_reports::InventoryReports;
use crate::metad_queue::{MetadQueue, MetadRequest};
use crate::offload::{Offloads, S3SliceStatus, SavedS3Slice};
use crate::open_id_reports::OpenIdReports;
use crate::reactors::Reactors;
use crate::reopen::ReopenSchedule;
use crate::revert_reports::RevertReports;
use crate::slice_backups::SliceBackups;
use control_state::desired_state::{lineage_of, was_restored_between};
use control_state::inventory::InventoryPage;
use control_state::{
    Command, DataPathPolicy, DesiredSlice, NewServer, Pool, Reply, StoreAddress, VolumeChange,
};
use shardmap::level::Level;
use shardmap::units::{Moment, Nsid, OpenId, ServerId, StoreId, VolumeId};
use slice::wire::OWN_NQN_PREFIX;
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use store::OpenStatus;
use trust::TicketVerifier;
use uuid::Uuid;

/// How long the server waits for slow stores before it accepts connections. A host that connects then uses the open
/// stores, and holds its IO for the others.
const SLOW_STORES_WAIT_MS: u64 = 10_000;
/// The same wait if there are standard hosts, which remove a device whose namespace is missing.
const SLOW_STORES_WAIT_STANDARD_MS: u64 = 60_000;
/// The delay before a slice request that a store refused is retried.
const STORE_RETRY_MS: u64 = 5000;
/// The delay before a store registration or volume growth that metad refused is retried.
const METAD_RETRY_MS: u64 = 30_000;
/// From this level on, metad refuses the daemons that cannot work with the checksum journal.
const CHECKSUM_JOURNAL_SINCE: Level = Level(14);
/// From this level on, no storaged can return to a release that knows only the last ID of each run.
const ADVANCING_OPEN_IDS_SINCE: Level = Level(15);
/// metad refuses a report that lists more unchecked slices for one store.
const UNCHECKED_SLICES_MAX: usize = 4096;

#[derive(Clone, Debug)]
pub struct ServerConfig {
    pub cluster: Uuid,
    pub paths: Vec<PathBuf>,
    /// The pool of the store at each path. A path without an entry is in the default pool.
    pub pools: BTreeMap<PathBuf, Pool>,
    /// The number of reactors over which the stores are distributed.
    pub reactors: usize,
    /// `None` if the server has no certificate.
    pub verifier: Option<TicketVerifier>,
}

/// The state that the previous process saved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SavedState {
    /// Saved by [`Effect::SaveStores`].
    pub stores: BTreeMap<PathBuf, Uuid>,
    /// Saved by [`Effect::SaveOpenIds`].
    pub open_ids: BTreeMap<Uuid, OpenId>,
    /// Saved by [`Effect::SaveHosts`].
    pub hosts: Vec<String>,
    /// Saved by [`Effect::SaveS3Slices`].
    pub s3_slices: BTreeMap<Nsid, SavedS3Slice>,
    /// Saved by [`Effect::SaveSliceBackups`].
    pub slice_backups: SliceBackups,
    /// Saved by [`Effect::SaveAccess`]. `None` if the rules were never saved or are damaged.
    pub access: Option<Arc<AccessRules>>,
}

/// The control state of one storaged process.
#[derive(Debug)]
pub struct Server {
    pub(crate) cluster: Uuid,
    pub(crate) reactors: Reactors,
    pub(crate) disks: Vec<Disk>,
    pub(crate) reopen_schedule: ReopenSchedule,
    pub(crate) slices: DesiredSlices,
    pub(crate) inventory_reports: InventoryReports,
    pub(crate) offloads: Offloads,
    pub(crate) open_id_reports: OpenIdReports,
    pub(crate) slice_backups: SliceBackups,
    pub(crate) metad_queue: MetadQueue,
    access: AccessTracker,
    /// The store that last opened at each path.
    pub(crate) stores: BTreeMap<PathBuf, Uuid>,
    /// The last open ID of each store. It reveals a reverted store if only the device was reverted. If this record was
    /// lost or reverted too, metad and the clients detect it.
    pub(crate) open_ids: BTreeMap<Uuid, OpenId>,
    /// Open IDs that metad or clients know and that a reverted store did not recognise. They are kept until it reopens.
    pub(crate) unknown_open_ids: BTreeSet<(Uuid, OpenId)>,
    reverts: RevertReports,
    /// When to accept connections even if some stores are not open yet. `None` once listening has been requested.
    listen_at: Option<Moment>,
    /// When to retry the slices and stores that were refused, if there are any.
    retry_at: Option<Moment>,
    /// The server's registration for metad, known once the first reactor listens.
    registration: Option<NewServer>,
    id: Option<ServerId>,
    /// The index of the last desired state that was received.
    desired_index: u64,
    /// The level that metad has reported last, if any.
    pub(crate) level: Option<Level>,
}

impl Server {
    pub fn begin(
        now: Moment,
        ServerConfig {
            cluster,
            paths,
            pools,
            reactors,
            verifier,
        }: ServerConfig,
        saved_state: SavedState,
        out: &mut Vec<Effect>,
    ) -> Self {
        let is_standard = |nqn: &String| !nqn.starts_with(OWN_NQN_PREFIX);
        let wait_ms = if saved_state.hosts.iter().any(is_standard) {
            SLOW_STORES_WAIT_STANDARD_MS
        } else {
            SLOW_STORES_WAIT_MS
        };
        let disk = |path: PathBuf| {
            let pool = pools.get(&path).cloned().unwrap_or_default();
            Disk::new(path, pool)
        };
        let mut server = Self {
            cluster,
            reactors: Reactors::new(reactors),
            reopen_schedule: ReopenSchedule::new(paths.len()),
            disks: paths.into_iter().map(disk).collect(),
            slices: DesiredSlices::default(),
            inventory_reports: InventoryReports::default(),
            offloads: Offloads::new(saved_state.s3_slices),
            open_id_reports: OpenIdReports::default(),
            slice_backups: saved_state.slice_backups,
            metad_queue: MetadQueue::default(),
            access: AccessTracker::begin(saved_state.access, verifier, out),
            stores: saved_state.stores,
            open_ids: saved_state.open_ids,
            unknown_open_ids: BTreeSet::new(),
            reverts: RevertReports::default(),
            listen_at: Some(now.plus_ms(wait_ms)),
            retry_at: None,
            registration: None,
            id: None,
            desired_index: 0,
            level: None,
        };
        // Hosts that were admitted before the restart may reconnect before metad is reachable.
        out.push(Effect::Request(Request::Hosts(saved_state.hosts)));
        server.advance(now, out);
        server
    }

    /// Handles an event and appends the resulting effects to `out`.
    pub fn step(&mut self, now: Moment, event: Event, out: &mut Vec<Effect>) {
        match event {
            Event::Due => {}
            Event::Probed {
                store_index,
                store,
                random,
            } => self.on_probed(now, store_index, store, random, out),
            Event::Store(index, update) => self.on_store(now, index, update, out),
            Event::Slice(nsid, update) => self.on_slice(now, nsid, update, out),
            Event::Bucket(nsid, event) => self.offloads.on_bucket(now, nsid, event),
            Event::Listening {
                reactor,
                registration,
            } => self.on_listening(reactor, registration),
            Event::Answer(answer) => self.on_answer(now, answer, out),
            Event::Level(level) => self.on_level(now, level, out),
            Event::RecordedAddresses(server, stores) => self.on_recorded_addresses(server, &stores),
            Event::Desired {
                index,
                slices,
                host_nqns,
                policy,
                host_secrets,
            } => self.on_desired(index, slices, host_nqns, (policy, host_secrets), out),
            Event::Identity(verifier) => self.access.on_identity(verifier, out),
            Event::AddDisk(path, pool) => self.add_disk(now, path, pool, out),
            Event::RemoveDisk(path) => self.remove_disk(now, &path, out),
            Event::ScrubRequested {
                store_index,
                number,
            } => out.push(Effect::Request(Request::Scrub {
                store_index,
                number,
            })),
        }
        self.advance(now, out);
    }

    /// Returns when the next [`Event::Due`] must be delivered.
    pub fn next_due(&self) -> Option<Moment> {
        let due = self.reopen_schedule.next_at().into_iter();
        let due = due.chain(self.offloads.next_due());
        let due = due.chain(self.open_id_reports.next_due());
        let due = due.chain(self.slices.guesses.next_due());
        let due = due.chain(self.slices.next_repeated_removal());
        let due = due.chain(self.slices.held.next_due());
        let due = due.chain(self.inventory_reports.next_due());
        due.chain(self.listen_at).chain(self.retry_at).min()
    }

    /// Returns the ID that metad assigned to this server, once it is registered.
    pub const fn id(&self) -> Option<ServerId> {
        self.id
    }

    /// Returns the index of the last desired state. The next [`Event::Desired`] comes from a watch that starts after
    /// it.
    pub const fn desired_index(&self) -> u64 {
        self.desired_index
    }

    /// Returns the policy of the data path, unless the server has neither saved one nor heard from metad.
    pub fn policy(&self) -> Option<&DataPathPolicy> {
        self.access.policy()
    }

    pub fn serving(&self) -> usize {
        self.reopen_schedule.serving()
    }

    /// Returns the result of opening a store, while the store is open.
    pub fn open_status(&self, index: usize) -> Option<&OpenStatus> {
        self.disks.get(index)?.open_status.as_ref()
    }

    /// Lists the stores that metad knows: the index, the ID and, for a store that is out of service, the reason.
    pub fn reports(&self) -> impl Iterator<Item = (usize, StoreId, Option<&str>)> {
        let disks = self.disks.iter().enumerate();
        disks.filter_map(|(index, disk)| Some((index, disk.id?, disk.failure.as_deref())))
    }

    /// Returns why a slice cannot be created or removed on a store, if any request was refused.
    pub fn refusal_on(&self, store: StoreId) -> Option<&str> {
        self.slices.refusal_on(store)
    }

    /// Returns the volume of each slice on the store at this index that metad has no record of.
    pub fn unknown_slices(&self, index: usize) -> Vec<VolumeId> {
        self.slices.unknown_slices(index)
    }

    /// Returns the page of its inventory that the store at this index reports now.
    pub fn inventory(&self, index: usize) -> Option<&InventoryPage> {
        self.inventory_reports.page(index)
    }

    /// Returns the first slices on the store at this index that no client has reconciled since the store crashed.
    pub fn unchecked_slices(&self, index: usize) -> BTreeSet<Nsid> {
        let slices = self.disks[index].unchecked.iter();
        slices.take(UNCHECKED_SLICES_MAX).copied().collect()
    }

    /// Lists the slices that have a reservation on the store at this index, each with its reserved bytes.
    pub fn reservations(&self, index: usize) -> impl Iterator<Item = (Nsid, u64)> {
        self.slices.reservations(index)
    }

    /// Returns the name of the bucket file of an S3 slice. It is unknown only if the saved state was lost and metad has
    /// not answered yet.
    pub fn bucket_of(&self, nsid: Nsid) -> Option<&str> {
        self.offloads.bucket_of(nsid)
    }

    /// Lists the buckets of the S3 slices, including removed slices that have not released their backups yet.
    pub fn s3_buckets(&self) -> impl Iterator<Item = &str> {
        self.offloads.buckets()
    }

    /// Returns the state of the S3 slices on the store at this index, while the store is open.
    pub fn s3_slices(&self, index: usize) -> Vec<S3SliceStatus> {
        self.offloads.statuses(index)
    }

    /// Lists the slices that are being flattened on the store at this index.
    pub fn flattens(&self, index: usize) -> impl Iterator<Item = (Nsid, &FlattenStatus)> {
        self.slices.flattens.statuses(index)
    }

    fn advance(&mut self, now: Moment, out: &mut Vec<Effect>) {
        while let Some(index) = self.reopen_schedule.next_due(now) {
            if self.disks[index].is_removed {
                self.vacate(index, out);
                continue;
            }
            self.disks[index].found = None;
            out.push(Effect::Probe(index));
        }
        let due = |at: Moment| at <= now || self.reopen_schedule.all_have_results();
        if self.listen_at.take_if(|at| due(*at)).is_some() {
            out.push(Effect::Request(Request::Listen));
        }
        if self.retry_at.take_if(|at| *at <= now).is_some() {
            self.slices.retry();
            self.metad_queue.push_commands(self.reverts.retry());
            self.register_refused_stores();
        }
        self.slices.repeat_removals(now);
        let requests = std::iter::from_fn(|| self.slices.next_request());
        out.extend(requests.map(Effect::Request));
        let steps = std::iter::from_fn(|| self.slices.flattens.next_request());
        out.extend(steps.map(Effect::Request));
        let reads = std::iter::from_fn(|| self.slices.guesses.next_request(now));
        out.extend(reads.map(Effect::Request));
        self.inventory_reports.advance(now, &self.slices, out);
        self.metad_queue.push_commands(self.slices.take_commands());
        self.metad_queue
            .push_commands(self.slices.next_held_report(now));
        // A removal is saved before metad learns of it, so that a restart does not forget the slice's pins.
        self.offloads.advance(now, out);
        self.report_open_ids(now, out);
        self.metad_queue.send_next(out);
    }

    /// Records that a reactor listens. The server registers with metad only when hosts can reach all of its stores.
    fn on_listening(&mut self, reactor: usize, registration: NewServer) {
        self.reactors.listens(reactor, registration.address);
        if reactor == 0 {
            self.registration = Some(registration);
        }
        if self.reactors.all_listen() {
            self.register();
        }
    }

    fn retry_by(&mut self, at: Moment) {
        self.retry_at = Some(self.retry_at.map_or(at, |before| before.min(at)));
    }

    fn on_slice(&mut self, now: Moment, nsid: Nsid, update: SliceUpdate, out: &mut Vec<Effect>) {
        match update {
            SliceUpdate::Done(outcome) => self.on_slice_done(now, nsid, &outcome, out),
            SliceUpdate::Offloaded(result) => self.offloads.on_offloaded(now, nsid, result),
            SliceUpdate::Flattened(result) => {
                if result.is_err() {
                    self.retry_by(now.plus_ms(STORE_RETRY_MS));
                }
                self.slices.on_flatten_step(nsid, result);
            }
            SliceUpdate::Checked { store_index } => {
                self.disks[store_index].unchecked.remove(&nsid);
            }
            SliceUpdate::HasGuesses { store_index } => {
                self.slices.guesses.on_new_guesses(now, (store_index, nsid))
            }
            SliceUpdate::Guesses {
                store_index,
                runs,
                recorded_index,
            } => {
                let slice = (store_index, nsid);
                match self.slices.on_guesses(now, slice, runs, recorded_index) {
                    Some(GuessStep::Report(report)) => self
                        .metad_queue
                        .push_back(MetadRequest::ReportGuesses(report)),
                    Some(GuessStep::Update(request)) => out.push(Effect::Request(request)),
                    None => {}
                }
            }
            SliceUpdate::Stamped { store_index, seq } => {
                self.slices.on_stamped(store_index, nsid, seq)
            }
            SliceUpdate::RevertClaimed {
                store_index,
                volume,
            } => {
                let report = self.reverts.on_claim(store_index, nsid, volume);
                self.metad_queue.push_commands([report]);
                self.open_id_reports.on_unproved_claim(store_index);
            }
            SliceUpdate::Released {
                store_index,
                result,
            } => {
                out.extend(self.slices.on_released((store_index, nsid), result));
                if !self.slices.exists(store_index, nsid) {
                    self.offloads.on_discarded(store_index, nsid);
                }
            }
            SliceUpdate::CloneWaits => self.slices.wait_for_parent(nsid),
            SliceUpdate::Changed => self.slices.parent_changed(nsid),
            SliceUpdate::Restored => {
                // Clones of the slice may have been waiting for it.
                self.slices.parent_changed(nsid);
                let command = self.slices.restored_command(nsid);
                self.metad_queue.push_commands(command);
            }
        }
    }

    /// Handles a store's answer to a request that creates, reserves or removes a slice.
    fn on_slice_done(
        &mut self,
        now: Moment,
        nsid: Nsid,
        outcome: &SliceOutcome,
        out: &mut Vec<Effect>,
    ) {
        if let SliceOutcome::Refused(reason) = outcome
            && self.slices.refusal_of(nsid) != Some(reason)
        {
            out.push(Effect::SliceRefused(nsid, reason.clone()));
        }
        self.note_s3_slice(nsid, outcome);
        let requested = self.slices.request_in_flight(nsid);
        if requested.is_some_and(|(_, s)| !s.remove && self.slices.is_unsettled(nsid, s.volume)) {
            self.inventory_reports.refresh_later(now);
        }
        if *outcome == SliceOutcome::Removed {
            self.reverts.on_removed(nsid);
        }
        self.metad_queue
            .push_commands(self.slices.done(nsid, outcome));
        let restoring = self.slices.take_restores().into_iter();
        out.extend(restoring.map(|restore| Effect::StartRestore(Box::new(restore))));
        if self.slices.has_refusals() {
            self.retry_by(now.plus_ms(STORE_RETRY_MS));
        }
    }

    /// Tells the offload decision that a store has created or removed a slice.
    fn note_s3_slice(&mut self, nsid: Nsid, outcome: &SliceOutcome) {
        let Some((store_index, slice)) = self.slices.request_in_flight(nsid) else {
            return;
        };
        let is_open = self.disks[store_index].open_status.is_some();
        match outcome {
            SliceOutcome::Created { .. } if slice.s3.is_some() && is_open => {
                self.offloads.on_created(store_index, nsid, slice.volume);
            }
            SliceOutcome::Removed => self.offloads.on_removed(nsid, slice.volume),
            SliceOutcome::Created { .. } | SliceOutcome::Reserved(_) | SliceOutcome::Refused(_) => {
            }
        }
    }

    fn on_level(&mut self, now: Moment, level: Level, out: &mut Vec<Effect>) {
        let before = self.level.replace(level);
        self.slices.flattens.set_level(level);
        self.slices.guesses.set_level(level);
        if before.is_none_or(|before| before < POOLS_SINCE && level >= POOLS_SINCE) {
            self.register_pools();
        }
        if before < Some(CHECKSUM_JOURNAL_SINCE) && level >= CHECKSUM_JOURNAL_SINCE {
            out.push(Effect::Request(Request::EnableChecksumJournal));
        }
        if before < Some(ADVANCING_OPEN_IDS_SINCE) && level >= ADVANCING_OPEN_IDS_SINCE {
            out.push(Effect::Request(Request::AdvanceOpenIds));
            self.open_id_reports.schedule_check_of_all(now);
        }
    }

    fn on_desired(
        &mut self,
        index: u64,
        slices: Vec<DesiredSlice>,
        host_nqns: Vec<String>,
        (policy, host_secrets): (DataPathPolicy, HostSecrets),
        out: &mut Vec<Effect>,
    ) {
        let before = std::mem::replace(&mut self.desired_index, index);
        if was_restored_between(before, index) {
            self.slices.begin_lineage();
            self.metad_queue.may_be_lost = true;
            self.register();
        }
        out.push(Effect::SaveHosts(host_nqns.clone()));
        out.push(Effect::Request(Request::Hosts(host_nqns.clone())));
        // The rules precede the requests that create slices, so that no slice is served without its floors.
        self.access
            .on_desired(index, policy, (&slices, &host_nqns), host_secrets, out);
        let may_exist = |nsid| {
            let mut disks = self.disks.iter().enumerate();
            let is_closed =
                |at, disk: &Disk| disk.open_status.is_none() && !self.reopen_schedule.is_vacant(at);
            disks.any(|(at, disk)| is_closed(at, disk) || self.slices.exists(at, nsid))
        };
        if self.slice_backups.update(&slices, may_exist) {
            out.push(Effect::SaveSliceBackups(self.slice_backups.clone()));
        }
        self.offloads.set_desired(&slices);
        self.slices.guesses.set_lineage(lineage_of(index));
        self.slices.set_desired(slices);
        self.inventory_reports.on_desired(lineage_of(index));
    }

    /// Registers the server or a store again if metad has another address for it. The registration of the previous
    /// process may have arrived late.
    fn on_recorded_addresses(&mut self, server: SocketAddr, stores: &[StoreAddress]) {
        if let Some(registration) = &self.registration
            && registration.address != server
        {
            let request = MetadRequest::RegisterServer(registration.clone());
            self.metad_queue.push_unless_waiting(request);
        }
        for index in 0..self.disks.len() {
            if let Some(new) = self.store_registration(index)
                && stores
                    .iter()
                    .any(|s| s.store == new.uuid && s.address != new.address)
            {
                let request = MetadRequest::RegisterStore(index, new);
                self.metad_queue.push_unless_waiting(request);
            }
        }
    }

    /// Registers the server with metad, and its stores as soon as the server has an ID.
    fn register(&mut self) {
        if let Some(registration) = &self.registration {
            self.metad_queue
                .push_back(MetadRequest::RegisterServer(registration.clone()));
        }
        (0..self.disks.len()).for_each(|index| self.register_store(index));
        self.metad_queue.push_commands(self.reverts.repeat_all());
    }

    fn on_answer(&mut self, now: Moment, answer: Answer, out: &mut Vec<Effect>) {
        match (self.metad_queue.take_in_flight(), answer) {
            (MetadRequest::RegisterServer(_), Answer::Reply(Reply::Server(id))) => {
                self.on_registered(id, out)
            }
            (MetadRequest::RegisterServer(_), refused) => {
                let reason = format!("metad refused this server: {}", refusal_reason(refused));
                out.push(Effect::Exit(reason));
            }
            (MetadRequest::RegisterStore(index, new), Answer::Reply(Reply::Store(id))) => {
                self.metad_queue
                    .push_front(MetadRequest::FindOpenId(index, new.uuid, id));
            }
            (MetadRequest::FindOpenId(index, store, id), Answer::Found(known)) => {
                let open_id = known.and_then(|known| known.open_id);
                self.on_store_registered(index, store, id, open_id, out);
            }
            (MetadRequest::RecheckOpenId(index, store), Answer::Found(Some(known))) => {
                self.on_record_found(index, store, known, out)
            }
            (MetadRequest::FindStoreId(index, store), Answer::Found(Some(known))) => {
                if Some(known.server) == self.id {
                    self.on_store_id(index, store, known.id);
                }
            }
            (MetadRequest::FindReverted(index, _), Answer::Found(known)) => {
                self.on_reverted_found(now, index, known, out);
            }
            (MetadRequest::ReportReverted(index, _), Answer::Reply(Reply::Done)) => {
                self.hold_reverted(now, index)
            }
            (MetadRequest::ReportReverted(index, _), Answer::Reply(Reply::Kept(kept))) => {
                self.allow_reverted(now, index, kept);
            }
            (
                MetadRequest::FindReverted(index, _) | MetadRequest::ReportReverted(index, _),
                refused,
            ) => {
                self.defer_reverted(now, index, refusal_reason(refused), out);
            }
            (MetadRequest::ReportGuesses(report), Answer::Reply(Reply::GuessesRecorded(index))) => {
                let update = self.slices.on_guesses_answered(now, report, Some(index));
                out.extend(update.map(Effect::Request));
            }
            (MetadRequest::ReportGuesses(report), _) => {
                self.slices.on_guesses_answered(now, report, None);
            }
            (MetadRequest::Command(Command::DecideHeldSlice(report)), answer) => {
                let release = self.slices.held.on_answer(&report, &answer);
                out.extend(release.map(Effect::Request));
            }
            (MetadRequest::Command(command), answer) => {
                self.on_command_answer(now, command, answer, out)
            }
            // The store stays unused for now. Its previous server may not have noticed yet that it is gone.
            (MetadRequest::RegisterStore(index, new), _) => {
                self.on_store_refused(index, new.uuid);
                self.retry_by(now.plus_ms(METAD_RETRY_MS));
            }
            // The shell has already logged any refusal.
            (
                MetadRequest::FindOpenId(..)
                | MetadRequest::RecheckOpenId(..)
                | MetadRequest::FindStoreId(..),
                _,
            ) => {}
        }
    }

    fn on_command_answer(
        &mut self,
        now: Moment,
        command: Command,
        answer: Answer,
        out: &mut Vec<Effect>,
    ) {
        match (command, answer) {
            (
                Command::ChangeVolume {
                    change: VolumeChange::SliceReverted(nsid),
                    ..
                },
                answer,
            ) => {
                out.extend(self.reverts.on_answer(nsid, &answer).map(Effect::Request));
                self.retry_by(now.plus_ms(STORE_RETRY_MS));
            }
            (
                Command::ConfirmSlice {
                    nsid, size_blocks, ..
                },
                Answer::Reply(Reply::Done),
            ) if !self.metad_queue.may_be_lost => self.slices.on_confirmed(nsid, size_blocks),
            (Command::ConfirmSliceGone { nsid, .. }, Answer::Reply(Reply::Done)) => {
                self.slices.on_removal_accepted(now, nsid);
            }
            (Command::RecordOpenId { store, .. }, Answer::Refused(_)) => {
                self.on_record_failed(store)
            }
            (Command::ConfirmSliceGone { nsid, .. }, Answer::Refused(_)) => {
                self.slices.forget_removal(nsid);
            }
            (
                Command::ChangeVolume {
                    change: VolumeChange::SliceStamped { nsid, seq },
                    ..
                },
                _,
            ) => {
                self.slices.stamps.on_answer(nsid, seq);
                self.retry_by(now.plus_ms(STORE_RETRY_MS));
            }
            (Command::GrowVolume { volume, size_bytes }, Answer::Refused(reason)) => {
                self.slices.growth_refused(volume, size_bytes, &reason);
                self.retry_by(now.plus_ms(METAD_RETRY_MS));
            }
            (
                Command::ChangeVolume {
                    change:
                        VolumeChange::SliceFlattened(nsid)
                        | VolumeChange::SliceFlattenedWithLoss { nsid, .. },
                    ..
                },
                Answer::Refused(_),
            ) => {
                self.slices.flattens.on_report_refused(nsid);
                self.retry_by(now.plus_ms(METAD_RETRY_MS));
            }
            // The shell has already logged any refusal.
            _ => {}
        }
    }

    fn on_registered(&mut self, id: ServerId, out: &mut Vec<Effect>) {
        match self.id.replace(id) {
            None => (0..self.disks.len()).for_each(|index| self.register_store(index)),
            Some(before) if before == id => {}
            Some(before) => out.push(Effect::Exit(format!(
                "metad was restored and now knows this server as {id}, and not as {before}"
            ))),
        }
    }
}

/// Describes why metad did not carry out a request.
fn refusal_reason(answer: Answer) -> String {
    match answer {
        Answer::Refused(reason) => reason,
        Answer::Reply(_) | Answer::Found(_) => format!("it answered {answer:?}"),
    }
}
