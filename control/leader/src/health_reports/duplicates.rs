//! Detects a second process with the identity of a daemon, and a second disk with the identity of a store.

use super::{HealthReports, RETRYING_MS};
use crate::events::Event;
use control_api::{Liveness, Reporter};
use control_state::ClientId;
use shardmap::units::{Moment, ServerId, StoreId};

/// How many refused processes the leader remembers for one identity.
const DUPLICATES_MAX: usize = 64;

impl HealthReports {
    /// Refuses a process while another one with the same identity is alive, as happens when a machine was copied. The
    /// error holds the milliseconds since that one last reported, and an event if the refusal is new.
    ///
    /// A process that has run beside the other one is a copy, not its successor. It is refused until the daemon is
    /// offline, so that the original can restart.
    pub(crate) fn admit(
        &mut self,
        now: Moment,
        of: Reporter,
        client: ClientId,
    ) -> Result<(), (u64, Option<Event>)> {
        let Some(last) = self.reports.get(&of) else {
            return Ok(());
        };
        let other = last.client.is_some_and(|known| known != client);
        if !other {
            return Ok(());
        }
        let refused = self.duplicates.entry(of).or_default();
        let since = refused
            .iter()
            .find_map(|(known, at)| (*known == client).then_some(*at));
        // The margin allows for a delayed report of a process that has exited.
        let is_copy = since.is_some_and(|at| last.at >= at.plus_ms(self.suspect_after_ms));
        let is_taken =
            last.liveness == Liveness::Online || is_copy && last.liveness == Liveness::Suspect;
        if !is_taken {
            refused.retain(|(known, _)| *known != client);
            return Ok(());
        }
        let is_new = since.is_none();
        if is_new {
            refused.truncate(DUPLICATES_MAX - 1);
            refused.push_front((client, now));
        }
        let silent_ms = now.since_ns(last.at) / 1_000_000;
        Err((silent_ms, is_new.then_some(Event::DuplicateRefused(of))))
    }

    /// Records that a server offered a copy of a store. Returns an event unless that is known already.
    pub(crate) fn on_copy(
        &mut self,
        now: Moment,
        store: StoreId,
        server: ServerId,
    ) -> Option<Event> {
        let known = self.copy_at(now, store) == Some(server);
        self.copies.insert(store, (server, now));
        (!known).then_some(Event::CopyRefused(store, server))
    }

    /// Returns the server that recently offered a copy of the store.
    pub(crate) fn copy_at(&self, now: Moment, store: StoreId) -> Option<ServerId> {
        let (server, at) = self.copies.get(&store)?;
        (now < at.plus_ms(RETRYING_MS)).then_some(*server)
    }
}
