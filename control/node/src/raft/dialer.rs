//! Opens connections to other members, with the credentials that this member has at that moment.

use control_api::client::Credentials;
use control_api::link::Link;
use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

/// Clones share the credentials. Without credentials, connections are plaintext.
#[derive(Clone, Debug, Default)]
pub(crate) struct Dialer(Rc<RefCell<Option<Credentials>>>);

impl Dialer {
    pub(crate) fn set(&self, credentials: Credentials) {
        self.0.replace(Some(credentials));
    }

    pub(crate) async fn connect(&self, address: &str, timeout: Duration) -> io::Result<Link> {
        let credentials = self.0.borrow().clone();
        Link::connect(address, credentials.as_ref(), timeout).await
    }
}
