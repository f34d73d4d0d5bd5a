//! Tests the probe for large packets against the real target.

use super::fixture::Fixture;
use super::rig::DEFAULT_SLOTS;
use crate::proto::path_probe::{Packets, ProbeError, exchanges};

#[test]
fn the_probe_fills_a_jumbo_frame_in_each_direction_and_causes_no_error() {
    let mut fixture = Fixture::new(DEFAULT_SLOTS);
    let socket = fixture.dial();
    for exchange in exchanges() {
        fixture.send(socket, &exchange.request);
        let reply = fixture.take_pdus(socket).concat();
        assert_eq!(exchange.is_complete(&reply), Ok(true));
        assert_eq!(exchange.is_complete(&reply[..reply.len() - 1]), Ok(false));
        let (sent, received) = (exchange.request.len(), reply.len());
        match exchange.packets {
            Packets::Small => assert!(sent.max(received) < 1200),
            Packets::LargeFromTarget => assert!(sent < 1200 && received > 9000),
            Packets::LargeToTarget => assert!(sent > 9000),
        }
    }
    assert_eq!(fixture.rig.counters().commands_failed, 0);
    fixture.finish();
}

#[test]
fn the_answer_of_another_service_is_an_error() {
    for reply in [
        &b"HTTP/1.1 400 Bad Request"[..],
        &[0; 8],
        &[5, 0, 0, 0, 8, 0, 0, 0],
    ] {
        assert_eq!(
            exchanges()[0].is_complete(reply),
            Err(ProbeError::Malformed)
        );
    }
}
