//! Runs the control thread of clientd, which attaches and detaches volumes as metad requests. It drives the [`Host`]
//! state machine and carries out its decisions: calls to metad, requests to the reactor threads (the data path), and
//! the removal of devices that an earlier clientd left in the kernel.

use crate::channels::{ControlReceiver, Reactors, ToReactor};
use crate::config::ClientdConfig;
use crate::metad_calls;
use crate::security::Security;
use anyhow::{Context, Result};
use clientd_front_ends::{DeviceNumbers, Leftovers, NumberWriter, number_of};
use control_api::client::{ClientConfig, MetadClient, MetadError, ReportHandle, ResilverLog};
use control_api::host::{HostServer, HostState, SOCKET};
use control_api::identity_file::IdentityFile;
use control_api::wall_clock::unix_ms;
use control_api::{HostCapacity, HostDesiredState, ReportContents, Reporter, VolumeReport};
use control_state::desired_state::lineage_of;
use control_state::{DesiredAttachment, HostId, NewHost, VolumeChange};
use daemon::identity::Identity;
use daemon::service;
use host::pacing::{self, Pacer};
use host::{Effect, Event, Host, MetadQueue, Notice, PairCall, Readiness, Request, VolumeEvent};
use shardmap::level::Level;
use shardmap::units::{Epoch, Moment, VolumeId};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use uuid::Uuid;
use volume::MetadAnswer;

/// The maximum number of queued results of background tasks.
const ANSWERS_MAX: usize = 256;
/// The maximum number of queued requests from other programs to recreate a device.
const RECREATE_REQUESTS_MAX: usize = 16;

/// The result of a background task.
enum Answer {
    Volume(VolumeId, VolumeEvent),
    Attaches(Vec<(VolumeId, VolumeEvent)>),
    Memberships(Vec<MetadAnswer>),
}

pub(crate) struct Control {
    config: ClientdConfig,
    identity: Identity,
    client: MetadClient,
    reactors: Reactors,
    from_reactors: ControlReceiver,
    host: Host,
    queue: MetadQueue,
    /// Decides when the report to metad and the published state are rebuilt.
    reports: Pacer,
    capacity: HostCapacity,
    /// The cluster's level, as of the last desired state.
    level: Level,
    leftovers: Leftovers,
    /// The volumes of `leftovers`, until the first desired state arrives.
    unchecked: Option<Vec<VolumeId>>,
    security: Security,
    /// The origin of the state machine's clock.
    started: Instant,
    resilvers: ResilverLog,
    /// The device number of each volume, which is kept across reboots.
    numbers: DeviceNumbers,
    number_writer: NumberWriter,
    answers: mpsc::Sender<Answer>,
    answers_in: mpsc::Receiver<Answer>,
    /// The last desired state from metad.
    desired: Vec<DesiredAttachment>,
    /// Volumes that are being detached although they are wanted, so that their device is recreated.
    recreating: BTreeSet<VolumeId>,
    /// The newest report of overwritten guesses of each volume. It must reach metad before the detach.
    guess_reports: BTreeMap<VolumeId, JoinHandle<()>>,
    /// The state that is published to other programs on this host.
    published: watch::Sender<HostState>,
    /// The state machine has decided that the process exits.
    is_exiting: bool,
    /// Shared with the server of `/readyz`.
    readiness: Rc<RefCell<Readiness>>,
}

