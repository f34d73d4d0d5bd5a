//! Runs the control thread of storaged, which does the work outside the data path. It drives the [`Server`] state
//! machine and connects it to metad, to the reactor threads that serve IO, and to the threads that probe devices before
//! they are opened.

use crate::bucket_thread::{BucketThread, Buckets, Setup};
use crate::channels::{EventReceiver, Reactors, ResilverEventReceiver};
use crate::config::{StoragedConfig, StoreConfig, address_of};
use crate::instant_restore::{InstantRestores, RestoreMessage};
use crate::offline_resilver::ResilverControl;
use crate::readiness::ReadinessProbe;
use crate::report::Reports;
use crate::security::{self, Security};
use crate::shared_buckets::SharedBuckets;
use crate::slice_usage::SliceUsage;
use crate::store_requests::StoreRequests;
use crate::ticks::Ticks;
use crate::{access_file, metad_client, probe, saved_state, write_cache};
use anyhow::{Context, Result, bail};
use backup::instant_restore::Statuses;
use backup::s3_replica::GatewayRequest;
use control_api::client::{MetadClient, MetadError, ReportHandle};
use control_api::{Filter, ReportContents, Reporter};
use control_state::{Command, NewServer, Pool, Subject};
use daemon::identity::Identity;
use daemon::service;
use shardmap::units::{Moment, ServerId, VolumeId};
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};
use storaged_core::heal::Replicas;
use storaged_core::{Effect, Event, SavedListIndex, SavedState, Server, ServerConfig};
use storaged_shell::{ReactorEvent, ReactorRequest, StoreStats};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use uuid::Uuid;

struct Control {
    config: StoragedConfig,
    identity: Identity,
    cluster: Uuid,
    client: MetadClient,
    reactors: Reactors,
    events: EventReceiver,
    server: Server,
    /// The origin of the state machine's clock.
    began: Instant,
    /// Carries the results of device probes and of requests to metad and to buckets. Each answers a request, and the
    /// requests in flight are limited.
    results: (UnboundedSender<Event>, UnboundedReceiver<Event>),
    reports: Reports,
    instant_restores: InstantRestores,
    bucket_thread: BucketThread,
    shared_buckets: SharedBuckets,
    store_requests: StoreRequests,
    /// The address of the first reactor's target.
    address: Option<SocketAddr>,
    /// The status last sent to the service manager.
    status: String,
    readiness: Rc<ReadinessProbe>,
    security: Security,
}

/// Runs until the reactor threads have exited. It must be called on a `LocalSet`. It fails only if retrying cannot
/// help, for example if metad refuses this server or the data directory is unreadable.
pub(crate) async fn run(
    config: StoragedConfig,
    mut identity: Identity,
    buckets: Buckets,
    reactors: Reactors,
    (events, resilver_events): (EventReceiver, ResilverEventReceiver),
    security: Security,
    store_stats: Arc<[StoreStats]>,
    readiness: Rc<ReadinessProbe>,
) -> Result<()> {
    let client = readiness.client().clone();
    let cluster = learn_cluster(&client, &mut identity, &config.data_dir).await?;
    let (server, effects) = begin_server(&config, cluster, &reactors, &security)?;
    let ticks = Ticks::starting_now(Duration::from_millis(config.report_interval_ms));
    let slice_usage = SliceUsage::start(&reactors, &store_stats, ticks);
    write_cache::start_watching(&reactors, &store_stats, ticks);
    let (results, restore_statuses) = (unbounded_channel(), Statuses::default());
    let instant_restores = InstantRestores::new(config.name.clone(), restore_statuses.clone());
    let store_requests = StoreRequests::start(&config, Arc::clone(&store_stats))?;
    let shared_buckets =
        SharedBuckets::start(client.clone(), buckets.sources.clone(), &config.data_dir)?;
    let reports = Reports::new(store_stats, slice_usage, buckets.sources.clone());
    let bucket_thread = BucketThread::new(Setup {
        buckets,
        server_name: config.name.clone(),
        cluster,
        reactors: reactors.clone(),
        restore_statuses,
        events: results.0.clone(),
    });
    let mut control = Control {
        config,
        identity,
        cluster,
        client,
        reactors,
        events,
        server,
        began: Instant::now(),
        results,
        reports,
        instant_restores,
        bucket_thread,
        shared_buckets,
        store_requests,
        address: None,
        status: String::new(),
        readiness,
        security,
    };
    control.carry_out(effects).await?;
    loop {
        if let Some(server) = control.server.id() {
            return control
                .watch_and_report(server, resilver_events, ticks)
                .await;
        }
        match control.next().await? {
            Some(event) => control.step(event).await?,
            None => return Ok(()),
        }
    }
}

