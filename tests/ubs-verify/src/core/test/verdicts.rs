//! Tests that each verdict is given in the situations that it describes.

use crate::{
    Action, Completion, Content, Handover, History, Initial, OpId, Stamp, Verdict, VerdictKind,
    Violation, VolumeInfo, WriterId,
};
use shardmap::units::{BlockRange, Blocks, Generation, Lba, VolumeId};

const AT: Lba = Lba(5);

struct Fixture {
    history: History,
    writer: WriterId,
}

impl Fixture {
    fn new(initial: Initial) -> Self {
        let mut history = History::new(VolumeInfo {
            volume: VolumeId([1; 16]),
            size_blocks: 16,
            initial,
        });
        let writer = history.hand_over(Handover::Clean);
        Self { history, writer }
    }

    fn range() -> BlockRange {
        BlockRange::new(AT, Blocks(1)).unwrap()
    }

    fn issue(&mut self, fua: bool) -> OpId {
        let action = Action::Write {
            range: Self::range(),
            generation: Generation(0),
            fua,
        };
        self.history.issue(self.writer, action)
    }

    fn write(&mut self) -> OpId {
        let op = self.issue(false);
        self.end(op);
        op
    }

    fn end(&mut self, op: OpId) {
        assert_eq!(self.history.end(op, Completion::Ok), Ok(()));
    }

    fn flush(&mut self) {
        let op = self.history.issue(self.writer, Action::Flush);
        self.end(op);
    }

    fn hand_over(&mut self, how: Handover) {
        self.writer = self.history.hand_over(how);
    }

    fn stamp(&self, op: OpId) -> Stamp {
        self.history.stamp_of(op, AT, Generation(0))
    }

    fn read(&mut self, content: &Content) -> Verdict {
        let range = Self::range();
        let op = self.history.issue(self.writer, Action::Read { range });
        let verdict = self.history.check_read(op, AT, content);
        self.end(op);
        verdict
    }

    fn finds(&mut self, op: OpId) -> VerdictKind {
        let stamp = self.stamp(op);
        self.read(&Content::Stamped(stamp)).kind
    }
}

#[test]
fn the_last_completed_write_is_current_and_what_it_replaced_is_lost() {
    let mut fixture = Fixture::new(Initial::Zero);
    assert_eq!(fixture.read(&Content::Zero).kind, VerdictKind::Current);
    let (first, second) = (fixture.write(), fixture.write());
    assert_eq!(fixture.finds(first), VerdictKind::Lost);
    assert_eq!(fixture.read(&Content::Zero).kind, VerdictKind::Lost);
    assert_eq!(fixture.finds(second), VerdictKind::Current);
    let lost = fixture.read(&Content::Zero);
    assert_eq!(
        (lost.kind, lost.legal),
        (VerdictKind::RolledBack, vec![Some(second)])
    );
}

#[test]
fn an_in_flight_write_may_be_read_and_then_must_persist() {
    let mut fixture = Fixture::new(Initial::Zero);
    let first = fixture.write();
    let second = fixture.issue(false);
    assert_eq!(fixture.finds(first), VerdictKind::Concurrent);
    assert_eq!(fixture.finds(second), VerdictKind::Concurrent);
    assert_eq!(fixture.finds(first), VerdictKind::RolledBack);
    fixture.end(second);
    assert_eq!(fixture.finds(second), VerdictKind::Current);
}

#[test]
fn the_first_read_decides_whether_a_failed_write_took_effect() {
    for seen in [true, false] {
        let mut fixture = Fixture::new(Initial::Zero);
        let first = fixture.write();
        let failed = fixture.issue(false);
        fixture.history.end(failed, Completion::Failed).unwrap();
        let (shown, other) = if seen {
            (failed, first)
        } else {
            (first, failed)
        };
        assert_eq!(fixture.finds(shown), VerdictKind::Concurrent);
        assert!(!fixture.finds(other).is_legal());
        assert_eq!(fixture.finds(shown), VerdictKind::Current);
    }
}