impl Control {
    /// Creates the control thread's state, and looks for devices that an earlier clientd may have left. Starts
    /// the task that renews the certificate, so it needs a `LocalSet`.
    pub(crate) fn new(
        config: ClientdConfig,
        identity: Identity,
        certificate: IdentityFile,
        numbers: DeviceNumbers,
        reactors: Reactors,
        from_reactors: ControlReceiver,
    ) -> Result<Self> {
        control_api::resolver::save_addresses_in(&config.data_dir);
        let members = config.metad.iter().map(ToString::to_string).collect();
        let mut client_config =
            ClientConfig::new(members, concat!("clientd/", env!("CARGO_PKG_VERSION")));
        client_config.heartbeat_ms = config.report_interval_ms;
        client_config.credentials = certificate.credentials();
        let client = MetadClient::new(client_config);
        certificate.spawn_renewal(&client);
        let leftovers = Leftovers::open(&config.front_ends(), identity.uuid)?;
        let leftover = leftovers.volumes().unwrap_or_else(|error| {
            tracing::error!(
                %error,
                dir = %config.runtime_dir.display(),
                "cannot list the devices of an earlier clientd"
            );
            Vec::new()
        });
        // Each desired state sets the number of reactors.
        let mut host = Host::new(NonZeroUsize::MIN, leftover.clone());
        host.find_released(|volume| leftovers.is_released(*volume));
        let (answers, answers_in) = mpsc::channel(ANSWERS_MAX);
        let number_writer = NumberWriter::start(config.data_dir.clone())?;
        Ok(Self {
            security: Security::new(reactors.credentials().clone()),
            client,
            capacity: config.capacity(),
            config,
            identity,
            reactors,
            from_reactors,
            unchecked: Some(leftover),
            host,
            queue: MetadQueue::default(),
            reports: Pacer::default(),
            level: Level::FIRST,
            leftovers,
            started: Instant::now(),
            resilvers: ResilverLog::default(),
            numbers,
            number_writer,
            answers,
            answers_in,
            desired: Vec::new(),
            recreating: BTreeSet::new(),
            guess_reports: BTreeMap::new(),
            published: watch::Sender::default(),
            is_exiting: false,
            readiness: Rc::default(),
        })
    }

    pub(crate) fn readiness(&self) -> Rc<RefCell<Readiness>> {
        Rc::clone(&self.readiness)
    }

    /// Runs until a stop that is requested through `stop` has finished, or the reactors are gone. Returns an error if
    /// retrying cannot help, such as when metad refuses the host.
    pub(crate) async fn run(mut self, mut stop: oneshot::Receiver<()>) -> Result<()> {
        service::notify_ready("waiting for metad");
        let (id, cluster) = tokio::select! {
            registered = self.register() => registered?,
            _ = &mut stop => return Ok(()), // no volume is attached yet
        };
        service::notify_status("registered");
        let mut recreate_requests = self.serve_local_socket(cluster)?;
        let reporter = self.client.reporter(Reporter::Host(id));
        // The first report must already list the leftovers.
        self.report(&reporter, self.host.reports());
        let client = self.client.clone();
        if client.identity().is_some() {
            // The certificate must be in use before the first attach.
            let certificate = self.security.next_certificate(&client).await;
            self.step(id, certificate).await;
        }
        let watch = next_desired(&client, id, 0, 0);
        tokio::pin!(watch);
        while !self.is_exiting {
            let (due, report_due) = (self.host.next_due(), self.reports.next_due());
            let event = tokio::select! {
                event = self.security.next_certificate(&client) => Some(event),
                update = &mut watch => {
                    let update = update.context("metad ended the watch")?;
                    let index = update.index;
                    self.on_desired(id, update).await?;
                    // Each batch changes the desired state, and each desired state covers all volumes.
                    let volumes = if self.queue.is_busy() { self.desired.len() } else { 0 };
                    watch.set(next_desired(&client, id, index, pacing::pause_ns(volumes)));
                    None
                }
                Some(volume) = recreate_requests.recv() => {
                    self.recreating.insert(volume);
                    Some(self.desired_event())
                }
                message = self.from_reactors.recv() => match message {
                    Some(message) => self.on_message(message),
                    None => return Ok(()),
                },
                Some(answer) = self.answers_in.recv() => {
                    self.on_answer(id, answer).await;
                    None
                }
                () = sleep_until(self.started, due) => Some(Event::Due),
                () = sleep_until(self.started, report_due) => None,
                _ = &mut stop, if !stop.is_terminated() => {
                    self.readiness.borrow_mut().on_stop();
                    Some(Event::Stop)
                }
            };
            if let Some(event) = event {
                self.step(id, event).await;
            }
            self.reports.request(self.now());
            if self.reports.is_due(self.now()) {
                self.report_and_publish(id, &reporter).await;
            }
            self.send_batches(id);
        }
        Ok(())
    }

    fn now(&self) -> Moment {
        moment_of(self.started.elapsed())
    }

    async fn on_desired(&mut self, id: HostId, update: HostDesiredState) -> Result<()> {
        let (level, volumes) = (update.level, update.volumes.len());
        self.level = level;
        self.reactors.set_level(level);
        let usable = self
            .config
            .usable_reactors(level, update.host_count, volumes);
        self.host.use_reactors(usable);
        self.host.limit_volumes(self.config.volume_limit(level));
        self.step(id, Event::Policy(update.policy)).await;
        self.step(id, Event::Lineage(lineage_of(update.index)))
            .await;
        self.desired = update.volumes;
        self.keep_used_leftovers().await?;
        self.readiness.borrow_mut().on_desired(&self.desired);
        self.reactors.set_wanted(&wanted_of(&self.desired)).await;
        self.step(id, self.desired_event()).await;
        Ok(())
    }

