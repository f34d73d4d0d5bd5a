//! The workload: generates the hosts' requests to the main volume, and checks their results against the oracle.

use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::corruption::Guesses;
use crate::sim::metad::VOLUME;
use crate::sim::task::{CriticalMoment, Party, Task};
use crate::stamp;
use host::DeviceOp;
use reactor::Driver;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, EXTENT_BLOCKS, Generation, Lba, VolumeId};
use std::ops::Range;
use ubs_verify::Oracle;
use volume::{HostBuffer, HostFault, HostOp, HostRequest};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Read,
    Write { fua: bool },
    Zero { fua: bool },
    Discard,
    Flush,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct InFlight {
    pub(crate) kind: Kind,
    /// The request covers the blocks `[start, end)`.
    pub(crate) start: u64,
    pub(crate) end: u64,
    pub(crate) issued: u64,
    /// The virtual time of the issue. `issued` is on the oracle's clock.
    pub(crate) issued_ns: u64,
    pub(crate) era: u32,
    /// The earliest generation that a write can belong to.
    pub(crate) earliest: Generation,
    /// For a zeroing, whether the space stays allocated.
    pub(crate) no_unmap: bool,
}

impl InFlight {
    pub(crate) const fn zeroes(&self) -> bool {
        matches!(self.kind, Kind::Zero { .. } | Kind::Discard)
    }
}

impl InFlight {
    /// Returns the value that the request writes: its ID, or zero for a zeroing. Returns `None` for a read or a flush.
    pub(crate) const fn written_value(&self, id: u64) -> Option<u64> {
        match self.kind {
            Kind::Write { .. } => Some(id),
            Kind::Zero { .. } | Kind::Discard => Some(0),
            Kind::Read | Kind::Flush => None,
        }
    }
}

/// Builds the request for clientd, with its buffer. Returns `None` if the arena has no free buffer.
pub(crate) fn request_of(
    io: &mut dyn Driver,
    volume: VolumeId,
    id: u64,
    op: &InFlight,
) -> Option<HostRequest> {
    let blocks = u32::try_from(op.end - op.start).expect("small");
    let range = BlockRange::new(Lba(op.start), Blocks(blocks.max(1))).expect("in the volume");
    let op = match op.kind {
        Kind::Flush => HostOp::Flush,
        Kind::Read => HostOp::Read {
            range,
            into: io.arena().take_unreserved(blocks * BLOCK_BYTES)?,
        },
        Kind::Write { fua } => {
            let mut data = io.arena().take_unreserved(blocks * BLOCK_BYTES)?;
            stamp::fill(data.bytes_mut(), op.start, id, op.earliest);
            HostOp::Write {
                range,
                data: data.freeze(),
                fua,
            }
        }
        Kind::Discard => HostOp::Discard { range },
        Kind::Zero { fua } => HostOp::Zero {
            range,
            no_unmap: op.no_unmap,
            fua,
        },
    };
    Some(HostRequest { volume, id, op })
}

/// Reports to an oracle how a request of its current era has ended, for the given `blocks`.
pub(crate) fn check_completion(
    oracle: &mut Oracle,
    guesses: &Guesses,
    op: &InFlight,
    now: u64,
    is_ok: bool,
    buffer: &HostBuffer,
    blocks: impl IntoIterator<Item = u64>,
) -> Result<(), String> {
    let issued = op.issued;
    match (op.kind, is_ok) {
        (Kind::Read, true) => return check_read(oracle, guesses, op, buffer),
        (Kind::Flush, true) => oracle.flush_completed(issued),
        (Kind::Read | Kind::Flush, false) => {}
        (Kind::Write { fua } | Kind::Zero { fua }, true) => {
            let blocks = blocks.into_iter();
            blocks.for_each(|block| oracle.write_completed(block, issued, now, fua));
        }
        (Kind::Discard, true) => {
            let blocks = blocks.into_iter();
            blocks.for_each(|block| oracle.write_completed(block, issued, now, false));
        }
        (Kind::Write { .. } | Kind::Zero { .. } | Kind::Discard, false) => {
            let blocks = blocks.into_iter();
            blocks.for_each(|block| oracle.write_failed(block, issued, now));
        }
    }
    Ok(())
}

fn check_read(
    oracle: &mut Oracle,
    guesses: &Guesses,
    op: &InFlight,
    buffer: &HostBuffer,
) -> Result<(), String> {
    let HostBuffer::Read(data) = buffer else {
        return Err("the read completed without its buffer".into());
    };
    for (block, bytes) in (op.start..op.end).zip(data.bytes().chunks_exact(4096)) {
        if guesses.has_block(block, bytes) {
            continue;
        }
        let value = stamp::write_id_of(bytes, block, stamp::HEAD);
        let value = value.map_err(|content| format!("block {block} is {content}"))?;
        let read = oracle.read(block, value, op.issued);
        read.map_err(|illegal| illegal.to_string())?;
    }
    Ok(())
}

