//! Scripted tests of views, which give read-only access to one snapshot: which stores a view reads from, and how it
//! fails over between them.

mod s3_slices;

use super::script::{MS, at, members, presence, range};
use crate::core::{
    Answer, AttachFault, Command, CommandId, Effect, Event, Fault, HostFault, HostOpKind, Members,
    OpId, Outbox, Payload, Position, PresentBlocks, SliceStatus, Timer, TraceEvent, View,
};
use crate::limits::VIEW_TIMEOUT_MS;
use shardmap::dirty::BlockSet;
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::map::{Layout, Shape, VolumeMap};
use shardmap::units::{BlockRange, Generation, Moment, RegionIndex, ReplicaId};

const SNAPSHOT: Generation = Generation(2);
const ATTACH_WAIT_MS: u64 = 3_000;

struct Script {
    view: View,
    now: u64,
    timer_due: Option<Moment>,
    /// The traced changes of whether the view reads from each store.
    source_changes: Vec<(u32, bool)>,
}

impl Script {
    /// Starts a view with two replicas on three stores, and four shards of one region each.
    fn started() -> Self {
        Self::sized(4)
    }

    fn sized(shards: u64) -> Self {
        let map = VolumeMap {
            size_blocks: shards * 1024,
            shape: Shape {
                shard_blocks: 1024,
                stride: 3,
                replicas: 2,
                layout: Layout::Ring,
            },
            stores: [10, 11, 12].map(ReplicaId).to_vec(),
            replica_sets: Vec::new(),
            desired_replicas: 0,
            desired_stride_factor: 0,
            strides_apart: false,
        };
        let mut script = Self {
            view: View::new(map, SNAPSHOT, ATTACH_WAIT_MS),
            now: 0,
            timer_due: None,
            source_changes: Vec::new(),
        };
        let effects = script.step(Event::Start);
        assert_eq!(effects, [0, 1, 2].map(|i| Effect::Connect(at(i))));
        script
    }

    fn attached() -> Self {
        let mut script = Self::started();
        let last = (0..3)
            .map(|i| script.connect(i, SnapshotState::Complete))
            .last();
        assert!(script.view.is_serving());
        assert_eq!(last, Some(Vec::new()));
        script
    }

    fn step(&mut self, event: Event) -> Vec<Effect> {
        let mut out = Outbox::default();
        self.view.step(Moment(self.now), event, &mut out);
        let mut effects: Vec<Effect> = out.drain().collect();
        effects.retain(|effect| {
            if let Effect::Trace(TraceEvent::ViewSource { store, ready }) = effect {
                self.source_changes.push((store.0, *ready));
                return false;
            }
            let Effect::Arm { timer, at } = effect else {
                return true;
            };
            assert_eq!(*timer, Timer::View);
            self.timer_due = Some(*at);
            false
        });
        effects
    }

    /// Advances the time to the armed timer and fires it.
    fn fire_timer(&mut self) -> Vec<Effect> {
        self.now = self.timer_due.take().expect("armed").0;
        self.step(Event::Timer(Timer::View))
    }

    fn done(&mut self, effect: &Effect, result: Result<Answer, Fault>) -> Vec<Effect> {
        let (command, ..) = sent(effect);
        self.step(Event::Done { command, result })
    }

    /// Connects a store, which reports the snapshot in this state.
    fn connect(&mut self, store: usize, state: SnapshotState) -> Vec<Effect> {
        let asked = self.step(Event::PathUp(at(store)));
        self.report_snapshot(&asked, state)
    }

    fn report_snapshot(&mut self, asked: &[Effect], state: SnapshotState) -> Vec<Effect> {
        let asked = self.done(&asked[0], Ok(Answer::Status(SliceStatus::default())));
        let generations = VolumeGenerations::of(3, [(SNAPSHOT.0, state)]);
        self.done(&asked[0], Ok(Answer::Generations(generations)))
    }

    fn host(&mut self, op: u64, what: HostOpKind) -> Vec<Effect> {
        self.step(Event::Host { op: OpId(op), what })
    }

    fn read(&mut self, op: u64, start: u64, blocks: u32) -> Vec<Effect> {
        self.host(op, HostOpKind::Read(range(start, blocks)))
    }
}

fn sent(effect: &Effect) -> (CommandId, Position, &Command) {
    let Effect::Send { command, to, what } = effect else {
        panic!("{effect:?}")
    };
    (*command, *to, what)
}

