#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "the model looks at few commands"
)]
#![allow(clippy::too_many_lines, reason = "one arm per effect")]
//! The test harness: one core, one in-memory device, the reference model, and the device operations in flight.

pub(super) use super::asks::{clone_of, create, read, read_of, stable, write, write_to, zero};
use super::device::{BLOCK, Content, Device, coin_of};
use super::model::{Model, data};
use super::record::Recorder;
use super::torn::Torn;
use crate::core::facts::{OpenFacts, SliceSpec, StoreFault};
use crate::core::format::geometry::{Geometry, SUPERBLOCK_OFFSETS};
use crate::core::format::superblock::Superblock;
use crate::core::format::{directory, directory::PagePlace};
use crate::core::io::{Answer, Command, CommandId, Effect, Event, IoId, Local};
use crate::core::lives::Witness;
use crate::core::{Core, CoreConfig};
use crate::hash::block_checksum;
use shardmap::map::Shape;
use shardmap::units::{
    BlockRange, Blocks, Epoch, Generation, Lba, Moment, Nsid, VolumeId, WriteTick,
};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const STORE: [u8; 16] = [5; 16];
pub(super) const CLUSTER: [u8; 16] = [6; 16];
pub(super) const CLIENT: u64 = 1;

pub(super) type Answered = Result<Answer, StoreFault>;

