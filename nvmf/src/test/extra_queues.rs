//! Tests the extra IO queues between the real initiator and the real target.

use super::client::{self, Client};
use super::fixture::Fixture;
use super::rig::*;
use crate::initiator::AssociationId;

/// Asks for more queues than an association can have.
fn grow(fixture: &mut Fixture, client: &Client, association: AssociationId) {
    for _ in 0..5 {
        client.add_io_queue(&mut fixture.rig.world, association);
        fixture.sleep(300 * MS_NS);
    }
}

fn connect_and_grow(fixture: &mut Fixture) -> (Client, AssociationId) {
    let client = Client::new(&mut fixture.rig.world, client::config(OWN_HOST));
    let association = client.connect(&mut fixture.rig.world, fixture.rig.at);
    grow(fixture, &client, association);
    (client, association)
}

/// Submits reads and writes to a hung backend until one is refused, and returns their number.
fn saturate(fixture: &mut Fixture, client: &Client, association: AssociationId) -> usize {
    fixture
        .rig
        .on_server(|server, _| server.backend.is_hung = true);
    let accepted = (0..1000_u64).take_while(|slba| {
        client.submit(&mut fixture.rig.world, association, |arena| {
            match slba % 2 {
                0 => client::read(arena, *slba, 1),
                _ => client::write(arena, *slba, 1),
            }
        })
    });
    accepted.count()
}

fn complete(fixture: &mut Fixture, client: &Client, association: AssociationId) {
    fixture
        .rig
        .on_server(|server, _| server.backend.is_hung = false);
    client.expect_success(&mut fixture.rig.world, association, SECOND_NS);
    assert!(
        fixture
            .rig
            .server
            .borrow()
            .backend
            .corrupt_writers
            .is_empty()
    );
}

#[test]
fn extra_queues_carry_commands_and_close_when_idle() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let (client, association) = connect_and_grow(&mut fixture);
    for _ in 0..2 {
        assert_eq!(fixture.rig.connections(), 5);
        assert_eq!(saturate(&mut fixture, &client, association), 4 * 127);
        complete(&mut fixture, &client, association);
        fixture.sleep(6 * SECOND_NS);
        assert_eq!(fixture.rig.connections(), 2);
        grow(&mut fixture, &client, association);
    }
    client.disconnect(&mut fixture.rig.world);
    fixture.finish();
}

#[test]
fn slow_commands_complete_and_then_close_the_extra_queues() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let (client, association) = connect_and_grow(&mut fixture);
    assert_eq!(saturate(&mut fixture, &client, association), 4 * 127);
    fixture.sleep(SECOND_NS);
    complete(&mut fixture, &client, association);
    grow(&mut fixture, &client, association);
    assert_eq!(fixture.rig.connections(), 2);
}

#[test]
fn extra_queues_stay_open_until_their_cancelled_reads_are_answered() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let (client, association) = connect_and_grow(&mut fixture);
    fixture
        .rig
        .on_server(|server, _| server.backend.is_hung = true);
    let world = &mut fixture.rig.world;
    for slba in 0..4 * 127 {
        assert!(client.submit(world, association, |arena| client::read(arena, slba, 1)));
    }
    client.cancel_reads(world, association);
    assert_eq!(client.history(association).failures, 4 * 127);
    fixture.sleep(6 * SECOND_NS);
    assert_eq!(fixture.rig.connections(), 5);
    fixture
        .rig
        .on_server(|server, _| server.backend.is_hung = false);
    fixture.sleep(SECOND_NS);
    assert_eq!(fixture.rig.connections(), 2);
    assert_eq!(client.history(association).lost, None);
    client.disconnect(&mut fixture.rig.world);
    fixture.finish();
}

#[test]
fn an_abort_returns_the_requests_of_all_queues() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let (client, association) = connect_and_grow(&mut fixture);
    saturate(&mut fixture, &client, association);
    client.disconnect(&mut fixture.rig.world);
    assert_eq!(client.history(association).failures, 4 * 127);
}

#[test]
fn a_crowded_target_refuses_an_extra_queue_and_keeps_the_association() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    (0..127).for_each(|_| _ = fixture.io_queue());
    let (client, association) = connect_and_grow(&mut fixture);
    assert_eq!(fixture.rig.counters().connections_accepted, 257);
    assert_eq!(saturate(&mut fixture, &client, association), 127);
    complete(&mut fixture, &client, association);
}

#[test]
fn a_target_with_few_small_buffers_admits_fewer_extra_queues() {
    for (slots_4k, io_queues) in [(256, 1), (512, 2), (1024, 4)] {
        let mut fixture = Fixture::new([slots_4k, 1024, 256]);
        let (client, association) = connect_and_grow(&mut fixture);
        assert_eq!(
            saturate(&mut fixture, &client, association),
            io_queues * 127
        );
        complete(&mut fixture, &client, association);
    }
}

#[test]
fn all_hosts_together_get_twelve_extra_queues() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let world = &mut fixture.rig.world;
    let client = Client::new(world, client::config(OWN_HOST));
    let associations = [(); 5].map(|()| client.connect(world, fixture.rig.at));
    for association in associations.repeat(3) {
        client.add_io_queue(world, association);
        world.run_for(100 * MS_NS);
    }
    assert_eq!(fixture.rig.connections(), 5 * 2 + 12);
}

#[test]
fn extra_queues_yield_their_connections_to_new_associations() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let (client, association) = connect_and_grow(&mut fixture);
    assert_eq!(saturate(&mut fixture, &client, association), 4 * 127);
    (0..255).for_each(|_| _ = fixture.io_queue());
    client.connect(&mut fixture.rig.world, fixture.rig.at);
    assert_eq!(fixture.rig.server.borrow().backend.associations.len(), 256);
}
