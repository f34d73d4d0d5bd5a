//! Lets the servers of several reactors share one listening socket.
//!
//! One server accepts all connections, and the export is not known until the client names it. If the export belongs to
//! another server, the connection is *handed over*: the socket and the state of the handshake move to that server,
//! which answers the option. Requests therefore never cross threads.

use crate::backend::ExportId;
use crate::exports::{ExportSpec, Transport};
use crate::proto::handshake::Handshake;
use reactor::Mailbox;
use std::collections::BTreeMap;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard};

/// A connection on its way to another server.
#[derive(Debug)]
pub(crate) struct Handover {
    pub(crate) socket: OwnedFd,
    pub(crate) transport: Transport,
    pub(crate) client_name: String,
    /// Holds the option that names the export, which has not been answered.
    pub(crate) handshake: Handshake,
    /// The bytes that were received after that option.
    pub(crate) unread: Vec<u8>,
    /// The time that remains for the handshake. It is a duration, because each reactor has its own clock.
    pub(crate) remaining_ns: u64,
}

/// The exports of all servers of a process. Clones share the list. A server locks it only during handshakes, and to add
/// or remove an export.
#[derive(Clone, Debug, Default)]
pub struct SharedExports(Arc<Mutex<Listing>>);

#[derive(Debug, Default)]
struct Listing {
    /// The mailbox of each server, by server number.
    mailboxes: Vec<Mailbox<Handover>>,
    /// The exports by server number and ID. Their sizes are not kept up to date.
    exports: BTreeMap<(usize, ExportId), ExportSpec>,
}

impl SharedExports {
    fn lock(&self) -> MutexGuard<'_, Listing> {
        self.0.lock().expect("no thread panics with this lock")
    }
}

/// One server's access to the [`SharedExports`].
#[derive(Debug)]
pub(crate) struct Peers {
    shared: SharedExports,
    own_number: usize,
    /// The connections that other servers have handed over to this one.
    pub(crate) arrivals: Mailbox<Handover>,
}

impl Peers {
    pub(crate) fn join(shared: SharedExports, arrivals: Mailbox<Handover>) -> Self {
        let own_number = {
            let mut listing = shared.lock();
            listing.mailboxes.push(arrivals.clone());
            listing.mailboxes.len() - 1
        };
        Self {
            shared,
            own_number,
            arrivals,
        }
    }

    pub(crate) fn publish(&self, id: ExportId, spec: ExportSpec) {
        let key = (self.own_number, id);
        self.shared.lock().exports.insert(key, spec);
    }

    pub(crate) fn withdraw(&self, id: ExportId) {
        self.shared.lock().exports.remove(&(self.own_number, id));
    }

    /// Returns the names of the exports of all servers, including this one.
    pub(crate) fn names(&self, transport: Transport) -> Vec<String> {
        let listing = self.shared.lock();
        let specs = listing.exports.values();
        let offered = specs.filter(|spec| spec.transport == transport);
        offered.map(|spec| spec.name.clone()).collect()
    }

    /// Returns the mailbox of the server that offers an export, unless that is this server. An alias takes precedence
    /// over a name.
    pub(crate) fn other_owner(
        &self,
        transport: Transport,
        name: &[u8],
    ) -> Option<Mailbox<Handover>> {
        let listing = self.shared.lock();
        let offered = || {
            let exports = listing.exports.iter();
            exports.filter(|(_, spec)| spec.transport == transport)
        };
        let by_alias = offered().find(|(_, spec)| spec.has_alias(name));
        let found = by_alias.or_else(|| offered().find(|(_, spec)| spec.name.as_bytes() == name));
        let (&(owner, _), _) = found?;
        (owner != self.own_number).then(|| listing.mailboxes[owner].clone())
    }
}
