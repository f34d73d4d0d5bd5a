//! Queues a host's attach requests and membership changes, and forms batches of them (ADR 0089).
//!
//! A failover or a start makes every volume ask at once. Each of the two kinds has one batch in flight, and the
//! requests that arrive meanwhile form the next ones. A volume has at most one request of each kind waiting, and a
//! repetition of the request in flight is dropped.

use super::event::{Event, VolumeEvent};
use control_api::{BATCH_COMMANDS_MAX, VolumeHealth, VolumeReport};
use shardmap::grant::MembershipRequest;
use shardmap::units::{Moment, ReplicaId, VolumeId};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use volume::{MetadAnswer, MetadVerdict};

/// How long the removal of a replica may wait for metad before the volume is reported as stalled. It is longer than an
/// election takes.
const STALLED_AFTER_MS: u64 = 5_000;
/// A volume repeats a failed removal within this time, for as long as a write waits for it.
const REPEATED_WITHIN_MS: u64 = 15_000;
/// The interval at which the health of waiting volumes is evaluated.
const CHECK_INTERVAL_MS: u64 = 1_000;

const STALLED_NOTE: &str = "writes wait until metad has recorded the removal of a replica";

/// The requests of one kind.
#[derive(Debug)]
struct Lane<T> {
    /// The keys of `waiting`, oldest first.
    order: VecDeque<VolumeId>,
    waiting: BTreeMap<VolumeId, T>,
    in_flight: BTreeMap<VolumeId, T>,
}

impl<T> Default for Lane<T> {
    fn default() -> Self {
        Self {
            order: VecDeque::new(),
            waiting: BTreeMap::new(),
            in_flight: BTreeMap::new(),
        }
    }
}

impl<T: Clone + PartialEq> Lane<T> {
    /// Queues a request. It takes the position of an older one of this volume, which the volume no longer waits for.
    fn push(&mut self, volume: VolumeId, request: T) {
        let is_repetition = self.in_flight.get(&volume) == Some(&request);
        if !is_repetition && self.waiting.insert(volume, request).is_none() {
            self.order.push_back(volume);
        }
    }

    fn next_batch(&mut self) -> Option<Vec<T>> {
        if !self.in_flight.is_empty() || self.order.is_empty() {
            return None;
        }
        let count = self.order.len().min(BATCH_COMMANDS_MAX);
        let take = |volume| self.waiting.remove_entry(&volume).expect("it is in order");
        self.in_flight = self.order.drain(..count).map(take).collect();
        Some(self.in_flight.values().cloned().collect())
    }

    fn has(&self, volume: VolumeId) -> bool {
        self.waiting.contains_key(&volume) || self.in_flight.contains_key(&volume)
    }

    fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.in_flight.is_empty()
    }
}

/// A removal of replicas that metad has not recorded yet.
#[derive(Clone, Copy, Debug)]
struct Removal {
    since: Moment,
    /// When the volume last asked for it, or last got an answer.
    active_at: Moment,
}

/// The caller sends every batch that it takes, and reports the result of each request in it.
#[derive(Debug, Default)]
pub struct MetadQueue {
    attaches: Lane<VolumeId>,
    changes: Lane<MembershipRequest>,
    /// The in-sync set of each volume, as metad last named it.
    in_sync: BTreeMap<VolumeId, BTreeSet<ReplicaId>>,
    removals: BTreeMap<VolumeId, Removal>,
}

impl MetadQueue {
    /// Queues an [`Effect::RequestAttach`](crate::Effect::RequestAttach).
    pub fn request_attach(&mut self, volume: VolumeId) {
        self.attaches.push(volume, volume);
    }

    /// Queues a [`Notice::Membership`](crate::Notice::Membership).
    pub fn request_change(&mut self, now: Moment, request: MembershipRequest) {
        let volume = request.volume;
        let in_sync = self.in_sync.get(&volume);
        // Writes continue while a replica joins, and a volume that is being verified has none.
        if request.found.is_none() && in_sync.is_some_and(|isr| request.new_isr.is_subset(isr)) {
            let is_current = |removal: &&Removal| self.is_awaited(now, volume, removal);
            let earlier = self.removals.get(&volume).filter(is_current);
            let (since, active_at) = (earlier.map_or(now, |removal| removal.since), now);
            self.removals.insert(volume, Removal { since, active_at });
        }
        self.changes.push(volume, request);
    }

    pub fn next_attaches(&mut self) -> Option<Vec<VolumeId>> {
        self.attaches.next_batch()
    }

    pub fn next_changes(&mut self) -> Option<Vec<MembershipRequest>> {
        self.changes.next_batch()
    }

    /// Records the end of an attach request. Call it before the host gets the result.
    pub fn on_attach_ended(&mut self, volume: VolumeId) {
        self.attaches.in_flight.remove(&volume);
    }

    pub fn on_change_ended(&mut self, now: Moment, answer: &MetadAnswer) {
        let volume = answer.volume;
        self.changes.in_flight.remove(&volume);
        match &answer.verdict {
            MetadVerdict::Committed { isr, .. } | MetadVerdict::Stale { isr, .. } => {
                self.in_sync.insert(volume, isr.clone());
                self.removals.remove(&volume);
            }
            MetadVerdict::Fenced => {
                self.removals.remove(&volume);
            }
            MetadVerdict::Unknown => {
                let removal = self.removals.entry(volume);
                removal.and_modify(|removal| removal.active_at = now);
            }
        }
    }

    /// Learns the in-sync sets from the events of the host.
    pub fn observe(&mut self, event: &Event) {
        if let Event::Volume(volume, VolumeEvent::Granted(grant)) = event {
            self.in_sync.insert(*volume, grant.isr.clone());
            self.removals.remove(volume);
        } else if let Event::Desired(desired) = event {
            let listed: BTreeSet<VolumeId> = desired.iter().map(|d| d.volume).collect();
            self.in_sync.retain(|volume, _| listed.contains(volume));
        }
    }

    /// Returns whether any request waits or is in flight.
    pub fn is_busy(&self) -> bool {
        !self.attaches.is_empty() || !self.changes.is_empty()
    }

    fn is_awaited(&self, now: Moment, volume: VolumeId, removal: &Removal) -> bool {
        self.changes.has(volume) || now < removal.active_at.plus_ms(REPEATED_WITHIN_MS)
    }

    /// Marks the volumes whose writes wait for metad as stalled. Returns when to call it again, if time alone may
    /// change the result.
    pub fn mark_stalled(&mut self, now: Moment, reports: &mut [VolumeReport]) -> Option<Moment> {
        let mut removals = std::mem::take(&mut self.removals);
        removals.retain(|volume, removal| self.is_awaited(now, *volume, removal));
        self.removals = removals;
        for report in reports {
            let serves = matches!(report.health, VolumeHealth::Online | VolumeHealth::Degraded);
            let removal = self.removals.get(&report.volume).filter(|_| serves);
            if removal.is_some_and(|removal| now >= removal.since.plus_ms(STALLED_AFTER_MS)) {
                (report.health, report.note) = (VolumeHealth::Stalled, STALLED_NOTE.to_owned());
            }
        }
        (!self.removals.is_empty()).then(|| now.plus_ms(CHECK_INTERVAL_MS))
    }
}
