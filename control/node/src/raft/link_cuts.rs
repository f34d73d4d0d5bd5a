//! Simulates network partitions in tests, by blocking the Raft messages and probes that one member sends to others.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

/// What happens to a request, as with the two firewall actions of these names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cut {
    /// It fails at once.
    Reject,
    /// It is never answered.
    Drop,
}

/// The cut links of one member, by the Raft id of the receiver.
#[derive(Clone, Debug, Default)]
pub(crate) struct Cuts(Rc<RefCell<BTreeMap<u64, Cut>>>);

impl Cuts {
    pub(crate) fn cut(&self, receiver: u64, cut: Cut) {
        self.0.borrow_mut().insert(receiver, cut);
    }

    pub(crate) fn heal(&self) {
        self.0.borrow_mut().clear();
    }

    /// Succeeds if a request to this member gets through.
    pub(crate) async fn pass(&self, receiver: u64) -> io::Result<()> {
        let cut = self.0.borrow().get(&receiver).copied();
        match cut {
            None => Ok(()),
            Some(Cut::Reject) => Err(io::ErrorKind::ConnectionRefused.into()),
            Some(Cut::Drop) => std::future::pending().await,
        }
    }
}