/// Starts the state machine from the saved state, and returns its first effects.
fn begin_server(
    config: &StoragedConfig,
    cluster: Uuid,
    reactors: &Reactors,
    security: &Security,
) -> Result<(Server, Vec<Effect>)> {
    let stores = config.stores.iter();
    let parts = ServerConfig {
        cluster,
        paths: config.stores.iter().map(|s| s.path.clone()).collect(),
        pools: stores.map(|s| (s.path.clone(), s.pool.clone())).collect(),
        reactors: reactors.count(),
        verifier: security.verifier(),
    };
    let saved = SavedState {
        access: access_file::load(&config.data_dir, cluster),
        ..saved_state::load(&config.data_dir)?
    };
    let mut effects = Vec::new();
    let server = Server::begin(Moment::default(), parts, saved, &mut effects);
    if server.policy().is_none() {
        tracing::info!(
            "this server has no saved access rules, so it refuses all hosts until it reaches metad"
        );
    }
    Ok((server, effects))
}

/// Returns the cluster's UUID. metad is asked only if the data directory has not joined a cluster yet.
pub(crate) async fn learn_cluster(
    client: &MetadClient,
    identity: &mut Identity,
    data_dir: &Path,
) -> Result<Uuid> {
    if let Some(cluster) = identity.cluster {
        return Ok(cluster);
    }
    service::notify_status("waiting for the cluster's UUID from metad");
    tracing::info!("waiting for the cluster's UUID from metad");
    loop {
        match client.cluster().await {
            Ok(view) => {
                tracing::info!(cluster = %view.uuid, name = view.name, "joined the cluster");
                identity.cluster = Some(view.uuid);
                identity.save(data_dir)?;
                return Ok(view.uuid);
            }
            Err(error) => tracing::warn!(%error, "cannot get the cluster's UUID from metad yet"),
        }
    }
}

impl Control {
    /// Waits for the next event for the state machine. Returns `None` once the reactors have exited.
    async fn next(&mut self) -> Result<Option<Event>> {
        loop {
            let due = self.server.next_due();
            let due = due.map(|at| self.began + Duration::from_nanos(at.0));
            let time = async {
                match due {
                    Some(due) => tokio::time::sleep_until(due.into()).await,
                    None => std::future::pending().await,
                }
            };
            let received = tokio::select! {
                received = self.events.recv() => received,
                Some(event) = self.results.1.recv() => return Ok(Some(event)),
                verifier = self.security.next_identity() => return Ok(Some(Event::Identity(verifier))),
                event = self.store_requests.next(&mut self.config, &self.server) => return Ok(Some(event)),
                () = time => return Ok(Some(Event::Due)),
            };
            let Some((reactor, received)) = received else {
                return Ok(None);
            };
            if let Some(event) = self.event_of(reactor, received)? {
                return Ok(Some(event));
            }
        }
    }

    /// Converts a reactor's event into one for the state machine, or handles it here and returns `None`.
    fn event_of(&mut self, reactor: usize, event: ReactorEvent) -> Result<Option<Event>> {
        Ok(match event {
            ReactorEvent::Store(index, event) => Some(Event::Store(index, event)),
            ReactorEvent::Slice(nsid, event) => Some(Event::Slice(nsid, event)),
            ReactorEvent::Listening { address } => {
                if reactor == 0 {
                    self.address = Some(address);
                }
                let registration = self.registration(reactor, address);
                Some(Event::Listening {
                    reactor,
                    registration,
                })
            }
            ReactorEvent::FindReplicas(volume) => {
                self.find_replicas(volume);
                None
            }
            ReactorEvent::BlocksNeeded(nsid, range) => {
                self.bucket_thread
                    .send_to_restores(RestoreMessage::Read(nsid, range))?;
                None
            }
            ReactorEvent::BackupRead(read) => {
                // Without the bucket's name the read times out, and its host repeats it.
                if let Some(bucket) = self.server.bucket_of(read.slice.nsid) {
                    let bucket = bucket.to_owned();
                    self.bucket_thread
                        .send_to_gateway(GatewayRequest::Read { bucket, read })?;
                }
                None
            }
            ReactorEvent::PlaintextPeers(peers) => {
                self.security.set_plaintext_peers(reactor, peers);
                // The loop sends a report after every step.
                Some(Event::Due)
            }
            ReactorEvent::SpaceChanged => Some(Event::Due),
            ReactorEvent::Executed(_) | ReactorEvent::OfflineResilver(_) => None,
        })
    }

