//! Measures retention periods with the leader's monotonic clock, so that no wall clock can shorten them (ADR 0084).
//!
//! A leader times each volume from the round in which it first sees it in the trash. From level 15, it also records
//! the elapsed time in the replicated state, and the next leader continues from there.

use control_state::{Command, State, Trash};
use shardmap::level::Level;
use shardmap::units::{Moment, VolumeId};
use std::collections::BTreeMap;

/// The interval between two counts doubles between these limits. Short terms thus make progress, and long ones cause
/// few metadata backups.
const COUNT_INTERVAL_MS_MIN: u64 = 60_000;
const COUNT_INTERVAL_MS_MAX: u64 = 3_600_000;

#[derive(Debug)]
pub(crate) struct RetentionTimers {
    /// When the retention of each volume ends. The record distinguishes two deletions of one volume.
    deadlines: BTreeMap<VolumeId, (Trash, Moment)>,
    /// The start of the interval that the next count covers.
    counted_until: Moment,
    interval_ms: u64,
}

impl RetentionTimers {
    pub(crate) const fn new(now: Moment) -> Self {
        Self {
            deadlines: BTreeMap::new(),
            counted_until: now,
            interval_ms: COUNT_INTERVAL_MS_MIN,
        }
    }

    /// Starts the timers of the volumes that are new in the trash, and forgets those that have left it.
    pub(crate) fn observe(&mut self, state: &State, now: Moment) {
        let deadlines = state.volumes.iter().filter_map(|(id, volume)| {
            let trash = volume.trash?;
            let known = self.deadlines.get(id).filter(|(then, _)| *then == trash);
            let new = (trash, now.plus_ms(state.unmeasured_retention_ms(volume)));
            Some((*id, known.copied().unwrap_or(new)))
        });
        self.deadlines = deadlines.collect();
    }

    pub(crate) fn has_elapsed(&self, volume: VolumeId, now: Moment) -> bool {
        self.deadlines
            .get(&volume)
            .is_some_and(|(_, deadline)| *deadline <= now)
    }