/// The number of requests that an ordinary file system has outstanding under load.
const DEEP: usize = 32;
/// A queue of up to this depth may be refilled a little beyond the end of its burst.
const SHALLOW: usize = 12;
const BURST: (u64, u64) = (10, 120);
/// How often a host that a script has paused checks whether it may continue.
const QUIET_NS: u64 = 50_000_000;

/// Groups ascending blocks into contiguous runs of at most 32.
pub(crate) fn runs_of(blocks: &[u64]) -> Vec<(u64, u64)> {
    let mut runs: Vec<(u64, u64)> = Vec::new();
    for block in blocks {
        match runs.last_mut() {
            Some((start, end)) if *end == *block && *end - *start < 32 => *end += 1,
            Some(_) | None => runs.push((*block, *block + 1)),
        }
    }
    runs
}

impl Sim {
    pub(crate) fn work_soon(&mut self, host: usize) {
        let boot_id = self.hosts[host].boot_id;
        self.schedule(0, Task::Work(Party::Host(host), boot_id));
    }

    /// Refills the host's queue, and schedules the next refill.
    pub(crate) fn on_work(&mut self, host: usize) {
        let it = &self.hosts[host];
        let Some(era) = it.serving.filter(|_| !it.failed && !self.faults_ended) else {
            return;
        };
        if it.burst_left == 0 {
            let burst = self.load_prng.within(BURST.0, BURST.1);
            self.hosts[host].burst_left = u32::try_from(burst).expect("small");
        }
        if self.is_quiet() {
            let boot_id = self.hosts[host].boot_id;
            return self.schedule(QUIET_NS, Task::Work(Party::Host(host), boot_id));
        }
        let left = usize::try_from(self.hosts[host].burst_left).expect("small");
        let outstanding = self.hosts[host].ops.len() + self.throttled_on(host);
        let free_slots = self.plan.depth.saturating_sub(outstanding);
        let free_slots = free_slots.min(left.max(SHALLOW));
        let some = if free_slots == 0 {
            0
        } else {
            1 + index(&mut self.load_prng, free_slots)
        };
        for _ in 0..some {
            if let Some(range) = self.hosts[host].to_read.pop() {
                self.start_io(host, era, Kind::Read, range);
            } else {
                self.issue(host, era);
            }
        }
        let it = &mut self.hosts[host];
        it.burst_left = it
            .burst_left
            .saturating_sub(u32::try_from(some).expect("small"));
        let pause = if it.burst_left == 0 {
            self.plan.pause_ns
        } else {
            self.plan.think_ns
        };
        let boot_id = it.boot_id;
        let pause = self.load_prng.within(pause.0, pause.1);
        self.schedule(pause, Task::Work(Party::Host(host), boot_id));
    }

    /// Plans the reads of a host that has just attached. Each block is read twice: the first read settles its value,
    /// which must then stay.
    pub(crate) fn plan_reading(&mut self, host: usize) {
        let look = std::mem::take(&mut self.scripts.read_all) && self.plan.mix.read > 0;
        if self.plan.reads_first || look {
            let runs = runs_of(&self.oracle.touched());
            self.hosts[host].to_read = [runs.clone(), runs].concat();
        }
    }

    pub(crate) fn issue(&mut self, host: usize, era: u32) {
        let kind = self.draw_kind();
        let (start, end) = match kind {
            Kind::Flush => (0, 0),
            Kind::Read | Kind::Write { .. } | Kind::Zero { .. } | Kind::Discard => {
                self.draw_range(kind)
            }
        };
        self.offer_io(host, era, kind, (start, end));
    }

    fn draw_kind(&mut self) -> Kind {
        let mix = self.plan.mix;
        let kinds = [
            (mix.read, Kind::Read),
            (mix.write, Kind::Write { fua: false }),
            (mix.write_fua, Kind::Write { fua: true }),
            (mix.zero, Kind::Zero { fua: false }),
            (mix.flush, Kind::Flush),
        ];
        let total = kinds.iter().map(|(share, _)| share).sum();
        let mut roll = self.load_prng.below(total);
        for (share, kind) in kinds {
            if roll < share {
                let fua = kind == Kind::Zero { fua: false } && self.load_prng.chance(1, 6);
                return if fua { Kind::Zero { fua } } else { kind };
            }
            roll -= share;
        }
        unreachable!("the random number is below the sum of the shares")
    }

