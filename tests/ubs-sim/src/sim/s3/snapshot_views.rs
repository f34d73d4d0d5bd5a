//! Reads snapshots on the backup machine, with the real client and over the simulated network. The oracle checks every
//! block that is read.
//!
//! This replaces `backup::snapshot_reader`, which needs threads. A request that stalls fails, and its job starts again.

use super::executor::{Handle, TaskGuard};
use crate::plan::{CLUSTER, index};
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::host::volumes_config;
use crate::sim::inbox::{Inbox, InboxEvent};
use crate::sim::metad::VOLUME;
use crate::sim::security::Machine;
use crate::sim::task::{S3Task, Task};
use crate::sim::workload::runs_of;
use backup::format::BackupSource;
use backup::jobs::JobError;
use backup::snapshot_reader::{Fault, list_changed_blocks, map_for_reads, path_for_reads};
use control_leader::Page;
use control_state::{Role, reader_host_nqn};
use futures::channel::oneshot;
use futures::stream::{Stream, TryStreamExt as _};
use reactor::sim::NodeId;
use reactor::{App, Completion, Driver};
use shardmap::dirty::BlockSet;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Generation, Lba, RegionIndex, VolumeId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use uuid::Uuid;
use volume::{
    HostBuffer, HostFault, HostOp, HostRequest, PresentBlocks, ViewGrant, VolumeEvent, Volumes,
};

const BACKUP_MACHINE: Uuid = Uuid::from_u128(0xc1_fffe);
/// How long a view waits for a store of every shard.
const OPEN_MS: u64 = 5_000;
const REQUEST_NS: u64 = 30_000_000_000;
/// The pause before a read is submitted again, when no buffer was free.
const BUFFER_WAIT_NS: u64 = 1_000_000;
/// The pause between two reads of a whole snapshot by the user.
const PAUSE_NS: (u64, u64) = (2_000_000_000, 40_000_000_000);

/// The reactor of the backup machine.
struct Reader {
    volumes: Volumes,
    events: Vec<VolumeEvent>,
    inbox: Rc<Inbox>,
}

impl App for Reader {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        self.volumes.on_completion(io, completion, &mut self.events);
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        self.volumes.on_iteration_end(io, &mut self.events);
        for event in self.events.drain(..) {
            self.inbox.put(InboxEvent::SnapshotView(event));
        }
    }

    fn is_finished(&self) -> bool {
        false
    }
}

#[derive(Clone, Copy, Debug)]
enum Request {
    Changes(RegionIndex, Generation),
    Read(BlockRange),
}

#[derive(Debug)]
enum Response {
    Opened,
    Changes(PresentBlocks),
    Read(Vec<u8>),
    /// Every replica has answered a read with a medium error.
    Unreadable,
}

type Responder = oneshot::Sender<Result<Response, String>>;
type Pending = oneshot::Receiver<Result<Response, String>>;

pub(super) struct SnapshotViews {
    node: NodeId,
    app: Option<Rc<RefCell<Reader>>>,
    last_id: u64,
    opening: BTreeMap<VolumeId, Responder>,
    requests: BTreeMap<u64, Responder>,
    /// The user's latest read of a whole snapshot.
    user_read: Option<TaskGuard>,
}

impl SnapshotViews {
    pub(super) const fn new(node: NodeId) -> Self {
        Self {
            node,
            app: None,
            last_id: 0,
            opening: BTreeMap::new(),
            requests: BTreeMap::new(),
            user_read: None,
        }
    }
}

/// An open snapshot. Dropping it closes the view.
pub(super) struct OpenSnapshot {
    sim: Handle<Sim>,
    view: VolumeId,
    volume: VolumeId,
    generation: Generation,
    size_blocks: u64,
}

impl OpenSnapshot {
    pub(super) async fn open(
        sim: &Handle<Sim>,
        volume: VolumeId,
        generation: Generation,
    ) -> Result<Self, JobError> {
        let handle = sim.clone();
        let opening = sim.call(move |sim| sim.open_view(handle, volume, generation));
        let (snapshot, opened) = opening.await.map_err(JobError::Failed)?;
        snapshot.response(opened).await?;
        Ok(snapshot)
    }

    async fn response(&self, pending: Pending) -> Result<Response, JobError> {
        let response = self.sim.clock.timeout(REQUEST_NS, pending).await;
        let response = response.ok_or_else(|| JobError::Failed("no store answers".into()))?;
        let response = response.expect("the view answers every request");
        response.map_err(JobError::Failed)
    }

    async fn request(&self, request: Request) -> Result<Response, JobError> {
        let view = self.view;
        loop {
            let submitting = self.sim.call(move |sim| sim.submit_to_view(view, request));
            if let Some(pending) = submitting.await {
                return self.response(pending).await;
            }
            self.sim.clock.sleep_ns(BUFFER_WAIT_NS).await;
        }
    }
}

