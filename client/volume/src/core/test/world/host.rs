//! The simulated host, which issues random requests and checks their results against the oracle.

use super::{HOT, HostCall, MS, SimEvent, World};
use crate::core::test::store::{blocks, intact};
use crate::core::{Event, HostFault, HostOpKind, OpId, Position};
use shardmap::units::{BlockRange, Blocks, Lba};

impl World {
    pub(super) fn host_step(&mut self) -> Result<(), String> {
        let is_long = self.plan.settles && self.rng.one_in(12);
        let pause = 50_000 + self.rng.below(if is_long { 1_500 } else { 4 } * MS);
        let one = self.is_recording();
        let ready = self
            .client
            .as_ref()
            .is_some_and(|c| c.attached && c.calls.len() < if one { 1 } else { 8 });
        if self.ops_left == 0 {
            self.faults_stopped = true;
            return Ok(());
        }
        self.after(pause, SimEvent::HostStep);
        if self.plan.zombies && self.rng.one_in(2) {
            return self.zombie_step();
        }
        if self.plan.snapshots && !self.faults_stopped {
            self.snapshot_step();
        }
        if self.plan.switchovers && self.wants_switchover() {
            return self.release_if_drained();
        }
        if ready && !self.detaching {
            self.ops_left -= 1;
            if self.plan.slow_stores && self.ops_left + 10 == self.plan.host_ops {
                self.slow_down(Position::new(0));
            }
            return self.host_call();
        }
        Ok(())
    }

    pub(super) fn host_call(&mut self) -> Result<(), String> {
        let hot = HOT[usize::try_from(self.rng.below(HOT.len() as u64)).unwrap()];
        let start = hot + self.rng.below(6);
        let count = 1 + u32::try_from(self.rng.below(6)).unwrap();
        let (mut range, mut fua) = (
            BlockRange::new(Lba(start), Blocks(count)).unwrap(),
            self.rng.one_in(4),
        );
        let mut draw = self.rng.below(20);
        if self.is_recording() {
            range = BlockRange::new(Lba(0), Blocks(1)).unwrap();
            (draw, fua) = (draw.min(17), false);
        }
        let what = match draw {
            0..=7 => HostOpKind::Write { range, fua },
            8..=14 => HostOpKind::Read(range),
            15..=17 => HostOpKind::Flush,
            _ => HostOpKind::Zero {
                range,
                deallocate: fua,
                fua,
            },
        };
        let issued = self.oracle.stamp();
        let data: Vec<u64> = match what {
            HostOpKind::Write { .. } => blocks(range).map(|_| self.new_value()).collect(),
            HostOpKind::Read(_) => vec![u64::MAX; range.blocks().0 as usize],
            HostOpKind::Zero { .. }
            | HostOpKind::MarkLost(_)
            | HostOpKind::Flush
            | HostOpKind::Changes { .. } => {
                vec![0; count as usize]
            }
        };
        if matches!(what, HostOpKind::Write { .. } | HostOpKind::Zero { .. }) {
            for (block, value) in blocks(range).zip(&data) {
                self.oracle.write_issued(block, *value, issued);
            }
        }
        self.next_op += 1;
        let op = OpId(self.next_op);
        note!(self, "host {op:?} {what:?} {data:?}");
        let client = self.client.as_mut().expect("ready");
        client.calls.insert(op, HostCall { what, issued, data });
        self.step(Event::Host { op, what })
    }

    pub(super) fn new_value(&mut self) -> u64 {
        self.next_value += 1;
        self.next_value
    }

    pub(super) fn complete(
        &mut self,
        op: OpId,
        result: Result<(), HostFault>,
    ) -> Result<(), String> {
        let client = self.client.as_mut().expect("it completes");
        let call = client.calls.remove(&op).expect("completed once");
        note!(self, "done {op:?} {result:?}");
        self.record_done(call.what, call.data.first().copied(), result.is_ok());
        self.shard_done(call.what, call.data.first().copied(), result.is_ok());
        if self.zombies.steps() {
            return Ok(()); // the TLA+ model checks this result
        }
        let now = self.oracle.stamp();
        if result.is_err() {
            self.coverage.host_faults += 1;
        }
        match (call.what, result) {
            (HostOpKind::Read(range), Ok(())) => {
                self.coverage.reads += 1;
                for (block, value) in blocks(range).zip(call.data) {
                    self.check_intact(block, value)?;
                    self.oracle.read(block, intact(value), call.issued)?;
                }
            }
            (HostOpKind::Write { range, fua } | HostOpKind::Zero { range, fua, .. }, Ok(())) => {
                for block in blocks(range) {
                    self.oracle.write_completed(block, call.issued, now, fua);
                }
                if fua {
                    return self.check_survivors("after a durable write");
                }
            }
            (HostOpKind::Write { range, .. } | HostOpKind::Zero { range, .. }, Err(_)) => {
                for block in blocks(range) {
                    self.oracle.write_failed(block, call.issued, now);
                }
            }
            (HostOpKind::Flush, Ok(())) => {
                self.oracle.flush_completed(call.issued);
                self.client.as_mut().expect("it completes").has_inherited = false;
                return self.check_survivors("after a flush");
            }
            (HostOpKind::Read(range), Err(HostFault::Medium)) => {
                return self.check_read_error(range, call.issued);
            }
            (HostOpKind::Read(_) | HostOpKind::Flush, Err(_)) => {}
            (HostOpKind::MarkLost(_), _) => unreachable!("only a rollback sends it"),
            (HostOpKind::Changes { .. }, _) => unreachable!("asked of views only"),
        }
        Ok(())
    }
}
