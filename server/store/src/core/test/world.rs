#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "the model handles few commands"
)]
//! The test harness: one core, one in-memory device, the reference model, and the device operations in flight.

mod checksum_promises;
mod device_ops;
mod restart;

pub(super) use super::commands::{
    clear_marks, clone_of, create, read, read_of, write, write_to, zero,
};
use super::device::{BLOCK, Content, Device};
use super::flatten;
use super::model::{Model, backup, data};
use super::tla_trace::Recorder;
use super::torn::Torn;
use crate::core::errors::StoreFault;
use crate::core::format::geometry::{Geometry, SUPERBLOCK_OFFSETS};
use crate::core::format::superblock::Superblock;
use crate::core::format::{directory, directory::PageCopy};
use crate::core::io::{Command, CommandId, Event, Local, LocalResponse, Response};
use crate::core::revert_detection::RevertCheck;
use crate::core::status::{BadBlock, OpenStatus, SliceSpec};
use crate::core::{Core, CoreConfig};
use crate::hash::block_checksum;
use shardmap::map::Shape;
use shardmap::units::{BlockRange, Blocks, Epoch, Lba, Moment, Nsid, VolumeId, WriteTick};
use std::collections::BTreeMap;

pub(super) const STORE: [u8; 16] = [5; 16];
pub(super) const CLUSTER: [u8; 16] = [6; 16];
pub(super) const CLIENT: u64 = 1;
/// A store with up to about 50 cells is verified after every step, and a larger one proportionally less often.
const VERIFY_CREDIT: usize = 128;

pub(super) type CommandResult = Result<Response, StoreFault>;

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