    async fn on_answer(&mut self, id: HostId, answer: Answer) {
        match answer {
            Answer::Volume(volume, event) => self.step(id, Event::Volume(volume, event)).await,
            Answer::Attaches(events) => {
                for (volume, event) in events {
                    self.queue.on_attach_ended(volume);
                    self.step(id, Event::Volume(volume, event)).await;
                }
            }
            Answer::Memberships(answers) => {
                for answer in answers {
                    self.queue.on_change_ended(self.now(), &answer);
                    // A reactor ignores the answer for an earlier attachment.
                    if let Some(reactor) = self.host.reactor_of(answer.volume) {
                        self.reactors.send(reactor, ToReactor::Metad(answer)).await;
                    }
                }
            }
        }
    }

    fn send_batches(&mut self, id: HostId) {
        if let Some(requests) = self.queue.next_changes() {
            let call = metad_calls::change_memberships(self.client.clone(), self.level, requests);
            self.spawn(async move { Answer::Memberships(call.await) });
        }
        if let Some(volumes) = self.queue.next_attaches() {
            let call = metad_calls::attach(self.client.clone(), self.level, id, volumes);
            self.spawn(async move { Answer::Attaches(call.await) });
        }
    }

    /// Does the work that covers all volumes, apart from that for a new desired state.
    async fn report_and_publish(&mut self, id: HostId, reporter: &ReportHandle) {
        let mut volumes = self.host.reports();
        if self.forget_recreated(&volumes) {
            self.step(id, self.desired_event()).await;
            volumes = self.host.reports();
        }
        let next_check = self.queue.mark_stalled(self.now(), &mut volumes);
        let count = volumes.len();
        self.publish(&volumes);
        self.report(reporter, volumes);
        self.reports.on_pass(self.now(), count);
        if let Some(at) = next_check {
            self.reports.request(at);
        }
    }

    /// Names the leftovers that may be in use to the host. The search of `/proc` would delay the takeover of a wanted
    /// volume, so that is searched only after a failed attach.
    async fn keep_used_leftovers(&mut self) -> Result<()> {
        let Some(volumes) = self.unchecked.take() else {
            return Ok(());
        };
        let (leftovers, wanted) = (self.leftovers.clone(), wanted_of(&self.desired));
        let search = tokio::task::spawn_blocking(move || {
            let is_kept =
                |volume: &VolumeId| wanted.contains(volume) || leftovers.is_in_use(*volume);
            volumes.into_iter().filter(is_kept).collect::<BTreeSet<_>>()
        });
        let kept = search
            .await
            .context("cannot find the users of the devices of an earlier clientd")?;
        for volume in &kept {
            if let Some(last) = self.leftovers.grants.load(*volume) {
                self.host.set_last_grant(*volume, last);
            }
        }
        self.host.keep_in_use(kept);
        Ok(())
    }

    fn check_leftover(&self, volume: VolumeId) {
        let leftovers = self.leftovers.clone();
        self.answer(volume, async move {
            let search = tokio::task::spawn_blocking(move || leftovers.is_in_use(volume));
            // The task is cancelled only when the program exits.
            VolumeEvent::InUse(search.await.unwrap_or(true))
        });
    }

    /// Serves the local socket for other programs on this host. Returns the channel of their requests to recreate
    /// devices.
    fn serve_local_socket(&self, cluster: Uuid) -> Result<mpsc::Receiver<VolumeId>> {
        self.published.send_modify(|published| {
            published.name.clone_from(&self.config.name);
            published.cluster = cluster;
            published.devices_max = self.capacity.ublk_devices;
        });
        let (recreate_requests, receiver) = mpsc::channel(RECREATE_REQUESTS_MAX);
        let server = HostServer {
            client: self.client.clone(),
            state: self.published.subscribe(),
            renewals: recreate_requests,
        };
        let socket = self.config.runtime_dir.join(SOCKET);
        let listening = server.listen(&socket);
        listening.with_context(|| format!("cannot listen at {}", socket.display()))?;
        Ok(receiver)
    }