impl Drop for OpenSnapshot {
    fn drop(&mut self) {
        let view = self.view;
        self.sim.send(move |sim| {
            sim.with_reader(|io, volumes| volumes.detach(io, view));
        });
    }
}

impl BackupSource for OpenSnapshot {
    type Error = JobError;

    fn changed_blocks(
        &self,
        after: Generation,
        from: Lba,
    ) -> impl Stream<Item = Result<BlockSet, JobError>> {
        let window = move |region| async move {
            match self.request(Request::Changes(region, after)).await? {
                Response::Changes(found) => Ok(found),
                other @ (Response::Opened | Response::Read(_) | Response::Unreadable) => {
                    unreachable!("{other:?}")
                }
            }
        };
        list_changed_blocks(from, Lba(self.size_blocks), window).map_ok(|item| item.blocks)
    }

    async fn read(&self, range: BlockRange) -> Result<Vec<u8>, JobError> {
        let (volume, generation, issued_ns) =
            (self.volume, self.generation, self.sim.clock.now_ns());
        let bytes = match self.request(Request::Read(range)).await? {
            Response::Read(bytes) => bytes,
            Response::Unreadable => {
                self.sim.send(move |sim| {
                    sim.check_unreadable_snapshot(volume, generation, range, issued_ns)
                });
                return Err(Fault::Unreadable(range).into());
            }
            other @ (Response::Opened | Response::Changes(_)) => unreachable!("{other:?}"),
        };
        let checked = self.sim.call(move |sim| {
            sim.check_snapshot_read(volume, generation, range.start(), &bytes);
            bytes
        });
        Ok(checked.await)
    }
}

/// The result of reading a whole snapshot, once the read has ended.
pub(super) type ReadResult = Rc<Cell<Option<bool>>>;

impl Sim {
    /// Returns the machine that reads snapshots for backups, if this seed has one.
    pub(crate) fn backup_node(&self) -> Option<NodeId> {
        self.s3.as_ref().map(|s3| s3.views.node)
    }

    pub(super) fn boot_backup_machine(&mut self) {
        let mut config = volumes_config(&self.plan, BACKUP_MACHINE, 1);
        config.initiator.host_nqn = reader_host_nqn(CLUSTER);
        let reader = Reader {
            volumes: Volumes::new(config),
            events: Vec::new(),
            inbox: self.inbox.clone(),
        };
        let node = self.s3().views.node;
        self.s3_mut().views.app = Some(self.world.boot(node, |_| reader));
    }

    /// Updates the certificates and the policy of the backup machine, if it runs.
    pub(crate) fn secure_backup_machine(&mut self) {
        let Some(views) = self
            .s3
            .as_ref()
            .map(|s3| &s3.views)
            .filter(|it| it.app.is_some())
        else {
            return;
        };
        let machine = Machine {
            role: Role::Backup,
            uuid: BACKUP_MACHINE,
            name: "backup".into(),
        };
        if let Some(policy) = self.secure_tool(&machine, views.node) {
            self.with_reader(|io, volumes| volumes.set_path_policy(io, policy));
        }
    }

    fn with_reader<R>(&mut self, act: impl FnOnce(&mut dyn Driver, &mut Volumes) -> R) -> R {
        let views = &self.s3().views;
        let (node, app) = (views.node, views.app.clone().expect("it has booted"));
        self.world
            .on(node, |io| act(io, &mut app.borrow_mut().volumes))
    }

    fn next_view_id(&mut self) -> u64 {
        let views = &mut self.s3_mut().views;
        views.last_id += 1;
        views.last_id
    }

    fn open_view(
        &mut self,
        handle: Handle<Self>,
        volume: VolumeId,
        generation: Generation,
    ) -> Result<(OpenSnapshot, Pending), String> {
        let found = self.volume_view(volume).ok_or("the volume was deleted")?;
        let (servers, _) = self
            .leader_view()
            .servers("", Page::ALL)
            .unwrap_or_default();
        let slices = found.slices.iter().map(|slice| {
            let server = servers.iter().find(|server| server.id == slice.server);
            let nqn = &server.expect("no server is removed").subsystem_nqn;
            (slice.store, path_for_reads(slice, nqn))
        });
        let grant = ViewGrant {
            slices: slices.collect(),
            id: VolumeId(u128::from(self.next_view_id()).to_be_bytes()),
            map: map_for_reads(&found.map, &found.slices),
            generation,
            attach_wait_ms: OPEN_MS,
            ticket: Vec::new(),
        };
        let opened = self.with_reader(|io, volumes| volumes.open_view(io, &grant));
        opened.map_err(|fault| fault.to_string())?;
        let (responder, pending) = oneshot::channel();
        self.s3_mut().views.opening.insert(grant.id, responder);
        let snapshot = OpenSnapshot {
            sim: handle,
            view: grant.id,
            volume,
            generation,
            size_blocks: found.map.size_blocks,
        };
        Ok((snapshot, pending))
    }