impl Outstanding {
    /// Completes a partial read from the backup, as a server does.
    fn fetch_missing(&mut self, result: &CommandResult) {
        if let Ok(Response::Local(LocalResponse::PartialRead { missing, snapshot })) = result
            && let Command::Read { range, .. } = self.command
        {
            for (nth, content) in (0..).zip(&mut self.buffer) {
                if missing >> nth & 1 == 1 {
                    assert!(content.is_empty(), "a missing block is filled with zeroes");
                    *content = backup(self.nsid, snapshot.0, range.start().0 + nth);
                }
            }
        }
    }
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
    pub(super) responses: BTreeMap<u32, CommandResult>,
    pub(super) opened: Option<OpenStatus>,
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
    /// The blocks that the core has reported for healing.
    pub(super) to_heal: Vec<BadBlock>,
    pub(super) lost_in_flatten: Vec<u64>,
    pub(super) promises: checksum_promises::Promises,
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
        restoring: false,
        s3: false,
        durable_checksums: false,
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
        let mut world = Self::empty(device_bytes, checksums);
        world.enable_checksum_journal();
        world.core.counts = crate::core::CoreCounts::default();
        world.with_slices(size_blocks)
    }

    /// Like `with`, but the store has salted its filler before it got its slices.
    pub(super) fn salted(device_bytes: u64, size_blocks: u64) -> Self {
        let mut world = Self::empty(device_bytes, Some(64));
        world.step(Event::SaltFiller);
        world.enable_checksum_journal();
        world.with_slices(size_blocks)
    }

    /// Like `with`, but the store has no checksum journal, as before an upgrade is finished.
    pub(super) fn without_journal(
        device_bytes: u64,
        size_blocks: u64,
        checksums: Option<usize>,
    ) -> Self {
        Self::empty(device_bytes, checksums).with_slices(size_blocks)
    }

    pub(super) fn enable_checksum_journal(&mut self) {
        self.step(Event::EnableChecksumJournal);
        self.settle();
        assert!(self.core.has_checksum_journal());
    }

    fn empty(device_bytes: u64, checksums: Option<usize>) -> Self {
        let geometry = Geometry::plan(device_bytes, 1 << 20, checksums.is_some()).unwrap();
        let mut device = Device::default();
        for index in 0..geometry.directory_pages() {
            let bytes = directory::encode(STORE, index, 0, std::iter::empty::<PageCopy>());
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
            responses: BTreeMap::new(),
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
            to_heal: Vec::new(),
            lost_in_flatten: Vec::new(),
            promises: checksum_promises::Promises::default(),
            next_id: 0,
            next_nsid: 3,
            epoch: 0,
            now: Moment::default(),
            device_bytes,
            recorder: None,
        };
        world.reopen();
        world
    }

    fn with_slices(mut self, size_blocks: u64) -> Self {
        for nsid in [1, 2] {
            assert_eq!(
                self.run(nsid, create(spec(nsid, size_blocks))),
                Ok(Response::Done)
            );
            self.open_session(nsid);
        }
        self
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
        assert!(matches!(opened, Ok(Response::Opened(_))), "{opened:?}");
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

    /// Loads the device into the unused core of a fork, as fsck does.
    pub(super) fn open_read_only(&mut self) {
        self.core.config.check_only = true;
        self.step(Event::Start);
        self.settle();
    }

    /// Starts opening the device with a new core.
    pub(super) fn start(&mut self) {
        self.start_with_revert_check(RevertCheck::default());
    }

    /// Like `start`, but with known open IDs for revert detection.
    pub(super) fn start_with_revert_check(&mut self, revert_check: RevertCheck) {
        self.device.set_cache(self.volatile_cache);
        let config = config(self.device_bytes, self.can_trim, self.volatile_cache);
        self.core = Core::new(CoreConfig {
            revert_check,
            trim_blocks_io: self.trim_blocks_io,
            ..config
        });
        (self.opened, self.failed, self.stopped) = (None, None, false);
        self.promises.point = None;
        self.record_starting();
        self.step(Event::Start);
    }

    pub(super) fn step(&mut self, event: Event<'_>) {
        let mut out = Vec::new();
        self.core.step(self.now, event, &mut out);
        self.core.verify_if_due(VERIFY_CREDIT);
        for effect in out {
            self.on_effect(effect);
        }
        self.record_seen();
        self.track_promises();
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
            Command::Read { range, .. }
            | Command::Hash(range, _)
            | Command::Inspect(range, _)
            | Command::Local(Local::Inspect(range, _)) => {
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
            Command::MarkLost(..) => buffer = vec![self.core.filler()],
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
        self.send_to_core(CommandId(id), Nsid(nsid), association, command);
        id
    }

    fn send_to_core(&mut self, id: CommandId, nsid: Nsid, association: u64, command: Command) {
        if let Command::Write { range, .. } = command
            && self.core.has_durable_checksums(nsid)
        {
            self.promises.with_intent.insert(self.version);
            let checksum = |lba| block_checksum(&data(nsid.0, lba, self.version));
            let sums = &Vec::from_iter((range.start().0..range.end().0).map(checksum));
            return self.step(Event::WriteSubmitted {
                id,
                nsid,
                association,
                command,
                sums,
            });
        }
        self.step(Event::Submitted {
            id,
            nsid,
            association,
            command,
        });
    }

    pub(super) fn set_durable_checksums(&mut self, nsid: u32, durable_checksums: bool) {
        let spec = SliceSpec {
            durable_checksums,
            ..self.core.slices[&nsid].spec
        };
        self.ok(nsid, create(spec));
    }

    /// Submits a command, completes all device operations, and expects success.
    pub(super) fn ok(&mut self, nsid: u32, command: Command) -> Response {
        self.run(nsid, command).expect("accepted")
    }

    /// Submits a command, completes all device operations, and returns the result.
    pub(super) fn run(&mut self, nsid: u32, command: Command) -> CommandResult {
        let id = self.submit(nsid, command);
        self.settle();
        self.take_response(id)
    }

    pub(super) fn take_response(&mut self, id: u32) -> CommandResult {
        self.responses.remove(&id).expect("answered")
    }

    fn on_response(&mut self, id: u32, result: CommandResult) {
        let mut out = self.outstanding.remove(&id).expect("answered once");
        out.fetch_missing(&result);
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
        if let (Command::Write { .. }, Err(fault)) = (&out.command, &result)
            && self.core.slice(Nsid(out.nsid)).is_some()
        {
            super::reservations::check_refusal(&self.core, out.nsid, fault);
        }
        if result.is_ok() {
            self.record_response(&out);
            self.check_response(&out, result == Ok(Response::Durable));
            if flatten::is_complete(&result) {
                self.model.flatten(out.nsid);
            }
        } else if !matches!(
            result,
            Err(StoreFault::Medium { .. } | StoreFault::Corrupt { .. } | StoreFault::Lost { .. })
        ) {
            // A refused command changes nothing; a failed one may have changed anything.
            self.model.refused(out.nsid, out.version);
        }
        self.responses.insert(id, result);
    }

    fn check_response(&mut self, out: &Outstanding, reported_durable: bool) {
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
                let durable = *fua || reported_durable;
                self.model.done(out.nsid, out.version, durable);
                if durable
                    && let Command::Write { range, .. } | Command::Zero { range, .. } = &out.command
                {
                    let blocks = range.start().0..range.end().0;
                    let covers = blocks.map(|lba| ((0, lba), out.version)).collect();
                    self.forget_repaired(out.nsid, &covers);
                }
            }
            Command::Flush => {
                self.model.flushed(out.nsid, &out.covers);
                self.forget_repaired(out.nsid, &out.covers);
            }
            Command::BeginGeneration(generation) => self.model.begin(out.nsid, generation.0),
            Command::CompleteGeneration(g) => self.model.complete(out.nsid, g.0),
            Command::Local(Local::DropGeneration(g)) => self.model.drop(out.nsid, g.0),
            Command::Local(Local::Create { spec, .. }) => self.model.create(spec),
            Command::Local(Local::Offload { snapshots, .. }) => {
                self.model.offload(out.nsid, snapshots)
            }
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
        let Some(Ok(Response::Tick(tick))) = self.responses.remove(&id) else {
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
            | Command::Local(Local::DropGeneration(_) | Local::Offload { .. }) => o.nsid == nsid,
            _ => false,
        })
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
        checksum_cache_bytes: None,
        check_only: false,
        revert_check: RevertCheck::default(),
    }
}
