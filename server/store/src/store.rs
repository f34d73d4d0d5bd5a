//! Runs a store on a reactor. This *shell* performs the IO that the state machine in `core` requests: it turns the
//! core's effects into driver operations, and their completions into events. It owns the buffers and makes no
//! decisions.

mod core_timer;
mod device;
mod guess_log;
mod hash_requests;
mod healer_queries;
mod inspect_requests;
mod metadata_copies;
mod reads;
mod scrub_pacing;
mod slots;

pub use self::scrub_pacing::ScrubPace;

use self::core_timer::CORE_TIMER;
use self::device::{CopyJob, MetaJob, OpContext, full_length};
use self::hash_requests::HashJob;
use self::inspect_requests::Inspections;
use self::reads::CombinedReads;
use self::scrub_pacing::Scrub;
use self::slots::{Body, Owner, Slot, allocate_block, kind_of, rejoin, split};
use crate::api::{LocalOp, StoreEvent, StoreOp, StoreReply, StoreRequest};
use crate::buffers::Buffers;
use crate::core::data_cursor::Cursor;
use crate::core::errors::{OpenFault, StoreFault};
use crate::core::format::integrity_record::{GuessedRun, RetainedGuesses};
use crate::core::format::open_history::OpenIdMatch;
use crate::core::io::LocalResponse;
use crate::core::io::{Command, CommandId, Effect, Event as CoreEvent, IoId, Response};
use crate::core::revert_detection::RevertCheck;
use crate::core::slice_usage::SliceUsage;
use crate::core::status::{OpenStatus, SliceState, StoreUsage};
use crate::core::{Core, CoreConfig};
use crate::counters::{Counters, OpKind};
use crate::hash::checksum_of_crc;
use crate::limits::COMMANDS_MAX;
use crate::sysfs_entry::SysfsEntry;
use reactor::{Buf, BufMut, Completion, Driver, Event, FileInfo, FileKind, Handle, Op};
use reactor::{OpenFile, TimerId, Token};
use shardmap::generations::VolumeGenerations;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Generation, Lba, Moment, Nsid, OpenId};
use smallvec::SmallVec;
use std::collections::VecDeque;
use std::path::Path;
use std::vec::Drain;
use uuid::Uuid;

/// The `Token::value` of the final close. It cannot collide with the 32-bit IDs of device operations.
const CLOSE: u64 = u64::MAX;

/// The event to report once the device is closed.
#[derive(Debug)]
enum Ending {
    Failed(StoreFault),
    Stopped,
    Released,
}

impl From<Ending> for StoreEvent {
    fn from(ending: Ending) -> Self {
        match ending {
            Ending::Failed(fault) => Self::OpenFailed(fault),
            Ending::Stopped => Self::Stopped,
            Ending::Released => Self::Released,
        }
    }
}

#[derive(Debug)]
pub struct Store {
    pub(crate) core: Core,
    pub(crate) token_owner: u8,
    pub(crate) index: u32,
    pub(crate) file: Handle,
    file_info: FileInfo,
    pub(crate) sysfs_entry: Option<SysfsEntry>,
    slots: Vec<Option<Slot>>,
    free: Vec<u32>,
    pub(crate) contexts: Vec<Option<OpContext>>,
    pub(crate) buffers: Buffers,
    /// Metadata effects that wait for a buffer.
    pub(crate) meta: VecDeque<MetaJob>,
    combined_reads: CombinedReads,
    /// Copies that wait for a buffer.
    pub(crate) copies: VecDeque<CopyJob>,
    /// Operations that wait because the limit on operations in flight is reached.
    pub(crate) queue: VecDeque<(Token, Op)>,
    pub(crate) in_flight: usize,
    /// The time of the last completion, or of the first submission after the device was idle.
    pub(crate) last_completion_ns: u64,
    pub(crate) hashes: VecDeque<HashJob>,
    /// The unused rest of the hash buffer while a short piece is being read.
    pub(crate) hash_rest: Option<BufMut>,
    pub(crate) scrub: Scrub,
    inspections: Inspections,
    core_timer: Option<(TimerId, shardmap::units::Moment)>,
    effects: Vec<Effect>,
    opened: bool,
    stop_wanted: bool,
    /// The file is too small, so the store must be poisoned when the current event has been handled.
    found_truncated: bool,
    /// Set if the store is poisoned. The core is then no longer called, and every request fails with this fault.
    poisoned: Option<StoreFault>,
    ending: Option<Ending>,
    pub(crate) counters: Counters,
}

