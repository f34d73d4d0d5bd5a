//! Tests how the advancing open IDs reach the data directory and metad (rule Z5).

use super::{A, Fixture, US, asked};
use crate::event::{Answer, Effect, Event, MetadCall, RegisteredStore, Request, StoreUpdate};
use control_state::{Command, Reply};
use shardmap::level::Level;
use shardmap::units::{OpenId, StoreId};

fn advancing() -> Fixture {
    let mut fixture = Fixture::serving(5);
    let effects = fixture.step(Event::Level(Level(15)));
    assert!(effects.contains(&Effect::Request(Request::AdvanceOpenIds)));
    fixture
}

fn check(open_id: u64) -> Effect {
    Effect::Request(Request::CheckOpenId {
        store_index: 0,
        open_id: OpenId(open_id),
    })
}

#[test]
fn an_advanced_open_id_is_recorded_every_five_seconds_after_a_check_of_the_record() {
    let mut fixture = advancing();
    let round = |id| {
        [
            Effect::SaveOpenIds([(A, OpenId(id))].into()),
            Effect::CallMetad(MetadCall::FindStore(A)),
        ]
    };
    assert_eq!(
        fixture.store(0, StoreUpdate::OpenIdAdvanced(OpenId(6))),
        round(6)
    );
    assert_eq!(fixture.find(Some(OpenId(5))), [check(5)]);
    let record = MetadCall::from(Command::RecordOpenId {
        store: StoreId(7),
        open_id: OpenId(6),
    });
    assert_eq!(
        asked(&fixture.store(0, StoreUpdate::OpenIdConfirmed(OpenId(6)))),
        [&record]
    );
    fixture.reply(Reply::Done);
    for id in [7, 8] {
        assert_eq!(
            fixture.store(0, StoreUpdate::OpenIdAdvanced(OpenId(id))),
            []
        );
    }
    assert_eq!(fixture.wait(5000), round(8));
}

#[test]
fn an_idle_store_records_nothing_but_checks_a_record_that_is_not_its_own() {
    let mut fixture = advancing();
    assert_eq!(asked(&fixture.wait(30_000)), [&MetadCall::FindStore(A)]);
    assert_eq!(fixture.find(Some(OpenId(5))), []);
    fixture.wait(30_000);
    assert_eq!(fixture.find(Some(OpenId(9))), [check(9)]);
}

#[test]
fn a_failed_record_is_not_repeated_under_a_number_that_the_store_has_lost() {
    let mut fixture = Fixture::serving(5);
    fixture.store(0, StoreUpdate::OpenIdConfirmed(OpenId(5)));
    let effects = fixture.step(Event::Answer(Answer::Refused("unreachable".into())));
    assert_eq!(asked(&effects), [&MetadCall::FindStore(A)]);
    let renumbered = RegisteredStore {
        id: StoreId(8),
        server: US,
        open_id: Some(OpenId(0)),
    };
    assert_eq!(
        fixture.step(Event::Answer(Answer::Found(Some(renumbered)))),
        []
    );
}