    /// Returns metad's desired state as an event. Volumes whose device is to be recreated count as unwanted, so that
    /// they are detached first.
    fn desired_event(&self) -> Event {
        let mut desired = self.desired.clone();
        for volume in &mut desired {
            volume.wanted &= !self.recreating.contains(&volume.volume);
        }
        Event::Desired(desired)
    }

    /// Lets volumes be attached again once their old device is gone. Returns true if there were any.
    fn forget_recreated(&mut self, held: &[VolumeReport]) -> bool {
        let before = self.recreating.len();
        if before > 0 {
            let held: BTreeSet<VolumeId> = held.iter().map(|report| report.volume).collect();
            self.recreating.retain(|volume| held.contains(volume));
        }
        self.recreating.len() < before
    }

    /// Publishes the state of the volumes to other programs on this host, if it has changed.
    fn publish(&self, reports: &[VolumeReport]) {
        let volumes = host::held_volumes(&self.host, &self.desired, reports);
        self.published.send_if_modified(|published| {
            let changed = published.volumes != volumes || published.version == 0;
            if changed {
                published.version += 1;
                published.volumes = volumes;
            }
            changed
        });
    }

    async fn register(&self) -> Result<(HostId, Uuid)> {
        let new = NewHost {
            uuid: self.identity.uuid,
            name: self.config.name.clone(),
            host_nqn: crate::host_nqn(self.identity.uuid),
        };
        loop {
            let registered = async {
                if self.config.replace_offline_host {
                    crate::earlier_installation::remove(&self.client, &new).await?;
                }
                let host = self.client.register_host(new.clone()).await?;
                Ok((host, self.client.cluster().await?.uuid))
            };
            match registered.await {
                Ok((host, cluster)) => {
                    tracing::info!(%host, %cluster, "registered");
                    return Ok((host, cluster));
                }
                Err(error @ MetadError::Unreachable { .. }) => {
                    tracing::warn!(%error, "cannot register yet");
                }
                Err(error) => return Err(error).context("metad refused this host"),
            }
        }
    }

    /// Passes an event to the host's state machine and carries out its effects.
    async fn step(&mut self, id: HostId, event: Event) {
        if let Event::Volume(volume, event) = &event {
            log(*volume, event);
            let has_failed = matches!(
                event,
                VolumeEvent::NotGranted(_)
                    | VolumeEvent::AttachFailed(_)
                    | VolumeEvent::NotResumed(_)
                    | VolumeEvent::Unreachable(_)
            );
            if has_failed && self.host.keeps_leftover(*volume) {
                self.check_leftover(*volume);
            }
        }
        self.note_numbers(&event);
        self.queue.observe(&event);
        let now = self.now();
        let mut effects = Vec::new();
        self.host.step(now, event, &mut effects);
        for effect in effects {
            self.carry_out(id, effect).await;
        }
    }

    async fn carry_out(&mut self, host: HostId, effect: Effect) {
        match effect {
            Effect::RequestAttach(volume) => self.queue.request_attach(volume),
            Effect::Reclaim {
                volume,
                epoch,
                via,
                ticket,
                held_since,
            } => {
                let change = VolumeChange::Reclaim {
                    host,
                    epoch,
                    via,
                    ticket,
                    held_since,
                };
                self.call(volume, PairCall::Reclaim, change);
            }
            Effect::RequestSwitchover(volume, assignment) => {
                let change = VolumeChange::RequestSwitchover { host, assignment };
                self.call(volume, PairCall::RequestSwitchover, change);
            }
            Effect::SwitchOver(volume, epoch, equal) => {
                let change = VolumeChange::SwitchOver {
                    epoch,
                    equal,
                    stay: false,
                };
                self.call(volume, PairCall::SwitchOver, change);
            }
            Effect::LeavePair(volume, assignment) => {
                let change = VolumeChange::LeavePair { host, assignment };
                self.call(volume, PairCall::LeavePair, change);
            }
            Effect::Release(volume, epoch) => self.release(volume, epoch),
            Effect::Clear(volume) => self.clear(volume),
            Effect::Request(volume, request) => self.request(volume, request).await,
            Effect::Secure(policy) => {
                self.security.apply(&policy);
                self.reactors.set_policy(&policy).await;
            }
            Effect::Exit { timed_out } => {
                for volume in timed_out {
                    tracing::warn!(
                        %volume,
                        "the stop timed out; the next clientd compares the remaining regions"
                    );
                }
                self.is_exiting = true;
            }
        }
    }

