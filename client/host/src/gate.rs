//! Converts the byte-addressed IO requests of the front ends (ublk and NBD) into the 4 KiB block requests that volumes
//! accept. Before a front end takes a buffer for a request, it asks [`Gate::admit`].
//!
//! A request to a device with 4096-byte sectors passes unchanged. Requests to a device with 512-byte sectors, or to an
//! NBD export, go through an [`Emulator`], which turns partial blocks into read-modify-write cycles.

mod admission;
mod emulator;
mod switchover;
mod work_map;

use crate::core::overwritten_guesses::OverwrittenGuesses;
use crate::core::rate_limit::RateLimiter;
use crate::core::rates::{Durations, Totals, Traffic};
use crate::core::switchover::{Phase, Switchover};
use emulator::Emulator;
use reactor::{Buf, BufMut, Completion, Driver, TimerId, Token};
use shardmap::canary::{Mechanism, enabled};
use shardmap::device::SectorSize;
use shardmap::units::{
    BLOCK_BYTES, BlockRange, Blocks, Generation, Lba, Moment, RegionIndex, VolumeId,
};
use std::collections::BTreeMap;
use volume::latency::Histogram;
use volume::{AttachGrant, HostFault, HostOp, HostRequest, VolumeEvent, Volumes};
use work_map::WorkMap;

/// A request of a front end. Offsets and lengths are multiples of the volume's sector size, within the limits of
/// [`HostOp`].
#[derive(Debug)]
pub enum DeviceOp {
    Read {
        offset_bytes: u64,
        into: BufMut,
    },
    Write {
        offset_bytes: u64,
        data: Buf,
        fua: bool,
    },
    Flush,
    /// A discard or a write of zeroes; after either the range reads as zeroes.
    Zero {
        offset_bytes: u64,
        len_bytes: u32,
        /// The space is allocated.
        no_unmap: bool,
        fua: bool,
    },
    /// Finds the blocks with data in the 16 regions that start at `from`. All other blocks read as zeroes.
    Allocation {
        from: RegionIndex,
    },
}

impl DeviceOp {
    /// Returns the offset and the length in bytes.
    fn extent(&self) -> Option<(u64, u32)> {
        match self {
            Self::Read { offset_bytes, into } => Some((*offset_bytes, into.len_bytes())),
            Self::Write {
                offset_bytes, data, ..
            } => Some((*offset_bytes, data.len_bytes())),
            Self::Zero {
                offset_bytes,
                len_bytes,
                ..
            } => Some((*offset_bytes, *len_bytes)),
            Self::Flush | Self::Allocation { .. } => None,
        }
    }

    fn is_aligned(&self, unit_bytes: u32) -> bool {
        self.extent().is_none_or(|(offset, len)| {
            offset.is_multiple_of(unit_bytes.into()) && len.is_multiple_of(unit_bytes)
        })
    }

    /// Converts the request to blocks. Fails unless it covers one or more whole blocks.
    fn into_blocks(self) -> Result<HostOp, HostFault> {
        let extent = self.extent().filter(|_| self.is_aligned(BLOCK_BYTES));
        let range = extent.and_then(|(offset, len)| {
            BlockRange::new(
                Lba(offset / u64::from(BLOCK_BYTES)),
                Blocks(len / BLOCK_BYTES),
            )
        });
        let range = range.ok_or(HostFault::Range);
        Ok(match self {
            Self::Read { into, .. } => HostOp::Read {
                range: range?,
                into,
            },
            Self::Write { data, fua, .. } => HostOp::Write {
                range: range?,
                data,
                fua,
            },
            Self::Flush => HostOp::Flush,
            Self::Zero { no_unmap, fua, .. } => HostOp::Zero {
                range: range?,
                no_unmap,
                fua,
            },
            Self::Allocation { from } => HostOp::Changes {
                from,
                after: Generation(0),
            },
        })
    }
}

