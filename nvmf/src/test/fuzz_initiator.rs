//! Fuzzes the initiator. In each case it has two associations with the real target. One is direct, and must work. The
//! other passes through a relay that corrupts some PDUs, mostly those from the target, and that stalls or disconnects
//! at random.

use super::client::{self, Client, any_request};
use super::fuzz::{Mutator, for_each_seed, pick};
use super::rig::*;
use super::sockets::Machine;
use crate::initiator::Config;
use crate::proto::host::LostReason;
use reactor::Handle;
use reactor::sim::Prng;
use std::net::SocketAddr;

const STEP_NS: u64 = 300_000;

/// One direction of a relayed connection.
struct Stream {
    from: usize,
    to: usize,
    mutator: Option<Mutator>,
}

struct Relay {
    machine: Machine,
    listener: Handle,
    at: SocketAddr,
    /// The socket for the next connection from the initiator.
    accepting: usize,
    streams: Vec<Stream>,
    fixes_digests: bool,
}

impl Relay {
    fn new(rig: &mut Rig, fixes_digests: bool) -> Self {
        let machine = Machine::new(&mut rig.world);
        let at = SocketAddr::new(rig.world.ip(machine.node), 4420);
        let listener = rig.world.on(machine.node, |io| io.listen(at)).unwrap();
        let accepting = machine.accept(&mut rig.world, listener);
        Self {
            machine,
            listener,
            at,
            accepting,
            streams: Vec::new(),
            fixes_digests,
        }
    }

    fn step(&mut self, rig: &mut Rig, prng: &mut Prng) {
        let machine = &self.machine;
        if !machine.socket(self.accepting).received.is_empty() {
            let (host, target) = (self.accepting, machine.connect(&mut rig.world, rig.at));
            self.accepting = machine.accept(&mut rig.world, self.listener);
            for (from, to, is_mutated) in [(target, host, true), (host, target, prng.chance(1, 4))]
            {
                let mutator = is_mutated.then(|| Mutator::new(prng, self.fixes_digests));
                self.streams.push(Stream { from, to, mutator });
            }
        }
        for Stream { from, to, mutator } in &mut self.streams {
            let pdus: Vec<_> = std::iter::from_fn(|| machine.socket(*from).take_pdu()).collect();
            let is_drained = pdus.is_empty() && machine.socket(*from).has_ended;
            let mut socket = machine.socket(*to);
            for pdu in pdus {
                socket.unsent.extend(match mutator {
                    Some(mutator) => mutator.mutate(pdu),
                    None => pdu,
                });
            }
            socket.must_close |= is_drained || prng.chance(1, 3000);
            socket.is_stalled ^= prng.chance(1, if socket.is_stalled { 20 } else { 400 });
        }
        machine.flush(&mut rig.world);
    }
}

/// Returns the reasons for which the relayed associations were lost.
fn run_case(seed: u64) -> Vec<LostReason> {
    let prng = &mut Prng::new(seed);
    let mut rig = Rig::new(prng.next_u64(), DEFAULT_SLOTS);
    let digests = pick(prng, &[0, 0, 1, 2, 3, 3]);
    let config = Config {
        header_digest: Some(digests & 1 != 0),
        data_digest: Some(digests & 2 != 0),
        queue_depth: pick(prng, &[2, 16, 128]),
        command_deadline_ms: 10_000,
        admin_deadline_ms: 10_000,
        ..client::config(pick(prng, &[OWN_HOST, STANDARD_HOST]))
    };
    let client = Client::new(&mut rig.world, config);
    let good = client.connect(&mut rig.world, rig.at);
    let good_at_target = *rig.server.borrow().backend.associations.first().unwrap();
    let mut relay = Relay::new(&mut rig, prng.chance(1, 2));
    let mut relayed = vec![client.start(&mut rig.world, relay.at)];
    for _ in 0..prng.within(60, 200) {
        relay.step(&mut rig, prng);
        let current = *relayed.last().unwrap();
        if client.history(current).lost.is_some() {
            relayed.push(client.start(&mut rig.world, relay.at));
        }
        for association in [good, current, current, current] {
            if prng.chance(1, 5) && client.history(association).was_ready {
                client.submit(&mut rig.world, association, |arena| {
                    any_request(prng, arena)
                });
            }
        }
        if prng.chance(1, 30) {
            rig.on_server(|server, io| server.target.namespaces_changed(io));
        }
        rig.world.run_for(STEP_NS);
    }
    client.expect_success(&mut rig.world, good, SECOND_NS);

    // The relay forwards nothing from now on, so every relayed association must time out.
    rig.world.run_for(30 * SECOND_NS);
    client.expect_success(&mut rig.world, good, 0);
    let losses = relayed
        .iter()
        .map(|association| client.history(*association).lost.expect("it has timed out"));
    let losses = losses.collect();
    let corrupt_writers = rig.server.borrow().backend.corrupt_writers.clone();
    assert!(!corrupt_writers.contains(&good_at_target));
    if digests == 3 && !relay.fixes_digests {
        assert!(corrupt_writers.is_empty(), "the digests protect writes");
        assert!(
            relayed
                .iter()
                .all(|association| client.history(*association).corrupt_reads == 0)
        );
    }
    client.disconnect(&mut rig.world);
    rig.finish(&[client.node, relay.machine.node]);
    losses
}

#[test]
fn a_fuzzed_target_causes_no_panic_no_leak_and_no_harm_to_other_associations() {
    let mut all = Vec::new();
    let is_default = for_each_seed("fuzz_initiator", |seed| {
        let losses = run_case(seed);
        if all.len() < 10_000 {
            all.extend(losses);
        }
    });
    if is_default {
        let occurs = |is_kind: fn(&LostReason) -> bool| all.iter().any(is_kind);
        assert!(occurs(|reason| matches!(
            reason,
            LostReason::ProtocolViolation { .. }
        )));
        assert!(occurs(|reason| matches!(
            reason,
            LostReason::PeerTerminated { .. }
        )));
        assert!(occurs(|reason| matches!(
            reason,
            LostReason::Refused { .. }
        )));
        assert!(occurs(|reason| matches!(
            reason,
            LostReason::UnsuitableController(_)
        )));
        assert!(occurs(|reason| matches!(
            reason,
            LostReason::Deadline { .. }
        )));
    }
}