#[test]
fn a_crash_may_lose_only_unflushed_writes() {
    let mut fixture = Fixture::new(Initial::Zero);
    let old = fixture.write();
    let flushed = fixture.write();
    fixture.flush();
    let unflushed = fixture.write();
    let in_flight = fixture.issue(false);
    fixture.hand_over(Handover::Unclean);
    assert_eq!(fixture.finds(old), VerdictKind::Lost);
    assert_eq!(fixture.read(&Content::Zero).kind, VerdictKind::Lost);
    for survivor in [flushed, unflushed, in_flight] {
        let mut fork = Fixture {
            history: fixture.history.clone(),
            writer: fixture.writer,
        };
        let newest = survivor == in_flight;
        let kind = if newest {
            VerdictKind::Current
        } else {
            VerdictKind::OldButLegal
        };
        assert_eq!(fork.finds(survivor), kind);
        // The result of the read stays fixed, even after another crash.
        fork.hand_over(Handover::Unclean);
        for other in [flushed, unflushed, in_flight] {
            assert_eq!(fork.finds(other).is_legal(), other == survivor);
        }
    }
}

#[test]
fn fua_and_a_clean_detach_make_a_write_durable_but_an_earlier_flush_does_not() {
    let mut fixture = Fixture::new(Initial::Zero);
    let op = fixture.issue(true);
    fixture.end(op);
    fixture.hand_over(Handover::Unclean);
    assert_eq!(fixture.read(&Content::Zero).kind, VerdictKind::Lost);

    let mut fixture = Fixture::new(Initial::Zero);
    fixture.write();
    fixture.hand_over(Handover::Clean);
    fixture.hand_over(Handover::Unclean);
    assert_eq!(fixture.read(&Content::Zero).kind, VerdictKind::Lost);

    let mut fixture = Fixture::new(Initial::Zero);
    let write = fixture.issue(false);
    let flush = fixture.history.issue(fixture.writer, Action::Flush);
    fixture.end(write);
    fixture.end(flush);
    fixture.hand_over(Handover::Unclean);
    assert_eq!(fixture.read(&Content::Zero).kind, VerdictKind::OldButLegal);
}

#[test]
fn a_restart_on_an_attached_device_loses_no_completed_write() {
    let mut fixture = Fixture::new(Initial::Zero);
    let first = fixture.write();
    let second = fixture.write();
    let open = fixture.issue(false);
    fixture.hand_over(Handover::Continued);
    assert_eq!(fixture.finds(first), VerdictKind::Lost);
    let mut fork = Fixture {
        history: fixture.history.clone(),
        writer: fixture.writer,
    };
    assert_eq!(fork.finds(open), VerdictKind::Concurrent);
    assert_eq!(fork.finds(second), VerdictKind::RolledBack);
    assert_eq!(fixture.finds(second), VerdictKind::Concurrent);
    assert_eq!(fixture.finds(open), VerdictKind::Lost);
}

#[test]
fn writes_of_a_fenced_writer_must_not_appear_nor_succeed() {
    let mut fixture = Fixture::new(Initial::Zero);
    let flushed = fixture.write();
    fixture.flush();
    let in_flight = fixture.issue(false);
    let fenced = fixture.writer;
    fixture.hand_over(Handover::Unclean);
    let action = Action::Write {
        range: Fixture::range(),
        generation: Generation(0),
        fua: false,
    };
    let late = fixture.history.issue(fenced, action);
    assert_eq!(fixture.finds(late), VerdictKind::Fenced);
    assert_eq!(fixture.finds(in_flight), VerdictKind::Current);
    assert_eq!(fixture.finds(flushed), VerdictKind::RolledBack);
    // The first write's response may have been in transit at the fence. The later write must not succeed.
    assert_eq!(fixture.history.end(in_flight, Completion::Ok), Ok(()));
    let result = fixture.history.end(late, Completion::Ok);
    assert_eq!(result, Err(Violation::FencedWriteSucceeded(late)));
    let refused = fixture.history.issue(fenced, action);
    assert_eq!(fixture.history.end(refused, Completion::Failed), Ok(()));
    // A write of the new writer supersedes the old writer's data.
    let new = fixture.write();
    assert_eq!(fixture.finds(in_flight), VerdictKind::Lost);
    assert_eq!(fixture.finds(new), VerdictKind::Current);
}

