//! The one driver of requests, for the main volume, its neighbours, clones and the guest's disk. It submits a request to
//! the real client, records it in the volume's oracle, and checks its result. The callers only choose the requests.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::corruption::Guesses;
use crate::sim::guest::GUEST_DISK;
use crate::sim::host::Client;
use crate::sim::in_flight::{InFlight, Issuer, Kind, Target};
use crate::sim::metad::VOLUME;
use crate::sim::sector_requests::{self, SECTORS};
use crate::sim::workload::runs_of;
use crate::stamp;
use host::DeviceOp;
use reactor::Driver;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Lba, VolumeId};
use ubs_verify::Oracle;
use volume::{HostBuffer, HostFault, HostOp, HostRequest};

/// Submits a request for whole blocks. Returns `None` if the arena has no free buffer.
fn submit_blocks(
    io: &mut dyn Driver,
    client: &mut Client,
    Target { volume, issuer }: Target,
    id: u64,
    op: &InFlight,
) -> Option<Result<(), HostFault>> {
    let blocks = u32::try_from(op.end - op.start).expect("small");
    let range = BlockRange::new(Lba(op.start), Blocks(blocks.max(1))).expect("in the volume");
    if !matches!(op.kind, Kind::Write { .. }) && client.gate_mut().is_paused(volume) {
        return None; // a front end would not be admitted
    }
    let op = match op.kind {
        Kind::Flush => HostOp::Flush,
        Kind::Read => HostOp::Read {
            range,
            into: io.arena().take_unreserved(blocks * BLOCK_BYTES)?,
        },
        Kind::Write { fua } => {
            let mut data = io.arena().take_unreserved(blocks * BLOCK_BYTES)?;
            stamp::fill(data.bytes_mut(), op.start, id, op.earliest);
            let data = data.freeze();
            // The gate notices the overwrites of guessed blocks. The visitor attaches without it.
            if issuer != Issuer::Visitor {
                let offset_bytes = op.start * u64::from(BLOCK_BYTES);
                let write = DeviceOp::Write {
                    offset_bytes,
                    data,
                    fua,
                };
                return Some(client.gate_mut().submit(io, volume, id, write));
            }
            HostOp::Write { range, data, fua }
        }
        Kind::Discard => HostOp::Discard { range },
        Kind::Zero { fua } => HostOp::Zero {
            range,
            no_unmap: op.no_unmap,
            fua,
        },
    };
    let submitted = client
        .volumes_mut()
        .submit(io, HostRequest { volume, id, op });
    Some(submitted.map_err(|_| HostFault::NotAttached))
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
    for (block, bytes) in (op.start..op.end).zip(data.bytes().as_chunks::<4096>().0) {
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

impl Sim {
    /// Returns the oracle of a volume, and the guesses that it must accept.
    fn oracle_of(&mut self, volume: VolumeId) -> (&mut Oracle, &Guesses) {
        let oracle = match volume {
            VOLUME => &mut self.oracle,
            GUEST_DISK => self.guest.as_mut().expect("this seed has a guest").oracle(),
            _ if self.clones.has(volume) => self.clones.oracle_of(volume),
            _ => self.neighbours.oracle_of(volume),
        };
        (oracle, &self.guesses)
    }

    /// Returns how many units of the volume's requests and oracle make a block.
    pub(crate) fn units_per_block(&self, volume: VolumeId) -> u64 {
        match volume {
            GUEST_DISK => SECTORS,
            _ if self.neighbours.has(volume) => self.neighbours.units_per_block(),
            _ => 1,
        }
    }

    /// Returns the ID and the description of a new request.
    pub(crate) fn new_request(
        &mut self,
        volume: VolumeId,
        era: u32,
        kind: Kind,
        (start, end): (u64, u64),
    ) -> (u64, InFlight) {
        let id = self.next_op;
        self.next_op += 1;
        let mut op = InFlight {
            kind,
            start,
            end,
            issued: self.oracle_of(volume).0.tick(),
            issued_ns: self.world.now_ns(),
            era,
            earliest: stamp::HEAD,
            no_unmap: id.is_multiple_of(2),
            asks_for_holes: false,
            found_full_store: false,
        };
        op.found_full_store = op.written_value(id).is_some() && self.has_full_store(volume, &op);
        (id, op)
    }

    /// Passes a request to clientd, and returns whether it accepts it. Returns `None` if clientd has no buffer or does
    /// not run.
    pub(crate) fn submit(
        &mut self,
        target: Target,
        id: u64,
        op: &InFlight,
    ) -> Option<Result<(), HostFault>> {
        let (volume, in_sectors) = (target.volume, self.units_per_block(target.volume) > 1);
        let submit = |io: &mut dyn Driver, client: &mut Client| {
            if !in_sectors {
                return submit_blocks(io, client, target, id, op);
            }
            let op = sector_requests::device_op(io, id, op)?;
            Some(client.gate_mut().submit(io, volume, id, op))
        };
        let result = match target.issuer {
            Issuer::Host(host) => self.on_reactor_of(host, volume, submit)?,
            Issuer::Visitor => self.as_visitor(submit),
        };
        self.rare.add(Rare::NoBuffer, result.is_none().into());
        if result == Some(Ok(())) {
            self.ops_count += 1;
            self.track_split_read(target, id, op);
            let (kind, start, end) = (op.kind, op.start, op.end);
            self.log(format_args!(
                "{:?}: #{id} {kind:?} [{start}, {end}) of {volume}",
                target.issuer
            ));
        }
        result
    }

    /// Records that a request can take effect from now on. Returns the units that it writes, and the value.
    pub(crate) fn begin_request(
        &mut self,
        volume: VolumeId,
        id: u64,
        op: &InFlight,
    ) -> Option<(Vec<(u64, u64)>, u64)> {
        let value = op.written_value(id)?;
        let units = self.tracked_units(volume, op);
        let (oracle, _) = self.oracle_of(volume);
        units
            .iter()
            .for_each(|unit| oracle.write_issued(*unit, value, op.issued));
        Some((runs_of(&units), value))
    }

    /// Returns the units of a request that the oracle must track. A large discard, and the final one of the main
    /// volume, skip those that were never written, because they are zero before and after.
    fn tracked_units(&mut self, volume: VolumeId, op: &InFlight) -> Vec<u64> {
        let range = op.start..op.end;
        if volume == VOLUME {
            let tracks_all = !self.faults_ended || self.plan.cost.is_some();
            let is_tracked = |block: &u64| tracks_all || self.write_log.was_written(*block);
            return range.filter(is_tracked).collect();
        }
        if !op.is_large() {
            return range.collect();
        }
        let mut touched = self.oracle_of(volume).0.touched();
        touched.retain(|block| range.contains(block));
        touched
    }

    /// Checks the result of a request of the oracle's current era, and returns the time of its end on the oracle's clock.
    pub(crate) fn complete_request(
        &mut self,
        target: Target,
        (id, op): (u64, &InFlight),
        result: Result<(), HostFault>,
        buffer: &HostBuffer,
    ) -> u64 {
        self.check_result(target, (id, op), result, true);
        let (volume, issued) = (target.volume, op.issued);
        let in_sectors = self.units_per_block(volume) > 1;
        let written = op.written_value(id).map(|_| self.tracked_units(volume, op));
        let written = written.into_iter().flatten();
        let (oracle, guesses) = self.oracle_of(volume);
        let (now, mut checked) = (oracle.tick(), Ok(()));
        match (op.kind, result) {
            (Kind::Read, Ok(())) if in_sectors => {
                checked = sector_requests::check_read(oracle, guesses, op, buffer)
            }
            (Kind::Read, Ok(())) => checked = check_read(oracle, guesses, op, buffer),
            (Kind::Flush, Ok(())) => oracle.flush_completed(issued),
            (Kind::Write { fua } | Kind::Zero { fua }, Ok(())) => {
                written.for_each(|unit| oracle.write_completed(unit, issued, now, fua));
            }
            (Kind::Discard, Ok(())) => {
                written.for_each(|unit| oracle.write_completed(unit, issued, now, false))
            }
            (_, Err(_)) => written.for_each(|unit| oracle.write_failed(unit, issued, now)),
        }
        if let Err(reason) = checked {
            self.fail(format!("{:?}: #{id} of {volume}: {reason}", target.issuer));
        }
        now
    }
}
