//! Tests the target on a driver that secures its sockets, with simulated TLS handshakes.

use super::client::{self, Client};
use super::fixture::Fixture;
use super::rig::*;
use crate::proto::controller::limits::SETUP_NS_MAX;
use crate::target::limits::UNADMITTED_MAX;
use crate::target::{Admission, HostProof};
use reactor::PeerIdentity;
use reactor::sim::{NodeId, SimIdentity, SimWorld};

const STORAGE: u8 = 2;
const CLIENT: u8 = 3;

fn certify(world: &SimWorld, node: NodeId, role: u8, uuid: [u8; 16], key: u64) {
    let mut credentials = world.credentials(node);
    credentials.identity = Some(SimIdentity {
        role,
        uuid,
        serial: 1,
        keys: [key].into(),
    });
    (credentials.required, credentials.encrypt) = (true, true);
}

fn secured_fixture() -> Fixture {
    let fixture = Fixture::new(DEFAULT_SLOTS);
    certify(
        &fixture.rig.world,
        fixture.rig.node,
        STORAGE,
        SERVER_UUID,
        1,
    );
    fixture
}

fn certified_client(world: &mut SimWorld, key: u64) -> Client {
    let client = Client::new(world, client::config(OWN_HOST));
    certify(world, client.node, CLIENT, [1; 16], key);
    client
}

#[test]
fn the_backend_learns_the_certificate_and_decides_on_plaintext_peers() {
    let mut fixture = secured_fixture();
    fixture.expect_service();
    let Rig {
        world, at, server, ..
    } = &mut fixture.rig;
    server.borrow_mut().backend.plaintext = Some(Admission::Refuse);
    let plaintext = Client::new(world, client::config(OWN_HOST));
    let (foreign, own) = (certified_client(world, 2), certified_client(world, 1));
    let refused = [&plaintext, &foreign].map(|client| (client, client.start(world, *at)));
    let association = own.connect(world, *at);
    assert!(own.submit(world, association, |arena| client::read(arena, 0, 32)));
    own.expect_success(world, association, SECOND_NS);
    world.run_for(SECOND_NS);
    assert!(
        refused
            .iter()
            .all(|(client, id)| client.history(*id).lost.is_some())
    );
    let peer = PeerIdentity {
        role: CLIENT,
        uuid: [1; 16],
        serial: 1,
        encrypted: true,
    };
    assert_eq!(
        server.borrow().backend.proofs,
        [HostProof::None, HostProof::Certificate(peer)]
    );
    assert_eq!(fixture.rig.counters().handshakes_failed, 1);
    fixture.rig.finish(&[own.node]);
}

#[test]
fn handshakes_hold_no_buffers_and_count_as_unadmitted() {
    let mut fixture = secured_fixture();
    (0..UNADMITTED_MAX + 100).for_each(|_| _ = fixture.dial());
    fixture.sleep(100 * MS_NS);
    assert_eq!(fixture.rig.connections(), UNADMITTED_MAX);
    assert_eq!(fixture.rig.counters().connections_evicted, 100);
    assert_eq!(fixture.rig.server.borrow().peak_bytes, 0);
    let own = certified_client(&mut fixture.rig.world, 1);
    own.connect(&mut fixture.rig.world, fixture.rig.at);
    fixture.sleep(SETUP_NS_MAX);
    assert_eq!(fixture.rig.connections(), 2);
    fixture.rig.finish(&[own.node]);
}

#[test]
fn the_target_stops_during_a_handshake() {
    let mut fixture = secured_fixture();
    let socket = fixture.dial();
    fixture.sleep(5 * MS_NS);
    fixture.rig.on_server(|server, io| server.target.stop(io));
    assert!(!fixture.rig.server.borrow().target.is_stopped());
    fixture.sleep(5 * MS_NS);
    assert!(fixture.rig.server.borrow().target.is_stopped());
    assert!(fixture.machine.socket(socket).has_ended);
    fixture.finish();
}
