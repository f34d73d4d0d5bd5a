//! Finds the stores on this machine, which the replicator prefers for reads (rule R1 in
//! `docs/internals/replication-io.md`).

use super::Volumes;
use crate::core::{Event, Position};
use reactor::{Driver, Handle};
use std::net::SocketAddr;

/// Returns whether both ends of a connection are on one machine. A loopback address may lead to a tunnel.
fn is_same_machine(local: SocketAddr, peer: SocketAddr) -> bool {
    let (local, peer) = (local.ip().to_canonical(), peer.ip().to_canonical());
    local == peer && !local.is_loopback()
}

impl Volumes {
    /// Makes reads prefer the stores on this machine. Call it before the first attach.
    pub const fn prefer_local_stores(&mut self) {
        self.prefers_local_stores = true;
    }

    /// Records whether the server to which the initiator has just connected a socket is on this machine.
    pub(super) fn note_connected(&mut self, io: &dyn Driver, socket: Handle, to: SocketAddr) {
        let local = io.local_addr(socket);
        for server in self.servers.iter_mut().filter(|s| s.address == to) {
            server.is_local = local.is_some_and(|local| is_same_machine(local, to));
        }
    }

    /// Makes [`Event::PathIsLocal`] the next event if a path that has come up leads to this machine.
    pub(super) fn announce_if_local(&mut self, slot: u32, slot_gen: u32, at: Position) {
        let entry = self.entry(slot, slot_gen);
        let path = entry.and_then(|entry| entry.paths.get(at.index()).copied());
        let server = path.and_then(|path| self.servers.get(path.server));
        if server.is_some_and(|server| server.is_local) {
            self.work
                .push_front((slot, slot_gen, Event::PathIsLocal(at)));
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_server_is_local_if_it_has_the_address_of_the_host_and_that_is_not_loopback() {
        let same = |a: &str, b: &str| is_same_machine(a.parse().unwrap(), b.parse().unwrap());
        assert!(same("192.0.2.1:50000", "192.0.2.1:4420"));
        assert!(same("[::ffff:192.0.2.1]:50000", "192.0.2.1:4420"));
        assert!(!same("192.0.2.1:50000", "192.0.2.2:4420"));
        assert!(!same("127.0.0.1:50000", "127.0.0.1:4420"));
    }
}