    /// Builds the server's registration for metad, with the advertised address of the reactor that listens at
    /// `listening`.
    fn registration(&self, reactor: usize, listening: SocketAddr) -> NewServer {
        let address = match self.config.advertise {
            Some(advertise) if advertise.port() == 0 => {
                SocketAddr::new(advertise.ip(), listening.port())
            }
            Some(advertise) => address_of(advertise, reactor),
            None => listening,
        };
        NewServer {
            cluster: Some(self.cluster),
            uuid: self.identity.uuid,
            name: self.config.name.clone(),
            address,
            subsystem_nqn: storaged_shell::subsystem_nqn(self.identity.uuid),
            labels: self.config.labels.clone(),
        }
    }

    /// Passes an event to the state machine and carries out its effects.
    async fn step(&mut self, event: Event) -> Result<()> {
        let elapsed_ns = self.began.elapsed().as_nanos();
        let now = Moment(u64::try_from(elapsed_ns).expect("up for less than 585 years"));
        let mut effects = Vec::new();
        self.server.step(now, event, &mut effects);
        self.carry_out(effects).await?;
        self.notify();
        self.readiness.on_local_status(self.server.local_status());
        Ok(())
    }

    async fn carry_out(&mut self, effects: Vec<Effect>) -> Result<()> {
        let data_dir = &self.config.data_dir;
        for effect in effects {
            match effect {
                Effect::Probe(index) => {
                    let path = self.server.path_of(index);
                    let store = self
                        .config
                        .stores
                        .iter()
                        .find(|store| store.path == path)
                        .cloned();
                    let store =
                        store.unwrap_or_else(|| StoreConfig::new(path.into(), Pool::default()));
                    probe::start(index, store, self.cluster, self.results.0.clone())?;
                }
                Effect::Request(request) => {
                    self.reactors.send(ReactorRequest::Server(request)).await;
                }
                Effect::CallMetad(call) => {
                    let (client, results) = (self.client.clone(), self.results.0.clone());
                    tokio::task::spawn_local(async move {
                        let answer = metad_client::send(&client, &call).await;
                        // The receiver is gone only when the program exits.
                        results.send(Event::Answer(answer)).ok();
                    });
                }
                Effect::SaveStores(stores) => saved_state::save_stores(data_dir, &stores),
                Effect::SaveOpenIds(open_ids) => saved_state::save_open_ids(data_dir, &open_ids),
                Effect::SaveHosts(nqns) => saved_state::save_hosts(data_dir, &nqns),
                Effect::SaveAccess(rules) => access_file::save(data_dir, self.cluster, rules).await,
                Effect::SetPolicy(policy) => self.security.set_policy(&policy),
                Effect::NotOpened(reason) => {
                    tracing::error!(why = reason, "store not opened; it will be tried again");
                }
                Effect::SliceRefused(nsid, reason) => {
                    tracing::error!(%nsid, why = reason,
                        "the slice could not be created, changed or removed; it will be tried again");
                }
                Effect::SaveSliceBackups(backups) => {
                    saved_state::save_slice_backups(data_dir, backups).await
                }
                Effect::SaveS3Slices(slices) => saved_state::save_s3_slices(data_dir, &slices),
                Effect::Bucket(task) => self
                    .bucket_thread
                    .send_to_gateway(GatewayRequest::Task(task))?,
                Effect::S3Problem(nsid, reason) => {
                    tracing::error!(%nsid, why = reason, "an S3 slice cannot use its backups");
                }
                Effect::StartRestore(restore) => self
                    .bucket_thread
                    .send_to_restores(RestoreMessage::Start(restore))?,
                Effect::Exit(reason) => bail!(reason),
            }
        }
        Ok(())
    }

    /// Tells the service manager how many stores are in service, once hosts can connect.
    fn notify(&mut self) {
        let Some(address) = self.address else { return };
        let (serving, all) = (self.server.serving(), self.config.stores.len());
        let status = format!("serving {serving} of {all} stores on {address}");
        if self.status.is_empty() {
            service::notify_ready(&status);
        } else if self.status != status {
            service::notify_status(&status);
        }
        self.status = status;
    }

