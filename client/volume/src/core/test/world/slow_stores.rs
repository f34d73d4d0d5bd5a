//! Slow stores, announced stops and cancelled reads in the simulation.

use super::{MS, SimEvent, World};
use crate::core::{Command, CommandId, Event, Fault, Members, Payload, Position};

#[derive(Clone, Copy, Debug)]
pub(super) struct SlowStore {
    at: Position,
    by: u64,
    until: u64,
}

impl World {
    pub(super) fn slow_down(&mut self, at: Position) {
        let by = (100 + self.rng.below(2_000)) * MS;
        let until = self.now + self.rng.below(40_000) * MS;
        note!(
            self,
            "fault: store {at} is {} ms late in each direction",
            by / MS
        );
        self.slow_store = Some(SlowStore { at, by, until });
    }

    /// Makes the store slow if none is, and otherwise lets it announce a stop.
    pub(super) fn slow_down_or_stop(&mut self, at: Position) -> Result<(), String> {
        if self.slow_store.is_none_or(|slow| slow.until <= self.now) {
            self.slow_down(at);
        } else if self
            .client
            .as_ref()
            .is_some_and(|client| client.associations.contains_key(&at))
        {
            let serves = self.rng.below(100) * MS;
            self.after(serves, SimEvent::StoreStops(at));
            self.step(Event::Stopping(Members::one(at)))?;
            let is_removed = self
                .client
                .as_ref()
                .is_some_and(|client| client.machine.delays_stop(at));
            self.coverage.announced_stops += u64::from(is_removed);
        }
        Ok(())
    }

    /// Returns a random delay for a message to or from a store.
    pub(super) fn delay_of(&mut self, at: Position) -> u64 {
        let slow = self
            .slow_store
            .filter(|slow| slow.at == at && self.now < slow.until);
        self.delay() + slow.map_or(0, |slow| slow.by)
    }

    /// Lets the cancellation of a read race with the store's answer.
    pub(super) fn cancel_read(&mut self, id: CommandId) {
        let client = self.client.as_mut().expect("it cancels");
        let (at, association, ref what) = client.inflight[&id];
        assert!(matches!(
            what,
            Command::Read {
                into: Payload::Host { .. },
                ..
            }
        ));
        assert!(client.cancelled.insert(id), "cancelled twice");
        let (client, result) = (client.client_no, Err(Fault::Refused));
        self.coverage.cancelled_reads += 1;
        self.after_delay(SimEvent::ToClient {
            client,
            association,
            at,
            id,
            result,
        });
    }
}