    fn call(&self, volume: VolumeId, call: PairCall, change: VolumeChange) {
        self.answer(
            volume,
            metad_calls::call(self.client.clone(), volume, call, change),
        );
    }

    /// Sends a request to the reactor that serves the volume.
    async fn request(&self, volume: VolumeId, request: Request) {
        let reactor = self.host.reactor_of(volume);
        let reactor = reactor.expect("only volumes on a reactor get requests");
        if matches!(
            request,
            Request::Attach(_) | Request::AttachForVm(..) | Request::StandBy(_)
        ) {
            tracing::info!(%volume, reactor, "assigned to a reactor");
        }
        self.leftovers.grants.on_request(volume, &request);
        let message = ToReactor::Volume(volume, request);
        self.reactors.send(reactor, message).await;
    }

    /// Saves the device number of a volume for as long as the volume is wanted on this host.
    fn note_numbers(&mut self, event: &Event) {
        let changed = match event {
            Event::Volume(volume, VolumeEvent::Live(device)) => {
                number_of(device).is_some_and(|number| self.numbers.set(*volume, number))
            }
            Event::Desired(desired) => {
                let wanted = wanted_of(desired);
                self.numbers.retain(|volume| wanted.contains(&volume))
            }
            Event::Volume(..)
            | Event::Policy(_)
            | Event::Lineage(_)
            | Event::Certificate(_)
            | Event::Rates(_)
            | Event::Due
            | Event::Stop => false,
        };
        if changed {
            self.number_writer.save(&self.numbers);
        }
    }

    /// Reports the detach of a volume to metad.
    fn release(&mut self, volume: VolumeId, epoch: Epoch) {
        let (client, report) = (self.client.clone(), self.guess_reports.remove(&volume));
        self.answer(volume, async move {
            if let Some(report) = report {
                report.await.expect("only a replaced report is aborted");
            }
            metad_calls::report_detach(&client, volume, epoch).await;
            VolumeEvent::Released
        });
    }

    /// Removes the device that an earlier clientd left, if there is one.
    fn clear(&self, volume: VolumeId) {
        let leftovers = self.leftovers.clone();
        self.answer(volume, async move {
            // The driver may block for a long time on a device with outstanding requests.
            let removed = tokio::task::spawn_blocking(move || leftovers.remove(volume));
            let removed = removed.await;
            VolumeEvent::Cleared(removed.unwrap_or_else(|error| Err(error.to_string())))
        });
    }

    /// Spawns a task whose result is an event for the host's state machine.
    fn answer(&self, volume: VolumeId, task: impl Future<Output = VolumeEvent> + 'static) {
        self.spawn(async move { Answer::Volume(volume, task.await) });
    }

    fn spawn(&self, task: impl Future<Output = Answer> + 'static) {
        let answers = self.answers.clone();
        tokio::task::spawn_local(async move {
            // The receiver is gone only when the program exits.
            drop(answers.send(task.await).await);
        });
    }

    /// Handles a notice from a reactor. Returns it as an event if it is for the host's state machine.
    fn on_message(&mut self, message: Notice) -> Option<Event> {
        match message {
            Notice::Volume(volume, event) => {
                if event == VolumeEvent::Detached || event.keeps_only_the_device() {
                    self.resilvers.abort(volume, unix_ms());
                }
                if matches!(event, VolumeEvent::Detached | VolumeEvent::Failed(_)) {
                    self.leftovers.grants.forget(volume);
                }
                return Some(Event::Volume(volume, event));
            }
            Notice::Rates(rates) => return Some(Event::Rates(rates)),
            Notice::Membership(request) => self.queue.request_change(self.now(), request),
            Notice::Snapshot(report) => {
                let client = self.client.clone();
                tokio::task::spawn_local(async move { client.record_snapshot(report).await });
            }
            Notice::GuessesOverwritten(volume, change) => {
                let report = metad_calls::report_overwrites(self.client.clone(), volume, *change);
                self.guess_reports.retain(|_, task| !task.is_finished());
                if let Some(older) = self
                    .guess_reports
                    .insert(volume, tokio::task::spawn_local(report))
                {
                    older.abort();
                }
            }
            Notice::Progress(volume, progress) => {
                let moved = (progress.bytes_done, progress.bytes_total);
                let (of, rate) = ((volume, progress.store), progress.bytes_per_s);
                self.resilvers.on_holder_progress(
                    of,
                    progress.generation,
                    (moved, rate),
                    unix_ms(),
                );
            }
            Notice::ResilverAborted(volume) => self.resilvers.abort(volume, unix_ms()),
            Notice::Resilvered(volume, record) => {
                let moved = (record.bytes_moved, record.bytes_missed);
                self.resilvers
                    .complete((volume, record.store), moved, unix_ms());
            }
            Notice::Observed(never) => match never {},
        }
        None
    }

