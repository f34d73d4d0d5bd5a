//! Chooses the disasters that strike a cluster after it has recovered from the random faults, and has the steps that
//! their scripts share. A step returns `None` if the script cannot continue.

use crate::sim::Sim;
use crate::sim::in_flight::Kind;
use crate::sim::metad::VOLUME;
use control_state::Command;
use reactor::sim::Prng;
use shardmap::units::Generation;

const DISASTER_SALT: u64 = 0x6469_7361_7374_6572;
/// The time limit of a step. A storaged pauses for up to 300 s after a failure.
const STEP_S: u64 = 700;
/// The maximum number of blocks that a script writes.
const BLOCKS_MAX: usize = 8;

/// The disasters of metad occur only in runs with restores, whose oracles follow renamed snapshots.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Disasters {
    pub(crate) reverts_metad: bool,
    pub(crate) rebuilds: bool,
    pub(crate) reverts_last_replica: bool,
    pub(crate) reverts_any_disks: bool,
    pub(crate) loses_last_replica: bool,
    pub(crate) reverts_last_writes: bool,
}

impl Disasters {
    pub(crate) fn draw(seed: u64) -> Self {
        let mut prng = Prng::new(seed ^ DISASTER_SALT);
        Self {
            reverts_metad: prng.chance(1, 4),
            rebuilds: prng.chance(1, 3),
            reverts_last_replica: prng.chance(1, 8),
            reverts_any_disks: prng.chance(1, 4),
            loses_last_replica: prng.chance(1, 4),
            reverts_last_writes: prng.chance(1, 2),
        }
    }
}

impl Sim {
    /// Runs a script that begins and ends with an attached volume, and then checks the data and the snapshots.
    pub(crate) fn recover_if(&mut self, is_drawn: bool, script: fn(&mut Self) -> Option<()>) {
        if is_drawn && self.finding.is_none() && script(self).is_some() {
            self.check_replicas_equal();
            self.check_generations_equal();
        }
    }

    pub(crate) fn await_step(&mut self, what: &str, done: impl FnMut(&Self) -> bool) -> Option<()> {
        let seconds = STEP_S + self.plan.resilver_s() * self.clones.count();
        self.wait_for(seconds, what, done).then_some(())
    }

    /// Reports a finding unless the condition holds.
    pub(crate) fn require_that(&mut self, holds: bool, what: &str) -> Option<()> {
        if !holds {
            self.fail(format!("expected that {what}"));
        }
        self.finding.is_none().then_some(())
    }

    pub(crate) fn detach_and_wait(&mut self) -> Option<()> {
        self.operator
            .todo
            .push_back(Command::ClearDesiredAttachment { volume: VOLUME });
        self.operate();
        self.await_step("the volume is detached", |sim| {
            sim.operator.todo.is_empty()
                && sim.holder().is_none()
                && sim.is_replicated_and_detached()
        })
    }

    pub(crate) fn attach_and_read(&mut self) -> Option<()> {
        self.move_volume_to(self.operator.target_host, false);
        self.await_step("the operator's commands are done", |sim| {
            sim.operator.todo.is_empty()
        })?;
        self.check_becomes_healthy("the volume is attached and healthy");
        self.finding.is_none().then_some(())
    }

    /// Durably overwrites a few blocks of the workload, the same ones each time. Returns each block with its value.
    pub(crate) fn write_sample(&mut self) -> Option<Vec<(u64, u64)>> {
        self.await_step("a host has attached the volume", |sim| {
            sim.holder().is_some()
        })?;
        let (host, failed) = (self.holder()?, self.failed_requests);
        let blocks: Vec<u64> = self.write_log.touched().collect();
        let mut written = Vec::new();
        for &block in blocks.iter().step_by(blocks.len() / BLOCKS_MAX + 1) {
            written.push((block, self.next_op));
            let is_accepted = self.start_io(
                host,
                self.oracle.era(),
                Kind::Write { fua: true },
                (block, block + 1),
            );
            self.await_step("a write completes", |sim| sim.hosts[host].ops.is_empty())?;
            self.require_that(
                is_accepted && self.failed_requests == failed,
                "a write to a healthy volume succeeds",
            )?;
        }
        Some(written)
    }

    pub(crate) fn snapshot_and_wait(&mut self) -> Option<Generation> {
        let is_complete = |sim: &Self| sim.main_volume().pending_snapshot().is_none();
        self.await_step("no snapshot is pending", is_complete)?;
        let generation = self.main_volume().head;
        self.create_snapshot();
        self.await_step("the snapshot is complete", is_complete)?;
        Some(generation)
    }
}
