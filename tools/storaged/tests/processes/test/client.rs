//! Lets tests attach and write a volume without clientd or a block device. This test client runs the real replication
//! code of the `volume` crate on its own IO thread.

use super::offline_resilver::VOLUME;
use control_api::client::MetadClient;
use control_state::{CLIENTD_NQN_PREFIX, HostId, NewHost};
use nvmf::initiator;
use reactor::{App, ArenaConfig, Completion, Driver, Mailbox, Token, UringConfig, UringDriver};
use shardmap::generations::{SnapshotReport, SnapshotState, VolumeGenerations};
use shardmap::grant::{MembershipRequest, SliceAddress};
use shardmap::units::{BlockRange, Blocks, Epoch, Generation, Lba, ReplicaId, VolumeId};
use std::collections::BTreeSet;
use std::thread::JoinHandle;
use testcluster::TIMEOUT;
use testcluster::metad::Metad;
use tokio::sync::mpsc;
use tokio::task::AbortHandle;
use ubs_verify::{Stamp, WriterId};
use uuid::Uuid;
use volume::{
    AttachGrant, HostBuffer, HostOp, HostRequest, MetadAnswer, TraceEvent, VolumeEvent,
    VolumeOptions, Volumes, VolumesConfig,
};

const OWNER_VOLUMES: u8 = 1;
const OWNER_INITIATOR: u8 = 2;
const DOORBELL: Token = Token::of(3);
pub(super) const CHUNK_BLOCKS: u32 = 32;

enum ClientRequest {
    Read(BlockRange),
    Write { range: BlockRange, version: u64 },
    Flush,
    Metad(MetadAnswer),
    Generations(VolumeGenerations),
    Slices(Vec<SliceAddress>),
    Detach,
    Die,
}

#[derive(Debug)]
enum ClientEvent {
    Attached,
    Done,
    Data(Vec<u8>),
    Ask(MembershipRequest),
    Resilvered(ReplicaId),
    Snapshot(Generation),
    Detached,
    Failed(String),
}

/// Returns the stamp for one write of a block. All stamps name the same volume, because clones show their parent's
/// blocks.
pub(super) fn stamp(lba: u64, version: u64) -> Stamp {
    Stamp {
        volume: VOLUME,
        lba: Lba(lba),
        seq: version,
        generation: Generation(0),
        writer: WriterId(0),
    }
}

pub(super) fn content(lba: u64, version: u64) -> [u8; 4096] {
    let mut block = [0; 4096];
    stamp(lba, version).fill(&mut block);
    block
}

struct Host {
    volume: VolumeId,
    volumes: Volumes,
    requests: Mailbox<ClientRequest>,
    seen: mpsc::UnboundedSender<ClientEvent>,
    steps: mpsc::UnboundedSender<SnapshotReport>,
    events: Vec<VolumeEvent>,
    dead: bool,
}

impl Host {
    fn on_request(&mut self, io: &mut dyn Driver, message: ClientRequest) {
        let volume = self.volume;
        let op = match message {
            ClientRequest::Read(range) => {
                let into = io.arena().take(range.blocks().0 * 4096).unwrap();
                HostOp::Read { range, into }
            }
            ClientRequest::Write { range, version } => {
                let (start, blocks) = (range.start().0, range.blocks().0);
                let mut data = io.arena().take(blocks * 4096).unwrap();
                for (lba, block) in (start..).zip(data.bytes_mut().as_chunks_mut().0) {
                    *block = content(lba, version);
                }
                let (data, fua) = (data.freeze(), false);
                HostOp::Write { range, data, fua }
            }
            ClientRequest::Flush => HostOp::Flush,
            ClientRequest::Metad(answer) => return self.volumes.on_metad(io, answer),
            ClientRequest::Generations(now) => {
                return assert!(self.volumes.set_generations(io, volume, now));
            }
            ClientRequest::Slices(now) => {
                return assert!(self.volumes.set_slices(io, volume, now));
            }
            ClientRequest::Detach => return assert!(self.volumes.detach(io, volume)),
            ClientRequest::Die => return self.dead = true,
        };
        let request = HostRequest { volume, id: 1, op };
        self.volumes.submit(io, request).unwrap();
    }

