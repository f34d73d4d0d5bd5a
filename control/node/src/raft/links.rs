//! Keeps one connection to each other member for Raft messages.
//!
//! openraft cancels a request after one heartbeat interval, in which a distant or busy member may be able to answer but
//! not to complete the TCP and TLS handshakes as well. A connection and the attempt to open it therefore outlive the
//! request.

use super::dialer::Dialer;
use control_api::link::Link;
use futures::future::{FutureExt as _, LocalBoxFuture, Shared};
use shardmap::units::Moment;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// An attempt to connect, which any number of requests can await.
type Attempt = Shared<LocalBoxFuture<'static, Result<Rc<Link>, String>>>;

#[derive(Debug)]
struct Connection {
    address: String,
    attempt: Attempt,
    /// When the connection is replaced, unless the member answers first. `None` until the next request after an answer.
    deadline: Option<Moment>,
}

impl Connection {
    fn is_usable(&self, now: Moment, address: &str) -> bool {
        let is_open = match self.attempt.peek() {
            None => true,
            Some(Ok(link)) => link.is_open(),
            Some(Err(_)) => false,
        };
        is_open && self.address == address && self.deadline.is_none_or(|at| now < at)
    }
}

/// The connections by Raft id. Clones share them, because openraft creates a new client for each leadership check.
#[derive(Clone, Debug)]
pub(crate) struct Links {
    dialer: Dialer,
    /// How long a connection is kept without an answer.
    timeout_ms: u64,
    connections: Rc<RefCell<BTreeMap<u64, Connection>>>,
}

impl Links {
    pub(crate) fn new(dialer: Dialer, timeout_ms: u64) -> Self {
        Self {
            dialer,
            timeout_ms,
            connections: Rc::default(),
        }
    }

    /// Returns the connection for a request to a member, and opens one if necessary.
    pub(super) fn for_request(&self, now: Moment, id: u64, address: &str) -> Attempt {
        let mut connections = self.connections.borrow_mut();
        connections.retain(|other, connection| *other != id || connection.is_usable(now, address));
        let connection = connections.entry(id).or_insert_with(|| Connection {
            address: address.to_owned(),
            attempt: self.connect(address.to_owned()),
            deadline: None,
        });
        connection
            .deadline
            .get_or_insert(now.plus_ms(self.timeout_ms));
        connection.attempt.clone()
    }

    pub(super) fn on_answer(&self, id: u64) {
        if let Some(connection) = self.connections.borrow_mut().get_mut(&id) {
            connection.deadline = None;
        }
    }

    pub(super) fn on_failure(&self, id: u64) {
        self.connections.borrow_mut().remove(&id);
    }

    fn connect(&self, address: String) -> Attempt {
        let (dialer, timeout) = (self.dialer.clone(), Duration::from_millis(self.timeout_ms));
        let task = tokio::task::spawn_local(async move { dialer.connect(&address, timeout).await });
        let attempt = task.map(|joined| match joined {
            Ok(connected) => connected.map(Rc::new).map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        });
        attempt.boxed_local().shared()
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use tokio::net::TcpListener;
    use tokio::task::LocalSet;

    #[tokio::test]
    async fn a_connection_is_replaced_only_after_a_failure_or_a_long_silence() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let links = Links::new(Dialer::default(), 60_000);
        let request = |s: u64| links.for_request(Moment(0).plus_ms(s * 1_000), 2, &address);
        let test = async {
            let (first, second) = (request(0), request(1));
            let link = second.await.unwrap();
            assert!(Rc::ptr_eq(&link, &first.await.unwrap()));
            links.on_answer(2);
            for (s, is_kept) in [(100, true), (159, true), (160, false)] {
                assert_eq!(Rc::ptr_eq(&link, &request(s).await.unwrap()), is_kept);
            }
            let link = request(161).await.unwrap();
            links.on_failure(2);
            assert!(!Rc::ptr_eq(&link, &request(161).await.unwrap()));
        };
        LocalSet::new().run_until(test).await;
    }
}
