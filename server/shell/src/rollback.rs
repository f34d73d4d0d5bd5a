//! Performs the IO that rolls a volume back to a snapshot, on the reactor. It opens read-only views of the target
//! snapshot and of the snapshot taken just before the rollback, next to the attached volume. As a client of all three,
//! it carries out the operations that [`RollbackPlan`] requests.

use crate::tokens::OWNER_ROLLBACK;
use control_state::Rollback;
use reactor::{Buf, Driver, TimerId, Token};
use shardmap::dirty::BlockSet;
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::level::Level;
use shardmap::units::{BLOCK_BYTES, BlockRange, Epoch, Generation, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use storaged_core::rollback::{
    Operation, PIECES_MAX, RETRY_PAUSE_MS, ResilverWait, RollbackPlan, RollbackProgress,
};
use volume::{
    AttachFault, AttachGrant, HostBuffer, HostFault, HostOp, HostRequest, ViewGrant, VolumeEvent,
    Volumes,
};

/// The large arena slots that a rollback may hold.
pub(crate) const SLOTS: usize = PIECES_MAX;
/// The ID of requests that do not belong to a piece.
const NO_PIECE: u64 = 0;
/// The minimum interval between two progress reports.
const PROGRESS_NS: u64 = 1_000_000_000;

#[derive(Debug)]
pub(crate) enum RollbackEvent {
    Progress(RollbackProgress),
    /// The rollback has completed durably, under this epoch, and has recorded these blocks as lost.
    Done(Epoch, Rollback, BlockSet),
    Failed(String),
}

#[derive(Debug)]
enum Stage {
    /// Waiting for the volume to serve IO and for the snapshot `before` to complete.
    Waiting,
    /// Waiting for this many views to open.
    Opening(u8),
    Running(RollbackPlan),
    /// The rollback cannot continue, for this reason. The volume stays attached, so that a store can be resilvered.
    Blocked(ResilverWait, String),
    Done,
    /// The rollback has failed or was superseded.
    Aborted,
}

#[derive(Debug)]
struct Job {
    grant: AttachGrant,
    rollback: Rollback,
    level: Level,
    stage: Stage,
    /// The data of pieces that have been read and not yet written.
    read: BTreeMap<u64, Buf>,
    reported_at_ns: u64,
    /// The timer of the last [`Operation::Pause`].
    timer: Option<TimerId>,
    /// The pieces whose last read a replica has not answered.
    unanswered: BTreeSet<u64>,
    /// Whether the stores have been asked to record a block as lost.
    marks_lost: bool,
}

impl Job {
    /// Derives the local ID of the view of one of the two snapshots.
    fn view_id(&self, generation: Generation) -> VolumeId {
        let mask = if generation == self.rollback.to { 1 } else { 2 };
        VolumeId(self.grant.volume.0.map(|byte| byte ^ mask))
    }

    fn views(&self) -> [VolumeId; 2] {
        [self.rollback.to, self.rollback.before].map(|g| self.view_id(g))
    }

    fn view(&self, generation: Generation) -> ViewGrant {
        ViewGrant {
            id: self.view_id(generation),
            map: self.grant.map.clone(),
            generation,
            slices: self.grant.slices.clone(),
            attach_wait_ms: self.grant.options.attach_wait_ms,
            ticket: self.grant.ticket.clone(),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct RollbackRunner {
    job: Option<Job>,
    /// The views that are open, opening or closing.
    views: BTreeSet<VolumeId>,
    events: Vec<(VolumeId, RollbackEvent)>,
}

impl RollbackRunner {
    /// Starts a rollback of the volume that is being attached with this grant.
    pub(crate) fn begin(&mut self, grant: &AttachGrant, rollback: Rollback, level: Level) {
        self.job = Some(Job {
            grant: grant.clone(),
            rollback,
            level,
            stage: Stage::Waiting,
            read: BTreeMap::new(),
            reported_at_ns: 0,
            timer: None,
            unanswered: BTreeSet::new(),
            marks_lost: false,
        });
    }

    /// Stops an unfinished rollback of this volume if a newer snapshot has been taken since. Returns whether it did.
    pub(crate) fn stops_for(&mut self, volume: VolumeId, now: &VolumeGenerations) -> bool {
        let writes =
            |job: &&mut Job| job.grant.volume == volume && !matches!(job.stage, Stage::Done);
        let job = self.job.as_mut().filter(writes);
        let Some(job) = job.filter(|j| j.grant.generations.head != now.head) else {
            return false;
        };
        job.stage = Stage::Aborted;
        true
    }

    /// Ends the rollback of a volume that is being released. Returns why it is unfinished if requests may still be
    /// outstanding, which may be held for a long time.
    pub(crate) fn end(
        &mut self,
        io: &mut dyn Driver,
        volumes: &mut Volumes,
        volume: VolumeId,
    ) -> Option<String> {
        let job = self.job.take_if(|job| job.grant.volume == volume)?;
        close(io, volumes, &job);
        match job.stage {
            Stage::Waiting | Stage::Opening(_) | Stage::Done => None,
            Stage::Running(_) if !job.unanswered.is_empty() => {
                Some("not rolled back: a store that may have a needed block does not answer".into())
            }
            Stage::Running(_) | Stage::Aborted => Some("not rolled back yet".into()),
            Stage::Blocked(_, reason) => Some(format!("not rolled back: {reason}")),
        }
    }

    /// Replaces the ticket with which the rollback of this volume reads its snapshots, and returns the views' IDs.
    pub(crate) fn set_ticket(&mut self, volume: VolumeId, ticket: &[u8]) -> Option<[VolumeId; 2]> {
        let job = self.job.as_mut().filter(|job| job.grant.volume == volume)?;
        job.grant.ticket = ticket.to_vec();
        Some(job.views())
    }

    pub(crate) fn has_view(&self, id: VolumeId) -> bool {
        self.views.contains(&id)
    }

    /// Takes the events since the last call, each with its volume.
    pub(crate) fn take_events(&mut self) -> Vec<(VolumeId, RollbackEvent)> {
        std::mem::take(&mut self.events)
    }

    /// Handles the events that belong to the rollback and returns all others. Call [`Self::advance`] afterwards.
    pub(crate) fn on_event(
        &mut self,
        io: &mut dyn Driver,
        volumes: &mut Volumes,
        event: VolumeEvent,
    ) -> Option<VolumeEvent> {
        match event {
            VolumeEvent::HostDone {
                volume,
                id,
                result,
                buffer,
            } => {
                self.on_done(io, volumes, volume, id, result, buffer);
                None
            }
            VolumeEvent::Attached { volume } if self.views.contains(&volume) => {
                self.on_view_open();
                None
            }
            VolumeEvent::AttachFailed { volume, reason, .. } if self.views.remove(&volume) => {
                if reason != AttachFault::Detached {
                    self.fail(io, volumes, format!("a snapshot cannot be read: {reason}"));
                }
                None
            }
            VolumeEvent::Detached { volume } if self.views.remove(&volume) => None,
            VolumeEvent::Transition { volume, .. } if self.views.contains(&volume) => None,
            event @ (VolumeEvent::Attached { .. }
            | VolumeEvent::AttachFailed { .. }
            | VolumeEvent::AskMetad(_)
            | VolumeEvent::SaveTakeoverState { .. }
            | VolumeEvent::Snapshot(_)
            | VolumeEvent::Detached { .. }
            | VolumeEvent::Released { .. }
            | VolumeEvent::Reachability { .. }
            | VolumeEvent::Failed { .. }
            | VolumeEvent::Progress { .. }
            | VolumeEvent::WaitsForSpace { .. }
            | VolumeEvent::Resilvered { .. }
            | VolumeEvent::Transition { .. }) => Some(event),
        }
    }

    fn on_view_open(&mut self) {
        let Some(job) = &mut self.job else { return };
        match &mut job.stage {
            Stage::Opening(left @ 2..) => *left -= 1,
            Stage::Opening(_) => {
                let size_blocks = job.grant.map.size_blocks;
                job.stage = Stage::Running(RollbackPlan::new(size_blocks, job.level));
            }
            Stage::Waiting
            | Stage::Running(_)
            | Stage::Blocked(..)
            | Stage::Done
            | Stage::Aborted => {}
        }
    }

    pub(crate) fn on_timer(&mut self) {
        if let Some(job) = &mut self.job
            && let Stage::Running(plan) = &mut job.stage
        {
            plan.on_paused();
        }
    }

    /// Submits the reads that found no free buffer, or whose pause has ended.
    pub(crate) fn retry(&mut self, io: &mut dyn Driver, volumes: &mut Volumes) {
        if matches!(&self.job, Some(job) if matches!(job.stage, Stage::Running(_))) {
            self.submit_operations(io, volumes);
        }
    }

    /// Advances the rollback after a change in the volume's state.
    pub(crate) fn advance(&mut self, io: &mut dyn Driver, volumes: &mut Volumes) {
        let Some(job) = &mut self.job else { return };
        match &mut job.stage {
            Stage::Waiting => self.open(io, volumes),
            Stage::Running(_) => self.submit_operations(io, volumes),
            Stage::Blocked(wait, reason) => {
                let status = volumes.status(job.grant.volume);
                if status.is_some_and(|status| wait.is_over(&status)) {
                    let reason = std::mem::take(reason);
                    self.fail(io, volumes, reason);
                }
            }
            Stage::Opening(_) | Stage::Done | Stage::Aborted => {}
        }
    }

    fn open(&mut self, io: &mut dyn Driver, volumes: &mut Volumes) {
        if !self.views.is_empty() {
            return; // the views of the previous job are still closing
        }
        let Some(job) = &mut self.job else { return };
        let Some(status) = volumes.status(job.grant.volume) else {
            return;
        };
        let before = status.generations.snapshots.get(&job.rollback.before);
        if !status.serving || before != Some(&SnapshotState::Complete) {
            return;
        }
        job.stage = Stage::Opening(2);
        let views = [job.rollback.to, job.rollback.before].map(|g| job.view(g));
        for view in views {
            if let Err(fault) = volumes.open_view(io, &view) {
                return self.fail(io, volumes, fault.to_string());
            }
            self.views.insert(view.id);
        }
    }

    fn submit_operations(&mut self, io: &mut dyn Driver, volumes: &mut Volumes) {
        while let Some(job) = &mut self.job
            && let Stage::Running(plan) = &mut job.stage
            && let Some(operation) = plan.next_operation()
        {
            let (to, before) = (job.rollback.to, job.rollback.before);
            let (id, op, of) = match operation {
                Operation::ListChanged(from) => {
                    let op = HostOp::Changes { from, after: to };
                    (NO_PIECE, op, job.view_id(before))
                }
                Operation::ListPresent(from) => {
                    let after = Generation(0);
                    (NO_PIECE, HostOp::Changes { from, after }, job.view_id(to))
                }
                Operation::Read(id, range) => {
                    let Some(into) = io.arena().take(len_bytes(range)) else {
                        return plan.put_back(id); // retried when a buffer is free
                    };
                    (id, HostOp::Read { range, into }, job.view_id(to))
                }
                Operation::Write(id, range) => {
                    let data = job.read.remove(&id).expect("it was read");
                    let fua = false;
                    (id, HostOp::Write { range, data, fua }, job.grant.volume)
                }
                Operation::Zero(id, range) => (id, HostOp::Discard { range }, job.grant.volume),
                Operation::MarkLost(id, block) => {
                    job.marks_lost = true;
                    (id, HostOp::MarkLost { block }, job.grant.volume)
                }
                Operation::Pause => {
                    let at_ns = io.now_ns() + RETRY_PAUSE_MS * 1_000_000;
                    job.timer = Some(io.arm(Token::of(OWNER_ROLLBACK), at_ns));
                    return;
                }
                Operation::Flush => (NO_PIECE, HostOp::Flush, job.grant.volume),
                Operation::Finish => {
                    volumes.finish_rewrite(io, job.grant.volume);
                    (NO_PIECE, HostOp::Flush, job.grant.volume)
                }
            };
            let request = HostRequest { volume: of, id, op };
            if let Err(refused) = volumes.submit(io, request) {
                return self.fail(io, volumes, refused.reason.to_string());
            }
        }
    }

    fn on_done(
        &mut self,
        io: &mut dyn Driver,
        volumes: &mut Volumes,
        of: VolumeId,
        id: u64,
        result: Result<(), HostFault>,
        buffer: HostBuffer,
    ) {
        let Some(job) = &mut self.job else { return };
        let is_ours = of == job.grant.volume || job.views().contains(&of);
        let Stage::Running(plan) = &mut job.stage else {
            return; // the rollback has failed in the meantime
        };
        if !is_ours {
            return; // the request belongs to the previous job
        }
        job.unanswered.remove(&id);
        match (result, buffer) {
            (Err(HostFault::NoSpace), _) => {
                let reason = out_of_space(job.marks_lost);
                return self.block(io, volumes, reason);
            }
            (Err(HostFault::Medium), HostBuffer::Read(_)) => {
                if let Err(reason) = plan.on_unreadable(id) {
                    return self.block(io, volumes, reason.to_string());
                }
            }
            // This is no progress, so the scheduler releases the volume unless a resilver is running.
            (Err(HostFault::Failed), HostBuffer::Read(_)) => {
                job.unanswered.insert(id);
                return plan.put_back(id);
            }
            (Err(fault), _) if of == job.grant.volume => {
                return self.fail(io, volumes, format!("the volume: {fault}"));
            }
            (Err(fault), _) => return self.fail(io, volumes, format!("a snapshot: {fault}")),
            (Ok(()), HostBuffer::Changes(found)) => plan.on_blocks(found.blocks),
            (Ok(()), HostBuffer::Read(data)) => {
                let is_zero = shardmap::zeroes::is_zero(data.bytes());
                if !is_zero {
                    job.read.insert(id, data.freeze());
                }
                plan.on_read(id, is_zero);
            }
            (Ok(()), _) if id != NO_PIECE => plan.on_written(id),
            (Ok(()), _) => plan.on_flushed(),
        }
        if plan.is_done() {
            let done = RollbackEvent::Done(job.grant.epoch, job.rollback, plan.lost().clone());
            self.events.push((job.grant.volume, done));
            job.stage = Stage::Done;
            return close(io, volumes, job);
        }
        let now_ns = io.now_ns();
        if now_ns >= job.reported_at_ns + PROGRESS_NS {
            job.reported_at_ns = now_ns;
            let event = RollbackEvent::Progress(plan.progress());
            self.events.push((job.grant.volume, event));
        }
    }

    /// Stops the rollback, and fails it once that aborts no resilver.
    fn block(&mut self, io: &mut dyn Driver, volumes: &mut Volumes, reason: String) {
        let Some(job) = &mut self.job else { return };
        let Some(status) = volumes.status(job.grant.volume) else {
            return self.fail(io, volumes, reason);
        };
        job.stage = Stage::Blocked(ResilverWait::new(&status), reason);
        job.read.clear();
        close(io, volumes, job);
    }

    fn fail(&mut self, io: &mut dyn Driver, volumes: &mut Volumes, reason: String) {
        let Some(job) = &mut self.job else { return };
        job.stage = Stage::Aborted;
        job.read.clear();
        close(io, volumes, job);
        self.events
            .push((job.grant.volume, RollbackEvent::Failed(reason)));
    }
}

/// Cancels the timer of a job and closes its views. A view that is not open is ignored.
fn close(io: &mut dyn Driver, volumes: &mut Volumes, job: &Job) {
    if let Some(timer) = job.timer {
        io.disarm(timer);
    }
    for view in job.views() {
        volumes.detach(io, view);
    }
}

fn out_of_space(marks_lost: bool) -> String {
    if marks_lost {
        "a store is full, or cannot record more lost blocks; free space or undo the rollback".into()
    } else {
        format!("the volume: {}", HostFault::NoSpace)
    }
}

fn len_bytes(range: BlockRange) -> u32 {
    range.blocks().0 * BLOCK_BYTES
}
