//! Simulates the temporary host with which `ubsctl volume accept-reverted` and `accept-stale` change the replicas of the
//! main volume.

use crate::sim::Sim;
use crate::sim::host::{nqn, volumes_config};
use crate::sim::metad::VOLUME;
use crate::sim::probe::{Attempt, Probe, ProbeCommand};
use crate::sim::security::Machine;
use control_health::guards::reverted::stale_head;
use control_state::{Command, HostId, NewHost, Reply, Role, VolumeChange};
use reactor::sim::NodeId;
use shardmap::generations::VolumeGenerations;
use shardmap::units::{Nsid, ReplicaId};
use uuid::Uuid;

const ADMINISTRATOR: Uuid = Uuid::from_u128(0xc1_ffe0);
const TEMPORARY_HOST: Uuid = Uuid::from_u128(0xc1_ffe1);

/// A slice, and the generations that its store has.
pub(super) type Replica = (ReplicaId, Nsid, VolumeGenerations);

impl Sim {
    /// Registers the host, sends `request` for it, and attaches the volume. Returns the operator's machine.
    pub(super) fn attach_for_operator(
        &mut self,
        request: impl FnOnce(HostId) -> Command,
    ) -> Option<NodeId> {
        let (node, volume) = (self.world.add_node(), VOLUME);
        let machine = Machine {
            role: Role::Admin,
            uuid: ADMINISTRATOR,
            name: "administrator".into(),
        };
        self.secure_tool(&machine, node);
        let reply = self.execute(Command::RegisterHost(NewHost {
            uuid: TEMPORARY_HOST,
            name: "accept".into(),
            host_nqn: nqn(TEMPORARY_HOST),
        }));
        let Reply::Host(host) = reply else {
            self.fail(format!("the temporary host is not registered: {reply:?}"));
            return None;
        };
        self.execute_or_fail(request(host));
        let reply = self.execute(Command::Attach { volume, host });
        self.require_that(
            matches!(reply, Reply::Granted(_)),
            &format!("{reply:?} is a grant"),
        )?;
        self.run_for(1); // the servers learn of the host
        Some(node)
    }

    /// Begins the volume's head on these slices, removes the host, and ends the revert.
    pub(super) fn advance_and_release(&mut self, node: NodeId, replicas: &[Replica]) -> Option<()> {
        let known = self.main_volume().generations();
        let head = known.pending().unwrap_or(known.head);
        for replica @ (.., has) in replicas {
            if let Some(old_head) = stale_head(has, head) {
                let commands = [
                    ProbeCommand::BeginGeneration(head),
                    ProbeCommand::CompleteGeneration(old_head),
                ];
                self.send_in_session(node, replica, &commands)?;
            }
        }
        let host = self.main_volume().attachment?.host;
        self.execute_or_fail(Command::ForceDetach { volume: VOLUME });
        self.execute_or_fail(Command::RemoveHost { host });
        self.change_main_volume(VolumeChange::EndRevert);
        Some(())
    }

    /// Opens a slice, sends it commands that must succeed, and closes it.
    pub(super) fn send_in_session(
        &mut self,
        node: NodeId,
        (store, nsid, _): &Replica,
        commands: &[ProbeCommand],
    ) -> Option<()> {
        let open = ProbeCommand::Open(VOLUME, self.main_volume().epoch);
        let commands = [&[open], commands, &[ProbeCommand::Close]].concat();
        let count = commands.len();
        let (address, server) = self.target_of(self.bay_of(*store));
        let config = volumes_config(&self.plan, TEMPORARY_HOST, 0).initiator;
        let subsystem = storaged_shell::subsystem_nqn(server);
        let probe = self.world.boot(node, |io| {
            Probe::connect(io, config, (address, &subsystem), *nsid)
        });
        let attempts = commands.into_iter().map(|command| Attempt {
            command,
            is_forbidden: false,
        });
        probe.borrow_mut().queued.extend(attempts);
        self.await_step("a store answers the operator", |_| {
            probe.borrow().is_idle() || probe.borrow().lost.is_some()
        })?;
        self.world.crash(node);
        // The store may drop its old head at any time, because metad has no such snapshot.
        let now = self.generations_of(*store, *nsid);
        let was_dropped = |command: &ProbeCommand| matches!((command, &now), (ProbeCommand::CompleteGeneration(old), Some(now)) if !now.snapshots.contains_key(old));
        let answers = std::mem::take(&mut probe.borrow_mut().answers);
        let done = answers
            .iter()
            .filter(|(sent, result)| result.is_ok() || was_dropped(&sent.command));
        self.require_that(
            done.count() == count,
            &format!("{nsid} accepts all of {answers:?}"),
        )
    }
}
