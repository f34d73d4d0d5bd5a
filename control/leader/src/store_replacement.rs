//! Automatic replacement of stores that have been offline for too long, in one outage or in several.
//!
//! The leader counts the time in memory and restarts with each term, so it may wait longer than configured but never
//! less. Cordoned servers and stores are not replaced.

use crate::LeaderView;
use crate::events::Event;
use crate::health_reports::HealthReports;
use control_api::Reporter;
use control_state::{AdminState, Phase, SliceKey, State};
use shardmap::canary::{Mechanism, enabled};
use shardmap::level::Level;
use shardmap::units::{Moment, ServerId, StoreId};
use std::collections::{BTreeMap, BTreeSet};

/// When several servers go offline together, the likely cause is the network or planned work. The timeout is then
/// multiplied by this factor.
const CORRELATED_OUTAGE_FACTOR: u64 = 4;

/// A store must stay online for this long before its earlier outages are forgotten, or for the replacement timeout if
/// that is shorter.
const STABLE_S: u64 = 600;

/// Earlier outages are forgotten after this long online even if a replica is still out of sync, for example because its
/// volume cannot be repaired. Otherwise the next short outage would start a replacement at once.
const FORGET_S: u64 = 24 * 3600;

/// Records which stores are offline, and returns an event for each store whose replacement begins. The move planner
/// then finds other stores for its replicas, and offline resilvers stop waiting for it.
pub(crate) fn track_offline_stores(
    health: &mut HealthReports,
    state: &State,
    now: Moment,
) -> Vec<Event> {
    let offline = LeaderView { state, health, now }.offline_stores();
    health.outages.observe(now, &offline);
    health.outages.forget(now, |store, online_ns| {
        has_recovered(state, store, online_ns) || !enabled(Mechanism::OutageSum)
    });
    let replaced = LeaderView { state, health, now }.stores_to_replace();
    let began = health.outages.begin_replacements(&replaced);
    began
        .into_iter()
        .map(Event::StoreReplacementBegan)
        .collect()
}

/// Returns whether the earlier outages of an online store no longer count. Those of a cordoned store were planned.
fn has_recovered(state: &State, id: StoreId, online_ns: u64) -> bool {
    let store = state.stores.get(&id);
    if store.is_none_or(|store| state.admin_state_of(store) == AdminState::Cordoned) {
        return true;
    }
    if online_ns >= FORGET_S * 1_000_000_000 {
        return true;
    }
    let stable_s = state.space_limits().replace_after_s.min(STABLE_S);
    let mut slices = state.slices.by_key(SliceKey::Store(id));
    online_ns >= stable_s * 1_000_000_000
        && slices.all(|(_, slice)| {
            let volume = &state.volumes[&slice.volume];
            slice.dropped || volume.phase == Phase::Deleting || volume.isr.contains(&slice.store)
        })
}

impl LeaderView<'_> {
    /// Returns the stores whose server has stopped reporting, or does not serve them.
    fn offline_stores(&self) -> BTreeSet<StoreId> {
        let stores = self.state.stores.iter();
        let offline = stores.filter(|(id, s)| {
            let silent = self.health.is_silent(self.now, Reporter::Server(s.server));
            silent || self.health.is_faulted(self.now, s.server, **id)
        });
        offline.map(|(id, _)| *id).collect()
    }

    /// Returns the stores whose replacement timeout has expired.
    pub(crate) fn stores_to_replace(&self) -> BTreeSet<StoreId> {
        let due = self
            .ns_until_replacement()
            .into_iter()
            .filter(|(_, ns)| *ns == 0);
        due.map(|(id, _)| id).collect()
    }

    /// Returns the time left until each offline store is replaced. Stores that are never replaced are omitted.
    pub(crate) fn ns_until_replacement(&self) -> BTreeMap<StoreId, u64> {
        let after_ns = self.state.space_limits().replace_after_s * 1_000_000_000;
        if after_ns == 0 || self.state.level() < Level(12) || !enabled(Mechanism::Replacement) {
            return BTreeMap::new();
        }
        let offline = self
            .health
            .outages
            .offline(self.now)
            .filter_map(|(id, ns)| {
                let store = self.state.stores.get(&id)?;
                let counts = self.state.admin_state_of(store) != AdminState::Cordoned;
                counts.then_some((id, store.server, ns))
            });
        let offline: Vec<(StoreId, ServerId, u64)> = offline.collect();
        let servers = self.servers_offline_ns(&offline);
        let left = |(id, _, ns): (StoreId, ServerId, u64)| {
            // The servers that went offline within one timeout of this store.
            let from = servers.partition_point(|other| other + after_ns <= ns);
            let along = servers[from..].partition_point(|other| *other < ns + after_ns);
            let together = along > 1 && along * 100 > self.state.servers.len();
            let timeout_ns = after_ns
                * if together {
                    CORRELATED_OUTAGE_FACTOR
                } else {
                    1
                };
            (id, timeout_ns.saturating_sub(ns))
        };
        offline.into_iter().map(left).collect()
    }

    /// Returns how long each server has had an offline store that holds slices, in ascending order.
    fn servers_offline_ns(&self, offline: &[(StoreId, ServerId, u64)]) -> Vec<u64> {
        let is_used = |id: StoreId| {
            let mut slices = self.state.slices.by_key(SliceKey::Store(id));
            slices.any(|(_, slice)| !slice.dropped)
        };
        let mut longest: BTreeMap<ServerId, u64> = BTreeMap::new();
        for (_, server, ns) in offline.iter().filter(|(id, ..)| is_used(*id)) {
            let longest = longest.entry(*server).or_default();
            *longest = *ns.max(longest);
        }
        let mut all: Vec<u64> = longest.into_values().collect();
        all.sort_unstable();
        all
    }
}