impl Store {
    /// Opens the device and starts opening the store on it. The result is reported by [`StoreEvent::Opened`] or
    /// [`StoreEvent::OpenFailed`]. Completions carry the owner and `index` given in `at` in their token.
    pub fn open(
        io: &mut dyn Driver,
        at: (u8, u32),
        path: &Path,
        cluster: Uuid,
        out: &mut Vec<StoreEvent>,
    ) -> Result<Self, StoreFault> {
        Self::open_with_revert_check(io, at, path, (cluster, RevertCheck::default()), out)
    }

    /// Makes a store on a file keep all its blocks, instead of punching holes where space is freed. Call this right
    /// after opening.
    pub fn keep_file_blocks(&mut self) {
        if self.file_info.kind == FileKind::File {
            self.core.disable_trims();
        }
    }

    /// Replaces the default memory budget of the checksum cache. Call this right after opening.
    pub const fn set_checksum_cache_bytes(&mut self, budget_bytes: u64) {
        self.core.set_checksum_cache_bytes(budget_bytes);
    }

    /// Returns the memory that the checksum cache uses and the most that it may use, in bytes.
    pub fn checksum_cache_bytes(&self) -> (u64, u64) {
        self.core.checksum_cache_bytes()
    }

    /// Like [`Self::open`], but also takes the known open IDs, to detect a revert to an older image.
    pub fn open_with_revert_check(
        io: &mut dyn Driver,
        (token_owner, index): (u8, u32),
        path: &Path,
        (cluster, revert_check): (Uuid, RevertCheck),
        out: &mut Vec<StoreEvent>,
    ) -> Result<Self, StoreFault> {
        let name = path.display().to_string();
        let how = OpenFile {
            exclusive: true,
            writable: true,
            direct: true,
            create_bytes: None,
        };
        let (file, file_info) = io.open(path, how).map_err(|e| OpenFault::Setup {
            path: name.clone(),
            reason: e.to_string(),
        })?;
        let Some(buffers) = Buffers::new(io.arena()) else {
            let token = Token {
                owner: token_owner,
                index,
                value: CLOSE,
            };
            io.submit(token, Op::close(file));
            return Err(OpenFault::NoBuffers { path: name }.into());
        };
        let is_file = file_info.kind == FileKind::File;
        let core = Core::new(CoreConfig {
            path: name,
            cluster: Some(cluster.into_bytes()),
            device_bytes: file_info.size_bytes,
            volatile_cache: file_info.volatile_cache,
            can_trim: file_info.can_discard,
            // A file keeps the reservation of the space that was never written.
            can_sweep: file_info.can_discard && !is_file,
            trim_blocks_io: is_file,
            checksum_cache_bytes: None,
            check_only: false,
            revert_check,
        });
        let mut store = Self {
            core,
            token_owner,
            index,
            file,
            sysfs_entry: SysfsEntry::of(file_info.device_number),
            file_info,
            slots: Vec::new(),
            free: Vec::new(),
            contexts: Vec::new(),
            buffers,
            meta: VecDeque::new(),
            combined_reads: CombinedReads::default(),
            copies: VecDeque::new(),
            queue: VecDeque::new(),
            in_flight: 0,
            last_completion_ns: 0,
            hashes: VecDeque::new(),
            hash_rest: None,
            scrub: Scrub::default(),
            inspections: Inspections::default(),
            core_timer: None,
            effects: Vec::new(),
            opened: false,
            stop_wanted: false,
            found_truncated: false,
            poisoned: None,
            ending: None,
            counters: Counters::default(),
        };
        store.step(io, CoreEvent::Start, out);
        Ok(store)
    }

    /// Returns the properties of the device, as the driver detected them.
    pub const fn device(&self) -> &FileInfo {
        &self.file_info
    }

    /// Returns whether the store flushes its device. If not, it reports overwrites as durable.
    pub const fn has_volatile_cache(&self) -> bool {
        self.core.has_volatile_cache()
    }

