//! Assigns stores to reactors, round-robin. Each reactor has its own thread, NVMe/TCP target and address, and reactors
//! share no state.

use std::net::SocketAddr;

pub const fn reactor_of(store_index: usize, reactors: usize) -> usize {
    store_index % reactors
}

/// The address of each reactor, once it listens.
#[derive(Debug)]
pub(crate) struct Reactors(Vec<Option<SocketAddr>>);

impl Reactors {
    /// Creates the table with no reactor listening yet.
    pub(crate) fn new(count: usize) -> Self {
        assert!(count > 0, "a server has a reactor");
        Self(vec![None; count])
    }

    /// Records that a reactor accepts connections at this address.
    pub(crate) fn listens(&mut self, reactor: usize, address: SocketAddr) {
        self.0[reactor] = Some(address);
    }

    /// Returns whether all reactors accept connections.
    pub(crate) fn all_listen(&self) -> bool {
        self.0.iter().all(Option::is_some)
    }

    /// Returns the address of a store. `None` stands for the server's own address, which is that of the first reactor.
    pub(crate) fn address_of(&self, store_index: usize) -> Option<SocketAddr> {
        let reactor = reactor_of(store_index, self.0.len());
        self.0[reactor].filter(|_| reactor > 0)
    }
}
