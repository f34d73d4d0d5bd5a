//! Maintenance mode of a server, for example for a reboot.
//!
//! One log entry both checks the remaining replicas and records the mode. Two operators or scripts can therefore never
//! stop two servers that a volume cannot lose together.

use super::super::command::{Change, Reply, Subject};
use super::super::limits::MAINTENANCE_S_MAX;
use super::super::model::{Phase, State, Volume};
use super::super::refusal::{Refusal, RefusalCode};
use super::Step;
use crate::wording::text;
use shardmap::level::Level;
use shardmap::units::{Nsid, ReplicaId, ServerId};
use std::collections::BTreeSet;

impl Step<'_> {
    pub(super) fn set_maintenance_mode(
        &mut self,
        id: ServerId,
        until_unix_ms: u64,
        silent: BTreeSet<ServerId>,
        unreadable: &BTreeSet<Nsid>,
    ) -> Result<Reply, Refusal> {
        let Some(server) = self.state.servers.get(&id) else {
            return Err(Refusal::not_found("server", id));
        };
        let (name, before) = (server.name.clone(), server.maintenance_until_unix_ms);
        if until_unix_ms > 0 {
            if until_unix_ms.saturating_sub(self.at_unix_ms) > MAINTENANCE_S_MAX * 1_000 {
                return Err(Refusal::invalid(
                    text!(
                        "server {name} cannot be in maintenance mode for more than {max} s",
                        name,
                        max = MAINTENANCE_S_MAX
                    ),
                    "use a shorter time, or `ubsctl server drain`",
                ));
            }
            self.check_maintenance_end(&name, until_unix_ms)?;
            self.may_stop(id, silent, unreadable)?;
        }
        let server = self.state.servers.get_mut(&id).expect("just seen");
        server.maintenance_until_unix_ms = until_unix_ms;
        if (before > 0) != (until_unix_ms > 0) {
            let what = if until_unix_ms > 0 {
                "is in maintenance"
            } else {
                "is in use again"
            };
            let text = format!("server {name} {what}");
            self.emit(Change::Noted(Subject::Server(id), text));
        }
        Ok(Reply::Done)
    }

    /// Refuses an end in the past. The leader would end the mode at once, while the operator stops the server.
    fn check_maintenance_end(&self, name: &str, until_unix_ms: u64) -> Result<(), Refusal> {
        if self.state.level() < Level(14) || until_unix_ms >= self.at_unix_ms {
            return Ok(());
        }
        Err(Refusal::invalid(
            format!("the maintenance mode of server {name} would end in the past"),
            "use a longer time, or correct the clock of this machine or of metad's leader",
        ))
    }

    /// Refuses if a volume would have too few in-sync replicas without this server, the servers that are not reporting,
    /// and those that are already in maintenance mode.
    fn may_stop(
        &self,
        id: ServerId,
        mut gone: BTreeSet<ServerId>,
        unreadable: &BTreeSet<Nsid>,
    ) -> Result<(), Refusal> {
        let servers = self.state.servers.iter();
        let paused = servers.filter(|(_, s)| s.maintenance_until_unix_ms > 0);
        gone.extend(paused.map(|(id, _)| *id));
        gone.insert(id);
        let is_on = |volume: &Volume| {
            let mut stores = volume.map.slots().map(|(_, store)| store);
            stores.any(|store| server_of(self.state, store) == Some(id))
        };
        let volumes = self.state.volumes.values();
        let mut concerned =
            volumes.filter(|v| v.phase != Phase::Deleting && v.origin.is_none() && is_on(v));
        let lacks = concerned.find_map(|volume| {
            let (left, needed) = (
                fewest_replicas_left(self.state, volume, &gone, unreadable),
                volume.min_in_sync.max(1),
            );
            (left < usize::from(needed)).then_some((&volume.name, left, needed))
        });
        let Some((volume, left, needed)) = lacks else {
            return Ok(());
        };
        gone.remove(&id);
        let others: Vec<String> = gone.iter().map(|id| self.state.server_name(*id)).collect();
        let without = match &others[..] {
            [] => String::new(),
            others => text!(
                ", because {servers} may also be offline",
                servers = others.join(", ")
            ),
        };
        Err(Refusal::new(
            RefusalCode::LastReplica,
            format!(
                "without server {} some data of volume {volume} would have {left} in-sync replicas, and needs \
                 {needed}{without}",
                self.state.server_name(id)
            ),
            format!(
                "wait until the others are back and in sync (`ubsctl volume explain {volume}`)"
            ),
        ))
    }
}

fn server_of(state: &State, store: ReplicaId) -> Option<ServerId> {
    state.store(store.real_id()).map(|s| s.server)
}

