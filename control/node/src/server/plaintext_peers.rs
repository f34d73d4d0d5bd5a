//! Lists the programs that connect in plaintext, so that the operator can see what requiring TLS would lock out.

use control_api::PlaintextPeer;
use control_api::wall_clock::unix_ms;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;

/// The number of entries above which those without an open connection are dropped. The others are bounded by the number
/// of connections.
const CLOSED_ENTRIES_MAX: usize = 256;
/// The number of characters that are kept of a program's name.
const NAME_CHARS_MAX: usize = 64;

/// Holds the time of the last change. Each open connection has a reference to it.
type Entry = Rc<Cell<u64>>;

#[derive(Debug, Default)]
pub(super) struct PlaintextPeers {
    entries: RefCell<BTreeMap<(IpAddr, String), Entry>>,
    /// The number of entries that remained after closed ones were last dropped.
    remained: Cell<usize>,
}

/// Counts as an open connection until it is dropped.
#[derive(Debug)]
pub(super) struct OpenConnection(Entry);

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.0.set(unix_ms());
    }
}

impl PlaintextPeers {
    pub(super) fn open(&self, address: IpAddr, program: &str) -> OpenConnection {
        let mut entries = self.entries.borrow_mut();
        if entries.len() >= self.remained.get() + CLOSED_ENTRIES_MAX {
            entries.retain(|_, entry| Rc::strong_count(entry) > 1);
            self.remained.set(entries.len());
        }
        let program = program.chars().filter(|c| !c.is_control());
        let key = (
            address.to_canonical(),
            program.take(NAME_CHARS_MAX).collect(),
        );
        let entry = entries.entry(key).or_default();
        entry.set(unix_ms());
        OpenConnection(Rc::clone(entry))
    }

    /// Omits the members and their dashboards, which change to TLS by themselves.
    pub(super) fn list(&self) -> Vec<PlaintextPeer> {
        let entries = self.entries.borrow();
        let is_ours = |program: &str| program == "metad" || program.starts_with("status page");
        let others = entries.iter().filter(|((_, program), _)| !is_ours(program));
        let view = |((address, program), entry): (&(IpAddr, String), &Entry)| PlaintextPeer {
            address: address.to_string(),
            program: program.clone(),
            connections: u32::try_from(Rc::strong_count(entry) - 1).unwrap_or(u32::MAX),
            last_unix_ms: entry.get(),
        };
        others.map(view).collect()
    }
}
