//! Advances the open ID while the store changes, so that an image of the running store lacks the IDs of later writes.
//!
//! An advance rewrites the open history. No command waits for it, and an idle store has none. The store reports the new
//! ID only when all copies are durable, so no crash loses an ID that another component knows.
//!
//! The numbered rules are in `docs/internals/replication-history.md`.

use super::Core;
use super::format::open_history::{OPEN_HISTORY_OFFSETS, OpenHistory};
use super::io::{Effect, IoKind, Outbox, Response};
use super::phase::Phase;
use crate::limits::OPEN_ID_PERIOD_MS;
use ::slice::history::{History, IssuedOpenId};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{Moment, Nsid, OpenId};

#[derive(Debug, Default)]
pub(super) struct OpenIdAdvance {
    is_enabled: bool,
    /// The first ID of this opening.
    pub(super) opened_as: OpenId,
    /// The store has changed since the last advance began.
    has_changes: bool,
    needs_new_run: bool,
    /// The earliest time for the next advance.
    next_at: Moment,
    /// The last durable ID, while the next one is being written.
    pub(super) previous: Option<OpenId>,
}

impl OpenIdAdvance {
    pub(super) fn enable(&mut self) {
        self.is_enabled = enabled(Mechanism::AdvanceOpenId);
        self.on_change();
    }

    pub(super) fn on_opened(&mut self, history: &OpenHistory) {
        self.opened_as = history.last();
        self.is_enabled |= history.advances();
    }

    pub(super) const fn is_active(&self) -> bool {
        self.is_enabled && self.opened_as.0 != 0
    }

    /// Records that a write, a device flush or a journal record has finished (rule Z1).
    pub(super) const fn on_change(&mut self) {
        self.has_changes = self.is_active();
    }

    /// Lets the next advance begin without waiting for its period (rule Z8).
    pub(super) fn hurry(&mut self) {
        if self.has_changes {
            self.next_at = Moment::default();
        }
    }

    /// Makes the next ID begin a new run (rule Z2). A server that resumes from an image of its memory loses its
    /// connections, and must not issue the IDs of the lost history again.
    pub(super) const fn on_association_gone(&mut self) {
        self.needs_new_run = true;
    }

    pub(super) const fn on_session_changed(&mut self) {
        self.needs_new_run = true;
        self.on_change();
    }
}

impl Core {
    /// Returns when the next advance is due. An open that handles a revert writes the history itself.
    pub(super) fn advance_due(&self) -> Option<Moment> {
        let advance = &self.advance;
        (advance.has_changes && advance.previous.is_none() && self.reverted.is_none())
            .then_some(advance.next_at)
    }

    #[inline]
    pub(super) fn advance_open_id_if_due(&mut self, out: &mut Outbox) {
        if self.advance.next_at <= self.now
            && self.advance_due().is_some()
            && matches!(self.phase, Phase::Serving)
        {
            self.advance_open_id(out);
        }
    }

    #[cold]
    fn advance_open_id(&mut self, out: &mut Outbox) {
        let advance = &mut self.advance;
        // An image of the memory contains the state of any generator, so the random bits come from the clock.
        let [.., low, high] = self.now.0.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_le_bytes();
        let random =
            std::mem::take(&mut advance.needs_new_run).then_some(u16::from_le_bytes([low, high]));
        advance.has_changes = false;
        advance.next_at = self.now.plus_ms(OPEN_ID_PERIOD_MS);
        advance.previous = Some(self.open_history.last());
        self.open_history.advance(random);
        let bytes = self.open_history.encode(self.sb.store);
        self.write_advance(0, bytes, out);
    }

    fn write_advance(&mut self, copy: usize, bytes: Vec<u8>, out: &mut Outbox) {
        out.push(Effect::WriteMeta {
            io: self.ios.start(IoKind::OpenIdAdvance(copy)),
            offset_bytes: OPEN_HISTORY_OFFSETS[copy],
            bytes,
            durable: true,
        });
    }

    pub(super) fn on_advance_written(
        &mut self,
        copy: usize,
        result: Result<(), i32>,
        out: &mut Outbox,
    ) {
        if let Err(errno) = result {
            self.poison("open history write", errno, out);
        }
        if matches!(self.phase, Phase::Poisoned(_)) {
            return;
        }
        if copy + 1 < OPEN_HISTORY_OFFSETS.len() {
            let bytes = self.open_history.encode_current(self.sb.store);
            return self.write_advance(copy + 1, bytes, out);
        }
        self.advance.previous = None;
        out.push(Effect::OpenIdAdvanced(self.open_id()));
    }

    /// Returns the number of advances after which the open ID covers all changes so far.
    pub fn pending_advances(&self) -> u32 {
        u32::from(self.advance.previous.is_some()) + u32::from(self.advance.has_changes)
    }

    pub(super) fn read_history(&self, nsid: Nsid, with_lists: bool) -> Response {
        let slice = &self.slices[&nsid.0];
        let mut history = History {
            current: IssuedOpenId {
                store: self.sb.store,
                open_id: self.open_id(),
                proof: 0, // storaged adds it
            },
            advances: self.advance.is_active(),
            pending: self.pending_advances(),
            writes: slice.write_count,
            ..History::default()
        };
        if with_lists {
            history.runs = self.open_history.own_runs();
            history.peers.clone_from(&slice.peer_open_ids);
        }
        Response::History(Box::new(history))
    }
}