#[cfg(test)]
mod test {
    use crate::LeaderView;
    use crate::events::Event;
    use crate::fixtures::server_report;
    use crate::health_reports::HealthReports;
    use control_api::{Report, StoreReport};
    use control_state::fixtures::{TestCluster, VOL, replicas, requests, stores};
    use control_state::{AdminState, Command, NewSpaceLimits, State};
    use shardmap::units::{Moment, ServerId, StoreId};
    use std::collections::BTreeSet;
    use uuid::Uuid;

    const AFTER_S: u64 = 100;

    fn lab() -> TestCluster {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        it.run(Command::SetSpaceLimits(NewSpaceLimits {
            replace_after_s: Some(AFTER_S),
            ..NewSpaceLimits::default()
        }));
        it
    }

    /// Returns the stores that are replaced `s` seconds after these went offline.
    fn replaced(state: &State, offline: &[u32], s: u64) -> BTreeSet<StoreId> {
        let mut health = HealthReports::new(10, 30);
        health.outages.observe(Moment(0), &stores(offline));
        let now = Moment(0).plus_ms(s * 1000);
        let health = &health;
        LeaderView { state, health, now }.stores_to_replace()
    }

    #[test]
    fn a_store_is_replaced_after_the_timeout_and_several_servers_after_a_longer_one() {
        let it = lab();
        assert_eq!(replaced(&it.state, &[2], AFTER_S - 1), stores(&[]));
        assert_eq!(replaced(&it.state, &[2], AFTER_S), stores(&[2]));
        assert_eq!(replaced(&it.state, &[2, 3], AFTER_S), stores(&[]));
        assert_eq!(replaced(&it.state, &[2, 3], 4 * AFTER_S), stores(&[2, 3]));
    }

    /// The leader notices servers that lose the network together a few seconds apart.
    #[test]
    fn outages_that_begin_within_one_timeout_count_as_simultaneous() {
        let it = lab();
        let at = |s: u64| Moment(0).plus_ms(s * 1000);
        let in_s = |second_went_s, s| {
            let mut health = HealthReports::new(10, 30);
            health.outages.observe(at(0), &stores(&[2]));
            health.outages.observe(at(second_went_s), &stores(&[2, 3]));
            let (state, health, now) = (&it.state, &health, at(s));
            let left = LeaderView { state, health, now }
                .ns_until_replacement()
                .into_values();
            left.map(|ns| ns / 1_000_000_000).collect::<Vec<_>>()
        };
        assert_eq!(in_s(5, AFTER_S), [3 * AFTER_S, 3 * AFTER_S + 5]);
        assert_eq!(in_s(AFTER_S, AFTER_S), [0, AFTER_S]);
        assert_eq!(
            in_s(AFTER_S, 2 * AFTER_S),
            [0, 0],
            "a replacement that has begun continues"
        );
    }

    #[test]
    fn no_store_is_replaced_if_it_is_cordoned_or_replacement_is_disabled() {
        let mut it = lab();
        let cordon = |server| Command::SetServerAdminState {
            server: ServerId(server),
            admin_state: AdminState::Cordoned,
        };
        it.run(cordon(2));
        assert_eq!(replaced(&it.state, &[2], 9 * AFTER_S), stores(&[]));
        it.run(Command::SetSpaceLimits(NewSpaceLimits {
            replace_after_s: Some(0),
            ..NewSpaceLimits::default()
        }));
        assert_eq!(replaced(&it.state, &[1], 9 * AFTER_S), stores(&[]));
    }

