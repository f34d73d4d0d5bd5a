//! Records the advancing open IDs of the stores in the data directory and in metad (rule Z5).
//!
//! Each round reads metad's record, lets the store check it, and only then replaces it. Idle stores are checked too,
//! because a server that resumes from an image of its memory does not register again.

use crate::event::{Effect, RegisteredStore, Request};
use crate::metad_queue::MetadRequest;
use crate::server::Server;
use shardmap::units::{Moment, OpenId, StoreId};
use std::collections::BTreeSet;
use uuid::Uuid;

/// The minimum time between two rounds, each of which costs metad one log entry for each store that has changed.
const RECORD_PERIOD_MS: u64 = 5000;
/// The time between two checks of a store that does not change.
const CHECK_PERIOD_MS: u64 = 30_000;

#[derive(Debug, Default)]
pub(crate) struct OpenIdReports {
    /// The indexes of the stores for the next round.
    wanted: BTreeSet<usize>,
    has_unsaved: bool,
    next_round_at: Moment,
    /// When all stores are checked next. `None` below level 15.
    check_all_at: Option<Moment>,
}

impl OpenIdReports {
    pub(crate) fn schedule_check_of_all(&mut self, now: Moment) {
        self.check_all_at = Some(now.plus_ms(CHECK_PERIOD_MS));
    }

    /// Requests a check, because a host has presented an unknown ID without a proof, as the ID of a grant is.
    pub(crate) fn on_unproved_claim(&mut self, index: usize) {
        self.wanted.extend(self.check_all_at.map(|_| index));
    }

    pub(crate) fn next_due(&self) -> Option<Moment> {
        let round = (!self.wanted.is_empty()).then_some(self.next_round_at);
        round.into_iter().chain(self.check_all_at).min()
    }
}

impl Server {
    fn open_store(&self, index: usize) -> Option<Uuid> {
        Some(Uuid::from_bytes(self.open_status(index)?.store))
    }

    pub(crate) fn on_open_id_advanced(&mut self, index: usize, open_id: OpenId) {
        if let Some(store) = self.open_store(index) {
            self.open_ids.insert(store, open_id);
            self.open_id_reports.wanted.insert(index);
            self.open_id_reports.has_unsaved = true;
        }
    }

    /// Repeats a record in the next round, which first finds the store by its UUID.
    pub(crate) fn on_record_failed(&mut self, store: StoreId) {
        let index = self.disks.iter().position(|disk| disk.id == Some(store));
        self.open_id_reports.wanted.extend(index);
    }

    pub(crate) fn report_open_ids(&mut self, now: Moment, out: &mut Vec<Effect>) {
        let reports = &mut self.open_id_reports;
        let mut due = BTreeSet::new();
        if !reports.wanted.is_empty() && reports.next_round_at <= now {
            reports.next_round_at = now.plus_ms(RECORD_PERIOD_MS);
            due.append(&mut reports.wanted);
            if std::mem::take(&mut reports.has_unsaved) {
                out.push(Effect::SaveOpenIds(self.open_ids.clone()));
            }
        }
        if reports.check_all_at.is_some_and(|at| at <= now) {
            reports.schedule_check_of_all(now);
            due.extend(0..self.disks.len());
        }
        for index in due {
            // The registration of a store ends with the same check.
            if let (Some(store), Some(_)) = (self.open_store(index), self.disks[index].id) {
                self.metad_queue
                    .push_unless_waiting(MetadRequest::RecheckOpenId(index, store));
            }
        }
    }

    /// Lets a store check metad's record, unless that is its current ID. Its confirmation then replaces the record.
    pub(crate) fn on_record_found(
        &mut self,
        index: usize,
        store: Uuid,
        known: RegisteredStore,
        out: &mut Vec<Effect>,
    ) {
        let is_registered = self.open_store(index) == Some(store)
            && self.disks[index].id == Some(known.id)
            && self.id() == Some(known.server);
        if let Some(open_id) = known.open_id
            && is_registered
            && self.open_ids.get(&store) != Some(&open_id)
        {
            self.disks[index].is_rechecked = true;
            out.push(Effect::Request(Request::CheckOpenId {
                store_index: index,
                open_id,
            }));
        }
    }
}
