//! Postpones the expiry of a volume in the trash until the servers of its in-sync stores have reported again (rule T25).
//!
//! metad may have been reverted to a time before the operator took the volume out of the trash. A report would reveal
//! that (`lost_history.rs`). Only reports after the end of the retention count, because a leader that resumes from an
//! image of its memory still has the earlier ones.

use crate::LeaderView;
use control_api::{Liveness, Reporter};
use control_state::{Command, Subject};
use shardmap::level::Level;
use shardmap::units::{Moment, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of volumes that one round deletes.
const DELETED_PER_ROUND: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct ExpiryWitnesses {
    /// When this leader first found that each volume has expired.
    expired_at: BTreeMap<VolumeId, Moment>,
    /// The awaited stores of offline servers. Each raises one event.
    offline: BTreeSet<StoreId>,
}

impl ExpiryWitnesses {
    /// Takes the deletions of all expired volumes, and leaves those that this round may propose.
    pub(crate) fn filter(&mut self, view: LeaderView<'_>, commands: &mut Vec<Command>) {
        let (before, mut deleted) = (std::mem::take(self), 0);
        commands.retain(|command| {
            let Command::DeleteVolume { volume, .. } = *command else {
                return true;
            };
            let since = *before.expired_at.get(&volume).unwrap_or(&view.now);
            self.expired_at.insert(volume, since);
            let mut may_expire = deleted < DELETED_PER_ROUND;
            for (store, liveness) in view.awaited_witnesses(volume, since) {
                may_expire = false;
                self.offline
                    .extend((liveness == Liveness::Offline).then_some(store));
            }
            deleted += usize::from(may_expire);
            may_expire
        });
        commands.extend(self.offline.difference(&before.offline).map(|store| Command::Note {
            subject: Subject::Store(*store),
            text: format!(
                "expired volumes stay in the trash until {} reports; start its storaged, or run `ubsctl volume delete \
                 UUID --now`",
                view.state.store_name(*store)
            ),
        }));
    }
}

impl LeaderView<'_> {
    /// Returns the in-sync stores that must still report, each with the liveness of its server.
    fn awaited_witnesses(&self, id: VolumeId, since: Moment) -> BTreeMap<StoreId, Liveness> {
        let members = self.state.volumes[&id].isr.iter();
        let awaited = members.filter_map(|member| {
            let store = member.real_id();
            let server = self.state.store(store)?.server;
            let is_awaited = !self.has_confirmed_history(server, store, since);
            is_awaited.then(|| (store, self.server_liveness(server)))
        });
        let mut awaited: BTreeMap<_, _> = awaited.collect();
        if awaited.values().any(|it| *it == Liveness::Offline) {
            let replaced = self.stores_not_awaited(id);
            awaited.retain(|store, _| !replaced.contains(store));
        }
        awaited
    }

    fn has_confirmed_history(&self, server: ServerId, store: StoreId, since: Moment) -> bool {
        let (health, daemon) = (self.health, Reporter::Server(server));
        // An older storaged sends its list index only in a watch, and a store has no epochs to report until it is open.
        let is_complete = health
            .program(daemon)
            .is_some_and(|it| it.max_level >= Level(15))
            && health.reported_store(server, store).is_some();
        self.server_liveness(server) == Liveness::Online
            && health.silence_ns(self.now, daemon) < self.now.since_ns(since)
            && (is_complete || health.should_have_started(self.now, server))
    }
}

#[cfg(test)]
mod test {
    use crate::fixtures::{report_stores, with_volume_in_trash};
    use crate::{Config, Leader, Time};
    use control_state::{Command, State};
    use shardmap::units::Moment;
    use std::ops::Range;

    /// Runs the leader during these seconds, in which these servers report. Returns its commands.
    fn run(
        leader: &mut Leader,
        state: &State,
        seconds: Range<u64>,
        servers: &[u32],
    ) -> Vec<Command> {
        let mut commands = Vec::new();
        for second in seconds {
            let (now, unix_ms) = (Moment(0).plus_ms(second * 1000), second * 1000);
            report_stores(leader, state, now, servers);
            while leader.next_deadline() <= now {
                commands.extend(leader.tick(state, Time { now, unix_ms }));
            }
        }
        commands
    }

    fn deletes(commands: &[Command]) -> bool {
        commands
            .iter()
            .any(|it| matches!(it, Command::DeleteVolume { .. }))
    }

    #[test]
    fn a_volume_expires_only_after_all_its_servers_have_reported() {
        let state = with_volume_in_trash().state;
        let mut leader = Leader::new(Config::default(), Moment(0));
        let commands = run(&mut leader, &state, 0..120, &[1, 2]);
        assert!(!deletes(&commands));
        let is_event = |it: &&Command| matches!(it, Command::Note { text, .. } if text.contains("in the trash"));
        assert_eq!(commands.iter().filter(is_event).count(), 1);
        assert!(deletes(&run(&mut leader, &state, 120..126, &[1, 2, 3])));
    }

    #[test]
    fn a_leader_that_resumes_with_its_memory_needs_new_reports() {
        let state = with_volume_in_trash().state;
        let mut leader = Leader::new(Config::default(), Moment(0));
        run(&mut leader, &state, 0..5, &[1, 2, 3]);
        assert!(!deletes(&run(&mut leader, &state, 5..7200, &[])));
        assert!(deletes(&run(&mut leader, &state, 7200..7206, &[1, 2, 3])));
    }
}