    /// Tells a store in service that its device has a volatile write cache now. The store flushes the device at once,
    /// and assumes such a cache until it is closed.
    pub fn on_cache_enabled(&mut self, io: &mut dyn Driver, out: &mut Vec<StoreEvent>) {
        self.step(io, CoreEvent::CacheEnabled, out);
    }

    /// Iterates over all slices in order of namespace ID.
    pub fn slices(&self) -> impl Iterator<Item = SliceState> + '_ {
        self.core.slices()
    }

    pub fn slice(&self, nsid: Nsid) -> Option<SliceState> {
        self.core.slice(nsid)
    }

    /// Returns the bytes of a slice that are recorded as lost. This may scan the slice's extent map.
    pub fn lost_bytes(&self, nsid: Nsid) -> u64 {
        self.core.lost_bytes(nsid)
    }

    /// Returns the device offset from which a generation (zero means the head) would read a block, or `None` if the
    /// block reads as zeroes. Fails if the block is offloaded. For test checkers that compare replicas by reading the
    /// devices directly.
    pub fn device_offset(
        &self,
        nsid: Nsid,
        lba: Lba,
        generation: Generation,
    ) -> Result<Option<u64>, StoreFault> {
        let range = BlockRange::new(lba, Blocks(1)).expect("one block");
        let runs = self.core.locate_range(nsid, range, generation)?;
        Ok(runs[0].1)
    }

    /// Returns the snapshot from whose backup a read would take a block, if the block is offloaded. For test checkers.
    pub fn offloaded_to(&self, nsid: Nsid, lba: Lba, generation: Generation) -> Option<Generation> {
        self.core.offloaded_to(nsid, lba, generation)
    }

    /// Returns the expected checksum of a block in a generation (zero means the head), if it is known and cached. For
    /// test checkers that corrupt blocks directly on the device.
    pub fn known_checksum(&self, nsid: Nsid, lba: Lba, generation: Generation) -> Option<u32> {
        self.core.known_checksum(nsid, lba, generation)
    }

    /// Returns the layout of the device. For test checkers.
    pub const fn geometry(&self) -> &crate::core::format::geometry::Geometry {
        self.core.geometry()
    }

    /// Returns the accepted blocks and the moved bad blocks since the previous call. For test checkers; a store keeps
    /// no such list before the first call.
    pub fn take_block_decisions(&mut self) -> crate::BlockDecisions {
        self.core.take_block_decisions()
    }

    /// Returns whether the last write to a block of a generation failed at the device. For test checkers.
    pub fn has_failed(&self, nsid: Nsid, lba: Lba, generation: Generation) -> bool {
        self.core.has_failed(nsid, lba, generation)
    }

    /// Returns whether a mismatch of a block would count as doubtful instead of corrupt. For test checkers.
    pub fn is_unchecked_block(&self, nsid: Nsid, lba: Lba, generation: Generation) -> bool {
        self.core.is_unchecked_block(nsid, lba, generation)
    }

    /// Returns whether the store has durably recorded that a block is corrupt. For test checkers.
    pub fn is_known_corrupt(&self, nsid: Nsid, lba: Lba, generation: Generation) -> bool {
        self.core.is_known_corrupt(nsid, lba, generation)
    }

    /// Returns whether every block has had a checksum, so that the store serves none without one.
    pub fn all_checksummed(&self) -> bool {
        self.core.all_checksummed()
    }

    /// Iterates over the slices with guesses that metad has not recorded yet. See [`LocalOp::UpdateGuesses`].
    pub fn guesses(&self) -> impl Iterator<Item = (Nsid, &[GuessedRun])> {
        self.core.guesses()
    }

    /// Returns the guesses of a slice that metad has recorded and the operator has not cleared.
    pub fn retained_guesses(&self, nsid: Nsid) -> Option<&RetainedGuesses> {
        self.core.retained_guesses(nsid)
    }

    /// Returns whether the write-intent bit of a block's region is set. For test checkers.
    pub fn is_marked(&self, nsid: Nsid, lba: Lba) -> bool {
        self.core.is_marked(nsid, lba)
    }

    /// Returns the range that a command needs if its data has not been restored from the backup yet. The command would
    /// currently fail with [`StoreFault::NotRestoredYet`].
    pub fn missing_range_for(&self, slice: Nsid, op: &StoreOp) -> Option<BlockRange> {
        self.core.missing_range_for(slice, op)
    }

    /// Returns the generations of a slice.
    pub fn generations(&self, nsid: Nsid) -> Option<VolumeGenerations> {
        self.core.generations_of(nsid)
    }

    /// Returns the store's UUID, which is nil until the superblock has been read.
    pub const fn uuid(&self) -> Uuid {
        Uuid::from_bytes(self.core.store())
    }

    /// Returns how an open ID relates to the store's history, which reveals whether the store was reverted.
    pub fn match_open_id(&self, open_id: OpenId) -> OpenIdMatch {
        self.core.match_open_id(open_id)
    }

    /// Returns the open ID of the current opening or, after a clean stop, of that stop.
    pub fn open_id(&self) -> OpenId {
        self.core.open_id()
    }

    /// Lets the open ID advance while the store changes. Release 0.4 and earlier would not recognise all of those IDs.
    pub fn advance_open_ids(&mut self, io: &mut dyn Driver, out: &mut Vec<StoreEvent>) {
        self.step(io, CoreEvent::AdvanceOpenIds, out);
    }

    /// Makes a store without slices salt its filler, after which releases up to 0.4 refuse it. It may still be opening.
    pub fn salt_filler(&mut self, io: &mut dyn Driver, out: &mut Vec<StoreEvent>) {
        self.step(io, CoreEvent::SaltFiller, out);
    }

    /// Returns the number of advances after which the open ID covers all changes so far.
    pub fn pending_advances(&self) -> u32 {
        self.core.pending_advances()
    }

    /// Returns whether a command slot is free. Without one, a command fails with [`StoreFault::Busy`].
    pub const fn has_free_slot(&self) -> bool {
        // One slot is reserved for the hash request at the front of the queue.
        self.slots.len() - self.free.len() + 1 < COMMANDS_MAX
    }

    /// Returns whether the store accepts commands: it is open, and is neither stopping nor poisoned.
    pub const fn is_serving(&self) -> bool {
        self.opened && !self.stop_wanted && self.poisoned.is_none()
    }

    /// Returns whether the store is out of service. See [`StoreEvent::Poisoned`].
    pub const fn is_poisoned(&self) -> bool {
        self.poisoned.is_some()
    }

    /// Returns how long the device has had operations in flight without completing any.
    pub const fn stalled_ns(&self, now_ns: u64) -> u64 {
        if self.in_flight == 0 {
            return 0;
        }
        now_ns.saturating_sub(self.last_completion_ns)
    }

    pub fn usage(&self) -> StoreUsage {
        self.core.usage()
    }

    /// Returns whether sparse extents of snapshots still await packing.
    pub fn is_packing(&self) -> bool {
        self.core.is_packing()
    }

    /// Counts the allocated space per slice, starting at `from` and doing about `budget` units of work.
    pub fn slice_usage(&self, from: Cursor, budget: usize) -> SliceUsage {
        self.core.slice_usage(from, budget)
    }

    pub fn counters(&self) -> Counters {
        Counters {
            core: *self.core.counts(),
            ..self.counters.clone()
        }
    }

    /// Starts a request. It produces one [`StoreEvent::Reply`], possibly during this call.
    pub fn submit(
        &mut self,
        io: &mut dyn Driver,
        request: StoreRequest,
        out: &mut Vec<StoreEvent>,
    ) {
        let StoreRequest {
            id,
            slice,
            association,
            op,
        } = request;
        if let Some(fault) = &self.poisoned {
            let result = Err(fault.clone());
            return out.push(StoreEvent::Reply { id, result });
        }
        if let StoreOp::Hash(range, generation) = op {
            let job = HashJob::new(id, slice, association, range, generation);
            self.submit_hash(io, job, out);
            return;
        }
        if let StoreOp::Inspect(range, generation)
        | StoreOp::Local(LocalOp::Inspect(range, generation)) = op
        {
            let association = matches!(op, StoreOp::Inspect(..)).then_some(association);
            self.inspections
                .push(id, (slice, association), range, generation, out);
            return self.continue_inspections(io, out);
        }
        let size = || io.size_bytes(self.file).map_err(|errno| errno.0);
        let (command, mut body) = split(op, size);
        let (kind, bytes) = kind_of(&command);
        if !body.fits(bytes) {
            body = match allocate_block(io, &self.core, &command, bytes) {
                Ok(block) => block,
                Err(fault) => {
                    let result = Err(fault);
                    return out.push(StoreEvent::Reply { id, result });
                }
            };
        }
        let since_ns = io.now_ns();
        let slot = Slot {
            owner: Owner::Request(id),
            kind,
            bytes,
            since_ns,
            body,
        };
        let Some(command_id) = self.reserve(slot) else {
            self.counters.faults += 1;
            let result = Err(StoreFault::Busy { max: COMMANDS_MAX });
            out.push(StoreEvent::Reply { id, result });
            return;
        };
        self.submit_to_core(io, command_id, (slice, association), command, out);
        self.continue_hashes(io, out);
    }

    fn submit_to_core(
        &mut self,
        io: &mut dyn Driver,
        id: CommandId,
        (nsid, association): (Nsid, u64),
        command: Command,
        out: &mut Vec<StoreEvent>,
    ) {
        if let Command::Write { range, .. } = command
            && self.core.has_durable_checksums(nsid)
        {
            let sums = &checksums_of(self.data_of(id, 0, range.blocks().0).block_crcs());
            let event = CoreEvent::WriteSubmitted {
                id,
                nsid,
                association,
                command,
                sums,
            };
            return self.step(io, event, out);
        }
        let event = CoreEvent::Submitted {
            id,
            nsid,
            association,
            command,
        };
        self.step(io, event, out);
    }

    /// Reads a part of a hash request.
    pub(crate) fn submit_compare(
        &mut self,
        io: &mut dyn Driver,
        (nsid, association): (Nsid, u64),
        range: BlockRange,
        generation: Generation,
        into: BufMut,
        out: &mut Vec<StoreEvent>,
    ) {
        let since_ns = io.now_ns();
        let slot = Slot {
            owner: Owner::Hash,
            kind: OpKind::Control,
            bytes: 0,
            since_ns,
            body: Body::read(into),
        };
        let id = self.reserve_unchecked(slot);
        let command = Command::Hash(range, generation);
        self.step(
            io,
            CoreEvent::Submitted {
                id,
                nsid,
                association,
                command,
            },
            out,
        );
    }

    fn reserve(&mut self, slot: Slot) -> Option<CommandId> {
        self.has_free_slot().then(|| self.reserve_unchecked(slot))
    }

    pub(crate) fn reserve_unchecked(&mut self, slot: Slot) -> CommandId {
        let index = self.free.pop().unwrap_or_else(|| {
            self.slots.push(None);
            u32::try_from(self.slots.len() - 1).expect("bounded by COMMANDS_MAX")
        });
        self.slots[index as usize] = Some(slot);
        CommandId(index)
    }

    /// Handles one completion whose token has this store's owner and `index`.
    pub fn on_completion(
        &mut self,
        io: &mut dyn Driver,
        completion: Completion,
        out: &mut Vec<StoreEvent>,
    ) {
        if completion.token.value == CORE_TIMER {
            return self.on_core_timer(io, out);
        }
        let Event::Op { op, result } = completion.event else {
            return self.on_timer(io, completion.token, out);
        };
        if completion.token.value == CLOSE {
            out.extend(self.ending.take().map(StoreEvent::from));
            return;
        }
        let result = full_length(&op, result);
        if result.is_err() {
            // The errors of a removed device must not count as corrupt blocks.
            self.check_removal(io, out);
        }
        if self.poisoned.is_some() {
            return; // dropping the operation releases its buffers
        }
        self.in_flight -= 1;
        self.last_completion_ns = io.now_ns();
        let id = IoId(u32::try_from(completion.token.value).expect("our own token"));
        let context = self.contexts[id.0 as usize]
            .take()
            .expect("an op ends once");
        self.on_op_done(io, id, (context, op), result, out);
        self.fail_if_truncated(io, out);
    }

    fn on_op_done(
        &mut self,
        io: &mut dyn Driver,
        id: IoId,
        done: (OpContext, Op),
        result: Result<(), i32>,
        out: &mut Vec<StoreEvent>,
    ) {
        match done {
            (OpContext::ReadPart { command, part }, Op::Read { into, .. }) => {
                let sums = self.sums_of(result, into.block_crcs(0, into.len_bytes()));
                self.parts(command)[part] = Some(into);
                self.on_transfer_done(io, id, result, sums, out);
            }
            (OpContext::ReadInPlace { command, part }, Op::Read { into, .. }) => {
                self.parts(command)[part] = Some(into);
                self.on_combined_transfer(io, command, None, result, out);
            }
            (OpContext::ReadScratch { command, transfer }, Op::Read { into, .. }) => {
                self.on_combined_transfer(io, command, Some((transfer, into)), result, out);
            }
            (OpContext::MetaRead { rest }, Op::Read { mut into, .. }) => {
                match result {
                    Ok(()) => {
                        let event = CoreEvent::MetaRead {
                            io: id,
                            bytes: into.bytes(),
                        };
                        self.step(io, event, out);
                    }
                    Err(_) => self.step(io, CoreEvent::IoDone { io: id, result }, out),
                }
                if let Some(rest) = rest {
                    into.join(rest);
                }
                self.buffers.put(into);
            }
            (OpContext::ComputeChecksum, Op::Read { into, .. }) => {
                let sums = self.sums_of(result, into.block_crcs(0, into.len_bytes()));
                self.buffers.put(into);
                self.on_transfer_done(io, id, result, sums, out);
            }
            (OpContext::Data, Op::Write { from, .. }) => {
                if result.is_ok() {
                    self.core.offer_written_data(id, from.bytes());
                }
                let sums = self.sums_of(result, from.block_crcs());
                drop(from);
                self.on_transfer_done(io, id, result, sums, out);
            }
            (OpContext::CopyRead(read), Op::Read { into, .. }) => {
                self.on_copy_read(io, id, read, into, result, out);
            }
            (OpContext::CopyWrite { whole, origin }, Op::Write { from, .. }) => {
                let sums = self.sums_of(result, from.block_crcs());
                drop(from);
                let whole = whole.try_unfreeze();
                let whole = whole.expect("the op has returned its window");
                self.buffers.put_copy(whole, origin);
                self.on_transfer_done(io, id, result, sums, out);
            }
            (OpContext::MetaWrite { whole }, Op::Write { from, .. }) => {
                drop(from);
                self.buffers.put_shared(whole);
                self.step(io, CoreEvent::IoDone { io: id, result }, out);
            }
            (_, op) => {
                drop(op);
                self.step(io, CoreEvent::IoDone { io: id, result }, out);
            }
        }
        self.start_waiting(io, out);
    }

    /// Starts the work that was waiting for a buffer or for a free device queue slot.
    fn start_waiting(&mut self, io: &mut dyn Driver, out: &mut Vec<StoreEvent>) {
        self.start_meta(io);
        self.start_copies(io);
        self.start_queued(io);
        self.continue_inspections(io, out);
        self.continue_hashes(io, out);
        self.continue_scrub(io, out);
    }

    /// Computes the checksums of the transferred blocks, if the transfer succeeded and the store keeps checksums.
    fn sums_of(
        &self,
        result: Result<(), i32>,
        crcs: impl Iterator<Item = u32>,
    ) -> Option<SmallVec<u32, 32>> {
        let wanted = result.is_ok() && self.core.has_checksums();
        wanted.then(|| checksums_of(crcs))
    }

    /// Reports a finished data transfer to the core.
    fn on_transfer_done(
        &mut self,
        io: &mut dyn Driver,
        id: IoId,
        result: Result<(), i32>,
        sums: Option<SmallVec<u32, 32>>,
        out: &mut Vec<StoreEvent>,
    ) {
        match sums {
            Some(sums) => self.step(
                io,
                CoreEvent::DataDone {
                    io: id,
                    sums: &sums,
                },
                out,
            ),
            None => self.step(io, CoreEvent::IoDone { io: id, result }, out),
        }
    }

    /// Stops the store cleanly. It replies to all submitted requests, makes everything durable, closes the device, and
    /// then reports [`StoreEvent::Stopped`].
    pub fn stop(&mut self, io: &mut dyn Driver, out: &mut Vec<StoreEvent>) {
        self.stop_wanted = true;
        self.stop_scrub(io);
        if self.opened {
            self.step(io, CoreEvent::Stop, out);
        }
    }

    pub(crate) fn step(
        &mut self,
        io: &mut dyn Driver,
        event: CoreEvent<'_>,
        out: &mut Vec<StoreEvent>,
    ) {
        if self.poisoned.is_some() {
            return;
        }
        // The vector is reused. A nested step, such as a deferred stop, finds it empty and allocates its own.
        let mut effects = std::mem::take(&mut self.effects);
        self.core.step(Moment(io.now_ns()), event, &mut effects);
        let mut later = effects.drain(..);
        while let Some(effect) = later.next() {
            self.perform(io, effect, &mut later, out);
        }
        drop(later);
        self.effects = effects;
        self.report_metadata_damage();
        self.log_guesses();
        self.arm_core_timer(io);
        if let Some(fault) = self.poisoned.clone() {
            self.shut_down_poisoned(io, &fault, out);
        }
        self.fail_if_truncated(io, out);
    }

    /// Shuts down a poisoned store. It fails all waiting requests, issues no new IO, and closes the device once the
    /// operations in flight have finished.
    fn shut_down_poisoned(
        &mut self,
        io: &mut dyn Driver,
        fault: &StoreFault,
        out: &mut Vec<StoreEvent>,
    ) {
        self.stop_scrub(io);
        self.scrub = Scrub::default();
        self.free.clear();
        self.queue.clear();
        self.meta.clear();
        self.copies.clear();
        self.combined_reads = CombinedReads::default();
        let hashes = self.hashes.drain(..).map(|job| job.id);
        let slots = self.slots.drain(..).flatten();
        let requests = slots.filter_map(|slot| match slot.owner {
            Owner::Request(id) => Some(id),
            Owner::Hash | Owner::Inspect(_) | Owner::Scrub => None,
        });
        let inspections = std::mem::take(&mut self.inspections).into_ids();
        out.extend(
            hashes
                .chain(inspections)
                .chain(requests)
                .map(|id| StoreEvent::Reply {
                    id,
                    result: Err(fault.clone()),
                }),
        );
        self.close(io, Ending::Released);
    }

    fn perform(
        &mut self,
        io: &mut dyn Driver,
        effect: Effect,
        later: &mut Drain<'_, Effect>,
        out: &mut Vec<StoreEvent>,
    ) {
        match effect {
            Effect::ReadData { command, .. } | Effect::FillZero { command, .. } => {
                self.start_read(io, command, &effect, later);
            }
            Effect::WriteData { .. } => self.write_data(io, &effect),
            Effect::ReadMeta { .. } | Effect::WriteMeta { .. } => self.move_meta(io, effect),
            Effect::ReadChecksums { .. } | Effect::WriteChecksums { .. } => {
                self.move_checksums(io, &effect);
            }
            Effect::ComputeChecksum {
                io: id,
                offset_bytes,
            } => self.read_block(io, id, offset_bytes, OpContext::ComputeChecksum),
            Effect::Copy {
                io: id,
                from_bytes,
                to_bytes,
                len_bytes,
            } => {
                self.copies.push_back(CopyJob {
                    id,
                    from_bytes,
                    to_bytes,
                    len_bytes,
                });
                self.start_copies(io);
            }
            Effect::Flush { io: id } => {
                self.start(io, id, OpContext::Plain, Op::Flush { file: self.file });
            }
            Effect::Discard {
                io: id,
                offset_bytes,
                len_bytes,
            } => {
                let op = Op::Discard {
                    file: self.file,
                    offset_bytes,
                    len_bytes,
                };
                self.start(io, id, OpContext::Plain, op);
            }
            Effect::Respond { command, result } => self.respond(io, command, result, out),
            Effect::Corrupt(blocks) => out.push(StoreEvent::Corrupt { blocks }),
            Effect::LostInFlatten(block) => {
                let offset = block.lba.0 * u64::from(BLOCK_BYTES);
                tracing::error!(volume = %block.volume, nsid = %block.nsid, offset,
                    "the flatten recorded an unreadable block as lost; its reads fail until it is overwritten");
            }
            Effect::Opened(status) => self.on_opened(io, status, out),
            Effect::OpenIdAdvanced(open_id) => out.push(StoreEvent::OpenIdAdvanced(open_id)),
            Effect::OpenFailed(fault) => self.close(io, Ending::Failed(fault)),
            Effect::Poisoned(fault) => {
                self.poisoned = Some(fault.clone());
                out.push(StoreEvent::Poisoned(fault));
            }
            Effect::Stopped => self.close(io, Ending::Stopped),
        }
    }

    fn move_meta(&mut self, io: &mut dyn Driver, effect: Effect) {
        if let Effect::ReadMeta {
            io: id,
            offset_bytes,
            len_bytes,
        } = effect
        {
            let job = MetaJob::Read {
                id,
                offset_bytes,
                len_bytes,
            };
            self.queue_meta(io, job);
        } else if let Effect::WriteMeta {
            io: id,
            offset_bytes,
            bytes,
            durable,
        } = effect
        {
            let job = MetaJob::Write {
                id,
                offset_bytes,
                bytes,
                durable,
            };
            self.queue_meta(io, job);
        }
    }

    fn move_checksums(&mut self, io: &mut dyn Driver, effect: &Effect) {
        if let &Effect::ReadChecksums {
            io: id,
            offset_bytes,
        } = effect
        {
            self.read_block(io, id, offset_bytes, OpContext::MetaRead { rest: None });
        } else if let Effect::WriteChecksums {
            io: id,
            offset_bytes,
            bytes,
        } = effect
        {
            self.write_checksums(io, *id, *offset_bytes, bytes);
        }
    }

    fn write_data(&mut self, io: &mut dyn Driver, effect: &Effect) {
        let file = self.file;
        if let &Effect::WriteData {
            io: id,
            command,
            at_blocks,
            blocks,
            offset_bytes,
            durable,
        } = effect
        {
            let from = self.data_of(command, at_blocks, blocks);
            self.start(
                io,
                id,
                OpContext::Data,
                Op::Write {
                    file,
                    offset_bytes,
                    from,
                    durable,
                },
            );
        }
    }

    fn on_opened(
        &mut self,
        io: &mut dyn Driver,
        status: Box<OpenStatus>,
        out: &mut Vec<StoreEvent>,
    ) {
        self.opened = true;
        out.push(StoreEvent::Opened(status));
        if self.stop_wanted {
            self.step(io, CoreEvent::Stop, out);
        }
    }

    /// Returns a view of a part of a write's data.
    fn data_of(&self, command: CommandId, at_blocks: u32, blocks: u32) -> Buf {
        let slot = self.slots[command.0 as usize]
            .as_ref()
            .expect("a command in flight");
        let Body::Write(data) = &slot.body else {
            unreachable!("writes have data")
        };
        data.slice(at_blocks * BLOCK_BYTES, blocks * BLOCK_BYTES)
    }

    fn close(&mut self, io: &mut dyn Driver, ending: Ending) {
        self.disarm_core_timer(io);
        self.ending = Some(ending);
        let token = Token {
            owner: self.token_owner,
            index: self.index,
            value: CLOSE,
        };
        io.submit(token, Op::close(self.file));
    }

    fn respond(
        &mut self,
        io: &mut dyn Driver,
        command: CommandId,
        result: Result<Response, StoreFault>,
        out: &mut Vec<StoreEvent>,
    ) {
        let slot = self.slots[command.0 as usize]
            .take()
            .expect("a command ends once");
        self.free.push(command.0);
        let buffer = match slot.body {
            Body::Read { parts, rest } => Some(rejoin(parts, rest)),
            Body::None | Body::Write(_) => None,
        };
        let id = match slot.owner {
            Owner::Request(id) => id,
            Owner::Hash => return self.on_compared(result, buffer.expect("a read")),
            Owner::Inspect(id) => {
                return self.on_inspected(id, result, buffer.expect("a read"), out);
            }
            Owner::Scrub => return self.on_scrubbed(io, result, buffer.expect("a read"), out),
        };
        let took_ns = io.now_ns().saturating_sub(slot.since_ns);
        self.counters
            .record(slot.kind, slot.bytes, took_ns, result.is_ok());
        let result = result.map(|response| match (buffer, response) {
            (Some(buffer), Response::Local(LocalResponse::PartialRead { missing, snapshot })) => {
                StoreReply::PartialRead {
                    buffer,
                    missing,
                    snapshot,
                }
            }
            (Some(buffer), _) => StoreReply::Read(buffer),
            (None, response) => StoreReply::Response(response),
        });
        out.push(StoreEvent::Reply { id, result });
    }
}

fn checksums_of(crcs: impl Iterator<Item = u32>) -> SmallVec<u32, 32> {
    crcs.map(checksum_of_crc).collect()
}