    fn draw_range(&mut self, kind: Kind) -> (u64, u64) {
        let size = self.plan.size_blocks();
        let spot = self.plan.hot[index(&mut self.load_prng, self.plan.hot.len())];
        let start = (spot + self.load_prng.below(self.plan.spread_blocks)).min(size - 1);
        let most = [1, 2, 4, 8, 32][index(&mut self.load_prng, self.plan.sizes)];
        let mut blocks = self.load_prng.within(1, most);
        let mut start = start;
        if matches!(kind, Kind::Zero { .. }) && self.load_prng.chance(1, 3) {
            // Align to extents, so that whole extents are freed.
            let extent = u64::from(EXTENT_BLOCKS);
            (start, blocks) = (
                start / extent * extent,
                extent * self.load_prng.within(1, 3),
            );
        }
        (start, (start + blocks).min(size))
    }

    /// Issues one request. Returns false if it was not accepted.
    pub(crate) fn start_io(
        &mut self,
        host: usize,
        era: u32,
        kind: Kind,
        (start, end): (u64, u64),
    ) -> bool {
        let id = self.next_op;
        self.next_op += 1;
        let no_unmap = self.load_prng.chance(1, 3);
        let discard = self.load_prng.chance(1, 2);
        let kind = if discard && kind == (Kind::Zero { fua: false }) {
            Kind::Discard
        } else {
            kind
        };
        let op = InFlight {
            kind,
            start,
            end,
            issued: self.oracle.tick(),
            issued_ns: self.world.now_ns(),
            era,
            earliest: self.earliest_generation(),
            no_unmap,
        };
        // The arena or the volume's queue is full, or the volume has just been detached.
        if !self.submit(host, id, &op) {
            return false;
        }
        let current = era == self.oracle.era();
        let value = op.written_value(id);
        if let (Some(value), true) = (value, current) {
            self.note_issued(id, value, (start, end), op.issued);
        }
        self.hosts[host].ops.insert(id, op);
        self.ops_count += 1;
        if self.hosts[host].ops.len() >= DEEP {
            self.rare.note(Rare::DeepQueue);
        }
        if self.hosts[host].ops.len() > usize::from(self.plan.queue_depth) {
            self.rare.note(Rare::ShortQueue);
        }
        self.log(format_args!("host {host}: #{id} {kind:?} [{start}, {end})"));
        if value.is_some() && current {
            self.wrote_at_ns = self.world.now_ns();
            self.on_moment(CriticalMoment::Write);
        }
        true
    }

    /// Submits a request to clientd. Returns false if it was not accepted.
    pub(crate) fn submit(&mut self, host: usize, id: u64, op: &InFlight) -> bool {
        let mut starved = false;
        let accepted = self.on_reactor_of(host, VOLUME, |io, client| {
            let request = request_of(io, VOLUME, id, op);
            starved = request.is_none();
            let request = request?;
            let HostOp::Write { range, data, fua } = request.op else {
                if client.gate_mut().is_paused(VOLUME) {
                    return None; // a front end would not be admitted
                }
                return client.volumes_mut().submit(io, request).ok();
            };
            // The gate notices the overwrites of guessed blocks.
            let offset_bytes = range.start().0 * u64::from(BLOCK_BYTES);
            let write = DeviceOp::Write {
                offset_bytes,
                data,
                fua,
            };
            client.gate_mut().submit(io, VOLUME, id, write).ok()
        });
        if starved {
            self.rare.note(Rare::NoBuffer);
        }
        accepted == Some(Some(()))
    }

    /// Records the start of a write or a zeroing (value 0) of the current era.
    fn note_issued(&mut self, id: u64, value: u64, (start, end): (u64, u64), issued: u64) {
        for block in self.blocks_to_track(start..end) {
            self.oracle.write_issued(block, value, issued);
        }
        let is_scripted = self.plan.cost.is_some_and(|it| it.takes_snapshots());
        if !self.faults_ended || self.backups_are_running() || is_scripted {
            let data = (value != 0).then_some(value);
            self.write_log.issued(id, data, (start, end), issued);
        }
    }

    /// Returns the blocks that the oracle must track. The final discard skips those that were never written, because
    /// they are zero before and after.
    fn blocks_to_track(&self, range: Range<u64>) -> Vec<u64> {
        let tracks_all = !self.faults_ended || self.plan.cost.is_some();
        let noted = |block: &u64| tracks_all || self.write_log.was_written(*block);
        range.filter(noted).collect()
    }

