//! Tracks the legal contents of one block: the writes that a read may return, and those that may reappear after a
//! crash.
//!
//! Write `e` *precedes* `v` if `v` was issued after `e` had taken effect, or if a read that was issued after `e` had
//! taken effect returned `v`. In that case:
//!
//! * a read issued after `v` took effect cannot return `e`;
//! * `e` cannot reappear after a crash if `v` is durable.

use super::record::{Completion, Handover, Observation, OpId};
use shardmap::units::Generation;

/// Logical time: the number of a step in the history.
pub(super) type Time = u64;
const NOT_YET: Time = Time::MAX;

/// What a write leaves in the block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Value {
    /// The unknown contents from before the history began.
    Initial,
    Zero,
    Stamped(Generation),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Entry {
    /// The write, or `None` for the initial contents.
    pub(super) op: Option<OpId>,
    pub(super) value: Value,
    issued: Time,
    /// The time by which the write has taken effect, if it ever does.
    applied_by: Time,
    /// The time at which the write was acknowledged.
    completed: Time,
    /// No read that is issued after this time may return the write.
    superseded_at: Time,
    /// The write is known to have taken effect. A failed or in-flight write may or may not have.
    applied: bool,
    /// The write is durable regardless of flushes.
    durable: bool,
    /// The write is one of several that may have survived an unclean detach.
    undecided: bool,
    /// The write that a read has shown to come after this one.
    superseded_by: Option<OpId>,
}

impl Entry {
    pub(super) const fn start(value: Value) -> Self {
        Self {
            op: None,
            value,
            issued: 0,
            applied_by: 0,
            completed: 0,
            superseded_at: NOT_YET,
            applied: true,
            durable: true,
            undecided: false,
            superseded_by: None,
        }
    }

    const fn issued(op: OpId, value: Value, now: Time) -> Self {
        Self {
            op: Some(op),
            value,
            issued: now,
            applied_by: NOT_YET,
            completed: NOT_YET,
            superseded_at: NOT_YET,
            applied: false,
            durable: false,
            undecided: false,
            superseded_by: None,
        }
    }

    pub(super) fn matches(&self, observation: Observation) -> bool {
        match (self.value, observation) {
            (Value::Initial, Observation::Initial | Observation::Zero)
            | (Value::Zero, Observation::Zero) => true,
            (Value::Stamped(_), Observation::Written(op)) => self.op == Some(op),
            (Value::Initial, Observation::Written(_))
            | (Value::Zero, Observation::Initial | Observation::Written(_))
            | (Value::Stamped(_), Observation::Initial | Observation::Zero) => false,
        }
    }

    const fn in_flight(&self) -> bool {
        self.applied_by == NOT_YET
    }

    const fn is_durable(&self, durable_before: Time) -> bool {
        self.applied && (self.durable || self.completed < durable_before)
    }
}

/// The classification of a legal read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Hit {
    pub(super) kind: HitKind,
    /// More than one result was possible, so this one constrains later reads.
    pub(super) decides: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HitKind {
    Newest,
    OneOfSeveral,
    OlderAfterCrash,
}

#[derive(Clone, Debug)]
pub(super) struct Block {
    entries: Vec<Entry>,
    /// The newest write that a read has returned since the last unclean detach.
    pub(super) last_seen: Option<OpId>,
}

impl Block {
    pub(super) fn start(value: Value) -> Self {
        Self {
            entries: vec![Entry::start(value)],
            last_seen: None,
        }
    }

    /// Returns the entries that a read issued at `since` may return, oldest first.
    pub(super) fn legal(&self, since: Time) -> impl Iterator<Item = &Entry> {
        self.entries
            .iter()
            .filter(move |e| e.superseded_at >= since)
    }

    pub(super) fn generation_of(&self, op: OpId) -> Option<Generation> {
        let entry = self.entries.iter().find(|e| e.op == Some(op))?;
        match entry.value {
            Value::Stamped(generation) => Some(generation),
            Value::Initial | Value::Zero => None,
        }
    }

    /// Returns true if a read issued now has only one legal result.
    pub(super) fn is_settled(&self) -> bool {
        let mut open = self.entries.iter().filter(|e| e.superseded_at == NOT_YET);
        open.next().is_some_and(|e| !e.in_flight()) && open.next().is_none()
    }

    pub(super) fn on_issued(&mut self, op: OpId, value: Value, now: Time) {
        self.entries.push(Entry::issued(op, value, now));
    }

    pub(super) fn on_ended(&mut self, op: OpId, how: Completion, fua: bool, now: Time) {
        let Some(at) = self.entries.iter().position(|e| e.op == Some(op)) else {
            return; // already pruned: a read showed that it was overwritten
        };
        match how {
            Completion::Ok => {
                self.entries[at].completed = now;
                self.entries[at].durable |= fua;
                self.took_effect(at, now);
            }
            Completion::Failed => {
                let entry = &mut self.entries[at];
                entry.applied_by = entry.applied_by.min(now);
            }
        }
    }

