//! Creates, completes and deletes the snapshots of a slice (a store's part of a volume). Each snapshot is a numbered
//! *generation*, and so is the writable *head*. This module also decides which generations accept writes.
//!
//! A change takes effect when its journal entry is durable. Each slice has one change in flight at a time, and the
//! others wait in a queue.
//!
//! ```text
//! Begin g+1:   head g ──► snapshot g (pending: accepts writes that were issued earlier) + head g+1
//! Complete g:  pending ──► sealed (refuses writes; earlier ones finish, checksums are journaled) ──► complete
//! Drop g:      snapshot g ──► deleted; the next generation inherits its cells (see `merge`)
//! Offload g:   the snapshots up to g ──► complete, and read from backups; the head is at least g+1 (see `offload`)
//! ```

use super::errors::StoreFault;
use super::format::entry::Entry;
use super::format::offload::Offload;
use super::format::page::PAGE_SNAPSHOTS;
use super::io::{Command, CommandId, Effect, Outbox, Response};
use super::journal::Ticket;
use super::slice::Slice;
use super::status::Offloaded;
use super::{Core, Waiter};
use shardmap::canary::{Mechanism, enabled};
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::units::{Generation, Nsid};
use std::collections::{BTreeMap, VecDeque};
use std::iter;
use std::ops::RangeInclusive;

/// The generation of a slice that has never had a snapshot.
const FIRST: u32 = 1;

/// A state change of a generation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Begin(u32),
    Complete(u32),
    Drop(u32),
    Offload(Offload),
}