fn ends(op: u64, result: Result<(), HostFault>) -> Vec<Effect> {
    let op = OpId(op);
    vec![Effect::Complete { op, result }]
}

#[test]
fn a_view_serves_once_every_shard_has_a_store_with_the_complete_snapshot() {
    let mut script = Script::started();
    assert_eq!(script.connect(0, SnapshotState::Complete), []);
    assert_eq!(script.connect(1, SnapshotState::Pending), []);
    assert!(!script.view.is_serving(), "shard 1 is on stores 1 and 2");
    let effects = script.connect(2, SnapshotState::Complete);
    assert_eq!(effects, [Effect::Attached]);
    assert_eq!(script.view.ready(), members(&[0, 2]));
    // The store completes the snapshot later.
    let asked = script.fire_timer();
    assert_eq!(sent(&asked[0]).1, at(1));
    script.report_snapshot(&asked, SnapshotState::Complete);
    assert_eq!(script.view.ready(), members(&[0, 1, 2]));
}

#[test]
fn a_view_without_a_store_for_every_shard_fails_and_names_the_stores_needed() {
    let mut script = Script::started();
    script.connect(0, SnapshotState::Complete);
    let effects = script.fire_timer();
    let reason = AttachFault::StoresNeeded(members(&[1, 2]));
    assert_eq!(effects, [Effect::AttachFailed(reason)]);
}

#[test]
fn an_incomplete_store_is_not_read() {
    let mut script = Script::started();
    let asked = script.step(Event::PathUp(at(0)));
    let status = SliceStatus {
        incomplete: true,
        ..SliceStatus::default()
    };
    assert_eq!(script.done(&asked[0], Ok(Answer::Status(status))), []);
    assert!(script.view.ready().is_empty());
}

#[test]
fn a_read_over_two_shards_reads_the_snapshot_of_each_and_ends_once() {
    let mut script = Script::attached();
    let sends = script.read(1, 1020, 8);
    assert_eq!(sends.len(), 2);
    for (effect, homes) in sends.iter().zip([members(&[0, 1]), members(&[1, 2])]) {
        let (_, to, what) = sent(effect);
        assert!(homes.has(to));
        assert!(matches!(what, Command::Read { generation, range, .. }
            if *generation == SNAPSHOT && range.blocks().0 == 4));
    }
    assert_eq!(script.done(&sends[1], Ok(Answer::Done)), []);
    assert_eq!(script.done(&sends[0], Ok(Answer::Done)), ends(1, Ok(())));
}

#[test]
fn a_read_fails_over_after_a_medium_error_or_a_lost_path() {
    let mut script = Script::attached();
    let first = script.read(1, 0, 1);
    let second = script.done(&first[0], Err(Fault::Medium));
    let (one, other) = (sent(&first[0]).1, sent(&second[0]).1);
    assert_ne!(one, other);
    assert_eq!(
        script.step(Event::PathLost(Members::one(other))),
        [],
        "no store is left"
    );
    let asked = script.step(Event::PathUp(other));
    let third = script.report_snapshot(&asked, SnapshotState::Complete);
    assert_eq!(sent(&third[0]).1, other);
    let store_id = 10 + u32::try_from(other.index()).unwrap();
    assert_eq!(
        script.source_changes[3..],
        [(store_id, false), (store_id, true)]
    );
    let effects = script.done(&third[0], Err(Fault::Medium));
    assert_eq!(effects, ends(1, Err(HostFault::Medium)));
}

/// Reads blocks 1020 to 1027, which lie in two shards. `bad` lists the stores' unreadable blocks.
fn read_with_bad_blocks(bad: &[(usize, u64)]) -> Result<(), HostFault> {
    let mut script = Script::attached();
    let mut effects = script.read(1, 1020, 8);
    let mut filled = BlockSet::new();
    for _ in 0..100 {
        let effect = effects.pop().expect("the read completes");
        if let Effect::Complete { result, .. } = effect {
            assert_eq!(effects, [], "no command still uses the buffer");
            assert_eq!(result.is_ok(), filled.contains_all(range(1020, 8)));
            return result;
        }
        let (
            _,
            to,
            &Command::Read {
                range: part,
                into: Payload::Host { first_block, .. },
                ..
            },
        ) = sent(&effect)
        else {
            panic!("{effect:?}")
        };
        assert_eq!(part.start().0, 1020 + u64::from(first_block));
        let result = if bad
            .iter()
            .any(|(store, lba)| at(*store) == to && part.overlaps(range(*lba, 1)))
        {
            Err(Fault::Medium)
        } else {
            filled.insert(part);
            Ok(Answer::Done)
        };
        effects.extend(script.done(&effect, result));
    }
    panic!("the read does not end")
}

