//! The NVMe/TCP initiator (host side). It connects to targets and sends them commands, on a reactor.
//!
//! An *association* is the admin queue and the IO queues to one target, each on its own TCP connection. The initiator
//! owns the sockets and the PDU headers, and guarantees that:
//!
//! * every request that [`Initiator::submit`] accepts is returned, with its buffers, in exactly one
//!   [`InitiatorEvent::Done`];
//! * when an association is lost, its requests are returned after all sockets are closed, so the kernel no longer
//!   accesses their buffers, and before its single [`InitiatorEvent::Lost`].
//!
//! The initiator never retries or reconnects; the caller decides on that. The caller must pass the initiator's
//! completions to [`Initiator::on_completion`], and must call [`Initiator::on_iteration_end`] after each event loop
//! iteration, because that is when data is sent.
//!
//! If the driver [secures](Driver::secures) sockets, each connection begins with a TLS handshake, in which the server
//! must prove the UUID at the end of the subsystem NQN. If the server does not speak TLS and the driver's policy allows
//! that, the association continues on plaintext connections. Every new association tries TLS first.
//!
//! An idle association wakes only to send one Keep Alive per half keep-alive timeout.

use crate::proto::host::{DigestSettings, Event as HostEvent, HostConfig, LostReason, QueueId};
use reactor::{Completion, Driver, Event, PeerIdentity};
use std::net::SocketAddr;

mod association;
mod connection;
mod events;
pub mod limits;
mod one_shot;
mod receiver;
mod request;
mod sender;

pub use crate::proto::host::{AssociationInfo, Protection};
use association::{Association, Context, Purpose, unpack};
pub use events::{AssociationId, Counters, InitiatorEvent};
pub use one_shot::{OneShot, OneShotError};
use receiver::StagingLoans;
pub use request::{Failure, Reply, Request};

/// The settings shared by all associations of an initiator.
#[derive(Clone, Debug)]
pub struct Config {
    pub owner: u8,
    pub host_nqn: String,
    pub host_id: [u8; 16],
    /// Keep-alive timeout in milliseconds; zero for none.
    pub kato_ms: u32,
    /// The maximum number of IO commands in flight per IO queue, `2..=256`.
    pub queue_depth: u16,
    /// Overrides the default, which is a header digest on every unencrypted connection.
    pub header_digest: Option<bool>,
    /// Overrides the default, which is a data digest on every unencrypted connection.
    pub data_digest: Option<bool>,
    /// The timeout of an IO command. Exceeding it ends the association.
    pub command_deadline_ms: u32,
    /// The timeout of an admin command, including Keep Alive. Exceeding it ends the association.
    pub admin_deadline_ms: u32,
    /// How long an association may take to become ready.
    pub connect_timeout_ms: u32,
    /// Whether the caller handles [`InitiatorEvent::Stopping`]. Otherwise the initiator lets a target stop at once.
    pub reports_stop: bool,
}

impl Config {
    pub fn new(owner: u8, host_nqn: String, host_id: [u8; 16]) -> Self {
        Self {
            owner,
            host_nqn,
            host_id,
            kato_ms: 15_000,
            queue_depth: 128,
            header_digest: None,
            data_digest: None,
            command_deadline_ms: 10_000,
            admin_deadline_ms: 10_000,
            connect_timeout_ms: 10_000,
            reports_stop: false,
        }
    }

    fn host(&self, subsystem_nqn: &str) -> HostConfig {
        let ns = |ms: u32| u64::from(ms) * 1_000_000;
        HostConfig {
            host_nqn: self.host_nqn.clone(),
            host_id: self.host_id,
            subsystem_nqn: subsystem_nqn.to_owned(),
            kato_ms: self.kato_ms,
            queue_depth: self.queue_depth,
            digests: DigestSettings {
                header: self.header_digest,
                data: self.data_digest,
            },
            io_deadline_ns: ns(self.command_deadline_ms),
            admin_deadline_ns: ns(self.admin_deadline_ms),
            connect_timeout_ns: ns(self.connect_timeout_ms),
            reports_stop: self.reports_stop,
        }
    }
}

#[derive(Debug)]
struct AssociationSlot {
    generation: u32,
    association: Option<Box<Association>>,
}

/// An NVMe/TCP initiator, which holds all associations of one reactor.
#[derive(Debug)]
pub struct Initiator {
    config: Config,
    slots: Vec<AssociationSlot>,
    free: Vec<u32>,
    /// Associations that have something to send.
    dirty: Vec<u32>,
    counters: Counters,
    loans: StagingLoans,
}