impl Change {
    pub(super) fn entry(&self, nsid: Nsid) -> Entry {
        match *self {
            Self::Offload(ref offload) => Entry::Offloaded(nsid, offload.clone()),
            Self::Begin(g) => Entry::GenerationBegun(nsid, Generation(g)),
            Self::Complete(g) => Entry::GenerationCompleted(nsid, Generation(g)),
            Self::Drop(g) => Entry::GenerationDropped(nsid, Generation(g)),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Generations {
    head: u32,
    /// The snapshots, and whether each is pending.
    snapshots: BTreeMap<u32, bool>,
    /// For an S3 slice, the newest snapshot that is read from a backup. It cannot be deleted.
    offloaded: Option<Offloaded>,
}

impl Default for Generations {
    fn default() -> Self {
        Self {
            head: FIRST,
            snapshots: BTreeMap::new(),
            offloaded: None,
        }
    }
}

impl Generations {
    pub(super) const fn load(head: u32, snapshots: BTreeMap<u32, bool>) -> Self {
        Self {
            head,
            snapshots,
            offloaded: None,
        }
    }

    pub(super) const fn with_offloaded(mut self, offloaded: Option<Offloaded>) -> Self {
        self.offloaded = offloaded;
        self
    }

    pub(super) const fn offloaded(&self) -> Option<Offloaded> {
        self.offloaded
    }

    /// Returns the number of the offloaded snapshot, or zero if there is none.
    pub(super) fn offloaded_upto(&self) -> u32 {
        self.offloaded.map_or(0, |o| o.generation.0)
    }

    pub(super) fn is_offloaded(&self, generation: u32) -> bool {
        (1..=self.offloaded_upto()).contains(&generation)
    }

    pub(super) const fn head(&self) -> u32 {
        self.head
    }

    /// Returns the snapshots in ascending order, and whether each is pending.
    pub(super) const fn snapshots(&self) -> &BTreeMap<u32, bool> {
        &self.snapshots
    }

    pub(super) fn has(&self, generation: u32) -> bool {
        generation == self.head || self.snapshots.contains_key(&generation)
    }

    /// Returns the generation that owns the cells written in `generation`: that generation itself or, if it was
    /// deleted, the next one that exists.
    pub(super) fn owner_of(&self, generation: u32) -> u32 {
        let next = self.snapshots.range(generation..).next();
        next.map_or(self.head, |(owner, _)| *owner)
    }

    /// Returns the generations whose cells `generation` owns and may modify: itself and the deleted generations
    /// directly before it.
    pub(super) fn owned_by(&self, generation: u32) -> RangeInclusive<u32> {
        let before = self.snapshots.range(..generation).next_back();
        before.map_or(1, |(before, _)| before + 1)..=generation
    }

    /// Iterates over the ranges of deleted generations, newest first. Each range ends with the generation that
    /// inherited them. Offloaded generations are omitted, because their cells are freed instead of merged.
    pub(super) fn inherited(&self) -> impl Iterator<Item = RangeInclusive<u32>> + '_ {
        let snapshots = || self.snapshots.keys().rev().copied();
        let owners = iter::once(self.head).chain(snapshots());
        let before = snapshots().chain([0]);
        let ranges = owners.zip(before).map(|(owner, before)| before + 1..=owner);
        ranges.filter(|own| own.start() < own.end() && !self.is_offloaded(*own.end()))
    }

    /// Applies a change. This is harmless when replay applies an entry that is older than the slice's page.
    pub(super) fn apply(&mut self, change: &Change) {
        match *change {
            Change::Offload(ref offload) => self.offload(offload),
            Change::Begin(head) if head > self.head => {
                self.snapshots.insert(self.head, true);
                self.head = head;
            }
            Change::Begin(_) => {}
            Change::Complete(generation) => {
                if let Some(pending) = self.snapshots.get_mut(&generation) {
                    *pending = false;
                }
            }
            Change::Drop(generation) => {
                self.snapshots.remove(&generation);
            }
        }
    }

    fn offload(&mut self, offload: &Offload) {
        let upto = offload.offloaded.generation.0;
        if upto >= self.offloaded_upto() {
            self.snapshots = self.snapshots.split_off(&(upto + 1));
            self.snapshots
                .extend(offload.snapshots.iter().map(|g| (g.0, false)));
            self.head = self.head.max(upto + 1);
            self.offloaded = Some(offload.offloaded);
        }
    }
}

/// A pending snapshot that is about to become immutable. After a crash its blocks are then not unchecked, so all their
/// checksums must be journaled first (rule J2).
#[derive(Clone, Copy, Debug)]
struct Seal {
    generation: u32,
    /// The drain interval of its last writes.
    interval: u64,
    /// The end of the checksum log when those had finished.
    checksums: Option<u64>,
}

/// Changes of a slice's generations that are not durable yet.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The change whose journal entry is in flight. A checkpoint writes the slice's page with this change applied,
    /// because the checkpoint's tail may lie after the entry's record.
    pub(super) running: Option<(Change, CommandId, Ticket)>,
    queue: VecDeque<(Change, CommandId)>,
    /// Belongs to the running change, or else to the first of the queue.
    seal: Option<Seal>,
    /// Commands that have completed a snapshot. Each gets its response when all commands admitted up to its drain
    /// interval have finished.
    completing: Vec<(CommandId, u64)>,
}

impl Changes {
    /// Removes and returns all waiting commands, so that they can be failed when the slice is deleted or the store is
    /// poisoned.
    pub(super) fn take_waiting(&mut self) -> impl Iterator<Item = CommandId> {
        self.seal = None;
        let running = self.running.take().map(|(_, id, _)| id).into_iter();
        let queue = std::mem::take(&mut self.queue)
            .into_iter()
            .map(|(_, id)| id);
        let completing = std::mem::take(&mut self.completing).into_iter();
        running.chain(queue).chain(completing.map(|(id, _)| id))
    }

    /// Returns whether the journal entry of this change is in flight.
    pub(super) fn is_running(&self, change: &Change) -> bool {
        self.running
            .as_ref()
            .is_some_and(|(running, ..)| running == change)
    }

    pub(super) const fn is_completing(&self) -> bool {
        !self.completing.is_empty() || self.is_sealing()
    }

    pub(super) const fn is_sealing(&self) -> bool {
        self.seal.is_some()
    }
}

impl Slice {
    /// Returns the generation that a read, write or zero addresses. Zero means the head.
    pub(super) fn resolve(&self, requested: Generation) -> u32 {
        let unknown = requested.0 > self.generations.head() && !enabled(Mechanism::BeginAll);
        if requested.0 == 0 || unknown {
            self.generations.head()
        } else {
            requested.0
        }
    }

