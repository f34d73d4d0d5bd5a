//! Tracks the stores that hosts report as slow, and evacuates one that stays slow for the replacement timeout.
//!
//! The operator sees every report at once. An evacuation needs more evidence, because a host cannot distinguish a slow
//! disk from a fault of its own network. The leader counts the time in memory and restarts with each term, so it may
//! wait longer than configured but never less. The evacuation itself is replicated: the reports end when the attached
//! volumes have left the store, and the store must not receive new replicas then. The leader ends it only
//! if no other store can replace a lost replica.

use crate::LeaderView;
use crate::events::Event;
use crate::health_reports::HealthReports;
use crate::slow_time::Observation;
use control_api::{Liveness, SlowStoreView};
use control_state::placement::moves::{Move, MoveStatus, PlanInput, moves};
use control_state::{AdminState, Command, HostId, SliceKey, State, Volume, VolumeKey};
use shardmap::level::Level;
use shardmap::map::FREE_SLOT;
use shardmap::units::{Moment, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// At least one in this many of a store's hosts must report it. A majority would be too strict, because a host that
/// does not write notices nothing.
const HOSTS_PER_REPORT: usize = 3;
/// At most one in this many stores is evacuated until the operator reacts. This limits the cost of wrong reports.
const STORES_PER_EVACUATION: usize = 10;
/// The maximum number of hosts that a listing names for one store.
const HOST_NAMES_MAX: usize = 5;

/// The hosts that report each slow store.
pub(crate) type SlowReports = BTreeMap<StoreId, BTreeSet<HostId>>;

/// Records which stores are slow. Returns the command that evacuates one of them or ends an evacuation, if that is due.
pub(crate) fn track_slow_stores(
    health: &mut HealthReports,
    state: &State,
    now: Moment,
    events: &mut Vec<Event>,
) -> Option<Command> {
    let view = LeaderView { state, health, now };
    let reports = view.slow_reports();
    events.extend(view.slow_store_events(&reports));
    let observations = view.observe_slow_stores(&reports);
    let needed = view.needed_slow_store();
    health.slow_time.observe(state, now, observations);
    if let Some(store) = needed {
        events.push(Event::SlowStoreNeeded(store));
        let admin_state = AdminState::Active;
        return Some(Command::SetStoreAdminState { store, admin_state });
    }
    let store = health.slow_time.next_to_evacuate(state, now)?;
    match (LeaderView { state, health, now }).check_targets(store, &reports) {
        Ok(()) => {
            health.slow_time.restart(store);
            Some(Command::EvacuateSlowStore { store })
        }
        Err(reason) => {
            health.slow_time.postpone(now, store, reason);
            None
        }
    }
}

fn stores_of(volume: &Volume) -> impl Iterator<Item = StoreId> {
    volume.map.slots().map(|(_, replica)| replica.real_id())
}

impl LeaderView<'_> {
    pub(crate) fn slow_reports(&self) -> SlowReports {
        let mut reports = SlowReports::new();
        for host in self.state.hosts.keys() {
            for slow in self.health.slow_replicas(*host) {
                let volume = self.state.volumes.get(&slow.volume);
                if volume.is_some_and(|volume| self.may_report(*host, volume, slow.store)) {
                    reports.entry(slow.store).or_default().insert(*host);
                }
            }
        }
        reports
    }

    /// Returns the stores that the volume's host reports as slow.
    pub(crate) fn slow_stores_of(&self, id: VolumeId, volume: &Volume) -> BTreeSet<StoreId> {
        let Some(host) = volume.attachment.map(|attachment| attachment.host) else {
            return BTreeSet::new();
        };
        let reported = self.health.slow_replicas(host).iter();
        let valid = reported.filter(|s| s.volume == id && self.may_report(host, volume, s.store));
        valid.map(|slow| slow.store).collect()
    }

    /// A host may report only the stores of its own volumes. A store that does not answer at all is offline, not slow.
    fn may_report(&self, host: HostId, volume: &Volume, id: StoreId) -> bool {
        let store = self.state.stores.get(&id);
        volume.attachment.is_some_and(|a| a.host == host)
            && stores_of(volume).any(|other| other == id)
            && store.is_some_and(|s| self.store_liveness(id, s.server) < Liveness::Suspect)
    }

    pub(crate) fn slow_store_view(
        &self,
        id: StoreId,
        reports: &SlowReports,
    ) -> Option<SlowStoreView> {
        let evacuated = self.state.stores.get(&id)?.evacuated_as_slow;
        let hosts = || reports.get(&id).into_iter().flatten();
        if !evacuated && !reports.contains_key(&id) {
            return None;
        }
        let forecast = self
            .health
            .slow_time
            .seconds_until_evacuation(self.state, id);
        let forecast = forecast.filter(|_| !evacuated);
        let names = hosts().map(|host| self.state.host_name(*host));
        Some(SlowStoreView {
            host_count: u32::try_from(hosts().count()).unwrap_or(u32::MAX),
            hosts: names.take(HOST_NAMES_MAX).collect(),
            evacuated,
            evacuated_in_s: forecast.and_then(Result::ok),
            obstacle: forecast
                .and_then(Result::err)
                .unwrap_or_default()
                .to_owned(),
        })
    }

    /// Returns the slow stores that must not be the target of a move. That applies only during the evacuation of a slow
    /// store, and not while a lost store is replaced: a slow replica is better than none.
    pub(crate) fn slow_stores_to_avoid(&self) -> BTreeSet<StoreId> {
        let mut stores = self.state.stores.iter();
        let is_evacuating = stores.any(|(id, s)| s.evacuated_as_slow && self.has_replicas(*id));
        if is_evacuating && !self.is_replacing() {
            self.slow_reports().into_keys().collect()
        } else {
            BTreeSet::new()
        }
    }

    fn is_replacing(&self) -> bool {
        let lost = self.stores_to_replace();
        lost.iter().any(|id| self.has_replicas(*id))
    }

    /// Returns a store that the leader has evacuated, and that alone can take a replica of a lost store.
    fn needed_slow_store(&self) -> Option<StoreId> {
        let stores = self.state.stores.iter();
        let mut evacuated = stores
            .filter(|(id, store)| {
                let server = self.state.servers.get(&store.server);
                store.evacuated_as_slow
                    && server.is_some_and(|server| server.admin_state() == AdminState::Active)
                    && self.store_liveness(**id, store.server) < Liveness::Suspect
            })
            .map(|(id, _)| *id)
            .peekable();
        if evacuated.peek().is_none() || !self.is_replacing() {
            return None;
        }
        let stuck_now = self.count_stuck_replacements(None);
        evacuated.find(|id| stuck_now > 0 && self.count_stuck_replacements(Some(*id)) < stuck_now)
    }

    /// Counts the lost and the missing replicas that have no target.
    fn count_stuck_replacements(&self, uncordoned: Option<StoreId>) -> usize {
        let input = PlanInput {
            uncordoned,
            thorough: true,
            ..self.plan_input()
        };
        let is_stuck = |planned: &Move| {
            let is_gone =
                planned.from == FREE_SLOT || input.to_drain.contains(&planned.from.real_id());
            is_gone && matches!(planned.step, MoveStatus::Stuck(_))
        };
        moves(self.state, &input)
            .into_iter()
            .filter(is_stuck)
            .count()
    }

    fn slow_store_events(&self, reports: &SlowReports) -> Vec<Event> {
        let before = self.health.slow_time.reported();
        let began = reports.iter().filter(|(id, _)| !before.contains(id));
        let began = began.filter_map(|(id, hosts)| Some(Event::StoreSlow(*id, *hosts.first()?)));
        let ended = before.iter().filter(|id| !reports.contains_key(id));
        began
            .chain(ended.map(|id| Event::StoreNoLongerSlow(*id)))
            .collect()
    }

    fn observe_slow_stores(&self, reports: &SlowReports) -> BTreeMap<StoreId, Observation> {
        if reports.is_empty() {
            return BTreeMap::new();
        }
        let mut credible: BTreeSet<HostId> = reports.values().flatten().copied().collect();
        credible.retain(|host| !self.reports_most_stores(*host, reports));
        let cluster = self.check_cluster_may_evacuate();
        let observe = |(id, hosts): (&StoreId, &BTreeSet<HostId>)| {
            let confirmed = self
                .check_store_may_be_evacuated(*id)
                .and_then(|()| self.check_hosts_agree(*id, &(hosts & &credible)));
            let observation = Observation {
                is_confirmed: confirmed.is_ok(),
                obstacle: confirmed.and_then(|()| cluster.clone()).err(),
            };
            (*id, observation)
        };
        reports.iter().map(observe).collect()
    }

    /// Returns whether a host reports more than half of the stores that it uses, which suggests a fault of the host.
    fn reports_most_stores(&self, host: HostId, reports: &SlowReports) -> bool {
        let volumes = self.state.volumes.by_key(VolumeKey::Host(host));
        let used: BTreeSet<StoreId> = volumes.flat_map(|(_, v)| stores_of(v)).collect();
        let reported = reports.values().filter(|hosts| hosts.contains(&host));
        reported.count() * 2 > used.len()
    }

    fn volumes_on(&self, store: StoreId) -> impl Iterator<Item = &Volume> {
        let slices = self.state.slices.by_key(SliceKey::Store(store));
        let used = slices.filter(|(_, slice)| !slice.dropped);
        used.map(|(_, slice)| &self.state.volumes[&slice.volume])
    }

    fn has_replicas(&self, store: StoreId) -> bool {
        self.volumes_on(store).next().is_some()
    }

    fn check_hosts_agree(&self, store: StoreId, credible: &BTreeSet<HostId>) -> Result<(), String> {
        if credible.is_empty() {
            return Err("each host that reports it also reports most of its other stores, so the fault may be in \
                        that host or its network"
                .into());
        }
        let attachments = self
            .volumes_on(store)
            .filter_map(|volume| volume.attachment);
        let hosts = attachments.map(|a| a.host).collect::<BTreeSet<_>>().len();
        let needed = hosts.div_ceil(HOSTS_PER_REPORT).max(hosts.min(2));
        if credible.len() < needed {
            return Err(format!(
                "fewer than {needed} of the {hosts} hosts that use it confirm that it is slow, so the fault may be \
                 in the network"
            ));
        }
        Ok(())
    }

    fn check_store_may_be_evacuated(&self, id: StoreId) -> Result<(), String> {
        match self.state.admin_state_of(&self.state.stores[&id]) {
            AdminState::Active => {}
            AdminState::Cordoned => return Err("it is cordoned or in maintenance mode".into()),
            AdminState::Draining => return Err("it is already being drained".into()),
        }
        // A host compares the replicas of a volume with each other, and a healthy hard disk is slower than an SSD.
        let pool = &self.state.stores[&id].pool;
        let mut attached = self.volumes_on(id).filter(|v| v.attachment.is_some());
        if let Some(volume) = attached.find(|v| !stores_of(v).all(|s| self.state.in_pool(s, pool)))
        {
            return Err(format!(
                "volume {} also has replicas in another pool, whose disks may be faster",
                volume.name
            ));
        }
        match self
            .volumes_on(id)
            .find(|v| v.keep_slow_replicas && !v.is_deleted())
        {
            Some(volume) => Err(format!(
                "it holds a replica of volume {}, which is set to keep slow replicas",
                volume.name
            )),
            None => Ok(()),
        }
    }

    fn check_cluster_may_evacuate(&self) -> Result<(), String> {
        if self.state.space_limits().replace_after_s == 0 {
            return Err(
                "automatic replacement is disabled (`ubsctl cluster limits --replace-after`)"
                    .into(),
            );
        }
        if self.state.level() < Level(14) {
            return Err(
                "the upgrade of the cluster is not finished (`ubsctl upgrade finish`)".into(),
            );
        }
        let (stores, replaced) = (&self.state.stores, self.stores_to_replace());
        let emptying = stores.iter().find(|(id, store)| {
            let is_draining = self.state.admin_state_of(store) == AdminState::Draining;
            (is_draining || replaced.contains(id)) && self.has_replicas(**id)
        });
        if let Some((id, _)) = emptying {
            let name = self.state.store_name(*id);
            return Err(format!(
                "the replicas of {name} must move first (`ubsctl moves`)"
            ));
        }
        let limit = (stores.len() / STORES_PER_EVACUATION).max(1);
        let mut evacuated = stores.iter().filter(|(_, store)| store.evacuated_as_slow);
        match evacuated.nth(limit - 1) {
            Some((id, _)) => Err(format!(
                "{} was evacuated earlier, and must first be removed, cordoned or uncordoned",
                self.state.store_name(*id)
            )),
            None => Ok(()),
        }
    }

    /// Checks that every replica of the store has a target that is not slow. A drain that cannot finish would only
    /// keep new volumes off the store, and in a small cluster none could be created.
    fn check_targets(&self, store: StoreId, reports: &SlowReports) -> Result<(), String> {
        let mut input = self.plan_input();
        input.to_drain.insert(store);
        input.avoid.extend(reports.keys());
        input.thorough = true;
        input.stranded.clear(); // the planner would not search for targets for these volumes
        let is_stuck = |step: &MoveStatus| matches!(step, MoveStatus::Stuck(_));
        let mut planned = moves(self.state, &input).into_iter();
        match planned.find(|m| m.from.real_id() == store && is_stuck(&m.step)) {
            Some(stuck) => Err(format!(
                "its replica of volume {} cannot move to any store that is not slow (`ubsctl store evacuate {store} \
                 --dry-run`)",
                self.state.volume_name(stuck.volume)
            )),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod test;