#[derive(Debug)]
pub struct Gate {
    volumes: Volumes,
    /// One for each volume with 512-byte sectors.
    emulators: WorkMap<Emulator>,
    /// Events of the volumes that the emulators have not seen yet.
    unfiltered: Vec<VolumeEvent>,
    /// One for each volume that has had a limit since its attach.
    limiters: BTreeMap<VolumeId, RateLimiter>,
    /// One for each volume whose head has guessed blocks.
    pub(crate) guesses: BTreeMap<VolumeId, OverwrittenGuesses>,
    /// One for each disk of a virtual machine, and for each device that is being reclaimed.
    switchovers: WorkMap<Switchover>,
    /// The disks that admit no requests, each with those that were submitted nevertheless. The front end's limit on
    /// outstanding requests bounds them.
    paused: BTreeMap<VolumeId, Vec<(u64, DeviceOp)>>,
    /// The unfinished requests of the disks that wait for a takeover.
    interrupted: BTreeMap<VolumeId, Vec<HostRequest>>,
    /// The completions of requests that have not reached a volume.
    completed: Vec<VolumeEvent>,
    admission_token: Token,
    admission_timer: Option<(Moment, TimerId)>,
}

impl Gate {
    pub(crate) const fn new(volumes: Volumes, admission_token: Token) -> Self {
        Self {
            volumes,
            emulators: WorkMap::new(),
            unfiltered: Vec::new(),
            limiters: BTreeMap::new(),
            guesses: BTreeMap::new(),
            switchovers: WorkMap::new(),
            paused: BTreeMap::new(),
            interrupted: BTreeMap::new(),
            completed: Vec::new(),
            admission_token,
            admission_timer: None,
        }
    }

    pub(crate) const fn volumes(&self) -> &Volumes {
        &self.volumes
    }

    pub(crate) const fn volumes_mut(&mut self) -> &mut Volumes {
        &mut self.volumes
    }

    /// Begins to attach a volume, as [`Volumes::attach`] does.
    pub(crate) fn attach(
        &mut self,
        io: &mut dyn Driver,
        grant: &AttachGrant,
        sector_size: SectorSize,
    ) -> Result<(), String> {
        let emulator = match (sector_size, self.emulators.get_mut(&grant.volume)) {
            (SectorSize::Bytes4096, _) => None,
            // A disk keeps its emulator, so that a switchover does not depend on a free buffer.
            (SectorSize::Bytes512, Some(emulator)) => {
                (emulator.reads, emulator.writes) = (Traffic::default(), Traffic::default());
                None
            }
            (SectorSize::Bytes512, None) => Some(Emulator::new(io, grant.volume)?),
        };
        self.volumes
            .attach(io, grant)
            .map_err(|reason| reason.to_string())?;
        if let Some(emulator) = emulator {
            self.emulators.insert(grant.volume, emulator);
        }
        Ok(())
    }

    /// Starts a request. Unless this fails, the request ends in exactly one [`VolumeEvent::HostDone`] with this `id`.
    /// The front end keeps at most [`volume::limits::HOST_OPS_MAX`] requests outstanding per volume.
    pub fn submit(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        id: u64,
        op: DeviceOp,
    ) -> Result<(), HostFault> {
        if self.switchovers.contains_key(&volume) {
            return self.submit_to_disk(io, volume, id, op);
        }
        self.start(io, volume, id, op)
    }

    #[inline]
    fn start(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        id: u64,
        op: DeviceOp,
    ) -> Result<(), HostFault> {
        let is_tracked = !self.guesses.is_empty() && !matches!(op, DeviceOp::Read { .. });
        let written = if is_tracked { op.extent() } else { None };
        self.pass_to_volume(io, volume, id, op)?;
        if let Some((offset_bytes, len_bytes)) = written
            && let Some(guesses) = self.guesses.get_mut(&volume)
        {
            guesses.on_write(id, offset_bytes, len_bytes);
        }
        Ok(())
    }

    #[inline]
    fn pass_to_volume(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        id: u64,
        op: DeviceOp,
    ) -> Result<(), HostFault> {
        if let Some(emulator) = self.emulators.get_mut(&volume) {
            emulator.accept(id, op)?;
            emulator.start_ready(io, &mut self.volumes);
            return Ok(());
        }
        let op = op.into_blocks()?;
        let submitted = self.volumes.submit(io, HostRequest { volume, id, op });
        submitted.map_err(|refused| {
            tracing::error!(%volume, why = %refused.reason, "the volume refused a request");
            HostFault::NotAttached
        })
    }

    /// Ends the wait of a request that [`VolumeEvent::WaitsForSpace`] has named, as [`Volumes::cancel_wait`] does. If
    /// another part of the request waits later, the event is repeated.
    pub fn cancel_wait(&mut self, io: &dyn Driver, volume: VolumeId, id: u64) {
        match self.emulators.get(&volume) {
            Some(emulator) => emulator
                .parts_of(id)
                .for_each(|part| self.volumes.cancel_wait(io, volume, part)),
            None => self.volumes.cancel_wait(io, volume, id),
        }
    }

