//! Opens connections to other members, with the credentials that this member has at that moment.

use control_api::client::Credentials;
use control_api::link::Link;
use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

/// The error for two members whose keys differ.
pub(crate) const MEMBER_KEY_REMEDY: &str = "the two members have no cluster key in common; run `ubsctl token metad \
    --for ID` as root on a member that has the right key, and `ubsctl join --again` on the one that does not";

/// Clones share the credentials. Without credentials, connections are plaintext.
#[derive(Clone, Debug, Default)]
pub(crate) struct Dialer(Rc<RefCell<Option<Credentials>>>);

impl Dialer {
    pub(crate) fn set(&self, credentials: Credentials) {
        self.0.replace(Some(credentials));
    }

    pub(crate) async fn connect(&self, address: &str, timeout: Duration) -> io::Result<Link> {
        let credentials = self.0.borrow().clone();
        let link = Link::connect(address, credentials.as_ref(), timeout).await;
        link.map_err(|error| match (error.kind(), error.raw_os_error()) {
            (kind @ io::ErrorKind::PermissionDenied, None) => {
                io::Error::new(kind, MEMBER_KEY_REMEDY)
            }
            _ => error,
        })
    }
}