    /// Store 2 is offline for 60 s, online for `online_s`, and offline again. Returns the seconds until it is replaced.
    fn left_after_second_outage(state: &State, online_s: u64) -> u64 {
        let mut health = HealthReports::new(10, 30);
        let at = |s: u64| Moment(0).plus_ms(s * 1000);
        let now = at(60 + online_s);
        for (now, offline) in [(at(0), &[2][..]), (at(60), &[]), (now, &[]), (now, &[2])] {
            health.outages.observe(now, &stores(offline));
            health
                .outages
                .forget(now, |store, ns| super::has_recovered(state, store, ns));
        }
        let health = &health;
        LeaderView { state, health, now }.ns_until_replacement()[&StoreId(2)] / 1_000_000_000
    }

    /// Lets these servers report, and then lets the leader check for outages.
    fn report(
        health: &mut HealthReports,
        state: &State,
        now: Moment,
        servers: &[u32],
    ) -> Vec<Event> {
        for server in servers {
            let report = Report {
                run: Uuid::from_u128(now.0.into()),
                ..server_report(
                    *server,
                    vec![StoreReport {
                        store: StoreId(*server),
                        ..StoreReport::default()
                    }],
                )
            };
            health.on_report(now, 1, report);
        }
        health.on_time(now);
        super::track_offline_stores(health, state, now)
    }

    #[test]
    fn an_offline_resilver_leaves_a_replaced_server_that_is_only_suspect() {
        let mut it = lab();
        let epoch = it.attach(1).epoch;
        it.run(requests::set_isr(VOL, epoch, 1, replicas(&[1, 2])));
        it.run(Command::ForceDetach { volume: VOL });
        let assign = |server| Command::AssignOfflineResilver {
            volume: VOL,
            server: ServerId(server),
        };
        it.run(assign(2));
        let (state, mut health) = (&it.state, HealthReports::new(10_000, 1_000_000));
        let mut reassigned = |s: u64, servers: &[u32]| {
            let now = Moment(0).plus_ms(s * 1000);
            report(&mut health, state, now, servers);
            let health = &health;
            LeaderView { state, health, now }.reassign_resilvers()
        };
        assert_eq!(reassigned(0, &[1, 2, 3]), []);
        assert_eq!(reassigned(10, &[1, 3]), []);
        assert_eq!(reassigned(10 + AFTER_S, &[1, 3]), [assign(1)]);
    }

    #[test]
    fn an_offline_resilver_does_not_wait_for_a_replaced_store_that_returns_for_a_moment() {
        let it = lab();
        let (state, mut health) = (&it.state, HealthReports::new(10_000, 30_000));
        let mut not_awaited = |s: u64, reporting: &[u32]| {
            let now = Moment(0).plus_ms(s * 1000);
            report(&mut health, state, now, reporting);
            let health = &health;
            LeaderView { state, health, now }.stores_not_awaited(VOL)
        };
        assert_eq!(not_awaited(10, &[1, 3]), stores(&[]));
        assert_eq!(not_awaited(10 + AFTER_S, &[1, 3]), stores(&[2]));
        assert_eq!(not_awaited(11 + AFTER_S, &[1, 2, 3]), stores(&[2]));
        assert_eq!(not_awaited(11 + 2 * AFTER_S, &[1, 2, 3]), stores(&[]));
    }

    #[test]
    fn outages_add_up_until_the_store_is_stable_and_in_sync() {
        let mut it = lab();
        assert_eq!(left_after_second_outage(&it.state, 5), AFTER_S - 60);
        assert_eq!(left_after_second_outage(&it.state, AFTER_S), AFTER_S);
        let epoch = it.attach(1).epoch;
        it.run(requests::set_isr(VOL, epoch, 1, replicas(&[1, 3])));
        assert_eq!(
            left_after_second_outage(&it.state, 9 * AFTER_S),
            AFTER_S - 60
        );
        assert_eq!(
            left_after_second_outage(&it.state, super::FORGET_S),
            AFTER_S
        );
    }

    #[test]
    fn the_replacement_of_a_store_that_keeps_crashing_is_logged_once() {
        let it = lab();
        let mut health = HealthReports::new(10_000, 30_000);
        let mut logged = |s: u64, servers: &[u32]| {
            report(&mut health, &it.state, Moment(0).plus_ms(s * 1000), servers)
        };
        assert_eq!(logged(10, &[1, 3]), []);
        assert_eq!(
            logged(10 + AFTER_S, &[1, 3]),
            [Event::StoreReplacementBegan(StoreId(2))]
        );
        for s in (2..5).map(|cycle| cycle * AFTER_S) {
            assert_eq!(logged(s, &[1, 2, 3]), []);
            assert_eq!(logged(s + 20, &[1, 3]), []);
        }
    }
}