    /// Returns `None` if no buffer is free.
    fn submit_to_view(&mut self, volume: VolumeId, request: Request) -> Option<Pending> {
        let id = self.next_view_id();
        let is_accepted = self.with_reader(|io, volumes| {
            let op = match request {
                Request::Changes(from, after) => HostOp::Changes { from, after },
                Request::Read(range) => {
                    let into = io.arena().take_unreserved(range.blocks().0 * BLOCK_BYTES)?;
                    HostOp::Read { range, into }
                }
            };
            Some(volumes.submit(io, HostRequest { volume, id, op }).is_ok())
        })?;
        let (responder, pending) = oneshot::channel();
        if is_accepted {
            self.s3_mut().views.requests.insert(id, responder);
        } else {
            drop(responder.send(Err("the view is closed".into())));
        }
        Some(pending)
    }

    pub(crate) fn on_snapshot_view_event(&mut self, event: VolumeEvent) {
        let views = &mut self.s3_mut().views;
        let (responder, response) = match event {
            VolumeEvent::Attached { volume } => {
                (views.opening.remove(&volume), Ok(Response::Opened))
            }
            VolumeEvent::AttachFailed { volume, reason, .. } => {
                (views.opening.remove(&volume), Err(reason.to_string()))
            }
            VolumeEvent::Detached { volume } => (
                views.opening.remove(&volume),
                Err("the view is closed".into()),
            ),
            VolumeEvent::HostDone {
                id,
                result: Err(HostFault::Medium),
                buffer: HostBuffer::Read(_),
                ..
            } => (views.requests.remove(&id), Ok(Response::Unreadable)),
            VolumeEvent::HostDone {
                id, result, buffer, ..
            } => {
                let response = result.map(|()| response_of(buffer));
                (
                    views.requests.remove(&id),
                    response.map_err(|fault| fault.to_string()),
                )
            }
            VolumeEvent::Transition { what, .. } => {
                return self.log(format_args!("backup machine: {what:?}"));
            }
            VolumeEvent::AskMetad(_)
            | VolumeEvent::SaveTakeoverState { .. }
            | VolumeEvent::Snapshot(_)
            | VolumeEvent::Failed { .. }
            | VolumeEvent::Progress { .. }
            | VolumeEvent::Released { .. }
            | VolumeEvent::Reachability { .. }
            | VolumeEvent::WaitsForSpace { .. }
            | VolumeEvent::Resilvered { .. } => unreachable!("a view does not send this event"),
        };
        // The task may have been killed, or may have timed out.
        drop(responder.map(|responder| responder.send(response)));
    }

    pub(super) fn schedule_snapshot_read(&mut self) {
        let pause_ns = self.s3_mut().prng.within(PAUSE_NS.0, PAUSE_NS.1);
        self.schedule(pause_ns, Task::S3(S3Task::ReadSnapshot));
    }

    pub(super) fn on_snapshot_read_due(&mut self) {
        if !self.faults_ended {
            self.read_any_snapshot();
            self.schedule_snapshot_read();
        }
    }

    /// Has the user read a random snapshot of the main volume. The read may fail, but must not return wrong data.
    pub(super) fn read_any_snapshot(&mut self) {
        let complete = self.deletable_snapshots();
        if !complete.is_empty() {
            let generation = complete[index(&mut self.s3_mut().prng, complete.len())];
            self.read_snapshot(generation, &[]);
        }
    }

    /// Starts reading the blocks of a snapshot that were ever written, except for `skipped`. Ends the previous read.
    pub(super) fn read_snapshot(&mut self, generation: Generation, skipped: &[u64]) -> ReadResult {
        let blocks = self.write_log.touched();
        let blocks: Vec<u64> = blocks.filter(|block| !skipped.contains(block)).collect();
        let result = ReadResult::default();
        let (s3, has_succeeded) = (self.s3_mut(), Rc::clone(&result));
        let handle = s3.executor.handle();
        s3.views.user_read = Some(s3.executor.spawn(async move {
            let outcome = read_blocks(&handle, generation, &blocks).await;
            has_succeeded.set(Some(outcome.is_ok()));
            handle.send(move |sim| {
                sim.rare.add(Rare::SnapshotRead, outcome.is_ok().into());
                sim.log(format_args!("the user has read {generation}: {outcome:?}"));
            });
        }));
        result
    }
}

async fn read_blocks(
    sim: &Handle<Sim>,
    generation: Generation,
    blocks: &[u64],
) -> Result<(), JobError> {
    let snapshot = OpenSnapshot::open(sim, VOLUME, generation).await?;
    for (start, end) in runs_of(blocks) {
        let count = Blocks(u32::try_from(end - start).expect("small"));
        let range = BlockRange::new(Lba(start), count).expect("in the volume");
        snapshot.read(range).await?;
    }
    Ok(())
}

fn response_of(buffer: HostBuffer) -> Response {
    if let HostBuffer::Read(data) = &buffer {
        return Response::Read(data.bytes().to_vec());
    }
    let HostBuffer::Changes(found) = buffer else {
        unreachable!("a view only reads")
    };
    Response::Changes(found)
}
