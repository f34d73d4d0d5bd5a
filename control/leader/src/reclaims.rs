//! Decides which host gets an unverified volume back after a restore of metad (rule T28). The restored metad does not
//! know the last holder, so the leader compares the epochs of the hosts with each other and with the inventories.

use crate::health_reports::Claim;
use crate::{Leader, LeaderView};
use control_api::{Reporter, VolumeHealth, VolumeReport};
use control_state::{Command, HostId, Refusal, RefusalCode, State, Volume, VolumeChange};
use shardmap::level::Level;
use shardmap::units::{Epoch, Moment, Nsid, ReplicaId, StoreId, VolumeId};

/// A host that uses a volume reclaims it within this time of its first report. It repeats a reclaim at least every 30 s.
const FIRST_CLAIM_MS: u64 = 45_000;
/// A claim that the host has not repeated for this time has ended.
const CLAIM_TIMEOUT_MS: u64 = 120_000;

/// A host that may get the volume back.
#[derive(Clone, Copy, Debug)]
enum Contender {
    /// It has not had the time to reclaim the volume yet.
    Undeclared,
    Reclaiming(Epoch),
}

impl Leader {
    /// Defers or refuses a reclaim, and defers an attach that would fence a host that reclaims the volume.
    pub(crate) fn admit_reclaim(
        &mut self,
        state: &State,
        now: Moment,
        command: &Command,
    ) -> Result<(), Refusal> {
        if let Command::Attach { volume, host } = *command {
            self.health.claims.remove(&(volume, host));
            return self.view(state, now).check_no_contender(volume, host);
        }
        let Command::ChangeVolume {
            volume: id,
            change: VolumeChange::Reclaim { host, epoch, .. },
        } = *command
        else {
            return Ok(());
        };
        let view = self.view(state, now);
        let Some(volume) = state.volumes.get(&id) else {
            return view.check_no_adoption_pending(id, epoch);
        };
        if !volume.is_reclaimable_by(host) || !state.hosts.contains_key(&host) {
            return Ok(()); // refused by the state machine
        }
        let stores = view.check_no_later_epoch(id, epoch);
        let hosts = view.check_no_later_holder(id, volume, host, epoch);
        let previous = self.health.claims.get(&(id, host));
        let continued = previous.filter(|claim| claim.epoch == epoch && hosts.is_ok());
        let claim = Claim {
            epoch,
            since: continued.map_or(now, |claim| claim.since),
            repeated: now,
            is_superseded: stores.is_err(),
        };
        self.health.claims.insert((id, host), claim);
        stores.and(hosts)?;
        let view = self.view(state, now);
        view.check_replicas_found(id, volume)?;
        view.check_inventories_newer(id, volume, claim.since)
    }
}