    /// Returns the command that records the elapsed time, if it is due. If it is not committed, that time is lost.
    pub(crate) fn count(&mut self, state: &State, now: Moment) -> Option<Command> {
        let mut volumes = state.volumes.values();
        if !state.holds_after_restore() && !volumes.any(|v| v.trash_countdown.is_running()) {
            self.counted_until = now;
            return None;
        }
        debug_assert!(state.level() >= Level(15));
        let elapsed_ms = now.since_ns(self.counted_until) / 1_000_000;
        if elapsed_ms < self.interval_ms {
            return None;
        }
        self.counted_until = now;
        self.interval_ms = (2 * self.interval_ms).min(COUNT_INTERVAL_MS_MAX);
        Some(Command::CountRetention { elapsed_ms })
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::report_stores;
    use crate::{Config, Leader, Outcome, Time};
    use control_state::fixtures::{TestCluster, VOL};
    use control_state::{ClientId, Envelope, Phase, Reply, VolumeChange, apply};
    use uuid::Uuid;

    const HOUR_MS: u64 = 3_600_000;
    const WEEK_H: u64 = 7 * 24;

    struct Lab {
        state: State,
        leader: Leader,
        now_ms: u64,
        /// The error of the leader's wall clock.
        skew_days: i64,
    }

    impl Lab {
        /// Deletes a volume into the trash for a week.
        fn new(level: Level, skew_days: i64) -> Self {
            let mut it = TestCluster::at_level(level, 3);
            it.ready_volume();
            let leader = Leader::new(Config::default(), Moment(0));
            let mut lab = Self {
                state: it.state,
                leader,
                now_ms: 0,
                skew_days,
            };
            lab.trash();
            lab
        }

        fn trash(&mut self) {
            let change = VolumeChange::Trash {
                with_snapshots: true,
                keep_s: WEEK_H * 3600,
            };
            assert_eq!(
                self.apply(Command::ChangeVolume {
                    volume: VOL,
                    change
                }),
                Reply::Done
            );
        }

        fn time(&self) -> Time {
            let true_unix_ms = 1_800_000_000_000 + self.now_ms;
            Time {
                now: Moment(0).plus_ms(self.now_ms),
                unix_ms: true_unix_ms.saturating_add_signed(self.skew_days * 86_400_000),
            }
        }

        fn apply(&mut self, command: Command) -> Reply {
            let (index, level) = (self.state.applied_index + 1, self.state.level());
            assert!(command.is_known_at(level), "{command:?}");
            let (client, at_unix_ms) = (ClientId(Uuid::from_u128(9)), self.time().unix_ms);
            let envelope = Envelope {
                level,
                client,
                sequence: index,
                at_unix_ms,
                command,
            };
            apply(&mut self.state, index, envelope).0
        }

        fn elect(&mut self) {
            self.leader = Leader::new(Config::default(), self.time().now);
        }

        /// Runs a round every half hour. Returns whether the volume still exists.
        fn survives(&mut self, hours: u64) -> bool {
            for _ in 0..2 * hours {
                self.now_ms += HOUR_MS / 2;
                let time = self.time();
                report_stores(&mut self.leader, &self.state, time.now, &[1, 2, 3]);
                while self.leader.next_deadline() <= time.now {
                    for command in self.leader.tick(&self.state, time) {
                        self.apply(command);
                    }
                    self.leader.on_outcome(
                        time.now,
                        Outcome {
                            committed: true,
                            tick_ns: 0,
                        },
                    );
                }
            }
            self.state.volumes[&VOL].phase == Phase::Ready
        }
    }

    #[test]
    fn the_trash_survives_a_clock_that_is_60_days_ahead_or_behind() {
        for level in [Level(14), Level::NEWEST] {
            for (at_deletion, later) in [(0, 0), (-60, 0), (0, 60), (60, 0), (0, -60)] {
                for has_new_leader in [false, true] {
                    let mut lab = Lab::new(level, at_deletion);
                    assert!(lab.survives(1));
                    lab.skew_days = later;
                    if has_new_leader {
                        lab.elect();
                    }
                    assert!(lab.survives(WEEK_H - 2), "{level}: {at_deletion}, {later}");
                    assert_eq!(lab.survives(3), later < at_deletion);
                }
            }
        }
    }

    #[test]
    fn a_new_leader_continues_the_countdown_also_of_an_upgraded_cluster() {
        let mut lab = Lab::new(Level(14), -60);
        lab.skew_days = 0;
        lab.apply(Command::SetLevel {
            level: Level(15),
            without: [].into(),
            without_members: [].into(),
        });
        for _ in 0..7 {
            lab.elect();
            assert!(lab.survives(24));
        }
        assert!(!lab.survives(8), "each term loses at most an hour");
    }

    #[test]
    fn a_second_deletion_gets_its_whole_retention() {
        for has_new_leader in [false, true] {
            let mut lab = Lab::new(Level::NEWEST, 0);
            assert!(lab.survives(100));
            lab.now_ms += 20 * HOUR_MS; // the next count covers this time
            let change = VolumeChange::Restore(String::new());
            lab.apply(Command::ChangeVolume {
                volume: VOL,
                change,
            });
            lab.trash();
            lab.skew_days = 60;
            assert!(lab.survives(1));
            if has_new_leader {
                lab.elect();
            }
            assert!(lab.survives(WEEK_H - 2) && !lab.survives(3));
        }
    }

    #[test]
    fn a_restore_of_metad_with_a_wrong_clock_holds_for_a_week() {
        let mut lab = Lab::new(Level::NEWEST, 0);
        assert!(lab.survives(100));
        lab.skew_days = -60;
        lab.apply(Command::BeginLineage { lineage: 2 });
        lab.state.volumes.get_mut(&VOL).unwrap().verified = true;
        lab.skew_days = 0;
        lab.elect();
        assert!(lab.survives(WEEK_H - 1) && lab.state.holds_after_restore());
        assert!(!lab.survives(3) && !lab.state.holds_after_restore());
    }
}
