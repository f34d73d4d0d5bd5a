//! Detects replica moves that have stalled, whatever the cause. Each store allows only a few concurrent moves, and a
//! stalled move does not count against that limit, so it cannot block the others.

use control_api::{Reporter, ResilverReport};
use control_state::placement::moves::is_moving;
use control_state::query::joining_replicas;
use control_state::{State, Volume};
use shardmap::units::{Moment, ReplicaId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// A move is stalled after this long without progress. Daemons report several times within it.
const STALL_MS: u64 = 30_000;

#[derive(Debug)]
struct Moving {
    targets: Vec<ReplicaId>,
    progress_at: Moment,
}

impl Moving {
    fn is_stalled(&self, now: Moment) -> bool {
        now >= self.progress_at.plus_ms(STALL_MS)
    }
}

#[derive(Debug, Default)]
pub(crate) struct MoveProgress {
    /// The furthest that any attempt of each resilver has come. Attempts that keep failing at one block are not
    /// progress.
    furthest: BTreeMap<(VolumeId, ReplicaId), u64>,
    moving: BTreeMap<VolumeId, Moving>,
}

/// Returns the daemon that resilvers a volume.
fn worker(volume: &Volume) -> Option<Reporter> {
    let host = volume.user().map(Reporter::Host);
    host.or(volume.offline_resilver.map(|m| Reporter::Server(m.server)))
}

impl MoveProgress {
    /// Compares the running resilvers with those of earlier calls.
    pub(crate) fn observe(&mut self, state: &State, now: Moment, running: &[ResilverReport]) {
        let is_behind = |(id, store): &(VolumeId, ReplicaId)| {
            let volume = state.volumes.get(id);
            volume.is_some_and(|v| v.out_of_sync().any(|s| s.real_id() == store.real_id()))
        };
        self.furthest.retain(|resilver, _| is_behind(resilver));
        let mut advanced = BTreeSet::new();
        for report in running.iter().filter(|r| is_behind(&(r.volume, r.store))) {
            let furthest = self
                .furthest
                .entry((report.volume, report.store))
                .or_default();
            if report.done_bytes > *furthest {
                *furthest = report.done_bytes;
                advanced.insert(report.volume);
            }
        }
        let busy: BTreeSet<Reporter> = advanced
            .iter()
            .filter_map(|id| worker(&state.volumes[id]))
            .collect();
        let mut before = std::mem::take(&mut self.moving);
        for (id, volume) in state.volumes.iter().filter(|(_, v)| is_moving(v)) {
            let targets: Vec<ReplicaId> = joining_replicas(volume).collect();
            if targets.is_empty() {
                continue;
            }
            // A move that is queued behind another resilver of the same daemon keeps its slot. Otherwise one large
            // volume would let all moves begin.
            let is_queued = |moving: &Moving| {
                !moving.is_stalled(now) && worker(volume).is_some_and(|w| busy.contains(&w))
            };
            let idle = before
                .remove(id)
                .filter(|m| m.targets == targets && !advanced.contains(id) && !is_queued(m));
            let progress_at = idle.map_or(now, |moving| moving.progress_at);
            self.moving.insert(
                *id,
                Moving {
                    targets,
                    progress_at,
                },
            );
        }
    }

    pub(crate) fn is_stalled(&self, now: Moment, volume: VolumeId) -> bool {
        self.moving
            .get(&volume)
            .is_some_and(|moving| moving.is_stalled(now))
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use control_api::ResilverOutcome;
    use control_state::fixtures::{TestCluster, VOL, server, store};
    use control_state::{Command, VolumeChange};
    use shardmap::units::Generation;

    const TARGET: ReplicaId = ReplicaId(4);

    /// Builds two volumes that move to store 4. The first is attached on host 1.
    fn two_moves(second_host: u32) -> (TestCluster, VolumeId) {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let second = it.second_volume();
        it.run(server(4));
        it.run(store(4, 4));
        for (volume, host) in [(VOL, 1), (second, second_host)] {
            it.attach_volume(volume, host);
            let change = VolumeChange::Move {
                from: ReplicaId(1),
                to: TARGET,
            };
            it.run(Command::ChangeVolume { volume, change });
        }
        (it, second)
    }

    /// The first volume reports these figures, 10 s apart. Returns whether each volume is stalled after the last one.
    fn stalled_after(second_host: u32, done: &[u64]) -> [bool; 2] {
        let (it, second) = two_moves(second_host);
        let (mut progress, mut now) = (MoveProgress::default(), Moment(0));
        for done_bytes in done.iter().copied() {
            now = now.plus_ms(10_000);
            let report = ResilverReport {
                volume: VOL,
                store: TARGET,
                started_unix_ms: 1,
                done_bytes,
                total_bytes: 100,
                bytes_per_s: 1,
                outcome: ResilverOutcome::Running,
                ended_unix_ms: 0,
                generation: Generation(1),
            };
            progress.observe(&it.state, now, &[report]);
        }
        [VOL, second].map(|volume| progress.is_stalled(now, volume))
    }

    #[test]
    fn a_move_is_stalled_while_nothing_is_copied() {
        assert_eq!(stalled_after(2, &[1, 2, 3]), [false, false]);
        assert_eq!(stalled_after(2, &[1, 2, 3, 4]), [false, true]);
        assert_eq!(stalled_after(2, &[1, 1, 1, 1]), [true, true]);
        assert_eq!(stalled_after(2, &[1, 1, 1, 1, 2]), [false, true]);
    }

    #[test]
    fn attempts_that_keep_failing_at_one_block_are_not_progress() {
        assert_eq!(stalled_after(2, &[9, 3, 9, 3]), [true, true]);
    }

    #[test]
    fn a_queued_move_keeps_its_slot_but_a_stalled_one_does_not_get_it_back() {
        assert_eq!(stalled_after(1, &[1, 2, 3, 4, 5]), [false, false]);
        assert_eq!(stalled_after(1, &[1, 1, 1, 1, 2]), [false, true]);
    }
}