    fn settle(&mut self) {
        for event in self.events.drain(..) {
            let seen = match event {
                VolumeEvent::Attached { .. } => ClientEvent::Attached,
                VolumeEvent::HostDone {
                    result: Ok(()),
                    buffer: HostBuffer::Read(data),
                    ..
                } => ClientEvent::Data(data.bytes().to_vec()),
                VolumeEvent::HostDone { result: Ok(()), .. } => ClientEvent::Done,
                VolumeEvent::HostDone { result, .. } => ClientEvent::Failed(format!("{result:?}")),
                VolumeEvent::Transition {
                    what: TraceEvent::Resilvered(record),
                    ..
                } => ClientEvent::Resilvered(record.store),
                VolumeEvent::Snapshot(report) => {
                    self.steps.send(report).unwrap_or_default();
                    ClientEvent::Snapshot(report.generation)
                }
                VolumeEvent::Detached { .. } => ClientEvent::Detached,
                VolumeEvent::AttachFailed { reason, .. } => ClientEvent::Failed(reason.to_string()),
                VolumeEvent::Failed { reason, .. } => ClientEvent::Failed(reason.to_string()),
                VolumeEvent::AskMetad(ask) => ClientEvent::Ask(ask),
                VolumeEvent::SaveTakeoverState { .. }
                | VolumeEvent::Progress { .. }
                | VolumeEvent::Released { .. }
                | VolumeEvent::Reachability { .. }
                | VolumeEvent::WaitsForSpace { .. }
                | VolumeEvent::Resilvered { .. }
                | VolumeEvent::Transition { .. } => continue,
            };
            drop(self.seen.send(seen));
        }
    }
}

impl App for Host {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        if completion.token.owner == DOORBELL.owner {
            while let Some(request) = self.requests.recv() {
                self.on_request(io, request);
            }
        } else {
            self.volumes.on_completion(io, completion, &mut self.events);
        }
        self.settle();
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        self.volumes.on_iteration_end(io, &mut self.events);
        self.settle();
    }

    fn is_finished(&self) -> bool {
        self.dead
    }
}

pub(super) struct Client {
    metad: MetadClient,
    host: HostId,
    volume: VolumeId,
    pub(super) epoch: Epoch,
    requests: Mailbox<ClientRequest>,
    seen: mpsc::UnboundedReceiver<ClientEvent>,
    resilvered: BTreeSet<ReplicaId>,
    thread: Option<JoinHandle<()>>,
    steps: Option<mpsc::UnboundedReceiver<SnapshotReport>>,
    following: Vec<AbortHandle>,
}

impl Client {
    pub(super) async fn attach(metad: &Metad, volume: VolumeId, name: &str) -> Self {
        Self::attach_with(metad, volume, name, VolumeOptions::default()).await
    }

    pub(super) async fn attach_with(
        metad: &Metad,
        volume: VolumeId,
        name: &str,
        options: VolumeOptions,
    ) -> Self {
        let uuid = Uuid::new_v4();
        let host_nqn = format!("{CLIENTD_NQN_PREFIX}{uuid}");
        let metad = metad.client.clone();
        let new = NewHost {
            uuid,
            name: name.into(),
            host_nqn: host_nqn.clone(),
        };
        let host = metad.register_host(new).await.unwrap();
        metad.request_attach(volume, host).await.unwrap();
        let granted = metad.attach(volume, host).await.unwrap();
        let epoch = granted.epoch;
        let grant = AttachGrant::new(granted, options);
        let (event_sender, seen) = mpsc::unbounded_channel();
        let (step_sender, steps) = mpsc::unbounded_channel();
        let (mailbox_sender, requests) = std::sync::mpsc::channel();
        let thread = std::thread::spawn(move || {
            let arena = ArenaConfig::of([128, 64, 64]);
            let mut driver = UringDriver::new(UringConfig {
                arena,
                ..UringConfig::default()
            })
            .unwrap();
            let requests = Mailbox::new(64, driver.doorbell(DOORBELL).unwrap());
            mailbox_sender.send(requests.clone()).unwrap();
            let initiator = initiator::Config::new(OWNER_INITIATOR, host_nqn, *uuid.as_bytes());
            let mut host = Host {
                volume,
                volumes: Volumes::new(VolumesConfig {
                    owner: OWNER_VOLUMES,
                    initiator,
                    seed: 1,
                }),
                requests,
                seen: event_sender,
                steps: step_sender,
                events: Vec::new(),
                dead: false,
            };
            host.volumes.attach(&mut driver, &grant).unwrap();
            driver.run(&mut host);
        });
        let mut client = Self {
            metad,
            host,
            volume,
            epoch,
            requests: requests.recv().unwrap(),
            seen,
            resilvered: BTreeSet::new(),
            thread: Some(thread),
            steps: Some(steps),
            following: Vec::new(),
        };
        client
            .until(|seen| matches!(seen, ClientEvent::Attached))
            .await;
        client
    }

    fn send(&self, request: ClientRequest) {
        assert!(self.requests.send(request).is_ok(), "one at a time");
    }

    /// Waits for a matching event, and forwards membership changes to metad in the meantime.
    async fn until(&mut self, done: impl Fn(&ClientEvent) -> bool) -> ClientEvent {
        loop {
            let Ok(seen) = tokio::time::timeout(TIMEOUT, self.seen.recv()).await else {
                let events = self.metad.events(0, false).await.unwrap();
                panic!("nothing in time after {events:#?}");
            };
            let seen = seen.expect("its thread lives");
            if let ClientEvent::Resilvered(store) = seen {
                self.resilvered.insert(store);
            }
            match seen {
                ClientEvent::Ask(ask) => {
                    let answer = self.metad.change_membership(&ask).await;
                    self.send(ClientRequest::Metad(MetadAnswer::of(ask, answer.ok())));
                }
                seen if done(&seen) => return seen,
                ClientEvent::Failed(reason) => panic!("{reason}"),
                ClientEvent::Attached
                | ClientEvent::Done
                | ClientEvent::Data(_)
                | ClientEvent::Resilvered(_)
                | ClientEvent::Snapshot(_)
                | ClientEvent::Detached => {}
            }
        }
    }