    pub(super) fn check_readable(&self, requested: Generation) -> Result<u32, StoreFault> {
        let generation = self.resolve(requested);
        if self.generations.has(generation) {
            Ok(generation)
        } else {
            Err(StoreFault::UnknownGeneration {
                nsid: self.spec.nsid,
                requested,
            })
        }
    }

    /// Returns whether the generation is a complete snapshot of a slice that is not incomplete. Such a snapshot never
    /// changes, so it can be read regardless of which client has the slice open. The same holds for an offloaded
    /// snapshot of any slice.
    pub(super) fn has_complete(&self, generation: Generation) -> bool {
        let complete = self.generations.snapshots().get(&generation.0) == Some(&false);
        let is_trusted = !self.incomplete || self.generations.is_offloaded(generation.0);
        complete && is_trusted && self.removing.is_none()
    }

    /// Returns whether a command reads only complete snapshots, in which case it needs no session.
    pub(super) fn reads_only_snapshots(&self, command: &Command) -> bool {
        if let Command::Read { generation, .. } | Command::Hash(_, generation) = command {
            self.has_complete(*generation)
        } else if let Command::ReadPresence { after, upto, .. } = command {
            self.has_complete(*upto) && (after.0 == 0 || self.has_complete(*after))
        } else {
            false
        }
    }

    /// Checks that a generation accepts writes, and returns its number. The head and pending snapshots do. Normally
    /// only the snapshot before the head is pending, but a store that was offline can have several. An incomplete slice
    /// accepts writes to any of its snapshots that are not offloaded.
    pub(super) fn check_writable(&self, requested: Generation) -> Result<u32, StoreFault> {
        let generation = self.resolve(requested);
        let snapshot = self.generations.snapshots().get(&generation);
        let is_sealed = self
            .changes
            .seal
            .is_some_and(|seal| seal.generation == generation);
        let writable = snapshot.map_or(generation == self.generations.head(), |pending| {
            *pending && !is_sealed || self.incomplete && !self.generations.is_offloaded(generation)
        });
        if writable {
            Ok(generation)
        } else {
            Err(StoreFault::WrongGeneration {
                nsid: self.spec.nsid,
                head: Generation(self.generations.head()),
                requested,
            })
        }
    }

    /// Responds to a change that is now durable or was already in effect. A snapshot completion first waits for earlier
    /// commands to finish.
    fn respond_to_change(&mut self, change: &Change, id: CommandId, out: &mut Outbox) {
        if let Change::Complete(_) = change {
            let interval = self.drain.next_interval();
            self.changes.completing.push((id, interval));
            self.respond_to_completions(out);
        } else {
            out.push(Effect::respond(id, Ok(Response::Done)));
        }
    }

    /// Responds to the snapshot completions whose earlier commands have all finished.
    pub(super) fn respond_to_completions(&mut self, out: &mut Outbox) {
        let drain = &self.drain;
        self.changes.completing.retain(|(command, interval)| {
            let over = drain.is_drained(*interval);
            if over {
                out.push(Effect::respond(*command, Ok(Response::Done)));
            }
            !over
        });
    }

    /// Returns the generations as they will be on disk once the change in flight is durable.
    pub(super) fn generations_on_disk(&self) -> Generations {
        let mut generations = self.generations.clone();
        if let Some((change, ..)) = &self.changes.running {
            generations.apply(change);
        }
        generations
    }

    /// Ends the session if its client may still be writing to the snapshots up to `upto`, which are about to be
    /// offloaded. The client then opens the slice again and reads its new state. Returns whether that is so.
    fn end_session_if_outdated(&mut self, upto: Generation, out: &mut Outbox) -> bool {
        let is_outdated =
            self.incomplete || self.generations.snapshots().get(&upto.0) != Some(&false);
        if is_outdated {
            self.session = None;
            let nsid = self.spec.nsid;
            self.changes.queue.retain(|(change, id)| {
                let from_client = matches!(change, Change::Begin(_) | Change::Complete(_));
                if from_client {
                    out.push(Effect::respond(*id, Err(StoreFault::NotOpen { nsid })));
                }
                !from_client
            });
        }
        is_outdated
    }