#[test]
fn a_read_fails_only_if_the_same_block_is_bad_on_every_store() {
    for (one, other, shard) in [(0, 1, 1020..1024), (1, 2, 1024..1028)] {
        for a in shard.clone() {
            for b in shard.clone() {
                let expected = (a != b).then_some(()).ok_or(HostFault::Medium);
                assert_eq!(read_with_bad_blocks(&[(one, a), (other, b)]), expected);
            }
        }
    }
}

#[test]
fn an_unreadable_block_does_not_wait_for_a_store_that_lacks_the_snapshot() {
    let mut script = Script::started();
    script.connect(0, SnapshotState::Complete);
    script.connect(2, SnapshotState::Complete);
    let read = script.read(1, 5, 1);
    assert_eq!(script.done(&read[0], Err(Fault::Medium)), []);
    assert_eq!(
        script.connect(1, SnapshotState::Pending),
        ends(1, Err(HostFault::Medium))
    );
}

#[test]
fn an_unreadable_block_does_not_wait_for_a_store_without_an_address() {
    let mut script = Script::started();
    script.view.mark_without_address(at(1));
    script.connect(0, SnapshotState::Complete);
    script.connect(2, SnapshotState::Complete);
    let read = script.read(1, 5, 1);
    let effects = script.done(&read[0], Err(Fault::Medium));
    assert_eq!(effects, ends(1, Err(HostFault::Medium)));
}

#[test]
fn a_refusing_store_is_retried_and_an_unanswered_read_times_out() {
    let mut script = Script::attached();
    let first = script.read(1, 0, 1);
    let second = script.done(&first[0], Err(Fault::Refused));
    assert_eq!(script.done(&second[0], Err(Fault::Incomplete)), []);
    let mut asks = 0;
    let ended = loop {
        let mut effects = script.fire_timer();
        let ended = effects.pop_if(|e| matches!(e, Effect::Complete { .. }));
        asks += effects.len();
        for ask in &effects {
            script.done(ask, Err(Fault::Transient));
        }
        if ended.is_some() {
            break Vec::from_iter(ended);
        }
    };
    assert_eq!(ended, ends(1, Err(HostFault::Failed)));
    assert_eq!(script.now, VIEW_TIMEOUT_MS * MS);
    assert!(asks > 50, "both every second: {asks}");
}

#[test]
fn a_read_of_blocks_that_are_not_restored_yet_alternates_between_stores_until_it_times_out() {
    let mut script = Script::attached();
    let mut asked = script.read(1, 0, 1);
    let mut before = None;
    while let [Effect::Send { .. }] = asked[..] {
        let to = Some(sent(&asked[0]).1);
        assert_ne!(before, to);
        before = to;
        script.now += 2_000 * MS;
        asked = script.done(&asked[0], Err(Fault::NotRestoredYet));
    }
    assert_eq!(asked, ends(1, Err(HostFault::Failed)));
    assert_eq!(script.now, VIEW_TIMEOUT_MS * MS);
}

#[test]
fn a_block_is_not_unreadable_while_one_store_is_still_restoring_it() {
    let mut script = Script::attached();
    let first = script.read(1, 0, 1);
    let second = script.done(&first[0], Err(Fault::Medium));
    script.now += VIEW_TIMEOUT_MS * MS;
    let ended = script.done(&second[0], Err(Fault::NotRestoredYet));
    assert_eq!(ended, ends(1, Err(HostFault::Failed)));
}

/// The store has not answered by the deadline, and there is nothing to do until it answers.
#[test]
fn an_overdue_read_does_not_keep_the_timer_firing() {
    let mut script = Script::attached();
    let asked = script.read(1, 0, 1);
    for _ in 0..3 {
        if script.timer_due.is_some() {
            assert_eq!(script.fire_timer(), []);
        }
    }
    assert_eq!((script.now, script.timer_due), (VIEW_TIMEOUT_MS * MS, None));
    assert_eq!(script.done(&asked[0], Ok(Answer::Done)), ends(1, Ok(())));
}

