//! Returns a restored metad to the level that the cluster had reached, before it verifies a volume (rule T26).
//!
//! A metadata backup may predate `ubsctl upgrade finish`. The behaviour of its level is frozen, and lacks the later
//! protections against reverted, lost and replaced stores.

use crate::LeaderView;
use control_api::{Reporter, StoreHealth};
use control_state::{Command, Refusal, RefusalCode, SliceKey, Subject, Volume, VolumeChange};
use shardmap::level::Level;
use shardmap::units::{StoreId, VolumeId};
use std::collections::BTreeSet;

impl LeaderView<'_> {
    fn may_have_lost_level(&self) -> bool {
        self.state.lineage() > 1 && self.state.level() < Level::NEWEST
    }

    /// Returns the higher level that the cluster had before the restore, if the servers prove one. It takes two
    /// servers to lock out an older daemon, so that a single false report cannot stop an unfinished upgrade.
    fn proved_level(&self) -> Option<Level> {
        let servers = self.state.servers.keys();
        let seen: Vec<Level> = servers
            .filter_map(|id| self.health.seen_level(*id))
            .collect();
        let oldest = self.daemons().iter().filter_map(|it| it.max_level).min()?;
        let mut higher = (self.state.level().next().0..=Level::NEWEST.0).map(Level);
        higher.rfind(|level| {
            let needed = if oldest < *level { 2 } else { 1 };
            seen.iter().filter(|seen| *seen >= level).count() >= needed
        })
    }

    /// Returns the commands that finish the lost upgrade again. Once all volumes are verified, only the operator does.
    pub(crate) fn raise_to_proved_level(&self) -> Vec<Command> {
        let is_recovering = self.may_have_lost_level()
            && self.state.volumes.values().any(Volume::awaits_verification);
        let Some(proved) = is_recovering.then(|| self.proved_level()).flatten() else {
            return Vec::new();
        };
        let raises = (self.state.level().next().0..=proved.0).map(|level| Command::SetLevel {
            level: Level(level),
            without: BTreeSet::new(),
            without_members: BTreeSet::new(),
        });
        let event = Command::Note {
            subject: Subject::Cluster,
            text: format!(
                "the upgrade was finished again, because the cluster had {proved} before metad was restored"
            ),
        };
        raises.chain([event]).collect()
    }

    /// Postpones a decision about the replicas of an unverified volume while the level may still rise.
    pub(crate) fn check_level_is_restored(&self, command: &Command) -> Result<(), Refusal> {
        if !self.may_have_lost_level() {
            return Ok(());
        }
        let ids = self.volumes_decided_by(command);
        let volumes = ids.iter().filter_map(|id| self.state.volumes.get(id));
        let unverified = volumes.filter(|volume| volume.awaits_verification());
        let slots = unverified.flat_map(|volume| volume.map.slots());
        let stores: BTreeSet<StoreId> = slots.map(|(_, store)| store.real_id()).collect();
        if stores.is_empty() {
            return Ok(());
        }
        if let Some(proved) = self.proved_level() {
            return Err(Refusal::new(
                RefusalCode::NotReady,
                format!(
                    "metad was restored at {}, and must first return to {proved}",
                    self.state.level()
                ),
                "wait; if this persists, run `ubsctl upgrade check`",
            ));
        }
        match stores
            .into_iter()
            .find(|store| self.may_yet_prove_level(*store))
        {
            None => Ok(()),
            Some(store) => Err(Refusal::new(
                RefusalCode::NotReady,
                format!("{store} has not reported since metad was restored"),
                "wait for its next report",
            )),
        }
    }

    fn volumes_decided_by(&self, command: &Command) -> Vec<VolumeId> {
        if let Command::VerifyMembership { volume, .. }
        | Command::ChangeVolume {
            volume,
            change: VolumeChange::SliceReverted(_),
        } = command
        {
            return vec![*volume];
        }
        let Command::ReportReverted { store } = command else {
            return Vec::new();
        };
        let slices = self.state.slices.by_key(SliceKey::Store(*store));
        slices.map(|(_, slice)| slice.volume).collect()
    }

    /// Returns whether the first report of an open store may be about to arrive.
    fn may_yet_prove_level(&self, store: StoreId) -> bool {
        self.state.store(store).is_some_and(|record| {
            let (health, server) = (self.health, record.server);
            let reported = health.reported_store(server, store);
            reported.is_none_or(|it| it.health != StoreHealth::Online)
                && !health.was_reverted(self.now, store)
                && !health.should_have_started(self.now, server)
                && !health.is_silent(self.now, Reporter::Server(server))
        })
    }
}
