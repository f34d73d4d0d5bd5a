//! Tests the report of a revert that a host cannot prove (rule B8).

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
