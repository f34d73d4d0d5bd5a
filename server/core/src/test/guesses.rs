//! Tests that a store reports its guessed blocks until metad has recorded them, and retains them until the operator has
//! cleared them.

use super::deletion::slice;
use super::restored_metad::list;
use super::*;
use control_state::{GuessedRange, VolumeChange};
use shardmap::units::{Generation, Lba};
use store::{GuessChange, GuessUpdate, GuessedRun};

const NSID: Nsid = Nsid(5);
/// A run that the store has merged from several.
const RUN: GuessedRun = GuessedRun {
    generation: Generation(0),
    start: Lba(8),
    blocks: 3,
};
/// The position at which metad records a report, and the first position after a restore of metad.
const RECORDED: u64 = 20;
const RESTORED: u64 = 1 << 48;
const READ: Effect = Effect::Request(Request::ReadGuesses {
    store_index: 0,
    nsid: NSID,
});
const REMOVE: Effect = Effect::Request(Request::Remove {
    store_index: 0,
    nsid: NSID,
});

fn with_guesses(desired: Vec<DesiredSlice>) -> Fixture {
    let mut fixture = Fixture::serving(5);
    fixture.step(Event::Slice(
        NSID,
        SliceUpdate::HasGuesses { store_index: 0 },
    ));
    assert!(!list(&mut fixture, 0, desired).contains(&REMOVE));
    fixture
}

/// Expects a read of the guesses after this pause, and answers it.
fn read_after(fixture: &mut Fixture, ms: u64, runs: Vec<GuessedRun>) -> Vec<Effect> {
    assert_eq!(fixture.wait(ms), [READ]);
    answer_read(fixture, runs, None)
}

fn answer_read(
    fixture: &mut Fixture,
    runs: Vec<GuessedRun>,
    recorded_index: Option<u64>,
) -> Vec<Effect> {
    let update = SliceUpdate::Guesses {
        store_index: 0,
        runs,
        recorded_index,
    };
    fixture.step(Event::Slice(NSID, update))
}

fn update(expected_index: Option<u64>, change: GuessChange) -> Effect {
    let update = GuessUpdate {
        expected_index,
        change,
    };
    Effect::Request(Request::UpdateGuesses {
        store_index: 0,
        nsid: NSID,
        update,
    })
}

/// Returns a server whose slice retains guesses that were recorded at this position, and has no others.
fn with_retained(recorded_index: u64) -> Fixture {
    let mut fixture = with_guesses(vec![slice(5, false)]);
    assert_eq!(fixture.wait(1000), [READ]);
    assert_eq!(
        answer_read(&mut fixture, Vec::new(), Some(recorded_index)),
        []
    );
    fixture
}

fn cleared_at(guesses_cleared_index: u64) -> Vec<DesiredSlice> {
    vec![DesiredSlice {
        guesses_cleared_index,
        ..slice(5, false)
    }]
}

#[test]
fn guesses_are_reported_until_they_are_recorded_and_reports_become_rarer() {
    let (nsid, volume) = (NSID, slice(5, false).volume);
    let ranges = vec![GuessedRange {
        start: 8,
        blocks: 3,
        is_approximate: true,
    }];
    let change = VolumeChange::ReportGuesses {
        nsid,
        ranges,
        oldest: Generation(0),
    };
    let report = [Effect::CallMetad(MetadCall::from(Command::ChangeVolume {
        volume,
        change,
    }))];
    let (runs, index) = (vec![RUN], RECORDED);
    let retain = [update(None, GuessChange::Recorded { runs, index })];

    let mut fixture = with_guesses(vec![slice(5, false)]);
    assert_eq!(read_after(&mut fixture, 1000, vec![RUN]), report);
    assert_eq!(
        fixture.step(Event::Answer(Answer::Refused("no".into()))),
        []
    );
    for ms in [60_000, 2000, 4000, 8000, 16_000] {
        assert_eq!(read_after(&mut fixture, ms, vec![RUN]), report);
        assert_eq!(fixture.reply(Reply::GuessesRecorded(RECORDED)), retain);
    }
    assert_eq!(read_after(&mut fixture, 16_000, Vec::new()), []);
    assert_eq!(fixture.server.next_due(), None);
}

#[test]
fn a_slice_is_removed_only_after_its_guesses_were_reported() {
    let mut fixture = with_guesses(vec![slice(5, true)]);
    assert!(!read_after(&mut fixture, 1000, vec![RUN]).contains(&REMOVE));
    assert!(
        !fixture
            .reply(Reply::GuessesRecorded(RECORDED))
            .contains(&REMOVE)
    );
    assert_eq!(read_after(&mut fixture, 2000, Vec::new()), [REMOVE]);
}

#[test]
fn a_slice_keeps_its_guesses_until_metad_lists_it() {
    let mut fixture = with_guesses(Vec::new());
    assert_eq!(read_after(&mut fixture, 1000, vec![RUN]), []);
    list(&mut fixture, 0, vec![slice(5, false)]);
    assert_eq!(asked(&read_after(&mut fixture, 2000, vec![RUN])).len(), 1);
}

#[test]
fn a_restored_metad_gets_the_retained_guesses_even_if_it_has_cleared_others() {
    for cleared_index in [0, RECORDED - 1, RESTORED + RECORDED + 1] {
        let mut fixture = with_retained(RECORDED);
        assert!(list(&mut fixture, 1, cleared_at(cleared_index)).contains(&READ));
        assert_eq!(
            answer_read(&mut fixture, Vec::new(), Some(RECORDED)),
            [update(Some(RECORDED), GuessChange::ReportAgain)]
        );
        assert_eq!(fixture.wait(1000), [READ]);
    }
}

#[test]
fn retained_guesses_are_forgotten_only_if_they_were_cleared_after_their_report() {
    for restores in [0, 1] {
        let mut fixture = with_retained(RECORDED);
        assert!(!list(&mut fixture, 0, cleared_at(RECORDED - 1)).contains(&READ));
        assert!(list(&mut fixture, restores, cleared_at(RECORDED + 1)).contains(&READ));
        assert_eq!(
            answer_read(&mut fixture, Vec::new(), Some(RECORDED)),
            [update(Some(RECORDED), GuessChange::Cleared)]
        );
    }
}

#[test]
fn guesses_that_a_restored_metad_has_recorded_are_not_reported_again() {
    let mut fixture = with_retained(RESTORED + RECORDED);
    assert!(!list(&mut fixture, 1, cleared_at(0)).contains(&READ));
}

#[test]
fn the_answer_of_a_restored_metad_does_not_cover_the_retained_guesses() {
    let mut fixture = with_guesses(vec![slice(5, false)]);
    assert_eq!(fixture.wait(1000), [READ]);
    assert_eq!(
        asked(&answer_read(&mut fixture, vec![RUN], Some(RECORDED))).len(),
        1
    );
    assert_eq!(
        fixture.reply(Reply::GuessesRecorded(RESTORED + 1)),
        [update(Some(RECORDED), GuessChange::ReportAgain)]
    );
}
