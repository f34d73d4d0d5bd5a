//! The history of a volume: which writer issued and completed which request, and in what order. It determines what each
//! read may legally return.

use super::block::{Block, HitKind, Time, Value};
use super::record::{
    Action, Completion, Handover, Initial, Observation, OpId, Record, VolumeInfo, WriterId,
};
use super::stamp::{Content, Stamp};
use super::verdict::{Verdict, VerdictKind};
use shardmap::units::{Generation, Lba};
use std::collections::BTreeMap;

/// An inconsistent history, or a response that a correct volume never gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error("{0} was issued after its writer had been fenced, and succeeded")]
    FencedWriteSucceeded(OpId),
    #[error("{op}: {reason}")]
    Malformed { op: OpId, reason: &'static str },
    /// A second `Begun` record. Only the first record may describe the volume.
    #[error("the history begins twice")]
    BegunTwice,
}

#[derive(Clone, Copy, Debug, Default)]
struct Writer {
    /// The sequence number of the writer's latest action.
    seq: u64,
    /// The writer is fenced from this sequence number on, because the next writer has taken over the device.
    fenced_from: Option<u64>,
    /// The completion time of the writer's latest write that needs a flush.
    completed: Time,
}

#[derive(Clone, Copy, Debug)]
struct InFlight {
    action: Action,
    issued: Time,
}

/// Everything that is known about a volume's contents.
#[derive(Clone, Debug)]
pub struct History {
    volume_info: VolumeInfo,
    now: Time,
    writers: Vec<Writer>,
    open: BTreeMap<OpId, InFlight>,
    blocks: BTreeMap<u64, Block>,
    /// Writes that completed before this time are durable.
    durable_before: Time,
}

impl History {
    /// Creates an empty history without a writer.
    pub fn new(volume_info: VolumeInfo) -> Self {
        Self {
            volume_info,
            now: 0,
            writers: Vec::new(),
            open: BTreeMap::new(),
            blocks: BTreeMap::new(),
            durable_before: 0,
        }
    }

    pub const fn volume_info(&self) -> &VolumeInfo {
        &self.volume_info
    }

    pub fn writer(&self) -> Option<WriterId> {
        let count = u32::try_from(self.writers.len()).expect("attaches fit 32 bits");
        (count > 0).then_some(WriterId(count))
    }