    /// Returns the pending snapshot whose blocks a change makes immutable.
    fn sealed_by(&self, change: &Change) -> Option<u32> {
        match *change {
            Change::Complete(generation) => Some(generation),
            Change::Drop(generation) => {
                let pending = self
                    .generations
                    .snapshots()
                    .range(generation..)
                    .map(|(_, pending)| *pending);
                pending.take(2).eq([true, false]).then_some(generation)
            }
            Change::Begin(_) | Change::Offload(_) => None,
        }
    }

    /// Validates a change. Returns `Ok(false)` if it is already in effect.
    fn check_change(&self, change: &Change) -> Result<bool, StoreFault> {
        let nsid = self.spec.nsid;
        let generations = &self.generations;
        let unknown = |requested| StoreFault::UnknownGeneration {
            nsid,
            requested: Generation(requested),
        };
        match *change {
            Change::Offload(ref offload) => self.check_offload(offload),
            Change::Drop(upto) if upto != 0 && upto == generations.offloaded_upto() => {
                let generation = Generation(upto);
                Err(StoreFault::SnapshotOffloaded { nsid, generation })
            }
            Change::Begin(head) if head == generations.head() => Ok(false),
            Change::Begin(head) => {
                if head < generations.head() {
                    let (head, requested) = (Generation(generations.head()), Generation(head));
                    Err(StoreFault::WrongGeneration {
                        nsid,
                        head,
                        requested,
                    })
                } else if generations.snapshots().len() >= PAGE_SNAPSHOTS {
                    let max = PAGE_SNAPSHOTS;
                    Err(StoreFault::TooManySnapshots { nsid, max })
                } else {
                    Ok(true)
                }
            }
            Change::Complete(generation) => {
                let snapshot = generations.snapshots().get(&generation);
                snapshot.copied().ok_or_else(|| unknown(generation))
            }
            // A snapshot that is still pending here was completed elsewhere and deleted while this store was offline.
            Change::Drop(generation) => match generations.snapshots().get(&generation) {
                Some(_) => Ok(true),
                None if generation < generations.head() => Ok(false),
                None => Err(unknown(generation)),
            },
        }
    }
}

impl Core {
    /// Queues a change of a slice's generations.
    pub(super) fn change_generations(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        change: Change,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let slice = self
            .slices
            .get_mut(&nsid.0)
            .filter(|s| s.removing.is_none());
        let slice = slice.ok_or(StoreFault::UnknownSlice { nsid })?;
        slice.changes.queue.push_back((change, id));
        self.start_change(nsid, out);
        Ok(())
    }

    /// Starts the next queued change, unless one is in flight.
    pub(super) fn start_change(&mut self, nsid: Nsid, out: &mut Outbox) {
        loop {
            let slice = self.slices.get_mut(&nsid.0).expect("has changes");
            if slice.changes.running.is_some() {
                return;
            }
            let Some((change, id)) = slice.changes.queue.pop_front() else {
                return;
            };
            let allowed = match change {
                Change::Drop(generation) => self.may_drop(nsid, generation),
                Change::Begin(_) | Change::Complete(_) | Change::Offload(_) => Ok(()),
            };
            let slice = self.slices.get_mut(&nsid.0).expect("has changes");
            let seal = slice.changes.seal.take();
            match allowed.and_then(|()| slice.check_change(&change)) {
                Err(fault) => out.push(Effect::respond(id, Err(fault))),
                Ok(false) => slice.respond_to_change(&change, id, out),
                Ok(true) => {
                    let is_ready = self.seal(nsid, &change, seal);
                    let slice = self.slices.get_mut(&nsid.0).expect("has changes");
                    if !is_ready {
                        return slice.changes.queue.push_front((change, id));
                    }
                    self.pages.touch(slice.page);
                    let ticket = self.journal.append(&change.entry(nsid));
                    slice.changes.running = Some((change, id, ticket));
                    self.wait_for(ticket, Waiter::Changed(nsid));
                    return;
                }
            }
        }
    }