/// A device operation in flight.
#[derive(Clone, Debug)]
pub(super) enum Pending {
    Read {
        command: u32,
        at: u32,
        blocks: u32,
        first: u64,
    },
    Write {
        blocks: Vec<(u64, Content)>,
        durable: bool,
        /// The write carries data of a command or a copy, not metadata.
        data: bool,
    },
    MetaRead {
        first: u64,
        blocks: u64,
    },
    /// A copy. Its first completion performs the read and turns it into a write.
    Copy {
        from: u64,
        to: u64,
        blocks: u64,
    },
    Flush {
        covers: u64,
    },
    Discard {
        first: u64,
        blocks: u64,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Outstanding {
    pub(super) nsid: u32,
    pub(super) command: Command,
    pub(super) version: u64,
    pub(super) buffer: Vec<Content>,
    /// For a read, the data that it must return. Its blocks do not change while it is in flight, but its generation may
    /// be deleted.
    pub(super) wanted: Vec<Content>,
    /// For a flush, the version that had completed when it was submitted, per generation and block of its slice.
    pub(super) covers: BTreeMap<(u32, u64), u64>,
}

pub(super) struct World {
    pub(super) device: Device,
    pub(super) core: Core,
    pub(super) pending: BTreeMap<u32, Pending>,
    pub(super) order: Vec<u32>,
    pub(super) outstanding: BTreeMap<u32, Outstanding>,
    pub(super) model: Model,
    /// Regions whose write-intent bit must be set, with the version of their last write.
    pub(super) must_mark: BTreeMap<(u32, u32), u64>,
    pub(super) answers: BTreeMap<u32, Answered>,
    pub(super) opened: Option<OpenFacts>,
    pub(super) failed: Option<StoreFault>,
    pub(super) poisoned: Option<StoreFault>,
    pub(super) stopped: bool,
    pub(super) version: u64,
    pub(super) can_trim: bool,
    pub(super) trim_blocks_io: bool,
    pub(super) volatile_cache: bool,
    /// The maximum number of cached checksum blocks.
    pub(super) checksum_limit: usize,
    /// Blocks that were hit by a failed write, indexed by slice and block.
    pub(super) torn: BTreeMap<(u32, u64), Torn>,
    /// The data for the next heal.
    pub(super) offered: Option<Content>,
    next_id: u32,
    next_nsid: u32,
    epoch: u64,
    pub(super) now: Moment,
    pub(super) device_bytes: u64,
    /// Set if the run is traced for a TLA+ model.
    pub(super) recorder: Option<Recorder>,
}

pub(super) fn spec(nsid: u32, size_blocks: u64) -> SliceSpec {
    SliceSpec {
        nsid: Nsid(nsid),
        volume: VolumeId([u8::try_from(nsid).unwrap(); 16]),
        size_blocks,
        shape: Shape::single(1024),
        position: 0,
        open_access: false,
        parent: None,
        arriving: false,
    }
}

pub(super) fn range(start: u64, blocks: u32) -> BlockRange {
    BlockRange::new(Lba(start), Blocks(blocks)).unwrap()
}

fn range_of(command: &Command) -> Option<BlockRange> {
    match command {
        Command::Read { range, .. }
        | Command::Write { range, .. }
        | Command::Zero { range, .. } => Some(*range),
        _ => None,
    }
}

fn blocks_of(offset_bytes: u64, bytes: &[u8]) -> Vec<(u64, Content)> {
    assert!(bytes.len().is_multiple_of(4096) && !bytes.is_empty());
    (offset_bytes / BLOCK..)
        .zip(bytes.chunks(4096).map(<[u8]>::to_vec))
        .collect()
}

impl World {
    /// Creates an open store without checksums. Slices 1 and 2 have `size_blocks` blocks and a session for [`CLIENT`].
    pub(super) fn plain(device_bytes: u64, size_blocks: u64) -> Self {
        Self::with(device_bytes, size_blocks, None)
    }

    /// Like `plain`, but with checksums and a very small checksum cache.
    pub(super) fn new(device_bytes: u64, size_blocks: u64) -> Self {
        Self::with(device_bytes, size_blocks, Some(2))
    }

    pub(super) fn with(device_bytes: u64, size_blocks: u64, checksums: Option<usize>) -> Self {
        let geometry = Geometry::plan(device_bytes, 1 << 20, checksums.is_some()).unwrap();
        let mut device = Device::default();
        for index in 0..geometry.directory_pages() {
            let bytes = directory::encode(STORE, index, 0, std::iter::empty::<PagePlace>());
            device.write(
                geometry.directory_page_offset(index, 0) / BLOCK,
                bytes,
                true,
            );
        }
        let sb = Superblock::new(STORE, CLUSTER, geometry);
        for offset in SUPERBLOCK_OFFSETS {
            device.write(offset / BLOCK, sb.encode(), true);
        }
        let mut world = Self {
            core: Core::new(config(device_bytes, true, true)),
            device,
            pending: BTreeMap::new(),
            order: Vec::new(),
            outstanding: BTreeMap::new(),
            model: Model::default(),
            must_mark: BTreeMap::new(),
            answers: BTreeMap::new(),
            opened: None,
            failed: None,
            poisoned: None,
            stopped: false,
            version: 0,
            can_trim: true,
            trim_blocks_io: false,
            volatile_cache: true,
            checksum_limit: checksums.unwrap_or(0),
            torn: BTreeMap::new(),
            offered: None,
            next_id: 0,
            next_nsid: 3,
            epoch: 0,
            now: Moment::default(),
            device_bytes,
            recorder: None,
        };
        world.reopen();
        for nsid in [1, 2] {
            assert_eq!(
                world.run(nsid, create(spec(nsid, size_blocks))),
                Ok(Answer::Done)
            );
            world.open_session(nsid);
        }
        world
    }

    /// Returns an unused namespace ID.
    pub(super) const fn new_nsid(&mut self) -> u32 {
        self.next_nsid += 1;
        self.next_nsid - 1
    }

    /// Returns the number of attempts to create a clone.
    pub(super) const fn clones(&self) -> u32 {
        self.next_nsid - 3
    }

    pub(super) fn open_session(&mut self, nsid: u32) {
        self.epoch += 1;
        let opened = self.run(
            nsid,
            Command::OpenSlice {
                epoch: Epoch(self.epoch),
            },
        );
        assert!(matches!(opened, Ok(Answer::Opened(_))), "{opened:?}");
    }

    /// Opens the device in its current state with a new core.
    pub(super) fn reopen(&mut self) {
        self.pending.clear();
        self.order.clear();
        self.outstanding.clear();
        self.start();
        self.settle();
        self.core.limit_checksums(self.checksum_limit);
    }

    /// Starts opening the device with a new core.
    pub(super) fn start(&mut self) {
        self.start_known(Witness::default());
    }

    /// Like `start`, but with known open IDs for revert detection.
    pub(super) fn start_known(&mut self, witness: Witness) {
        let config = config(self.device_bytes, self.can_trim, self.volatile_cache);
        self.core = Core::new(CoreConfig {
            witness,
            trim_blocks_io: self.trim_blocks_io,
            ..config
        });
        (self.opened, self.failed, self.stopped) = (None, None, false);
        self.record_starting();
        self.step(Event::Start);
    }

    pub(super) fn step(&mut self, event: Event<'_>) {
        let mut out = Vec::new();
        self.core.step(self.now, event, &mut out);
        for effect in out {
            self.on_effect(effect);
        }
        self.record_seen();
    }

    fn on_effect(&mut self, effect: Effect) {
        match effect {
            Effect::ReadData {
                io,
                command,
                at_blocks,
                blocks,
                offset_bytes,
            } => {
                let first = offset_bytes / BLOCK;
                let read = Pending::Read {
                    command: command.0,
                    at: at_blocks,
                    blocks,
                    first,
                };
                self.pend(io, read);
            }
            Effect::FillZero {
                command,
                at_blocks,
                blocks,
            } => {
                let buffer = &mut self.outstanding.get_mut(&command.0).unwrap().buffer;
                buffer[at_blocks as usize..(at_blocks + blocks) as usize].fill(Vec::new());
            }
            Effect::WriteData {
                io,
                command,
                at_blocks,
                blocks,
                offset_bytes,
                durable,
            } => {
                let write = self.data_write(command, at_blocks, blocks, offset_bytes);
                if self.recorder.is_some() {
                    let out = self.outstanding[&command.0].clone();
                    self.record_write(io.0, &out, offset_bytes);
                }
                self.pend(
                    io,
                    Pending::Write {
                        blocks: write,
                        durable,
                        data: true,
                    },
                );
            }
            Effect::ReadMeta {
                io,
                offset_bytes,
                len_bytes,
            } => {
                let (first, blocks) = (offset_bytes / BLOCK, u64::from(len_bytes) / BLOCK);
                self.pend(io, Pending::MetaRead { first, blocks });
            }
            Effect::WriteMeta {
                io,
                offset_bytes,
                bytes,
                durable,
            } => {
                let blocks = blocks_of(offset_bytes, &bytes);
                self.record_meta(io.0, offset_bytes);
                let data = false;
                let write = Pending::Write {
                    blocks,
                    durable,
                    data,
                };
                self.pend(io, write);
            }
            Effect::ReadChecksums { io, offset_bytes } => {
                let (first, blocks) = (offset_bytes / BLOCK, 1);
                self.pend(io, Pending::MetaRead { first, blocks });
            }
            Effect::WriteChecksums {
                io,
                offset_bytes,
                bytes,
            } => {
                let write = Pending::Write {
                    blocks: blocks_of(offset_bytes, &bytes),
                    durable: false,
                    data: false,
                };
                self.pend(io, write);
            }
            Effect::Copy {
                io,
                from_bytes,
                to_bytes,
                len_bytes,
            } => {
                let (from, to) = (from_bytes / BLOCK, to_bytes / BLOCK);
                let blocks = u64::from(len_bytes) / BLOCK;
                self.pend(io, Pending::Copy { from, to, blocks });
            }
            Effect::Flush { io } => {
                let covers = self.device.completed();
                self.record_flush(io.0);
                self.pend(io, Pending::Flush { covers });
            }
            Effect::Discard {
                io,
                offset_bytes,
                len_bytes,
            } => {
                let (first, blocks) = (offset_bytes / BLOCK, len_bytes / BLOCK);
                self.pend(io, Pending::Discard { first, blocks });
            }
            Effect::Answer { command, result } => self.on_answer(command.0, result),
            Effect::Opened(facts) => {
                self.opened = Some(*facts);
                self.record_opened();
            }
            Effect::OpenFailed(fault) => self.failed = Some(fault),
            Effect::Poisoned(fault) => self.poisoned = Some(fault),
            Effect::Stopped => self.stopped = true,
        }
    }

    fn data_write(
        &mut self,
        command: CommandId,
        at: u32,
        blocks: u32,
        offset: u64,
    ) -> Vec<(u64, Content)> {
        let out = &self.outstanding[&command.0];
        if let Command::Local(Local::Heal { .. }) | Command::Lose(..) = out.command {
            return vec![(offset / BLOCK, out.buffer[0].clone())];
        }
        if let Command::Local(Local::Arrive(range)) = out.command {
            return super::arrive::content(out.nsid, range, at, blocks, offset / BLOCK);
        }
        let Command::Write { range, .. } = out.command else {
            panic!("writes write")
        };
        let piece = (at..at + blocks).map(|b| range.start().0 + u64::from(b));
        for lba in piece.clone() {
            let key = (out.nsid, u32::try_from(lba / 1024).unwrap());
            self.must_mark.insert(key, out.version);
        }
        (offset / BLOCK..)
            .zip(piece.map(|lba| data(out.nsid, lba, out.version)))
            .collect()
    }

    fn pend(&mut self, io: IoId, pending: Pending) {
        assert!(self.pending.insert(io.0, pending).is_none(), "io id in use");
        self.order.push(io.0);
    }

    /// Completes the `nth` outstanding device operation. Returns false if there is none.
    pub(super) fn complete(&mut self, nth: usize) -> bool {
        if self.order.is_empty() {
            return false;
        }
        let io = self.order.remove(nth % self.order.len());
        self.record_ended(io);
        match self.pending.remove(&io).unwrap() {
            Pending::Read {
                command,
                at,
                blocks,
                first,
            } => {
                let mut sums = Vec::new();
                for i in 0..blocks {
                    let content = self.device.read(first + u64::from(i));
                    sums.push(block_checksum(&content));
                    let out = self.outstanding.get_mut(&command).unwrap();
                    out.buffer[(at + i) as usize] = content;
                }
                self.moved(io, &sums);
            }
            Pending::Write {
                blocks,
                durable,
                data,
            } => {
                let sums: Vec<u32> = blocks.iter().map(|(_, c)| block_checksum(c)).collect();
                self.write_to_device(blocks, durable);
                if data {
                    self.moved(io, &sums);
                } else {
                    self.done(io);
                }
            }
            Pending::MetaRead { first, blocks } => {
                let mut bytes = Vec::new();
                for block in first..first + blocks {
                    let mut content = self.device.read(block);
                    content.resize(4096, 0);
                    bytes.extend(content);
                }
                self.step(Event::MetaRead {
                    io: IoId(io),
                    bytes: &bytes,
                });
            }
            Pending::Copy { from, to, blocks } => {
                let read = |i| (to + i, self.device.read(from + i));
                let write = Pending::Write {
                    blocks: (0..blocks).map(read).collect(),
                    durable: false,
                    data: true,
                };
                self.pend(IoId(io), write);
            }
            Pending::Flush { covers } => {
                self.device.flush(covers);
                self.done(io);
            }
            Pending::Discard { first, blocks } => {
                self.device.discard(first, blocks);
                self.done(io);
            }
        }
        true
    }

    fn write_to_device(&mut self, blocks: Vec<(u64, Content)>, durable: bool) {
        for (block, content) in blocks {
            self.device.write(block, content, durable);
        }
    }

    fn done(&mut self, io: u32) {
        let (io, result) = (IoId(io), Ok(()));
        self.step(Event::IoDone { io, result });
    }

    /// Reports a successful data transfer to the core.
    fn moved(&mut self, io: u32, sums: &[u32]) {
        if self.core.has_checksums() {
            let io = IoId(io);
            self.step(Event::DataDone { io, sums });
        } else {
            self.done(io);
        }
    }

    /// Fails the first outstanding operation that matches `wanted`. Returns false if there is none.
    pub(super) fn fail(&mut self, wanted: impl Fn(&Pending) -> bool) -> bool {
        let Some(at) = self.order.iter().position(|io| wanted(&self.pending[io])) else {
            return false;
        };
        let io = self.order.remove(at);
        self.pending.remove(&io);
        self.step(Event::IoDone {
            io: IoId(io),
            result: Err(5),
        });
        true
    }

    pub(super) fn settle(&mut self) {
        while self.complete(0) {}
        let waiting: Vec<_> = self.outstanding.values().map(|o| &o.command).collect();
        assert!(waiting.is_empty(), "nothing will answer {waiting:?}");
    }

    /// Submits a command, records it in the model, and returns its ID.
    pub(super) fn submit(&mut self, nsid: u32, command: Command) -> u32 {
        self.submit_as(CLIENT, nsid, command)
    }

    pub(super) fn submit_as(&mut self, association: u64, nsid: u32, command: Command) -> u32 {
        let id = self.next_id;
        self.next_id += 1;
        self.version += 1;
        let version = self.version;
        let (mut buffer, mut wanted) = (Vec::new(), Vec::new());
        let mut covers = BTreeMap::new();
        match &command {
            Command::Read { range, .. } | Command::Hash(range, _) => {
                buffer = vec![b"untouched".to_vec(); range.blocks().0 as usize];
                if let Command::Read { generation, .. } = command {
                    let generation = self.model.resolve(nsid, generation);
                    let blocks = range.start().0..range.end().0;
                    let content = |lba| self.model.content(nsid, generation, lba);
                    wanted = blocks.map(content).collect();
                }
            }
            Command::Write {
                range, generation, ..
            }
            | Command::Zero {
                range, generation, ..
            } => {
                let zero = matches!(command, Command::Zero { .. });
                let key = (nsid, self.model.resolve(nsid, *generation));
                self.model.submitted(key, *range, version, zero);
            }
            Command::Local(Local::Scrub) => buffer = vec![b"untouched".to_vec(); 16],
            Command::ReadReplica(..) => buffer = vec![b"untouched".to_vec()],
            Command::Local(Local::Heal { .. }) => buffer.extend(self.offered.take()),
            Command::Lose(..) => buffer = vec![b"filler".to_vec()],
            Command::Flush => covers = self.model.completed(nsid),
            _ => {}
        }
        let outstanding = Outstanding {
            nsid,
            command: command.clone(),
            version,
            buffer,
            wanted,
            covers,
        };
        self.record_submitted(nsid, &outstanding.command, version);
        self.outstanding.insert(id, outstanding);
        let id = CommandId(id);
        self.step(Event::Submitted {
            id,
            nsid: Nsid(nsid),
            association,
            command,
        });
        id.0
    }

    /// Submits a command, completes all device operations, and expects success.
    pub(super) fn ok(&mut self, nsid: u32, command: Command) -> Answer {
        self.run(nsid, command).expect("accepted")
    }

    /// Submits a command, completes all device operations, and returns the result.
    pub(super) fn run(&mut self, nsid: u32, command: Command) -> Answered {
        let id = self.submit(nsid, command);
        self.settle();
        self.answer(id)
    }

    pub(super) fn answer(&mut self, id: u32) -> Answered {
        self.answers.remove(&id).expect("answered")
    }

    fn on_answer(&mut self, id: u32, result: Answered) {
        let out = self.outstanding.remove(&id).expect("answered once");
        if let (
            Err(fault),
            false,
            Command::Read {
                range, generation, ..
            },
        ) = (&result, self.torn.is_empty(), &out.command)
        {
            let key = (out.nsid, self.model.resolve(out.nsid, *generation));
            let mut all = range.start().0..range.end().0;
            assert!(all.any(|lba| self.may_be_torn(key, lba, false)), "{fault}");
        }
        if result.is_ok() {
            self.record_answer(&out);
            self.check_answer(&out);
        } else if !matches!(
            result,
            Err(StoreFault::Medium { .. } | StoreFault::Rotten { .. } | StoreFault::Lost { .. })
        ) {
            // A refused command changes nothing; a failed one may have changed anything.
            self.model.refused(out.nsid, out.version);
        }
        self.answers.insert(id, result);
    }

    fn check_answer(&mut self, out: &Outstanding) {
        match &out.command {
            Command::Read {
                range, generation, ..
            } => {
                let key = (out.nsid, self.model.resolve(out.nsid, *generation));
                let pairs = out.buffer.iter().zip(&out.wanted);
                for (lba, (content, wanted)) in (range.start().0..).zip(pairs) {
                    let torn = self.may_be_torn(key, lba, false);
                    if torn && self.model.may_be(key, lba, content) {
                        continue;
                    }
                    assert_eq!(
                        content, wanted,
                        "nsid {} lba {lba}: {:?}",
                        out.nsid, out.command
                    );
                }
            }
            Command::Write { fua, .. } | Command::Zero { fua, .. } => {
                self.model.done(out.nsid, out.version, *fua);
                if *fua
                    && let Command::Write { range, .. } | Command::Zero { range, .. } = &out.command
                {
                    let blocks = range.start().0..range.end().0;
                    let covers = blocks.map(|lba| ((0, lba), out.version)).collect();
                    self.mend(out.nsid, &covers);
                }
            }
            Command::Flush => {
                self.model.flushed(out.nsid, &out.covers);
                self.mend(out.nsid, &out.covers);
            }
            Command::BeginGeneration(generation) => self.model.begin(out.nsid, generation.0),
            Command::CompleteGeneration(g) => self.model.complete(out.nsid, g.0),
            Command::Local(Local::DropGeneration(g)) => self.model.drop(out.nsid, g.0),
            Command::Local(Local::Create { spec, .. }) => self.model.create(spec),
            Command::Local(Local::Remove) => self.model.remove(out.nsid),
            _ => {}
        }
    }

    /// Returns whether a command in flight overlaps the range. Like real clients, the tests avoid overlapping commands.
    pub(super) fn is_locked(&self, nsid: u32, wanted: BlockRange) -> bool {
        let at = |o: &Outstanding| range_of(&o.command).filter(|_| o.nsid == nsid);
        let mut ranges = self.outstanding.values().filter_map(at);
        ranges.any(|range| range.overlaps(wanted))
    }

    /// Submits a command unless it overlaps one that is in flight.
    pub(super) fn submit_if_free(&mut self, nsid: u32, command: Command) {
        if !range_of(&command).is_some_and(|range| self.is_locked(nsid, range)) {
            self.submit(nsid, command);
        }
    }

    pub(super) fn tick(&mut self, nsid: u32) -> WriteTick {
        let id = self.submit(nsid, Command::Tick);
        let Some(Ok(Answer::Tick(tick))) = self.answers.remove(&id) else {
            panic!("a tick is answered at once")
        };
        tick
    }

    /// Returns whether the journal can take `blocks` more blocks before a checkpoint begins.
    pub(super) fn has_journal_for(&self, blocks: u64) -> bool {
        let usage = self.core.usage();
        usage.journal_used_bytes + blocks * BLOCK < usage.journal_bytes / 2
    }

    /// Returns whether a change of the slice's generations is in flight.
    pub(super) fn is_changing(&self, nsid: u32) -> bool {
        self.outstanding.values().any(|o| match &o.command {
            Command::BeginGeneration(_)
            | Command::CompleteGeneration(_)
            | Command::Local(Local::DropGeneration(_)) => o.nsid == nsid,
            _ => false,
        })
    }

    /// Copies the world without the state of its core, so that the copy can be crashed.
    pub(super) fn fork(&self) -> Self {
        Self {
            device: self.device.clone(),
            core: Core::new(config(
                self.device_bytes,
                self.can_trim,
                self.volatile_cache,
            )),
            pending: self.pending.clone(),
            order: self.order.clone(),
            outstanding: self.outstanding.clone(),
            model: self.model.clone(),
            must_mark: self.must_mark.clone(),
            answers: BTreeMap::new(),
            opened: None,
            failed: None,
            poisoned: None,
            recorder: None,
            torn: self.torn.clone(),
            offered: None,
            ..*self
        }
    }

    /// Cuts the power and reopens the store. With `kill`, only the process dies and the device keeps its cache.
    pub(super) fn crash(&mut self, kill: bool, seed: u64) {
        if kill {
            for (block, content) in self.take_in_flight() {
                self.device.write(block, content, false);
            }
            self.come_back();
        } else {
            self.cut(coin_of(seed));
        }
    }

    /// Cuts the power and reopens the store. `survives` decides the outcome for each block that was not durable.
    pub(super) fn cut(&mut self, survives: impl FnMut() -> bool) {
        self.lose_power(survives);
        self.come_back();
    }

    pub(super) fn lose_power(&mut self, survives: impl FnMut() -> bool) {
        let in_flight = self.take_in_flight();
        self.device.lose_power(in_flight, survives);
    }

    /// Opens the store after a power cut, cuts the power again after `completions` completions, and reopens it.
    pub(super) fn crash_while_opening(&mut self, completions: u64, seed: u64) {
        let doomed = std::mem::take(&mut self.outstanding);
        self.start();
        for nth in 0..completions {
            self.complete(usize::try_from(seed >> nth & 3).expect("small"));
        }
        self.outstanding = doomed;
        self.cut(coin_of(seed));
    }

    /// Removes all operations in flight, and returns the blocks that they were writing.
    fn take_in_flight(&mut self) -> Vec<(u64, Content)> {
        let order = std::mem::take(&mut self.order).into_iter();
        let pending = order.map(|io| self.pending.remove(&io).expect("in order"));
        let blocks = pending.filter_map(|pending| match pending {
            Pending::Write { blocks, .. } => Some(blocks),
            _ => None,
        });
        blocks.flatten().collect()
    }

    fn come_back(&mut self) {
        let doomed = std::mem::take(&mut self.outstanding);
        let before = self.opened.take().map(|facts| facts.incarnation);
        // Either copy of the superblock may be lost too.
        if let Some(offset) = SUPERBLOCK_OFFSETS.get((self.version % 4) as usize) {
            self.device.corrupt(offset / BLOCK);
        }
        self.reopen();
        let facts = self.opened.clone();
        let facts = facts.unwrap_or_else(|| panic!("it opens after any crash: {:?}", self.failed));
        assert!(!facts.clean && facts.lost_at == facts.incarnation);
        assert!(before.is_none_or(|before| facts.incarnation > before));
        self.adopt_changes(doomed.into_values());
        // The check reads everything. With a small cache, evicting and reloading checksums would take most of the time.
        self.core.limit_checksums(1000);
        self.check_after_restart();
        self.core.limit_checksums(self.checksum_limit);
    }

    /// Updates the model for generation changes and slice creations that were in flight and may have taken effect.
    fn adopt_changes(&mut self, doomed: impl Iterator<Item = Outstanding>) {
        for out in doomed {
            let Some(found) = self.generations(out.nsid) else {
                continue;
            };
            match out.command {
                Command::BeginGeneration(g) if found.contains_key(&g.0) => {
                    self.model.begin(out.nsid, g.0);
                }
                Command::CompleteGeneration(g) if found.get(&g.0) == Some(&false) => {
                    self.model.complete(out.nsid, g.0);
                }
                Command::Local(Local::DropGeneration(g)) if !found.contains_key(&g.0) => {
                    self.model.drop(out.nsid, g.0);
                }
                Command::Local(Local::Create { spec, .. }) => self.model.create(&spec),
                _ => {}
            }
        }
    }

    /// Returns the generations of a slice and whether each is pending.
    fn generations(&self, nsid: u32) -> Option<BTreeMap<u32, bool>> {
        let mut core_generations = self.core.generations(nsid)?;
        let head = self.core.slice(Nsid(nsid))?.head.0;
        core_generations.insert(head, false);
        Some(core_generations)
    }

    /// Checks that every block has a legal value in every generation, and makes that value the only legal one.
    pub(super) fn check_after_restart(&mut self) {
        let nsids: BTreeSet<u32> = self.core.slices().map(|s| s.spec.nsid.0).collect();
        for nsid in &nsids {
            self.check_marks(*nsid);
            self.open_session(*nsid);
        }
        self.model.keep_slices(&nsids);
        for nsid in nsids {
            let found = self.generations(nsid).unwrap();
            assert_eq!(found, self.model.generations(nsid), "nsid {nsid}");
            for generation in found.into_keys() {
                for lba in self.model.known_blocks(nsid) {
                    match self.peek(nsid, lba, generation) {
                        Some(content) => {
                            self.model.pin(nsid, generation, lba, &content);
                            // The block is intact, except perhaps in another generation. It may still be listed as
                            // failed, because a flush covers no write from before the restart.
                            let torn = self.torn.get_mut(&(nsid, lba));
                            if let Some(torn) = torn.filter(|t| t.until <= self.version) {
                                (torn.until, torn.noted) = (0, self.version + 1);
                            }
                        }
                        // Reads may fail until the block is written again.
                        None => {
                            self.torn.insert((nsid, lba), Torn::until(self.version + 1));
                        }
                    }
                }
            }
            if let Some(pending) = self.model.pending(nsid) {
                self.ok(nsid, Command::CompleteGeneration(Generation(pending)));
            }
        }
        self.settle();
        self.check_space();
    }

    /// Checks that every extent is either free or used by a slice.
    pub(super) fn check_space(&self) {
        let usage = self.core.usage();
        let used: u64 = self.core.slices().map(|s| s.used_blocks * BLOCK).sum();
        assert_eq!(usage.free_bytes + used, usage.capacity_bytes);
    }

    /// Checks that all merges have finished, so that each slice has exactly the extents that its generations need.
    pub(super) fn check_merged(&mut self) {
        self.settle();
        for slice in self.core.slices().collect::<Vec<_>>() {
            let nsid = slice.spec.nsid.0;
            assert!(self.core.is_merged(nsid), "nsid {nsid}");
            let extents = self.model.extents_needed(nsid);
            assert_eq!(slice.used_blocks, extents * 16, "nsid {nsid}");
            super::account::check(self, nsid);
        }
        self.check_space();
    }

    /// Reads a block without comparing it with the model. Returns `None` if an earlier write of it has failed.
    fn peek(&mut self, nsid: u32, lba: u64, generation: u32) -> Option<Content> {
        if super::arrive::awaits(self, nsid, lba, generation) {
            return Some(self.model.content(nsid, 1, lba));
        }
        let mut whole = true;
        let key = (nsid, generation);
        let id = self.next_id;
        self.next_id += 1;
        let incomplete = self.core.slice(Nsid(nsid)).unwrap().incomplete;
        // Alternate between hashing, which sets unknown checksums, and reading, which does not.
        let command = if incomplete || (lba + self.version).is_multiple_of(2) {
            Command::Hash(range(lba, 1), Generation(generation))
        } else {
            read_of(generation, lba, 1)
        };
        let buffer = vec![b"untouched".to_vec()];
        let covers = BTreeMap::new();
        let out = Outstanding {
            nsid,
            command: command.clone(),
            version: 0,
            buffer,
            wanted: Vec::new(),
            covers,
        };
        self.outstanding.insert(id, out);
        let event = Event::Submitted {
            id: CommandId(id),
            nsid: Nsid(nsid),
            association: CLIENT,
            command,
        };
        let mut effects = Vec::new();
        self.core.step(self.now, event, &mut effects);
        let mut content = b"untouched".to_vec();
        while let Some(effect) = effects.pop() {
            match effect {
                Effect::ReadData {
                    io, offset_bytes, ..
                } => {
                    content = self.device.read(offset_bytes / BLOCK);
                    let sums = [block_checksum(&content)];
                    let event = if self.core.has_checksums() {
                        Event::DataDone { io, sums: &sums }
                    } else {
                        Event::IoDone { io, result: Ok(()) }
                    };
                    self.core.step(self.now, event, &mut effects);
                }
                Effect::ReadChecksums { io, offset_bytes } => {
                    let mut bytes = self.device.read(offset_bytes / BLOCK);
                    bytes.resize(4096, 0);
                    let bytes = &bytes;
                    let event = Event::MetaRead { io, bytes };
                    self.core.step(self.now, event, &mut effects);
                }
                Effect::WriteChecksums {
                    io,
                    offset_bytes,
                    bytes,
                } => {
                    self.device.write(offset_bytes / BLOCK, bytes, false);
                    let result = Ok(());
                    self.core
                        .step(self.now, Event::IoDone { io, result }, &mut effects);
                }
                Effect::FillZero { .. } => content = Vec::new(),
                Effect::Answer { command, result } => {
                    let what = |e| format!("nsid {nsid} lba {lba} of {generation}: {e}");
                    whole = result.is_ok();
                    if whole || !self.may_be_torn(key, lba, true) {
                        assert_eq!(result.map_err(what), Ok(Answer::Done));
                    }
                    self.outstanding.remove(&command.0);
                }
                other => self.on_effect(other),
            }
        }
        whole.then_some(content)
    }

    fn check_marks(&mut self, nsid: u32) {
        let state = self.core.slice(Nsid(nsid)).unwrap();
        assert_eq!(state.spec.nsid.0, nsid);
        let marked = self.core.marked_regions(nsid);
        for (n, region) in self.must_mark.keys().filter(|(n, _)| *n == nsid) {
            assert!(
                marked.contains(*region),
                "nsid {n} region {region} was written unmarked"
            );
        }
    }
}

fn config(device_bytes: u64, can_trim: bool, volatile_cache: bool) -> CoreConfig {
    CoreConfig {
        path: "fake".into(),
        cluster: Some(CLUSTER),
        device_bytes,
        volatile_cache,
        can_trim,
        can_sweep: can_trim,
        trim_blocks_io: false,
        check_only: false,
        witness: Witness::default(),
    }
}