#[test]
fn changes_are_queried_from_one_store_per_shard_and_merged() {
    let mut script = Script::attached();
    let what = HostOpKind::Changes {
        from: RegionIndex(0),
        after: Generation(1),
    };
    let sends = script.host(1, what);
    assert_eq!(sends.len(), 4);
    let mut found = BlockSet::new();
    let mut last = Vec::new();
    for (shard, effect) in (0..).zip(&sends) {
        let expected = Command::ReadPresence {
            from: RegionIndex(shard),
            regions: 1,
            after: Generation(1),
            upto: SNAPSHOT,
            with_parents: true,
        };
        assert_eq!(sent(effect).2, &expected);
        let mut blocks = BlockSet::new();
        blocks.insert(range(u64::from(shard) * 1024 + 7, 2));
        found.merge(&blocks);
        let answer = PresentBlocks {
            blocks,
            next: None,
            zeroed: BlockSet::new(),
        };
        last = script.done(effect, Ok(Answer::Presence(answer)));
    }
    let op = OpId(1);
    let found = PresentBlocks {
        blocks: found,
        next: None,
        zeroed: BlockSet::new(),
    };
    let expected = [Effect::Found { op, found }, ends(1, Ok(())).remove(0)];
    assert_eq!(last, expected);
    let past = HostOpKind::Changes {
        from: RegionIndex(4),
        after: Generation(1),
    };
    assert_eq!(script.host(2, past), ends(2, Err(HostFault::Range)));
}

/// Scans the view from its start. Store `n` holds the blocks `present[n]`. Returns the blocks and the number of
/// requests.
fn scan(script: &mut Script, after: u32, present: &[Vec<BlockRange>; 3]) -> (BlockSet, u64) {
    let (mut all, mut requests) = (BlockSet::new(), 0);
    let mut next = Some(RegionIndex(0));
    while let Some(from) = next.take() {
        requests += 1;
        assert!(requests < 100, "the scan does not skip");
        let after = Generation(after);
        for send in script.host(requests, HostOpKind::Changes { from, after }) {
            let (_, to, &Command::ReadPresence { from, regions, .. }) = sent(&send) else {
                panic!("unexpected {send:?}")
            };
            let answer = Answer::Presence(presence(&present[to.index()], from, regions));
            if let Some(Effect::Found { found, .. }) = script.done(&send, Ok(answer)).first() {
                all.merge(&found.blocks);
                next = found.next;
            }
        }
    }
    (all, requests)
}

#[test]
fn a_scan_for_changes_skips_only_what_a_store_of_every_shard_reports_empty() {
    const SHARDS: u64 = 3 << 20; // 12 TiB
    for shard in [16, 17, 18, 1_000_000, 1_000_001, SHARDS - 1] {
        let mut script = Script::sized(SHARDS);
        (0..3).for_each(|store| drop(script.connect(store, SnapshotState::Complete)));
        assert_eq!(
            scan(&mut script, 1, &Default::default()),
            (BlockSet::new(), 1)
        );

        // In a ring of three stores, shard n is on the stores n and n + 1.
        let written = range(shard * 1024 + 5, 2);
        let holds = |store: u64| store == shard % 3 || store == (shard + 1) % 3;
        let present = [0, 1, 2].map(|store| Vec::from_iter(holds(store).then_some(written)));
        let mut expected = BlockSet::new();
        expected.insert(written);
        assert_eq!(scan(&mut script, 0, &present), (expected, 2), "{shard}");
    }
}

#[test]
fn a_view_refuses_writes_and_completes_flushes_at_once() {
    let mut script = Script::attached();
    let write = super::script::write(0, false);
    assert_eq!(script.host(1, write), ends(1, Err(HostFault::ReadOnly)));
    assert_eq!(script.host(2, HostOpKind::Flush), ends(2, Ok(())));
    assert_eq!(script.read(3, 4090, 8), ends(3, Err(HostFault::Range)));
}

#[test]
fn a_detach_fails_outstanding_reads_and_late_answers_are_ignored() {
    let mut script = Script::attached();
    let sends = script.read(1, 0, 1);
    let mut expected = ends(1, Err(HostFault::NotAttached));
    expected.push(Effect::Detached);
    assert_eq!(script.step(Event::Detach), expected);
    assert_eq!(script.done(&sends[0], Ok(Answer::Done)), []);
    assert_eq!(script.read(2, 0, 1), ends(2, Err(HostFault::NotAttached)));
}
