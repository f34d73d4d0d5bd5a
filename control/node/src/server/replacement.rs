//! Stores that are away for so long that others take their place.
//!
//! The leader counts, and begins anew with its term: so it may wait longer, never less. What a cordoned server or store
//! has stays as it is.

use super::health::Transition;
use super::node::Node;
use super::views::Scene;
use control_api::Reporter;
use control_state::{SliceMark, Standing};
use shardmap::level::Level;
use shardmap::units::{ServerId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// If servers are away together, that is rather the network, or somebody at work: it is waited so many times as long.
const TOGETHER: u64 = 4;

/// Looks who is away. The mover finds other stores for volumes, and who brings up to date one that nobody has does not
/// wait for a store that is replaced.
pub(super) fn look(node: &Rc<Node>) {
    let away = node.scene(|scene| scene.away());
    let now = node.now();
    node.health.borrow_mut().note_away(now, &away);
    let replaced = node.scene(|scene| scene.replaced());
    let began = node.health.borrow_mut().note_replaced(&replaced);
    node.tell(began.into_iter().map(Transition::Replaced).collect());
}

impl Scene<'_> {
    /// Stores whose server is silent, or does not serve them.
    fn away(&self) -> BTreeSet<StoreId> {
        let stores = self.state.stores.iter();
        let away = stores.filter(|(id, s)| {
            let silent = self.health.is_silent(self.now, Reporter::Server(s.server));
            silent || self.health.is_lost(self.now, s.server, **id)
        });
        away.map(|(id, _)| *id).collect()
    }

    /// Stores whose place others take by now.
    pub(super) fn replaced(&self) -> BTreeSet<StoreId> {
        let due = self.replaced_in_ns().into_iter().filter(|(_, ns)| *ns == 0);
        due.map(|(id, _)| id).collect()
    }

    /// For how long stores that are away are still waited for. Those that are never replaced are left out.
    pub(super) fn replaced_in_ns(&self) -> BTreeMap<StoreId, u64> {
        let after_ns = self.state.space_limits().replace_after_s * 1_000_000_000;
        if after_ns == 0 || self.state.level() < Level(12) {
            return BTreeMap::new();
        }
        let away = self.health.away(self.now).filter_map(|(id, ns)| {
            let store = self.state.stores.get(&id)?;
            let counts = self.state.standing_of(store) != Standing::Cordoned;
            counts.then_some((id, store.server, ns))
        });
        let away: Vec<(StoreId, ServerId, u64)> = away.collect();
        let servers = self.servers_away_ns(&away);
        let left = |(id, _, ns): (StoreId, ServerId, u64)| {
            // Those that went while this one was waited for, or the other way round.
            let from = servers.partition_point(|other| other + after_ns <= ns);
            let along = servers[from..].partition_point(|other| *other < ns + after_ns);
            let together = along > 1 && along * 100 > self.state.servers.len();
            let patience_ns = after_ns * if together { TOGETHER } else { 1 };
            (id, patience_ns.saturating_sub(ns))
        };
        away.into_iter().map(left).collect()
    }

    /// For how long servers miss stores that have something, ascending.
    fn servers_away_ns(&self, away: &[(StoreId, ServerId, u64)]) -> Vec<u64> {
        let is_used = |id: StoreId| {
            let mut slices = self.state.slices.with(SliceMark::Store(id));
            slices.any(|(_, slice)| !slice.dropped)
        };
        let mut longest: BTreeMap<ServerId, u64> = BTreeMap::new();
        for (_, server, ns) in away.iter().filter(|(id, ..)| is_used(*id)) {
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
    use crate::server::health::Health;
    use crate::server::views::Scene;
    use control_state::fixtures::{Cluster0, stores};
    use control_state::{Command, NewSpaceLimits, Standing, State};
    use shardmap::units::{Moment, ServerId, StoreId};
    use std::collections::BTreeSet;

    const AFTER_S: u64 = 100;

    fn lab() -> Cluster0 {
        let mut it = Cluster0::with_servers(3);
        it.ready_volume();
        it.run(Command::SetSpaceLimits(NewSpaceLimits {
            replace_after_s: Some(AFTER_S),
            ..NewSpaceLimits::default()
        }));
        it
    }

    /// Who is replaced so many seconds after these stores were seen to be away.
    fn replaced(state: &State, away: &[u32], s: u64) -> BTreeSet<StoreId> {
        let mut health = Health::new(10, 30);
        health.note_away(Moment(0), &stores(away));
        let now = Moment(0).plus_ms(s * 1000);
        let health = &health;
        Scene { state, health, now }.replaced()
    }

    #[test]
    fn a_store_is_replaced_after_a_while_and_several_servers_after_a_longer_one() {
        let it = lab();
        assert_eq!(replaced(&it.state, &[2], AFTER_S - 1), stores(&[]));
        assert_eq!(replaced(&it.state, &[2], AFTER_S), stores(&[2]));
        assert_eq!(replaced(&it.state, &[2, 3], AFTER_S), stores(&[]));
        assert_eq!(replaced(&it.state, &[2, 3], 4 * AFTER_S), stores(&[2, 3]));
    }

    /// Servers that lose the network in one moment are missed some seconds apart.
    #[test]
    fn servers_are_away_together_if_one_goes_while_the_other_is_waited_for() {
        let it = lab();
        let at = |s: u64| Moment(0).plus_ms(s * 1000);
        let in_s = |second_went_s, s| {
            let mut health = Health::new(10, 30);
            health.note_away(at(0), &stores(&[2]));
            health.note_away(at(second_went_s), &stores(&[2, 3]));
            let (state, health, now) = (&it.state, &health, at(s));
            let left = Scene { state, health, now }.replaced_in_ns().into_values();
            left.map(|ns| ns / 1_000_000_000).collect::<Vec<_>>()
        };
        assert_eq!(in_s(5, AFTER_S), [3 * AFTER_S, 3 * AFTER_S + 5]);
        assert_eq!(in_s(AFTER_S, AFTER_S), [0, AFTER_S]);
        assert_eq!(in_s(AFTER_S, 2 * AFTER_S), [0, 0], "what has begun goes on");
    }

    #[test]
    fn what_is_cordoned_stays_and_so_does_everything_if_nobody_wants_it() {
        let mut it = lab();
        let cordon = |server| Command::SetServerStanding {
            server: ServerId(server),
            standing: Standing::Cordoned,
        };
        it.run(cordon(2));
        assert_eq!(replaced(&it.state, &[2], 9 * AFTER_S), stores(&[]));
        it.run(Command::SetSpaceLimits(NewSpaceLimits {
            replace_after_s: Some(0),
            ..NewSpaceLimits::default()
        }));
        assert_eq!(replaced(&it.state, &[1], 9 * AFTER_S), stores(&[]));
    }

    #[test]
    fn a_store_that_was_back_is_waited_for_anew() {
        let mut health = Health::new(10, 30);
        let at = |s: u64| Moment(0).plus_ms(s * 1000);
        for (s, away) in [(0, &[1, 2][..]), (50, &[2]), (60, &[1, 2])] {
            health.note_away(at(s), &stores(away));
        }
        let away_s = |store| health.away_ns(at(70), StoreId(store)) / 1_000_000_000;
        assert_eq!([1, 2, 3].map(away_s), [10, 70, 0]);
    }
}