    /// Returns the counters of a volume, or `None` if it is not attached.
    pub(crate) fn totals(&self, volume: VolumeId) -> Option<Totals> {
        let counters = self.volumes.status(volume)?.counters;
        let latencies = self.volumes.latencies(volume)?;
        let traffic = |requests, bytes| Traffic { requests, bytes };
        let (reads, writes) = match self.emulators.get(&volume) {
            Some(emulator) => (emulator.reads, emulator.writes),
            None => (
                traffic(counters.reads, counters.read_bytes),
                traffic(counters.writes + counters.zeroes, counters.written_bytes),
            ),
        };
        let durations = |of: &Histogram| Durations {
            count: of.count(),
            sum_ns: of.sum_ns(),
        };
        Some(Totals {
            reads,
            writes,
            read_durations: durations(&latencies.reads),
            write_durations: durations(&latencies.writes),
            throttled_ns: self.throttled_ns(volume),
        })
    }

    /// Handles a completion, as [`Volumes::on_completion`] does.
    pub(crate) fn on_completion(
        &mut self,
        io: &mut dyn Driver,
        completion: Completion,
        out: &mut Vec<VolumeEvent>,
    ) {
        self.volumes
            .on_completion(io, completion, &mut self.unfiltered);
        if !self.unfiltered.is_empty() {
            self.filter(out);
        }
    }

    /// Ends a reactor iteration, as [`Volumes::on_iteration_end`] does.
    pub(crate) fn on_iteration_end(&mut self, io: &mut dyn Driver, out: &mut Vec<VolumeEvent>) {
        if !self.completed.is_empty() {
            out.append(&mut self.completed);
        }
        // A part that ends may let another one start, and nothing may be left unsent.
        loop {
            debug_assert!(
                self.emulators
                    .are_others_idle(|_, it| !it.has_queued_parts())
            );
            if self.emulators.has_active() {
                self.start_queued_parts(io);
            }
            self.volumes.on_iteration_end(io, &mut self.unfiltered);
            if self.unfiltered.is_empty() {
                return;
            }
            self.filter(out);
        }
    }

    fn start_queued_parts(&mut self, io: &mut dyn Driver) {
        self.emulators.retain_active(|volume, emulator| {
            let may_start = match self.switchovers.get(&volume).map(Switchover::phase) {
                Some(Phase::Interrupted) => false,
                // The canary interrupts a cycle, and continues it when the volume returns.
                Some(Phase::Releasing | Phase::Standby) => {
                    enabled(Mechanism::SwitchoverPartialWrite)
                }
                Some(Phase::Serving | Phase::Draining | Phase::Failed) | None => true,
            };
            if may_start {
                emulator.start_ready(io, &mut self.volumes);
            }
            emulator.has_queued_parts()
        });
    }

    /// Passes events on. Those of parts become events of whole requests.
    fn filter(&mut self, out: &mut Vec<VolumeEvent>) {
        let before = out.len();
        for mut event in self.unfiltered.drain(..) {
            if let VolumeEvent::WaitsForSpace { volume, id } = &mut event
                && let Some(emulator) = self.emulators.get(volume)
            {
                *id = emulator.request_of(*id);
            }
            if let VolumeEvent::Detached { volume }
            | VolumeEvent::AttachFailed { volume, .. }
            | VolumeEvent::Released { volume, .. } = &event
            {
                self.guesses.remove(volume);
                let may_return = self.switchovers.contains_key(volume)
                    && !matches!(event, VolumeEvent::Detached { .. });
                if !may_return {
                    self.limiters.remove(volume);
                } else if let Some(limiter) = self.limiters.get_mut(volume) {
                    limiter.end_attachment();
                }
                if !may_return && let Some(emulator) = self.emulators.remove(volume) {
                    emulator.fail_all(out);
                }
            }
            if let VolumeEvent::HostDone { volume, .. } = &event
                && let Some(emulator) = self.emulators.get_mut(volume)
                && let VolumeEvent::HostDone {
                    id, result, buffer, ..
                } = event
            {
                out.extend(emulator.on_done(id, result, buffer));
            } else {
                out.push(event);
            }
        }
        if !self.switchovers.is_empty() {
            self.count_completions(&out[before..]);
        }
    }
}