impl Initiator {
    /// Creates an initiator with no associations.
    ///
    /// Panics if `queue_depth` is outside `2..=256`.
    pub fn new(config: Config) -> Self {
        assert!((2..=crate::proto::host::QUEUE_DEPTH_MAX).contains(&config.queue_depth));
        Self {
            config,
            slots: Vec::new(),
            free: Vec::new(),
            dirty: Vec::new(),
            counters: Counters::default(),
            loans: StagingLoans::default(),
        }
    }

    /// Starts an association with an admin queue and one IO queue. [`InitiatorEvent::Ready`] or
    /// [`InitiatorEvent::Lost`] follows.
    ///
    /// Panics if there are already [`limits::ASSOCIATIONS_MAX`] associations, or if a name exceeds the maximum length
    /// of an NQN.
    pub fn connect(
        &mut self,
        io: &mut dyn Driver,
        to: SocketAddr,
        subsystem_nqn: &str,
    ) -> AssociationId {
        let index = self.free.pop().unwrap_or_else(|| {
            assert!(
                self.slots.len() < limits::ASSOCIATIONS_MAX,
                "too many associations"
            );
            self.slots.push(AssociationSlot {
                generation: 0,
                association: None,
            });
            u32::try_from(self.slots.len() - 1).expect("bounded")
        });
        let slot = &mut self.slots[index as usize];
        let id = AssociationId {
            index,
            generation: slot.generation,
        };
        tracing::info!(association = %id, %to, subsystem = subsystem_nqn, "connecting");
        let config = self.config.host(subsystem_nqn);
        let association = Box::new(Association::new(id, self.config.owner, to, config));
        let association = slot.association.insert(association);
        let mut context = Context {
            events: &mut Vec::new(),
            counters: &mut self.counters,
            loans: &mut self.loans,
        };
        association.step(io, HostEvent::Start, &mut context);
        id
    }

    /// Submits a request. Its completion event carries `user`.
    ///
    /// Returns the request as the error if the queue is full, the arena is exhausted, or the association is not ready
    /// or has ended. The caller may retry after a completion. Panics if the request violates the limits documented on
    /// its fields.
    pub fn submit(
        &mut self,
        io: &mut dyn Driver,
        association: AssociationId,
        user: u64,
        request: Request,
    ) -> Result<(), Request> {
        let Some(found) = find(&mut self.slots, association) else {
            return Err(request);
        };
        // Submitting completes nothing, so it produces no event.
        let mut events = Vec::new();
        let mut context = Context {
            events: &mut events,
            counters: &mut self.counters,
            loans: &mut self.loans,
        };
        let was_dirty = found.dirty;
        let taken = found.submit(io, user, request, &mut context);
        assert!(events.is_empty());
        if taken.is_err() {
            self.counters.refused_commands += 1;
        } else if !was_dirty {
            self.dirty.push(association.index);
        }
        taken
    }

    /// Starts to open another IO queue, unless the target, the arena or recent latencies forbid that. No event reports
    /// the result, but [`Self::free_slots`] grows. It shrinks again when the queue closes. Commands on different queues
    /// can overtake each other.
    pub fn add_io_queue(&mut self, io: &mut dyn Driver, association: AssociationId) {
        if let Some(found) = find(&mut self.slots, association) {
            let mut context = Context {
                events: &mut Vec::new(),
                counters: &mut self.counters,
                loans: &mut self.loans,
            };
            found.add_io_queue(io, &mut context);
        }
    }

    /// Returns a read and its buffer without waiting for the target. Its [`InitiatorEvent::Done`] has the status
    /// "aborted by request". The event is appended to `events` at once, unless a receive into the buffer must be
    /// cancelled first.
    ///
    /// The command keeps its slot and its deadline until the target answers, and its data is discarded. The call is
    /// ignored unless `user` is a read in flight.
    pub fn cancel_read(
        &mut self,
        io: &mut dyn Driver,
        association: AssociationId,
        user: u64,
        events: &mut Vec<InitiatorEvent>,
    ) {
        if let Some(found) = find(&mut self.slots, association) {
            found.cancel_read(io, user, events);
        }
    }

    /// Returns the number of cancelled reads that still occupy slots of the IO queues.
    pub fn cancelled_reads(&self, association: AssociationId) -> usize {
        self.get(association)
            .map_or(0, |found| found.cancelled_reads)
    }

    /// Lets the target stop. Call it once for each [`InitiatorEvent::Stopping`]. A stale ID is ignored.
    pub fn acknowledge_stop(&mut self, io: &mut dyn Driver, association: AssociationId) {
        if let Some(found) = find(&mut self.slots, association) {
            let mut context = Context {
                events: &mut Vec::new(),
                counters: &mut self.counters,
                loans: &mut self.loans,
            };
            found.step(io, HostEvent::AcknowledgeStop, &mut context);
            self.dirty.push(association.index);
        }
    }

