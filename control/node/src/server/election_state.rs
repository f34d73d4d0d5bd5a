//! Holds the election state that the tasks of a metad member share, including whether the member is the serving leader
//! or is in contact with one (`Leadership`). `election.rs` updates it, and the other tasks wait for its changes.

use super::config::NodeConfig;
use crate::election::{Election, Timing};
use std::cell::RefCell;
use std::rc::Rc;
use tokio::sync::watch;

/// The leadership status that the member's other tasks wait on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Leadership {
    /// This member leads, and a majority has confirmed that recently.
    pub(super) serves: bool,
    /// This member serves, or hears its leader.
    pub(super) is_led: bool,
}

#[derive(Debug)]
pub(super) struct Elections {
    /// Shared with the Raft network, which records acknowledgements in it.
    pub(super) core: Rc<RefCell<Election>>,
    pub(super) leadership: watch::Sender<Leadership>,
}

impl Elections {
    pub(super) fn new(config: &NodeConfig) -> Self {
        let timing = Timing {
            heartbeat_ms: config.heartbeat_ms,
            election_min_ms: config.election_min_ms,
            election_max_ms: config.election_max_ms,
        };
        Self {
            core: Rc::new(RefCell::new(Election::new(timing))),
            leadership: watch::Sender::default(),
        }
    }
}