    /// Returns the blocks that were written, zeroed or checked, in ascending order.
    pub fn touched(&self) -> impl Iterator<Item = Lba> + '_ {
        self.blocks.keys().map(|lba| Lba(*lba))
    }

    /// Returns true if `op` is a read that is still in flight.
    pub(super) fn is_open_read(&self, op: OpId) -> bool {
        let open = self.open.get(&op);
        open.is_some_and(|o| matches!(o.action, Action::Read { .. }))
    }

    /// Hands the device to a new writer, and fences all earlier ones.
    pub fn hand_over(&mut self, how: Handover) -> WriterId {
        self.now += 1;
        if how == Handover::Clean {
            self.durable_before = self.now;
        }
        self.open.clear();
        for writer in &mut self.writers {
            writer.fenced_from.get_or_insert(writer.seq + 1);
        }
        for block in self.blocks.values_mut() {
            block.on_handed_over(how, self.now, self.durable_before);
        }
        self.writers.push(Writer::default());
        self.writer().expect("a writer was just added")
    }

    /// Records that `writer` issues `action`. Call it before the request is sent to the device. Panics if the writer is
    /// unknown or the range is outside the volume.
    pub fn issue(&mut self, writer: WriterId, action: Action) -> OpId {
        let seq = self.state(writer).expect("a known writer").seq + 1;
        let op = OpId { writer, seq };
        let issued = self.on_issued(op, action);
        assert_eq!(issued, Ok(()), "the caller's own action is valid");
        op
    }

    /// Records the completion of `op`. Call it before issuing anything that depends on the result. The history remains
    /// usable after an error.
    pub fn end(&mut self, op: OpId, how: Completion) -> Result<(), Violation> {
        self.now += 1;
        let writer = *self.known(op)?;
        if let Some(fenced_from) = writer.fenced_from {
            // Requests from before the fence are among those that an unclean detach leaves undecided.
            return self.end_fenced(op, how, fenced_from);
        }
        let open = self.open.remove(&op).ok_or(Violation::Malformed {
            op,
            reason: "the request completed, but was never issued",
        })?;
        let (fua, how_ended) = match open.action {
            Action::Write { fua, .. } | Action::Zero { fua, .. } => (fua, how),
            Action::Flush => {
                if how == Completion::Ok {
                    self.durable_before = self.durable_before.max(open.issued);
                }
                return Ok(());
            }
            Action::Read { .. } => return Ok(()),
        };
        if how_ended == Completion::Ok && !fua {
            self.writers[index(op.writer)].completed = self.now;
        }
        let range = open.action.range().expect("a write has a range");
        let (now, oldest_read) = (self.now, self.oldest_read());
        for lba in range.start().0..range.end().0 {
            let block = self
                .blocks
                .get_mut(&lba)
                .expect("the block was added when the write was issued");
            block.on_ended(op, how_ended, fua, now);
            block.prune(oldest_read, self.durable_before);
        }
        Ok(())
    }

    fn end_fenced(&mut self, op: OpId, how: Completion, fenced_from: u64) -> Result<(), Violation> {
        let Some(open) = self.open.remove(&op) else {
            return Ok(()); // issued before the fence, so its late completion proves nothing
        };
        assert!(
            op.seq >= fenced_from,
            "a fence removes the requests in flight"
        );
        let unflushed = self.writers[index(op.writer)].completed >= self.durable_before;
        let is_violation = match open.action {
            Action::Write { .. } | Action::Zero { .. } => true,
            // A flush with nothing to flush may succeed without contacting a store. A read may succeed on a store that
            // only the fenced writer can reach.
            Action::Flush => unflushed,
            Action::Read { .. } => false,
        };
        if how == Completion::Ok && is_violation {
            return Err(Violation::FencedWriteSucceeded(op));
        }
        Ok(())
    }

    /// Returns the stamp that the write `op` puts into block `lba`.
    pub const fn stamp_of(&self, op: OpId, lba: Lba, generation: Generation) -> Stamp {
        Stamp {
            volume: self.volume_info.volume,
            lba,
            seq: op.seq,
            generation,
            writer: op.writer,
        }
    }

    /// Returns true if a read of the range that is issued now has only one legal result. Such a read does not constrain
    /// later reads.
    pub fn is_settled(&self, range: shardmap::units::BlockRange) -> bool {
        let mut blocks = self.blocks.range(range.start().0..range.end().0);
        blocks.all(|(_, b)| b.is_settled())
    }

    /// Checks the `content` that `read` returned for block `lba`. A legal result is recorded, because later reads must
    /// not return older data. Panics unless `read` is an in-flight read of the current writer.
    pub fn check_read(&mut self, read: OpId, lba: Lba, content: &Content) -> Verdict {
        self.check_read_and_observe(read, lba, content).0
    }

    /// Returns the verdict, and the observation to add to the journal if it constrains later reads.
    pub(super) fn check_read_and_observe(
        &mut self,
        read: OpId,
        lba: Lba,
        content: &Content,
    ) -> (Verdict, Option<Observation>) {
        let since = self.open.get(&read).expect("the read is in flight").issued;
        let value = self.initial_value();
        let now = self.now;
        let observation = self.observation_of(lba, content);
        let block = self
            .blocks
            .entry(lba.0)
            .or_insert_with(|| Block::start(value));
        let hit = observation.and_then(|s| block.on_read(s, since, now).map(|hit| (s, hit)));
        if let Some((observation, hit)) = hit {
            let kind = match hit.kind {
                HitKind::Newest => VerdictKind::Current,
                HitKind::OneOfSeveral => VerdictKind::Concurrent,
                HitKind::OlderAfterCrash => VerdictKind::OldButLegal,
            };
            let verdict = Verdict {
                kind,
                found: content.clone(),
                legal: Vec::new(),
            };
            return (verdict, hit.decides.then_some(observation));
        }
        let mut legal: Vec<Option<OpId>> = block.legal(since).map(|e| e.op).collect();
        legal.reverse();
        let last_seen = block.last_seen;
        let verdict = Verdict {
            kind: self.classify_illegal(lba, content, last_seen),
            found: content.clone(),
            legal,
        };
        (verdict, None)
    }

    /// Replays a `Observed` record of a journal.
    fn on_observed(
        &mut self,
        read: OpId,
        lba: u64,
        observation: Observation,
    ) -> Result<(), Violation> {
        let malformed = |reason| Violation::Malformed { op: read, reason };
        if self.known(read)?.fenced_from.is_some() {
            return Ok(());
        }
        let open = self
            .open
            .get(&read)
            .ok_or(malformed("the observation belongs to no read in flight"))?;
        let (since, now) = (open.issued, self.now);
        let block = self.blocks.get_mut(&lba).ok_or(malformed(
            "the observation is of a block that was never written",
        ))?;
        block
            .on_read(observation, since, now)
            .map(|_| ())
            .ok_or(malformed(
                "the observation is not a legal result of the read",
            ))
    }

    /// Converts the contents into an observation. Returns `None` if no entry of the block can match them.
    fn observation_of(&self, lba: Lba, content: &Content) -> Option<Observation> {
        let ours = |s: &Stamp| s.volume == self.volume_info.volume;
        match content {
            Content::Zero => Some(Observation::Zero),
            Content::Stamped(stamp) if ours(stamp) => {
                let op = op_of(stamp);
                let generation = self.blocks.get(&lba.0).and_then(|b| b.generation_of(op));
                (stamp.lba == lba && generation == Some(stamp.generation))
                    .then_some(Observation::Written(op))
            }
            Content::Torn(stamps) if stamps.iter().any(ours) => None,
            Content::Stamped(_) | Content::Torn(_) | Content::Foreign => Some(Observation::Initial),
        }
    }

    fn classify_illegal(
        &self,
        lba: Lba,
        content: &Content,
        last_seen: Option<OpId>,
    ) -> VerdictKind {
        let stamp = match content {
            Content::Torn(_) => return VerdictKind::Torn,
            Content::Foreign => return VerdictKind::Foreign,
            Content::Zero if last_seen.is_some() => return VerdictKind::RolledBack,
            Content::Zero => return VerdictKind::Lost,
            Content::Stamped(stamp) => stamp,
        };
        if stamp.lba != lba || stamp.volume != self.volume_info.volume {
            return VerdictKind::Misdirected;
        }
        let op = op_of(stamp);
        match self.state(op.writer) {
            Some(writer) if op.seq <= writer.seq && op.seq > 0 => {
                if writer.fenced_from.is_some_and(|from| op.seq >= from) {
                    VerdictKind::Fenced
                } else if last_seen.is_some_and(|seen| op < seen) {
                    VerdictKind::RolledBack
                } else {
                    VerdictKind::Lost
                }
            }
            Some(_) | None => VerdictKind::Foreign,
        }
    }

    /// Applies the next record of a journal.
    pub fn replay(&mut self, record: &Record) -> Result<(), Violation> {
        match *record {
            Record::Begun(_) => Err(Violation::BegunTwice),
            Record::HandedOver(how) => {
                self.hand_over(how);
                Ok(())
            }
            Record::Issued { op, action } => self.on_issued(op, action),
            Record::Ended { op, how } => self.end(op, how),
            Record::Observed {
                op,
                lba,
                observation,
            } => self.on_observed(op, lba, observation),
        }
    }

    fn on_issued(&mut self, op: OpId, action: Action) -> Result<(), Violation> {
        let malformed = |reason| Violation::Malformed { op, reason };
        let known = self.known(op)?;
        if op.seq <= known.seq {
            return Err(malformed("the sequence number was already used"));
        }
        let fenced = known.fenced_from.is_some();
        let range = action.range();
        if range.is_some_and(|r| r.end().0 > self.volume_info.size_blocks) {
            return Err(malformed("the range extends beyond the end of the volume"));
        }
        self.now += 1;
        self.writers[index(op.writer)].seq = op.seq;
        let issued = self.now;
        self.open.insert(op, InFlight { action, issued });
        let value = match action {
            Action::Write { generation, .. } => Value::Stamped(generation),
            Action::Zero { .. } => Value::Zero,
            Action::Flush | Action::Read { .. } => return Ok(()),
        };
        if fenced {
            return Ok(()); // a fenced write must have no effect
        }
        let (initial_value, oldest_read) = (self.initial_value(), self.oldest_read());
        let range = range.expect("a write has a range");
        for lba in range.start().0..range.end().0 {
            let block = self.blocks.entry(lba);
            let block = block.or_insert_with(|| Block::start(initial_value));
            block.prune(oldest_read, self.durable_before);
            block.on_issued(op, value, issued);
        }
        Ok(())
    }

    const fn initial_value(&self) -> Value {
        match self.volume_info.initial {
            Initial::Zero => Value::Zero,
            Initial::Unknown => Value::Initial,
        }
    }

    fn oldest_read(&self) -> Time {
        let reads = self.open.values();
        let reads = reads.filter(|o| matches!(o.action, Action::Read { .. }));
        reads.map(|o| o.issued).min().unwrap_or(self.now + 1)
    }

    fn state(&self, writer: WriterId) -> Option<&Writer> {
        self.writers
            .get(usize::try_from(writer.0.checked_sub(1)?).ok()?)
    }

    fn known(&self, op: OpId) -> Result<&Writer, Violation> {
        self.state(op.writer).ok_or(Violation::Malformed {
            op,
            reason: "the writer is unknown",
        })
    }
}

fn index(writer: WriterId) -> usize {
    usize::try_from(writer.0).expect("32 bits") - 1
}

const fn op_of(stamp: &Stamp) -> OpId {
    OpId {
        writer: stamp.writer,
        seq: stamp.seq,
    }
}