    /// Awaits `other`, and forwards the client's membership changes to metad in the meantime.
    pub(super) async fn meanwhile<T>(&mut self, other: impl Future<Output = T>) -> T {
        tokio::select! {
            done = other => done,
            _ = self.until(|_| false) => unreachable!("it has no end"),
        }
    }

    pub(super) async fn write(&mut self, chunk: u64, version: u64) {
        let start = Lba(chunk * u64::from(CHUNK_BLOCKS));
        let range = BlockRange::new(start, Blocks(CHUNK_BLOCKS)).unwrap();
        self.write_range(range, version).await;
    }

    /// Writes a range of at most one chunk.
    pub(super) async fn write_range(&mut self, range: BlockRange, version: u64) {
        self.send(ClientRequest::Write { range, version });
        self.until(|seen| matches!(seen, ClientEvent::Done)).await;
    }

    /// Reads a range of at most one chunk.
    pub(super) async fn read(&mut self, range: BlockRange) -> Vec<u8> {
        self.send(ClientRequest::Read(range));
        let seen = self
            .until(|seen| matches!(seen, ClientEvent::Data(_)))
            .await;
        let ClientEvent::Data(data) = seen else {
            unreachable!("{seen:?}")
        };
        data
    }

    /// Sends a read that must fail, and returns its error.
    pub(super) async fn failed_read(&mut self, range: BlockRange) -> String {
        self.send(ClientRequest::Read(range));
        let has_ended = |seen: &_| matches!(seen, ClientEvent::Data(_) | ClientEvent::Failed(_));
        let ClientEvent::Failed(reason) = self.until(has_ended).await else {
            panic!("{range:?} was read")
        };
        reason
    }

    pub(super) async fn flush(&mut self) {
        self.send(ClientRequest::Flush);
        self.until(|seen| matches!(seen, ClientEvent::Done)).await;
    }

    /// Waits until the client has resilvered the store.
    pub(super) async fn resilvered(&mut self, store: ReplicaId) {
        // The event may have arrived during an earlier wait.
        while !self.resilvered.contains(&store) {
            self.until(|seen| matches!(seen, ClientEvent::Resilvered(_)))
                .await;
        }
    }

    /// Starts background tasks that pass metad's snapshots and slice addresses to the client, and report the progress
    /// of snapshots to metad.
    pub(super) fn follow_snapshots(&mut self) {
        let (metad, host, volume) = (self.metad.clone(), self.host, self.volume);
        let requests = self.requests.clone();
        let hear = tokio::task::spawn_local(async move {
            let mut after = 0;
            loop {
                let desire = metad.watch_attachments(host, after).await.unwrap();
                after = desire.index;
                for v in desire.volumes.into_iter().filter(|v| v.volume == volume) {
                    assert!(
                        requests
                            .send(ClientRequest::Generations(v.generations))
                            .is_ok()
                    );
                    assert!(requests.send(ClientRequest::Slices(v.slices)).is_ok());
                }
            }
        });
        let metad = self.metad.clone();
        let mut steps = self.steps.take().expect("once");
        let event_sender = tokio::task::spawn_local(async move {
            while let Some(report) = steps.recv().await {
                metad.record_snapshot(report).await;
            }
        });
        self.following = vec![hear.abort_handle(), event_sender.abort_handle()];
    }

    /// Takes the snapshot with this number, counted from 1, without involving metad. Waits until it is complete.
    pub(super) async fn snapshot(&mut self, number: u32) {
        let earlier = (1..number).map(|g| (g, SnapshotState::Complete));
        let mut now = VolumeGenerations::of(number, earlier);
        now.begin(Generation(number + 1));
        self.send(ClientRequest::Generations(now.clone()));
        let is = |seen: &ClientEvent| matches!(seen, ClientEvent::Snapshot(of) if of.0 == number);
        self.until(is).await;
        now.set_complete(Generation(number));
        self.send(ClientRequest::Generations(now));
    }

    pub(super) async fn detach(mut self) {
        self.following.iter().for_each(AbortHandle::abort);
        self.metad.request_detach(self.volume).await.unwrap();
        self.send(ClientRequest::Detach);
        self.until(|seen| matches!(seen, ClientEvent::Detached))
            .await;
        assert!(self.metad.detach(self.volume, self.epoch).await.unwrap());
    }
}

impl Drop for Client {
    fn drop(&mut self) {
        self.following.iter().for_each(AbortHandle::abort);
        drop(self.requests.send(ClientRequest::Die));
        drop(self.thread.take().map(JoinHandle::join));
    }
}