    /// Aborts an association with a TCP reset. Its requests are returned, and then [`InitiatorEvent::Lost`] follows. A
    /// stale ID is ignored.
    pub fn abort(&mut self, io: &mut dyn Driver, association: AssociationId) {
        if let Some(found) = find(&mut self.slots, association) {
            let mut context = Context {
                events: &mut Vec::new(),
                counters: &mut self.counters,
                loans: &mut self.loans,
            };
            found.step(
                io,
                HostEvent::Disconnected(LostReason::Aborted),
                &mut context,
            );
        }
    }

    /// Handles a completion whose `Token::owner` is the initiator's.
    pub fn on_completion(
        &mut self,
        io: &mut dyn Driver,
        completion: Completion,
        events: &mut Vec<InitiatorEvent>,
    ) {
        let Completion { token, event } = completion;
        let (generation, queue, purpose) = unpack(token.value);
        let id = AssociationId {
            index: token.index,
            generation,
        };
        let Some(association) = find(&mut self.slots, id) else {
            // An association is removed only after its sockets are closed and its timer is disarmed.
            unreachable!("initiator: {event:?} for association {id}, which has ended");
        };
        let was_dirty = association.dirty;
        let mut context = Context {
            events,
            counters: &mut self.counters,
            loans: &mut self.loans,
        };
        match event {
            Event::Op { op, result } => {
                association.on_op(io, queue, purpose, op, result, &mut context);
            }
            Event::Timer(_) => {
                assert_eq!(purpose, Purpose::Timer);
                association.on_timer(io, &mut context);
            }
            Event::Rung => unreachable!("initiator: it has no doorbell"),
        }
        if association.dirty && !was_dirty {
            self.dirty.push(id.index);
        }
        if association.finish(io, &mut context) {
            let slot = &mut self.slots[id.index as usize];
            slot.association = None;
            slot.generation = slot.generation.wrapping_add(1);
            self.free.push(id.index);
        }
    }

    /// Sends the PDUs queued during this event loop iteration, with one send per connection.
    pub fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        for index in self.dirty.drain(..) {
            if let Some(association) = self.slots[index as usize].association.as_mut()
                && association.dirty
            {
                association.flush(io, &mut self.counters);
            }
        }
    }

    /// Returns the capabilities of an association's controller, or `None` unless the association is ready.
    pub fn info(&self, association: AssociationId) -> Option<&AssociationInfo> {
        self.get(association)?.host.info()
    }

    /// Returns the identity that the server of a ready association has proved, and whether all queues are encrypted.
    /// Returns `None` if the association uses plaintext.
    pub fn peer(&self, association: AssociationId) -> Option<PeerIdentity> {
        self.get(association)?.peer()
    }

    /// Returns whether the association would accept an IO request now.
    pub fn has_capacity(&self, association: AssociationId) -> bool {
        self.free_slots(association, QueueId::Io) > 0
    }

    /// Returns how many more requests with this [`Request::queue`] the association would accept now.
    pub fn free_slots(&self, association: AssociationId, queue: QueueId) -> usize {
        self.get(association).map_or(0, |found| {
            let free_slots = |queue: QueueId| found.host.free_slots(queue);
            if queue.is_io() {
                QueueId::IO.into_iter().map(free_slots).sum()
            } else {
                free_slots(queue)
            }
        })
    }

    /// Returns the number of commands in flight on all IO queues.
    pub fn in_flight(&self, association: AssociationId) -> usize {
        self.get(association).map_or(0, |found| {
            QueueId::IO
                .into_iter()
                .map(|queue| found.host.in_flight(queue))
                .sum()
        })
    }

    pub fn counters(&self) -> &Counters {
        &self.counters
    }

    /// Returns true if the initiator has no associations in any state.
    pub fn is_idle(&self) -> bool {
        self.free.len() == self.slots.len()
    }

    fn get(&self, id: AssociationId) -> Option<&Association> {
        let slot = self
            .slots
            .get(id.index as usize)
            .filter(|slot| slot.generation == id.generation)?;
        slot.association.as_deref()
    }
}

fn find(slots: &mut [AssociationSlot], id: AssociationId) -> Option<&mut Association> {
    let slot = slots
        .get_mut(id.index as usize)
        .filter(|slot| slot.generation == id.generation)?;
    slot.association.as_deref_mut()
}

#[cfg(test)]
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "tests wait for one event and refuse all others"
)]
mod test;
