//! Reports to metad that a slice has the stamp for which the deletion of a former replica waits (rule V23).

use control_state::{Command, DesiredSlice, VolumeChange};
use shardmap::units::{MembershipSeq, Nsid};
use std::collections::{BTreeMap, BTreeSet};
use store::SliceState;

#[derive(Debug, Default)]
pub(crate) struct StampReports {
    /// The seq of each slice's durable stamp, by the index of its store.
    durable: BTreeMap<(usize, Nsid), MembershipSeq>,
    /// The reports that are queued, or were answered since the last retry.
    sent: BTreeSet<(Nsid, MembershipSeq)>,
    answered: BTreeSet<(Nsid, MembershipSeq)>,
}

impl StampReports {
    pub(crate) fn on_store_opened(&mut self, store_index: usize, slices: &[SliceState]) {
        self.durable.retain(|(index, _), _| *index != store_index);
        for slice in slices.iter().filter(|slice| !slice.incomplete) {
            self.on_stamped(store_index, slice.spec.nsid, slice.stamp.seq);
        }
    }

    pub(crate) fn on_stamped(&mut self, store_index: usize, nsid: Nsid, seq: MembershipSeq) {
        self.durable.insert((store_index, nsid), seq);
    }

    pub(crate) fn on_removed(&mut self, store_index: usize, nsid: Nsid) {
        self.durable.remove(&(store_index, nsid));
    }

    /// Returns the report for a slice that has the awaited stamp, unless it was just sent.
    pub(crate) fn report(&mut self, store_index: usize, slice: &DesiredSlice) -> Option<Command> {
        let (volume, nsid, seq) = (slice.volume, slice.nsid, slice.awaited_stamp);
        let is_due = seq.0 > 0 && !slice.remove && *self.durable.get(&(store_index, nsid))? >= seq;
        let change = VolumeChange::SliceStamped { nsid, seq };
        (is_due && self.sent.insert((nsid, seq)))
            .then_some(Command::ChangeVolume { volume, change })
    }

    pub(crate) fn on_answer(&mut self, nsid: Nsid, seq: MembershipSeq) {
        self.answered.insert((nsid, seq));
    }

    /// Allows the answered reports again, and returns their slices. metad may have refused a report, or may have dropped
    /// another replica under the same membership.
    pub(crate) fn retry(&mut self) -> Vec<Nsid> {
        let answered = std::mem::take(&mut self.answered);
        self.sent.retain(|report| !answered.contains(report));
        answered.into_iter().map(|(nsid, _)| nsid).collect()
    }
}
