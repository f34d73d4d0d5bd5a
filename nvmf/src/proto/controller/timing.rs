//! The controller's timeouts for connection setup, termination and keep-alive.

use super::{CloseReason, Core, Effect, Stage};

impl Core {
    /// Returns the earliest time at which [`Core::on_time`] may have work to do.
    ///
    /// Traffic extends keep-alive deadlines without the caller having to ask again. The old timer
    /// then fires early, finds nothing expired and is re-armed, so busy queues cause no timer
    /// updates.
    pub fn deadline_ns(&self) -> Option<u64> {
        let connections = self
            .connections
            .iter()
            .flatten()
            .filter_map(|c| c.deadline_ns);
        let associations = self
            .associations
            .iter()
            .flatten()
            .filter_map(|a| a.deadline_ns());
        connections
            .chain(associations)
            .chain(self.stop_deadline_ns)
            .min()
    }

    /// Returns whether [`Core::deadline_ns`] must be queried again, and clears that flag.
    pub fn take_deadlines_changed(&mut self) -> bool {
        std::mem::take(&mut self.deadlines_changed)
    }

    /// Closes the associations and connections whose deadlines have passed.
    pub fn on_time(&mut self, now_ns: u64, out: &mut Vec<Effect>) {
        self.now_ns = now_ns;
        self.deadlines_changed = true;
        self.stop_deadline_ns.take_if(|at_ns| *at_ns <= now_ns);
        for index in 0..self.associations.len() {
            let overdue = |a: &super::Association| a.deadline_ns().is_some_and(|at| at <= now_ns);
            if let Some(admin) = self.associations[index].as_ref().filter(|a| overdue(a)) {
                self.detach_and_reset(admin.admin, CloseReason::KeepAliveExpired, out);
            }
        }
        for index in 0..self.connections.len() {
            let Some(this) = self.connections[index].as_mut() else {
                continue;
            };
            if this.deadline_ns.is_some_and(|at| at <= now_ns) {
                this.deadline_ns = None;
                this.stage = Stage::Closing;
                let connection = u32::try_from(index).expect("connections are counted in u32");
                let reason = CloseReason::Timeout;
                out.push(Effect::Close {
                    connection,
                    reset: true,
                    reason,
                });
            }
        }
    }

    /// Removes a connection from its association and closes it with a TCP reset.
    pub(super) fn detach_and_reset(
        &mut self,
        connection: u32,
        reason: CloseReason,
        out: &mut Vec<Effect>,
    ) {
        self.detach_connection(connection, reason, out);
        out.push(Effect::Close {
            connection,
            reset: true,
            reason,
        });
    }
}
