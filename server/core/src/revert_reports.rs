//! Reports to metad the slices whose holders claim a revert without a proof, until metad has decided (rule B8).

use crate::event::{Answer, Request};
use control_state::{Command, Reply, VolumeChange};
use shardmap::units::{Nsid, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
pub(crate) struct RevertReports {
    /// The store index and the volume of each slice, until metad keeps it or the store removes it.
    claims: BTreeMap<Nsid, (usize, VolumeId)>,
    /// The reports to send at the next retry.
    due: BTreeSet<Nsid>,
}

impl RevertReports {
    /// Returns the report for a slice that the reactor has stopped serving.
    pub(crate) fn on_claim(&mut self, store_index: usize, nsid: Nsid, volume: VolumeId) -> Command {
        self.claims.insert(nsid, (store_index, volume));
        report(volume, nsid)
    }

    /// Returns the request that applies metad's answer.
    pub(crate) fn on_answer(&mut self, nsid: Nsid, answer: &Answer) -> Option<Request> {
        let (store_index, _) = *self.claims.get(&nsid)?;
        let serves = if let Answer::Reply(Reply::Kept(kept)) = answer {
            if kept.contains(&nsid) {
                self.claims.remove(&nsid);
            }
            kept.contains(&nsid)
        } else {
            self.due.insert(nsid);
            // A restored metad can decide only after a verification, which needs the slice's stamp.
            *answer == Answer::Reply(Reply::Done)
        };
        Some(Request::ServeReverted {
            store_index,
            nsid,
            serves,
        })
    }

    pub(crate) fn on_removed(&mut self, nsid: Nsid) {
        self.claims.remove(&nsid);
    }

    /// Returns the reports that metad has not decided.
    pub(crate) fn retry(&mut self) -> Vec<Command> {
        let due = std::mem::take(&mut self.due).into_iter();
        due.filter_map(|nsid| Some(report(self.claims.get(&nsid)?.1, nsid)))
            .collect()
    }

    /// Returns all reports, for a restored metad that may have forgotten its decisions.
    pub(crate) fn repeat_all(&mut self) -> Vec<Command> {
        self.due.extend(self.claims.keys());
        self.retry()
    }
}

const fn report(volume: VolumeId, nsid: Nsid) -> Command {
    Command::ChangeVolume {
        volume,
        change: VolumeChange::SliceReverted(nsid),
    }
}
