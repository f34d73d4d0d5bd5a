//! Tests when a store registers its pool.

use super::{A, CLUSTER, Fixture, US, asked, listening, path};
use crate::{Event, MetadCall, SavedState, Server, ServerConfig};
use control_state::{Command, Reply};
use shardmap::level::Level;
use shardmap::units::{Moment, StoreId};

/// Returns a registered server with an open store in the pool `hdd`, which waits for the level.
fn waiting_for_level() -> Fixture {
    let config = ServerConfig {
        cluster: CLUSTER,
        paths: vec![path(0)],
        pools: [(path(0), "hdd".parse().unwrap())].into(),
        reactors: 1,
        verifier: None,
    };
    let now = Moment::default();
    let server = Server::begin(now, config, SavedState::default(), &mut Vec::new());
    let mut fixture = Fixture { server, now };
    fixture.probe(0, Some(A));
    fixture.open(0, A, 5);
    fixture.step(listening(0));
    assert!(asked(&fixture.reply(Reply::Server(US))).is_empty());
    fixture
}

/// Reports a level, and returns the pool that the store then registers, if it registers.
fn registered_at(fixture: &mut Fixture, level: Level) -> Option<String> {
    let effects = fixture.step(Event::Level(level));
    let Some(Command::RegisterStore(new)) = asked(&effects).pop().map(MetadCall::command)? else {
        panic!("{effects:?}")
    };
    fixture.reply(Reply::Store(StoreId(7)));
    assert!(asked(&fixture.find(None)).is_empty());
    Some(new.pool.to_string())
}

#[test]
fn a_restarted_store_never_registers_in_the_default_pool() {
    let mut fixture = waiting_for_level();
    assert_eq!(registered_at(&mut fixture, Level(14)).unwrap(), "hdd");
    assert_eq!(registered_at(&mut fixture, Level(14)), None);
}

#[test]
fn a_store_serves_during_an_upgrade_and_registers_its_pool_at_the_end() {
    let mut fixture = waiting_for_level();
    assert_eq!(registered_at(&mut fixture, Level(12)).unwrap(), "default");
    assert_eq!(fixture.reports(), [(0, StoreId(7), None)]);
    assert_eq!(registered_at(&mut fixture, Level(13)), None);
    assert_eq!(registered_at(&mut fixture, Level(14)).unwrap(), "hdd");
}