    pub(crate) fn on_done(
        &mut self,
        host: usize,
        id: u64,
        result: Result<(), HostFault>,
        buffer: &HostBuffer,
    ) {
        let Some(op) = self.hosts[host].ops.remove(&id) else {
            return self.fail(format!("host {host}: #{id} completed twice"));
        };
        match &result {
            Ok(()) => self.log(format_args!("host {host}: #{id} done")),
            Err(fault) => self.log(format_args!("host {host}: #{id} {fault}")),
        }
        self.failed_requests += u64::from(result.is_err());
        if result == Err(HostFault::Medium) {
            self.rare.note(Rare::MediumFault);
        }
        if result == Err(HostFault::NoSpace) {
            self.without_space.insert(id, op.start);
        }
        if result == Err(HostFault::Range) {
            return self.fail(format!(
                "host {host}: #{id} {op:?} is refused as out of range"
            ));
        }
        if op.era == self.oracle.era() {
            self.on_done_current(host, id, &op, result, buffer);
        } else {
            self.on_done_superseded(host, id, &op, result, buffer);
        }
    }

    fn on_done_current(
        &mut self,
        host: usize,
        id: u64,
        op: &InFlight,
        result: Result<(), HostFault>,
        buffer: &HostBuffer,
    ) {
        let now = self.oracle.tick();
        let changes = op.written_value(id).is_some();
        if changes && self.began_superseded(op) {
            if result.is_ok() {
                let kind = op.kind;
                self.fail(format!(
                    "host {host} is superseded by a storaged, and its #{id} {kind:?} is acknowledged"
                ));
            }
            self.rare.note(Rare::OfflineFencedWrite);
        }
        if changes && result.is_ok() {
            self.write_log.completed(id, now);
        }
        if op.kind == Kind::Read && result == Err(HostFault::Medium) {
            self.check_failed_read(VOLUME, self.status_of(host), op.start..op.end, op.issued_ns);
        }
        let blocks = self.blocks_to_track(op.start..op.end);
        let checked = check_completion(
            &mut self.oracle,
            &self.guesses,
            op,
            now,
            result.is_ok(),
            buffer,
            blocks,
        );
        if let Err(reason) = checked {
            self.fail(format!("host {host}: #{id}: {reason}"));
        }
    }

    /// Checks a request of a superseded client, which must neither change data nor complete a flush.
    fn on_done_superseded(
        &mut self,
        host: usize,
        id: u64,
        op: &InFlight,
        result: Result<(), HostFault>,
        buffer: &HostBuffer,
    ) {
        let late = self.began_superseded(op);
        match (op.kind, result) {
            (Kind::Write { .. } | Kind::Zero { .. } | Kind::Discard, Ok(())) if late => {
                self.fail(format!(
                    "host {host} is superseded, and its #{id} {:?} is acknowledged",
                    op.kind
                ));
            }
            // This is allowed if everything that the flush covers was durable, which the new era must then show.
            (Kind::Flush, Ok(())) if op.era + 1 == self.oracle.era() => {
                if let Err(illegal) = self.oracle.late_flush_completed(op.issued) {
                    self.fail(format!(
                        "flush #{id} of a superseded client was durable, yet {illegal}"
                    ));
                }
            }
            (Kind::Write { .. } | Kind::Zero { .. } | Kind::Discard | Kind::Flush, Err(_)) => {
                if late {
                    self.rare.note(Rare::SupersededWriteRefused);
                }
            }
            // The data may be stale, but it must come from a real write.
            (Kind::Read, Ok(())) => self.check_stamps(host, id, op, buffer),
            (Kind::Read, Err(_)) => {}
            (Kind::Write { .. } | Kind::Zero { .. } | Kind::Discard | Kind::Flush, Ok(())) => {}
        }
    }

    /// Returns whether the request began after its client was superseded.
    fn began_superseded(&self, op: &InFlight) -> bool {
        let next = self.eras.get(&(op.era + 1));
        let moments = next
            .into_iter()
            .chain(self.offline_resilvers.superseded.get(&op.era));
        moments.into_iter().any(|began| op.issued > *began)
    }

    fn check_stamps(&mut self, host: usize, id: u64, op: &InFlight, buffer: &HostBuffer) {
        let HostBuffer::Read(data) = buffer else {
            return self.fail(format!("host {host}: #{id} completed without its buffer"));
        };
        for (block, bytes) in (op.start..op.end).zip(data.bytes().chunks_exact(4096)) {
            if let Err(content) = stamp::write_id_of(bytes, block, stamp::HEAD)
                && !self.guesses.has_block(block, bytes)
            {
                return self.fail(format!("host {host}: #{id} block {block} is {content}"));
            }
        }
    }
}