/// Returns the lowest number of in-sync replicas of any shard, without these servers and slices.
fn fewest_replicas_left(
    state: &State,
    volume: &Volume,
    gone: &BTreeSet<ServerId>,
    unreadable: &BTreeSet<Nsid>,
) -> usize {
    let map = &volume.map;
    let is_unreadable = |store| {
        volume
            .slices_by_slot()
            .any(|(_, s, nsid)| s == store && unreadable.contains(&nsid))
    };
    let has_problem = volume.s3_replica.as_ref().is_some_and(|s3| s3.has_problem);
    let is_left = |store: ReplicaId| {
        let in_sync = volume.isr.contains(&store) && !volume.reverted_stores.contains(&store);
        in_sync
            && !is_unreadable(store)
            && !(has_problem && map.is_s3_store(store))
            && server_of(state, store).is_some_and(|server| !gone.contains(&server))
    };
    let is_there = |shard_group| map.stores_of_group(shard_group).any(is_left);
    let shards = map.existing_period();
    let left = shards.map(|shard| map.usable_replicas(shard, is_there));
    left.min().unwrap_or_default()
}

#[cfg(test)]
mod test {
    use crate::test::{TestCluster, VOL, replicas, requests};
    use crate::{AdminState, ClientId, Command, Envelope, RefusalCode, Reply, apply};
    use shardmap::level::Level;
    use shardmap::units::{ReplicaId, ServerId, StoreId};
    use std::collections::BTreeSet;
    use uuid::Uuid;

    fn maintenance_mode(server: u32, until_unix_ms: u64, silent: &[u32]) -> Command {
        Command::SetMaintenanceMode {
            server: ServerId(server),
            until_unix_ms,
            silent: silent
                .iter()
                .copied()
                .map(ServerId)
                .collect::<BTreeSet<_>>(),
            unreadable: BTreeSet::new(),
        }
    }

    fn admin_state(it: &TestCluster, store: u32) -> AdminState {
        it.state.admin_state_of(&it.state.stores[&StoreId(store)])
    }

    #[test]
    fn servers_enter_maintenance_mode_only_if_every_volume_stays_available() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        assert_eq!(
            it.refused(maintenance_mode(1, 1, &[2, 3])),
            RefusalCode::LastReplica
        );
        assert_eq!(it.run(maintenance_mode(1, 1, &[2])), Reply::Done);
        assert_eq!(
            it.run(maintenance_mode(1, 2, &[])),
            Reply::Done,
            "for longer"
        );
        assert_eq!(it.run(maintenance_mode(2, 1, &[])), Reply::Done);
        assert_eq!(
            it.refused(maintenance_mode(3, 1, &[])),
            RefusalCode::LastReplica
        );
        assert_eq!(
            [1, 3].map(|s| admin_state(&it, s)),
            [AdminState::Cordoned, AdminState::Active]
        );

        assert_eq!(it.run(maintenance_mode(1, 0, &[])), Reply::Done);
        assert_eq!(admin_state(&it, 1), AdminState::Active);
        assert_eq!(it.run(maintenance_mode(3, 1, &[])), Reply::Done);
        let reported = it
            .state
            .events
            .iter()
            .filter(|e| e.text.ends_with("is in maintenance"));
        assert_eq!(reported.count(), 3);
    }

    #[test]
    fn maintenance_mode_that_has_already_ended_is_refused_from_level_14() {
        for (level, until_unix_ms, is_accepted) in [
            (Level(14), 4_999, false),
            (Level(14), 5_001, true),
            (Level(14), 0, true),
            (Level(13), 4_999, true),
        ] {
            let mut it = TestCluster::at_level(level, 3);
            let envelope = Envelope {
                level,
                client: ClientId(Uuid::from_u128(2)),
                sequence: 1,
                at_unix_ms: 5_000,
                command: maintenance_mode(1, until_unix_ms, &[]),
            };
            let index = it.state.applied_index + 1;
            let (reply, _) = apply(&mut it.state, index, envelope);
            assert_eq!(reply == Reply::Done, is_accepted, "{level:?}: {reply:?}");
        }
    }

    #[test]
    fn a_replica_that_cannot_be_read_does_not_count() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let on_third = it
            .state
            .slices
            .iter()
            .filter(|(_, s)| s.store == ReplicaId(3));
        let unreadable: BTreeSet<_> = on_third.map(|(nsid, _)| *nsid).collect();
        let maintenance_mode = |server| Command::SetMaintenanceMode {
            server: ServerId(server),
            until_unix_ms: 1,
            silent: BTreeSet::new(),
            unreadable: unreadable.clone(),
        };
        assert_eq!(it.run(maintenance_mode(1)), Reply::Done);
        assert_eq!(it.refused(maintenance_mode(2)), RefusalCode::LastReplica);
        assert_eq!(it.run(maintenance_mode(3)), Reply::Done);
    }

    #[test]
    fn a_stale_replica_does_not_count() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let epoch = it.attach(1).epoch;
        it.run(requests::set_isr(VOL, epoch, 1, replicas(&[1])));
        assert_eq!(
            it.refused(maintenance_mode(1, 1, &[])),
            RefusalCode::LastReplica
        );
        assert_eq!(it.run(maintenance_mode(2, 1, &[])), Reply::Done);
        assert_eq!(
            it.refused(maintenance_mode(9, 1, &[])),
            RefusalCode::NotFound
        );
        assert_eq!(
            it.refused(maintenance_mode(3, u64::MAX, &[])),
            RefusalCode::Invalid
        );
    }
}