    /// Watches the desired state and sends reports to metad, until the reactors have exited.
    async fn watch_and_report(
        &mut self,
        server: ServerId,
        resilver_events: ResilverEventReceiver,
        ticks: Ticks,
    ) -> Result<()> {
        let reporter = self.client.reporter(Reporter::Server(server));
        let report_due = tokio::time::sleep(Duration::ZERO);
        let client = self.client.clone();
        let mut resilver_control = ResilverControl::new(
            server,
            self.config.resilver_bytes_per_s_max,
            client.clone(),
            self.reactors.clone(),
            resilver_events,
        );
        let mut seen = saved_state::load_history(&self.config.data_dir, self.cluster)?;
        reporter.set_history(seen); // no `await` precedes this, so the first report has it
        let saved = SavedListIndex(seen.list_index);
        let watch = client.watch_slices(server, self.server.desired_index());
        tokio::pin!(watch, report_due);
        loop {
            tokio::select! {
                desired = &mut watch => {
                    let desired = desired.context("metad ended the watch")?;
                    watch.set(client.watch_slices(server, saved.next_watch(desired.index)));
                    if saved.is_reverted(desired.index) {
                        tracing::error!("metad was reverted to an old copy, so its list is ignored; run `metad --recover`");
                        continue;
                    }
                    saved_state::extend_history(&self.config.data_dir, self.cluster, &mut seen, desired.index, desired.level);
                    if let Some(address) = desired.address {
                        self.step(Event::RecordedAddresses(address, desired.store_addresses)).await?;
                    }
                    let in_use = self.server.s3_buckets().map(str::to_owned).collect();
                    self.shared_buckets.require(&desired.slices, in_use).await;
                    self.step(Event::Level(desired.level)).await?;
                    self.step(Event::Desired {
                        index: desired.index,
                        slices: desired.slices,
                        host_nqns: desired.host_nqns,
                        policy: desired.policy,
                        host_secrets: security::host_secrets(desired.host_secrets),
                    }).await?;
                    resilver_control.on_desired(desired.level, desired.offline_resilvers).await;
                }
                outcome = resilver_control.wait() => resilver_control.on_wait(outcome).await,
                event = self.next() => match event? {
                    Some(event) => self.step(event).await?,
                    None => return Ok(()),
                },
                () = &mut report_due => {
                    report_due.set(ticks.next());
                    for index in self.reports.refresh() {
                        self.reactors.send(ReactorRequest::CheckDevice(index)).await;
                    }
                }
            }
            self.report(&reporter, &resilver_control);
            reporter.set_history(seen);
        }
    }

    fn report(&mut self, reporter: &ReportHandle, resilver_control: &ResilverControl) {
        let (volumes, mut resilvers) = resilver_control.report();
        resilvers.extend(self.instant_restores.reports());
        for (volume, reason) in self.instant_restores.take_events() {
            self.note(volume, reason);
        }
        let mut stores = self.reports.of(&self.server);
        for store in &mut stores {
            store.not_restored = self.instant_restores.problems(store.store);
        }
        reporter.update(ReportContents {
            stores,
            volumes,
            resilvers,
            data_path: self.security.report(self.server.policy()),
            ..ReportContents::default()
        });
    }

    /// Adds a message about a volume to the cluster's event log.
    fn note(&self, volume: VolumeId, text: String) {
        let client = self.client.clone();
        let subject = Subject::Volume(volume);
        tokio::task::spawn_local(async move {
            if let Err(error) = client.command(Command::Note { subject, text }).await {
                tracing::debug!(%volume, %error, "cannot add the message to the event log");
            }
        });
    }

    /// Asks metad for the replicas of a volume, so that one of its blocks can be healed.
    fn find_replicas(&self, volume: VolumeId) {
        let (client, reactors) = (self.client.clone(), self.reactors.clone());
        tokio::task::spawn_local(async move {
            let found = replicas(&client, volume).await;
            if let Err(error) = &found {
                tracing::warn!(%volume, %error, "cannot get the volume's replicas from metad");
            }
            let found = found.ok().flatten();
            reactors.send(ReactorRequest::Replicas(volume, found)).await;
        });
    }
}

/// Returns the sources for healing a volume's blocks, or `None` if the volume does not exist.
async fn replicas(client: &MetadClient, volume: VolumeId) -> Result<Option<Replicas>, MetadError> {
    let named = |name: String| Filter { name, version: 0 };
    let found = client.volumes(named(volume.to_string())).await?.list;
    let Some(view) = found.into_iter().find(|view| view.id == volume) else {
        return Ok(None);
    };
    let servers = client.servers(named(String::new())).await?.list;
    Ok(Some(Replicas::from_listings(&view, &servers)))
}