impl LeaderView<'_> {
    /// Returns the highest epoch under which a store has opened the volume, if its inventory lists the volume.
    fn epoch_on(&self, store: StoreId, id: VolumeId) -> Option<Epoch> {
        let slices = self.health.inventories.slices(self.state, store)?;
        let own = slices.filter(|slice| slice.volume.into_bytes() == id.0);
        own.map(|slice| slice.epoch).max()
    }

    fn newest_epoch(&self, id: VolumeId) -> Option<Epoch> {
        let stores = self.state.stores.keys();
        stores.filter_map(|store| self.epoch_on(*store, id)).max()
    }

    fn has_inventory(&self, store: StoreId) -> bool {
        self.health.inventories.slices(self.state, store).is_some()
    }

    /// Refuses a host if the inventories show that another holder has followed its epoch.
    fn check_no_later_epoch(&self, id: VolumeId, epoch: Epoch) -> Result<(), Refusal> {
        let Some(newest) = self.newest_epoch(id).filter(|newest| *newest > epoch) else {
            return Ok(());
        };
        let name = self.state.volume_name(id);
        Err(Refusal::new(
            RefusalCode::NotDesired,
            format!("another holder has opened volume {name} under {newest}, after {epoch}"),
            "stop the applications that use its device",
        ))
    }

    /// Returns whether a restored metad may still adopt a volume of which it has no record.
    fn may_adopt(&self, id: VolumeId) -> bool {
        let recovery = self.state.recovery();
        let is_awaited =
            |store: &StoreId| !self.has_inventory(*store) && !recovery.lost_stores.contains(store);
        // A store that was added after the backup may not have registered yet.
        let may_exist = self.newest_epoch(id).is_some()
            || self.state.stores.keys().any(is_awaited)
            || self.health.awaits_first_reports(self.now);
        may_exist && !recovery.deleted_volumes.contains(&id)
    }

    /// Iterates over the hosts that may be using a volume that a restored metad has not adopted yet.
    pub(crate) fn users_of_unadopted_volumes(&self) -> impl Iterator<Item = HostId> {
        let is_unadopted = |report: &VolumeReport| {
            report.health != VolumeHealth::Failed
                && !self.state.volumes.contains_key(&report.volume)
                && self.may_adopt(report.volume)
        };
        let may_use = move |host: &HostId| match self.health.host_report(*host) {
            Some(report) => report.volumes.iter().any(is_unadopted),
            None => self.health.awaits_first_reports(self.now),
        };
        let hosts = self.state.hosts.iter();
        let hosts = hosts.filter(|(_, host)| self.state.lineage() > 1 && !host.is_standard());
        hosts.map(|(host, _)| *host).filter(may_use)
    }

    /// Defers the reclaim of a volume that was created after the metadata backup, for as long as it may be adopted.
    fn check_no_adoption_pending(&self, id: VolumeId, epoch: Epoch) -> Result<(), Refusal> {
        if epoch.lineage() >= u64::from(self.state.lineage())
            || self.state.recovery().deleted_volumes.contains(&id)
        {
            return Ok(()); // refused by the state machine
        }
        self.check_no_later_epoch(id, epoch)?;
        if !self.may_adopt(id) {
            return Ok(());
        }
        Err(Refusal::new(
            RefusalCode::NotReady,
            format!("metad was restored, and has not adopted volume {id} yet"),
            "`ubsctl store leftovers` says what it waits for",
        ))
    }

    /// Defers a reclaim while the verification would wait for a store, because the device can continue under the old
    /// epoch meanwhile.
    fn check_replicas_found(&self, id: VolumeId, volume: &Volume) -> Result<(), Refusal> {
        let approval = volume.inventory_check.approval();
        let is_awaited = |(_, store, nsid): (u16, ReplicaId, Nsid)| {
            let is_member =
                volume.isr.contains(&store) || approval.is_some_and(|a| a.members.contains(&nsid));
            let is_lost = volume
                .declared_lost
                .iter()
                .any(|lost| lost.real_id() == store.real_id());
            let has_reported = self.is_available(store) && self.has_inventory(store.real_id());
            is_member && !is_lost && !has_reported
        };
        let is_held_back =
            volume.awaits_inventory() || approval.is_some_and(|a| a.members.is_empty());
        if self.newest_epoch(id).is_some()
            && !is_held_back
            && !volume.slices_by_slot().any(is_awaited)
        {
            return Ok(());
        }
        let name = &volume.name;
        Err(Refusal::new(
            RefusalCode::NotReady,
            format!("metad was restored, and has not found all replicas of volume {name} yet"),
            format!("`ubsctl volume explain {name}` says what it waits for"),
        ))
    }

    /// Defers a reclaim until the stores have read their inventories again after `since`. A host with a later epoch may
    /// have opened them after the previous reading. A heartbeat confirms an inventory that has not changed.
    fn check_inventories_newer(
        &self,
        id: VolumeId,
        volume: &Volume,
        since: Moment,
    ) -> Result<(), Refusal> {
        let mut stores = self.state.stores.iter();
        let outdated = stores.find(|(store, record)| {
            let age_ns = self
                .health
                .silence_ns(self.now, Reporter::Server(record.server));
            let refreshed = since.plus_ms(self.health.inventories.refresh_ms(self.state, **store));
            self.now.0 < refreshed.0 + age_ns
                && self.is_available(store.first_replica())
                && self.epoch_on(**store, id).is_some()
        });
        let Some((store, _)) = outdated.filter(|_| volume.attachment.is_none()) else {
            return Ok(());
        };
        let (name, store) = (&volume.name, self.state.store_name(*store));
        Err(Refusal::new(
            RefusalCode::NotReady,
            format!(
                "metad was restored, and {store} has not confirmed the last holder of volume {name} yet"
            ),
            "wait for its next report",
        ))
    }

    /// Returns a host's report of the volume, unless its device has failed.
    fn working_report(&self, id: VolumeId, host: HostId) -> Option<&VolumeReport> {
        let report = self.health.volume(Reporter::Host(host), id);
        report.filter(|report| report.health != VolumeHealth::Failed)
    }

    fn claim_of(&self, id: VolumeId, host: HostId) -> Option<&Claim> {
        let claim = self.health.claims.get(&(id, host));
        claim.filter(|claim| self.now < claim.repeated.plus_ms(CLAIM_TIMEOUT_MS))
    }

    /// Returns the report of a host whose device may be from before the restore, and may still become the holder.
    fn earlier_device(&self, id: VolumeId, volume: &Volume, host: HostId) -> Option<&VolumeReport> {
        let report = self.working_report(id, host)?;
        let only_asks = report.device.is_empty() && !volume.vm && volume.desired == Some(host);
        let may_return = self
            .claim_of(id, host)
            .map_or(!only_asks, |claim| !claim.is_superseded);
        (may_return && volume.is_reclaimable_by(host)).then_some(report)
    }

    fn contender(&self, id: VolumeId, volume: &Volume, host: HostId) -> Option<Contender> {
        let daemon = Reporter::Host(host);
        if self.health.is_silent(self.now, daemon) || !volume.is_reclaimable_by(host) {
            return None;
        }
        let Some(first_report) = self.health.first_report_at(daemon) else {
            return Some(Contender::Undeclared);
        };
        self.earlier_device(id, volume, host)?;
        match self.claim_of(id, host) {
            Some(claim) => Some(Contender::Reclaiming(claim.epoch)),
            None => {
                (self.now < first_report.plus_ms(FIRST_CLAIM_MS)).then_some(Contender::Undeclared)
            }
        }
    }

    /// Returns whether a host is asking for the volume back, and metad has no record of its attachment yet.
    pub(crate) fn is_reclaiming(&self, id: VolumeId, volume: &Volume, host: HostId) -> bool {
        volume.attachment.is_none()
            && matches!(
                self.contender(id, volume, host),
                Some(Contender::Reclaiming(_))
            )
    }

    /// Defers a reclaim while another host may have a later epoch. That host may be about to open the stores.
    ///
    /// A released device also waits for any host that reports an attachment. Unlike an attached one, it cannot test its
    /// epoch with a flush.
    fn check_no_later_holder(
        &self,
        id: VolumeId,
        volume: &Volume,
        host: HostId,
        epoch: Epoch,
    ) -> Result<(), Refusal> {
        let is_attached = self.working_report(id, host).is_some_and(|it| !it.standby);
        let takes_precedence = |other: &HostId| {
            let device = self.earlier_device(id, volume, *other);
            let may_be_later = match self.contender(id, volume, *other) {
                Some(Contender::Undeclared) => true,
                Some(Contender::Reclaiming(theirs)) => theirs > epoch,
                None => false,
            };
            // An attached host does not wait for a released one, because each would wait for the other.
            match device.map(|report| report.standby) {
                Some(false) if !is_attached => true,
                Some(true) if is_attached => false,
                Some(_) | None => may_be_later && !volume.is_assigned_since_restore(),
            }
        };
        let mut others = self.possible_users(id, volume).filter(|it| *it != host);
        others
            .find(takes_precedence)
            .map_or(Ok(()), |other| Err(self.may_be_in_use(volume, other)))
    }

    /// Defers an attach that the metadata backup may have requested. The volume may have moved to another host since.
    fn check_no_contender(&self, id: VolumeId, host: HostId) -> Result<(), Refusal> {
        let is_open = |volume: &&Volume| {
            volume.desired == Some(host)
                && !volume.is_assigned_since_restore()
                && self.state.level() >= Level(15)
        };
        let Some(volume) = self.state.volumes.get(&id).filter(is_open) else {
            return Ok(());
        };
        let mut others = self.possible_users(id, volume).filter(|it| *it != host);
        others
            .find(|other| self.contender(id, volume, *other).is_some())
            .map_or(Ok(()), |other| Err(self.may_be_in_use(volume, other)))
    }

    fn may_be_in_use(&self, volume: &Volume, host: HostId) -> Refusal {
        let (name, host) = (&volume.name, self.state.host_name(host));
        Refusal::new(
            RefusalCode::NotReady,
            format!("metad was restored, and {host} may still be using volume {name}"),
            format!(
                "wait; if {host} must not keep the volume, run `ubsctl volume force-detach {name} --from {host} --yes`"
            ),
        )
    }
}