    /// Records that a write has taken effect. It supersedes all writes that had taken effect before it was issued.
    fn took_effect(&mut self, at: usize, now: Time) {
        let entry = &mut self.entries[at];
        entry.applied = true;
        entry.applied_by = entry.applied_by.min(now);
        let (issued, applied_by) = (entry.issued, entry.applied_by);
        for other in &mut self.entries {
            if other.applied_by < issued {
                other.superseded_at = other.superseded_at.min(applied_by);
            }
        }
    }

    /// Records that a read issued at `since` found `observation`. Returns `None` if no legal entry matches.
    pub(super) fn on_read(
        &mut self,
        observation: Observation,
        since: Time,
        now: Time,
    ) -> Option<Hit> {
        let is_hit = |e: &Entry| e.superseded_at >= since && e.matches(observation);
        let hits: Vec<usize> = (0..self.entries.len())
            .filter(|i| is_hit(&self.entries[*i]))
            .collect();
        let newest = *hits.last()?;
        let kind = self.kind_of_hit(newest, since);
        let decides = self.legal(since).count() > 1 || self.entries[newest].in_flight();
        if hits.len() == 1 {
            self.took_effect(newest, now);
            self.last_seen = self.last_seen.max(self.entries[newest].op);
        }
        self.order_after_read(&hits, since, now);
        Some(Hit { kind, decides })
    }

    fn kind_of_hit(&self, at: usize, since: Time) -> HitKind {
        let hit = &self.entries[at];
        let newer = |e: &&Entry| e.op > hit.op;
        if hit.undecided && self.legal(since).filter(newer).any(|e| e.undecided) {
            HitKind::OlderAfterCrash
        } else if self.legal(since).filter(|e| !e.undecided).count() > 1 || hit.in_flight() {
            HitKind::OneOfSeveral
        } else {
            HitKind::Newest
        }
    }

    /// Orders the entries after a read: those that had taken effect before it, and were not returned, precede `hits`.
    fn order_after_read(&mut self, hits: &[usize], since: Time, now: Time) {
        let entries = &self.entries;
        let applied_by = hits.iter().map(|i| entries[*i].applied_by.min(now)).max();
        let decided = hits.iter().all(|i| entries[*i].undecided);
        let (applied_by, single) = match (applied_by, hits) {
            (Some(by), [one]) => (by, entries[*one].op),
            (Some(by), _) => (by, None),
            (None, _) => return,
        };
        let mut index = 0;
        self.entries.retain_mut(|e| {
            let hit = hits.contains(&index);
            index += 1;
            if hit {
                if decided && hits.len() == 1 {
                    (e.undecided, e.durable) = (false, true);
                }
                return true;
            }
            if e.applied_by >= since {
                return true;
            }
            e.superseded_at = e.superseded_at.min(applied_by);
            e.superseded_by = e.superseded_by.or(single);
            let never_happened = !e.applied && e.issued > applied_by;
            !(never_happened || decided && e.undecided)
        });
    }

    /// Returns true if `e` may be the block's contents after a crash.
    fn is_survivable(&self, e: &Entry, durable_before: Time) -> bool {
        let superseded = |v: &Entry| {
            v.is_durable(durable_before)
                && (e.applied_by < v.issued || e.superseded_by.is_some() && e.superseded_by == v.op)
        };
        let orphaned = e
            .superseded_by
            .is_some_and(|op| !self.entries.iter().any(|v| v.op == Some(op)));
        !orphaned && !self.entries.iter().any(superseded)
    }

    /// Removes the entries that no read can return any more, even after a crash.
    pub(super) fn prune(&mut self, oldest_read: Time, durable_before: Time) {
        if self.entries.len() == 1 {
            return;
        }
        let before = self.clone();
        self.entries
            .retain(|e| e.superseded_at >= oldest_read || before.is_survivable(e, durable_before));
    }

    pub(super) fn on_handed_over(&mut self, how: Handover, now: Time, durable_before: Time) {
        match how {
            Handover::Clean | Handover::Continued => {
                for e in &mut self.entries {
                    e.applied_by = e.applied_by.min(now);
                }
            }
            Handover::Unclean => self.on_crash(now, durable_before),
        }
    }

    fn on_crash(&mut self, now: Time, durable_before: Time) {
        let before = self.clone();
        self.entries
            .retain(|e| before.is_survivable(e, durable_before));
        assert!(
            !self.entries.is_empty(),
            "at least one entry survives a crash"
        );
        let undecided = self.entries.len() > 1;
        for e in &mut self.entries {
            *e = Entry {
                op: e.op,
                value: e.value,
                applied_by: now,
                undecided,
                durable: !undecided,
                applied: !undecided,
                ..Entry::start(e.value)
            };
            if undecided {
                e.completed = NOT_YET;
            }
        }
        self.last_seen = None;
    }
}
