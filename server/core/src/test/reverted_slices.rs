//! Tests the report of a revert that a host cannot prove (rule B8), and of a store that metad does not know.

use super::*;
use control_state::VolumeChange;

#[test]
fn an_unproved_revert_is_reported_until_metad_decides() {
    let (store_index, nsid, volume) = (0, Nsid(5), VolumeId([1; 16]));
    let change = VolumeChange::SliceReverted(nsid);
    let report = [Effect::CallMetad(MetadCall::from(Command::ChangeVolume {
        volume,
        change,
    }))];
    let serve = |serves| {
        [Effect::Request(Request::ServeReverted {
            store_index,
            nsid,
            serves,
        })]
    };
    for is_kept in [false, true] {
        let mut fixture = Fixture::serving(5);
        let claim = SliceUpdate::RevertClaimed {
            store_index,
            volume,
        };
        assert_eq!(fixture.step(Event::Slice(nsid, claim)), report);
        for (answer, serves) in [
            (Answer::Refused("no".into()), false),
            (Answer::Reply(Reply::Done), true),
        ] {
            assert_eq!(fixture.step(Event::Answer(answer)), serve(serves));
            assert_eq!(fixture.wait(5000), report);
        }
        let kept = is_kept.then_some(nsid).into_iter().collect();
        assert_eq!(fixture.reply(Reply::Kept(kept)), serve(is_kept));
        assert_eq!(fixture.wait(5000), []);
    }
}

#[test]
fn a_reverted_store_that_metad_does_not_know_waits_for_the_level_and_holds_its_slices() {
    let (mut fixture, _) = Fixture::begin(1, SavedState::default());
    let fail = |fixture: &mut Fixture| {
        fixture.probe(0, Some(A));
        fixture.store(0, StoreUpdate::Failed(Fault::Reverted, "reverted".into()));
        fixture
            .step(Event::Answer(Answer::Found(None)))
            .contains(&Effect::Probe(0))
    };
    assert!(!fail(&mut fixture));
    fixture.step(Event::Level(control_state::HOLDS_SINCE));
    fixture.wait(1000);
    assert!(fail(&mut fixture));
    assert!(opening(&fixture.probe(0, Some(A))).unwrap().holds);
}
