//! Tests that a store keeps its guessed blocks until metad has recorded them.

use super::deletion::slice;
use super::restored_metad::list;
use super::*;
use control_state::{GuessedRange, VolumeChange};
use shardmap::units::{Generation, Lba};
use store::GuessedRun;

const NSID: Nsid = Nsid(5);
/// A run that the store has merged from several.
const RUN: GuessedRun = GuessedRun {
    generation: Generation(0),
    start: Lba(8),
    blocks: 3,
};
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
    let (store_index, nsid) = (0, NSID);
    assert_eq!(
        fixture.wait(ms),
        [Effect::Request(Request::ReadGuesses { store_index, nsid })]
    );
    fixture.step(Event::Slice(
        nsid,
        SliceUpdate::Guesses { store_index, runs },
    ))
}

#[test]
fn guesses_are_forgotten_only_when_recorded_and_reports_become_rarer() {
    let (store_index, nsid, volume) = (0, NSID, slice(5, false).volume);
    let ranges = vec![GuessedRange {
        start: 8,
        blocks: 3,
        is_approximate: true,
    }];
    let change = VolumeChange::ReportGuesses { nsid, ranges };
    let report = [Effect::CallMetad(MetadCall::from(Command::ChangeVolume {
        volume,
        change,
    }))];
    let forget = [Effect::Request(Request::ForgetGuesses {
        store_index,
        nsid,
        runs: vec![RUN],
    })];

    let mut fixture = with_guesses(vec![slice(5, false)]);
    assert_eq!(read_after(&mut fixture, 1000, vec![RUN]), report);
    assert_eq!(
        fixture.step(Event::Answer(Answer::Refused("no".into()))),
        []
    );
    for ms in [60_000, 2000, 4000, 8000, 16_000] {
        assert_eq!(read_after(&mut fixture, ms, vec![RUN]), report);
        assert_eq!(fixture.reply(Reply::Done), forget);
    }
    assert_eq!(read_after(&mut fixture, 16_000, Vec::new()), []);
    assert_eq!(fixture.server.next_due(), None);
}

#[test]
fn a_slice_is_removed_only_after_its_guesses_were_reported() {
    let mut fixture = with_guesses(vec![slice(5, true)]);
    assert!(!read_after(&mut fixture, 1000, vec![RUN]).contains(&REMOVE));
    assert!(!fixture.reply(Reply::Done).contains(&REMOVE));
    assert_eq!(read_after(&mut fixture, 2000, Vec::new()), [REMOVE]);
}

#[test]
fn a_slice_keeps_its_guesses_until_metad_lists_it() {
    let mut fixture = with_guesses(Vec::new());
    assert_eq!(read_after(&mut fixture, 1000, vec![RUN]), []);
    list(&mut fixture, 0, vec![slice(5, false)]);
    assert_eq!(asked(&read_after(&mut fixture, 2000, vec![RUN])).len(), 1);
}
