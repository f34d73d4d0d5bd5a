//! Checks a verification against the inventories if metad was restored below level 14, where the state has no approvals
//! (rule T23). An outdated inventory cannot prove a wrong member, because the version of a stamp only rises.

use crate::{Leader, LeaderView};
use control_api::{Reporter, StoreHealth};
use control_rebuild::record_proves_member;
use control_rebuild::stamps::stamp_proves_member;
use control_state::{Command, Refusal, RefusalCode, State};
use shardmap::level::Level;
use shardmap::units::{MembershipSeq, Moment, Nsid, StoreId, VolumeId};

/// No volume has this version, so every level answers `Stale` to a request that is based on it.
const REJECTED: MembershipSeq = MembershipSeq(u64::MAX);

impl Leader {
    /// Makes a verification with an unproved member stale, which ends the attach. After a refusal, the holder would
    /// repeat the same request even when the operator has declared that member lost.
    pub(crate) fn admit_verification(
        &mut self,
        state: &State,
        now: Moment,
        command: &mut Command,
    ) -> Result<(), Refusal> {
        let Command::VerifyMembership {
            volume: id,
            epoch,
            seq,
            found,
            isr,
        } = command
        else {
            return Ok(());
        };
        let record = state.volumes.get(&*id).filter(|v| {
            v.awaits_verification()
                && v.is_held_under(*epoch)
                && !v.inventory_check.needs_approval()
        });
        let Some(record) = record else {
            return Ok(());
        };
        self.health.inventories.rejected.remove(&*id);
        for (slot, replica, nsid) in record.slices_by_slot() {
            let (view, store) = (self.view(state, now), replica.real_id());
            if isr.contains(&replica)
                && !record_proves_member(record, slot, found.seq)
                && !view.may_count_slice(store, nsid, found.seq)?
            {
                self.health.inventories.rejected.insert(*id, store);
                *seq = REJECTED;
                break;
            }
        }
        Ok(())
    }
}

impl LeaderView<'_> {
    /// Returns whether a slice may count as a member of version `seq`, or a refusal while its inventory is expected.
    fn may_count_slice(
        &self,
        store: StoreId,
        nsid: Nsid,
        seq: MembershipSeq,
    ) -> Result<bool, Refusal> {
        let Some(server) = self.state.store(store).map(|it| it.server) else {
            return Ok(false);
        };
        let daemon = Reporter::Server(server);
        let program = self.health.program(daemon);
        if self.state.level() < Level(14) && program.is_some_and(|it| it.max_level < Level(14)) {
            return Ok(true); // such a release sends no inventory
        }
        if let Some(mut slices) = self.health.inventories.slices(self.state, store) {
            return Ok(slices.any(|it| it.nsid == nsid && stamp_proves_member(it, seq)));
        }
        let reported = self.health.reported_store(server, store);
        let works =
            program.is_none() || reported.is_some_and(|it| it.health == StoreHealth::Online);
        if !works || self.health.is_silent(self.now, daemon) {
            return Ok(false);
        }
        Err(Refusal::new(
            RefusalCode::NotReady,
            format!("{store} has not reported its slices since metad was restored"),
            "wait for its next report",
        ))
    }

    /// Returns why the last verification of a volume was rejected, a semicolon and the remedy, or an empty text.
    pub(crate) fn verification_problem(&self, id: VolumeId) -> String {
        let has_approval = self
            .state
            .volumes
            .get(&id)
            .is_some_and(|v| v.inventory_check.needs_approval());
        let store = self
            .health
            .inventories
            .rejected
            .get(&id)
            .filter(|_| !has_approval);
        store.map_or_else(String::new, |store| {
            format!(
                "the replica on {store} may have been replaced after the metadata backup; raise the cluster to level 14 \
                 so that metad can adopt the current replicas, or stop that store and run `ubsctl store give-up {store}`"
            )
        })
    }
}