    fn report(&self, reporter: &ReportHandle, volumes: Vec<VolumeReport>) {
        self.readiness.borrow_mut().on_reports(&volumes);
        reporter.update(ReportContents {
            volumes,
            resilvers: self.resilvers.reports(),
            slow_replicas: self.host.slow_replicas(),
            capacity: self.capacity,
            ..ReportContents::default()
        });
    }
}

fn wanted_of(desired: &[DesiredAttachment]) -> BTreeSet<VolumeId> {
    desired
        .iter()
        .filter(|d| d.wanted)
        .map(|d| d.volume)
        .collect()
}

/// Returns the first desired state that is newer than `after`, but not before the end of a pause.
async fn next_desired(
    client: &MetadClient,
    id: HostId,
    after: u64,
    pause_ns: u64,
) -> Result<HostDesiredState, MetadError> {
    if pause_ns > 0 {
        tokio::time::sleep(Duration::from_nanos(pause_ns)).await;
    }
    client.watch_attachments(id, after).await
}

/// Converts the time since the start into a time of the state machine's clock.
fn moment_of(elapsed: Duration) -> Moment {
    Moment(u64::try_from(elapsed.as_nanos()).expect("up for less than 585 years"))
}

/// Sleeps until `due` on the state machine's clock, or forever if it is `None`.
async fn sleep_until(started: Instant, due: Option<Moment>) {
    match due {
        Some(due) => tokio::time::sleep_until(started + Duration::from_nanos(due.0)).await,
        None => std::future::pending().await,
    }
}

/// Logs the events that explain to the operator why a volume is not attached or not detached.
fn log(volume: VolumeId, event: &VolumeEvent) {
    match event {
        VolumeEvent::NotGranted(reason)
        | VolumeEvent::Refused(reason)
        | VolumeEvent::AttachFailed(reason)
        | VolumeEvent::TakeoverRefused(reason)
        | VolumeEvent::NotResumed(reason) => {
            tracing::warn!(%volume, why = reason, "not attached; trying again");
        }
        VolumeEvent::DetachRefused(reason) => {
            tracing::warn!(%volume, why = reason, "detach refused")
        }
        VolumeEvent::Cleared(Err(reason)) => {
            tracing::warn!(%volume, why = reason, "cannot remove the device of an earlier clientd");
        }
        VolumeEvent::PairReply(call, Err(reason)) => {
            tracing::warn!(%volume, ?call, why = reason, "metad did not confirm the call; trying again");
        }
        VolumeEvent::Interrupted(reason) => {
            tracing::warn!(%volume, why = reason, "the guest's requests wait for a new attachment");
        }
        VolumeEvent::NotRecorded(reason) => {
            tracing::error!(%volume, why = reason, "cannot record the release; this host keeps the volume");
        }
        VolumeEvent::Unreachable(reason) => {
            tracing::info!(%volume, why = reason, "the standby has no device yet");
        }
        VolumeEvent::RepairUnfinished => {
            tracing::warn!(%volume, "switchovers keep interrupting a repair; detach the volume from the host that does not run the guest");
        }
        VolumeEvent::GaveWay(equal) => {
            tracing::info!(%volume, equal = equal.is_some(), "released for a switchover");
        }
        // These are routine, or are logged where they occur.
        VolumeEvent::Granted(_)
        | VolumeEvent::PairReply(_, Ok(()))
        | VolumeEvent::InUse(_)
        | VolumeEvent::NeedsVolume(_)
        | VolumeEvent::Resumed
        | VolumeEvent::Clients(_)
        | VolumeEvent::Grown
        | VolumeEvent::Released
        | VolumeEvent::Cleared(Ok(()))
        | VolumeEvent::Live(_)
        | VolumeEvent::DeviceLost(_)
        | VolumeEvent::NoDevice(_)
        | VolumeEvent::Detached
        | VolumeEvent::ReadyToExit
        | VolumeEvent::NotGrown(_)
        | VolumeEvent::Failed(_)
        | VolumeEvent::Status { .. } => {}
    }
}
