//! Tells the control thread which slices have guessed blocks, and which are no longer unchecked.

use super::{AppEvent, DISCONNECT_BIT, Slices};
use crate::command_trace::{ExecutedCommand, StoreAction};
use reactor::Driver;
use shardmap::units::Nsid;
use storaged_core::SliceUpdate;
use store::{GuessUpdate, LocalOp};

impl Slices {
    /// Queues an event for each change that the control thread does not know yet. Returns whether any is queued.
    pub(crate) fn report_recovery(&mut self) -> bool {
        if self.trace.is_some() {
            self.trace_block_decisions();
        }
        let known = &mut self.recovery_reports;
        let serving = |index: usize| self.stores[index].as_ref().filter(|s| s.is_serving());
        for store_index in 0..self.stores_end {
            for (nsid, _) in serving(store_index)
                .into_iter()
                .flat_map(|store| store.guesses())
            {
                if known.with_guesses.insert((store_index, nsid)) {
                    tracing::warn!(%nsid, "the slice has guessed blocks, which nothing could verify; see `ubsctl doctor`");
                    let update = SliceUpdate::HasGuesses { store_index };
                    self.app_events.push_back(AppEvent::Slice(nsid, update));
                }
            }
        }
        if std::mem::take(&mut known.may_be_checked) {
            let is_checked = |(index, nsid): &(usize, Nsid)| {
                serving(*index).is_some_and(|store| store.slice(*nsid).is_none_or(|s| !s.unchecked))
            };
            for (store_index, nsid) in known.unchecked.extract_if(.., is_checked) {
                let update = SliceUpdate::Checked { store_index };
                self.app_events.push_back(AppEvent::Slice(nsid, update));
            }
        }
        !self.app_events.is_empty()
    }

    fn trace_block_decisions(&mut self) {
        for store in self.stores.iter_mut().flatten() {
            let store::BlockDecisions {
                accepted,
                guessed,
                moved,
            } = store.take_block_decisions();
            let accepted = accepted
                .into_iter()
                .map(|it| (it.location.nsid, StoreAction::Accepted(it)));
            let guessed = guessed
                .into_iter()
                .map(|it| (it.nsid, StoreAction::Guessed(it)));
            let moved = moved
                .into_iter()
                .map(|it| (it.nsid, StoreAction::MovedBadBlock(it)));
            for (nsid, action) in guessed.chain(accepted).chain(moved) {
                self.app_events
                    .push_back(AppEvent::Executed(ExecutedCommand {
                        nsid,
                        association: 0,
                        action,
                    }));
            }
        }
    }

    pub(crate) fn read_guesses(&mut self, store_index: usize, nsid: Nsid) {
        let store = self.stores[store_index].as_ref().filter(|s| s.is_serving());
        let found = store.and_then(|store| store.guesses().find(|(slice, _)| *slice == nsid));
        let runs = found.map(|(_, runs)| runs.to_vec()).unwrap_or_default();
        let retained = store.and_then(|store| store.retained_guesses(nsid));
        let recorded_index = retained.map(|it| it.recorded_index);
        if runs.is_empty() {
            self.recovery_reports
                .with_guesses
                .remove(&(store_index, nsid));
        }
        let update = SliceUpdate::Guesses {
            store_index,
            runs,
            recorded_index,
        };
        self.app_events.push_back(AppEvent::Slice(nsid, update));
    }

    /// The store's answer is not needed, because the control thread reads the guesses again in any case.
    pub(crate) fn update_guesses(
        &mut self,
        io: &mut dyn Driver,
        store_index: usize,
        nsid: Nsid,
        update: GuessUpdate,
    ) {
        let id = DISCONNECT_BIT | u64::from(nsid.0);
        self.submit_local(io, store_index, id, nsid, LocalOp::UpdateGuesses(update));
    }
}
