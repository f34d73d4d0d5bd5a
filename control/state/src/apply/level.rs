//! Raises the cluster's *level*, the version of metad's state and commands. This is the last step of an upgrade.

use super::super::command::{Change, Reply};
use super::super::model::Phase;
use super::super::refusal::{Refusal, RefusalCode};
use super::Step;
use crate::query::shard_without;
use crate::wording::text;
use shardmap::level::Level;
use shardmap::units::{ReplicaId, ServerId, VolumeId};
use std::collections::BTreeSet;

impl Step<'_> {
    /// Raises the cluster to `level`, from this log entry on. Fields that the level adds have had their default values
    /// so far, and those that need another initial value are set here.
    pub(super) fn set_level(
        &mut self,
        level: Level,
        without: BTreeSet<ServerId>,
    ) -> Result<Reply, Refusal> {
        let now = self.state.level();
        if level == now {
            return Ok(Reply::Done);
        }
        if level != now.next() {
            return Err(Refusal::invalid(
                format!("{level} does not follow {now}"),
                format!("raise the cluster to {} first", now.next()),
            ));
        }
        if let Some(unknown) = without
            .iter()
            .find(|id| !self.state.servers.contains_key(id))
        {
            return Err(Refusal::not_found("server", unknown));
        }
        if let Some(name) = self.depends_on(&without) {
            return Err(Refusal::new(
                RefusalCode::LastReplica,
                text!(
                    "volume {name} has its only in-sync replica of some data on the servers that would be left out",
                    name
                ),
                "bring them back with the newer release, or delete the volume",
            ));
        }
        let restored_unix_ms = self.state.restored_unix_ms();
        let cluster = self.state.cluster.as_mut();
        let cluster = cluster.expect("checked by the caller");
        cluster.level = level;
        cluster.space.apply_level_defaults(now, level);
        if level == Level(13) {
            cluster.restored_unix_ms = restored_unix_ms;
        }
        self.emit(Change::LevelRaised(level));
        if level == Level(13) {
            self.adopt_backup_snapshots();
        }
        if level == Level(15) {
            self.start_countdowns();
            self.send_guesses_to_hosts();
        }
        // From level 14, each storaged enables the checksum journal on its stores.
        if level >= Level(14) {
            self.wake_servers();
        }
        // From level 12, a storaged verifies unverified volumes against their stores. From level 14, a growth does not
        // wait for out-of-sync stores.
        let volumes = self.state.volumes.iter();
        let waiting = volumes.filter(|(id, v)| !v.verified || self.can_grow_degraded(**id));
        let waiting: Vec<VolumeId> = waiting.map(|(id, _)| *id).collect();
        waiting.into_iter().for_each(|id| self.touch(id));
        for id in without {
            let server = self.state.servers.get_mut(&id);
            server.expect("checked above").left_out = true;
            self.wake_users_of_server(id);
        }
        Ok(Reply::Done)
    }

    /// Returns the name of a volume with a shard whose only in-sync replicas are on these servers.
    fn depends_on(&self, servers: &BTreeSet<ServerId>) -> Option<&str> {
        let stays = |store: &&ReplicaId| {
            let server = self.state.store(store.real_id()).map(|s| s.server);
            server.is_none_or(|s| !servers.contains(&s))
        };
        let mut volumes = self.state.volumes.values();
        let volume = volumes.find(|volume| {
            let others: BTreeSet<ReplicaId> = volume.isr.iter().filter(stays).copied().collect();
            let wanted = volume.phase != Phase::Deleting && others.len() < volume.isr.len();
            wanted && shard_without(&volume.map, &others).is_some()
        });
        volume.map(|v| v.name.as_str())
    }
}

#[cfg(test)]
mod test;