#[test]
fn a_fenced_writer_must_not_complete_a_flush_of_unflushed_writes() {
    for unflushed in [true, false] {
        let mut fixture = Fixture::new(Initial::Zero);
        fixture.write();
        if !unflushed {
            fixture.flush();
        }
        let fenced = fixture.writer;
        fixture.hand_over(Handover::Unclean);
        let flush = fixture.history.issue(fenced, Action::Flush);
        assert_eq!(
            fixture.history.end(flush, Completion::Ok).is_err(),
            unflushed
        );
    }
}

#[test]
fn misdirected_foreign_and_torn_blocks_are_distinguished() {
    let mut fixture = Fixture::new(Initial::Zero);
    let op = fixture.write();
    let good = fixture.stamp(op);
    let elsewhere = Stamp {
        lba: Lba(6),
        ..good
    };
    let other_volume = Stamp {
        volume: VolumeId([2; 16]),
        ..good
    };
    let never = Stamp { seq: 999, ..good };
    let unknown_writer = Stamp {
        writer: WriterId(7),
        ..good
    };
    let other_generation = Stamp {
        generation: Generation(8),
        ..good
    };
    for (content, kind) in [
        (Content::Stamped(good), VerdictKind::Current),
        (Content::Stamped(elsewhere), VerdictKind::Misdirected),
        (Content::Stamped(other_volume), VerdictKind::Misdirected),
        (Content::Stamped(never), VerdictKind::Foreign),
        (Content::Stamped(unknown_writer), VerdictKind::Foreign),
        (Content::Foreign, VerdictKind::Foreign),
        (Content::Torn(vec![good]), VerdictKind::Torn),
    ] {
        assert_eq!(fixture.read(&content).kind, kind, "{content}");
    }
    assert!(!fixture.read(&Content::Stamped(other_generation)).is_legal());
}

#[test]
fn a_used_volume_may_hold_anything_until_it_is_written() {
    let mut fixture = Fixture::new(Initial::Unknown);
    assert!(fixture.read(&Content::Foreign).is_legal());
    assert!(fixture.read(&Content::Zero).is_legal());
    let op = fixture.write();
    assert_eq!(fixture.read(&Content::Foreign).kind, VerdictKind::Foreign);
    assert_eq!(fixture.finds(op), VerdictKind::Current);
}

#[test]
fn a_discarded_block_must_read_as_zeroes() {
    let mut fixture = Fixture::new(Initial::Zero);
    let op = fixture.write();
    let range = Fixture::range();
    let zero = fixture
        .history
        .issue(fixture.writer, Action::Zero { range, fua: false });
    assert!(fixture.finds(op).is_legal());
    fixture.end(zero);
    assert!(!fixture.finds(op).is_legal());
    assert_eq!(fixture.read(&Content::Zero).kind, VerdictKind::Current);
}

#[test]
fn a_read_that_began_before_a_write_ended_may_return_either() {
    let mut fixture = Fixture::new(Initial::Zero);
    let range = Fixture::range();
    let early = fixture
        .history
        .issue(fixture.writer, Action::Read { range });
    let first = fixture.write();
    let late = fixture
        .history
        .issue(fixture.writer, Action::Read { range });
    let first = Content::Stamped(fixture.stamp(first));
    assert!(fixture.history.check_read(late, AT, &first).is_legal());
    assert!(
        !fixture
            .history
            .check_read(late, AT, &Content::Zero)
            .is_legal()
    );
    assert!(
        fixture
            .history
            .check_read(early, AT, &Content::Zero)
            .is_legal()
    );
}
