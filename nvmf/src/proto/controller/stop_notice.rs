//! Announces a stop of the target to the cluster's own programs, and decides how long the target keeps serving.
//!
//! The notice is an asynchronous event, and the host's next event request acknowledges it. A host that does not know
//! the event sends that request at once, so it does not delay the stop.

use super::association::StopNotice;
use super::{Core, Effect, limits};
use slice::wire::OWN_NQN_PREFIX;

impl Core {
    /// Sends the notice to every program of the cluster that has subscribed to events.
    pub fn announce_stop(&mut self, now_ns: u64, out: &mut Vec<Effect>) {
        self.now_ns = now_ns;
        for index in 0..self.associations.len() {
            let Some(this) = self.associations[index].as_mut() else {
                continue;
            };
            if !this.discovery
                && this.event_config != 0
                && this.host_nqn.starts_with(OWN_NQN_PREFIX)
            {
                this.stop_notice = Some(StopNotice::Due);
                self.stop_deadline_ns = Some(now_ns + limits::STOP_NOTICE_NS_MAX);
                self.deadlines_changed = true;
                self.notify_host(index, out);
            }
        }
    }

    /// Returns whether a connected host has yet to acknowledge the notice, and still has time to do so.
    pub fn awaits_hosts(&self) -> bool {
        let mut associations = self.associations.iter().flatten();
        self.stop_deadline_ns.is_some() && associations.any(|this| this.stop_notice.is_some())
    }
}