    /// Starts or continues the sealing that a change needs. Returns whether the change may be journaled.
    fn seal(&mut self, nsid: Nsid, change: &Change, begun: Option<Seal>) -> bool {
        let slice = self.slices.get_mut(&nsid.0).expect("has changes");
        let Some(generation) = slice.sealed_by(change) else {
            return true;
        };
        let seal = begun.unwrap_or_else(|| Seal {
            generation,
            interval: slice.drain.next_interval(),
            checksums: None,
        });
        let is_drained = seal.checksums.is_some() || slice.drain.is_drained(seal.interval);
        let has_discarded = is_drained
            && self.discard_unreadable_checksums(nsid.0, |block| block.generation.0 == generation);
        let slice = self.slices.get_mut(&nsid.0).expect("has changes");
        let seal = slice.changes.seal.insert(seal);
        if !is_drained {
            return false;
        }
        if let Some(end) = seal.checksums.filter(|_| !has_discarded) {
            return self.checksum_log.is_durable(end);
        }
        seal.checksums = Some(self.checksum_log.end());
        !self.wait_for_checksums(Waiter::Open(nsid))
    }

    /// Applies the change in flight, now that its journal entry is durable.
    pub(super) fn on_changed(&mut self, nsid: u32, out: &mut Outbox) {
        let journal = &self.journal;
        let Some((slice, (change, id, _))) = self.slices.get_mut(&nsid).and_then(|slice| {
            // The slice may have been recreated with the same ID, and then its own change may not be durable yet.
            let running = slice
                .changes
                .running
                .take_if(|(.., t)| journal.is_durable(*t));
            running.map(|running| (slice, running))
        }) else {
            return;
        };
        let was_outdated = match &change {
            Change::Offload(offload) => {
                slice.end_session_if_outdated(offload.offloaded.generation, out)
            }
            Change::Begin(_) | Change::Complete(_) | Change::Drop(_) => false,
        };
        slice.changes.seal = None;
        let was_packable = *slice.packable().end();
        slice.generations.apply(&change);
        slice.respond_to_change(&change, id, out);
        self.recount_excluded_extents(nsid);
        self.schedule_packing(nsid, .., was_packable + 1);
        match change {
            Change::Drop(generation) => self.inherit(nsid, generation),
            // Without the mechanism, outdated cells also stay allocated, or they would be gone before the first read.
            Change::Offload(_) if was_outdated && !enabled(Mechanism::OffloadHide) => {}
            Change::Offload(_) => self.schedule_freeing(nsid),
            Change::Begin(_) | Change::Complete(_) => {}
        }
        self.end_unchecked_snapshots(nsid, out);
        self.start_change(Nsid(nsid), out);
        self.on_drained(nsid, out);
    }

    pub(crate) fn generations_of(&self, nsid: Nsid) -> Option<VolumeGenerations> {
        let generations = &self.slices.get(&nsid.0)?.generations;
        let snapshots = generations.snapshots().iter();
        let state = |(generation, pending): (&u32, &bool)| {
            let state = if *pending {
                SnapshotState::Pending
            } else {
                SnapshotState::Complete
            };
            (Generation(*generation), state)
        };
        Some(VolumeGenerations {
            head: Generation(generations.head()),
            snapshots: snapshots.map(state).collect(),
            hold: false,
        })
    }

    /// Responds with the result of [`Self::generations_of`].
    pub(super) fn read_generations(
        &mut self,
        id: CommandId,
        nsid: Nsid,
        out: &mut Outbox,
    ) -> Result<(), StoreFault> {
        let generations = self.generations_of(nsid);
        let generations = generations.ok_or(StoreFault::UnknownSlice { nsid })?;
        out.push(Effect::respond(id, Ok(Response::Generations(generations))));
        Ok(())
    }
}
