//! Remembers when each slice last gave an answer that can explain a failed read. The host sees the error only when the
//! whole read has ended, and by then a heal, a write or a restore may have removed its cause.

use shardmap::units::Nsid;
use std::collections::BTreeMap;

#[derive(Debug, Default)]
pub(crate) struct StoreAnswers {
    bad_block_ns: BTreeMap<(Nsid, u64), u64>,
    not_restored_ns: BTreeMap<Nsid, u64>,
    opened_ns: BTreeMap<Nsid, u64>,
}

impl StoreAnswers {
    pub(super) fn on_bad_block(&mut self, nsid: Nsid, block: u64, now_ns: u64) {
        self.bad_block_ns.insert((nsid, block), now_ns);
    }

    pub(super) fn on_not_restored(&mut self, nsid: Nsid, now_ns: u64) {
        self.not_restored_ns.insert(nsid, now_ns);
    }

    pub(super) fn on_opened(&mut self, nsid: Nsid, now_ns: u64) {
        self.opened_ns.insert(nsid, now_ns);
    }

    pub(super) fn was_bad_since(&self, nsid: Nsid, block: u64, since_ns: u64) -> bool {
        self.bad_block_ns.get(&(nsid, block)) >= Some(&since_ns)
    }

    pub(crate) fn was_restoring_since(&self, nsid: Nsid, since_ns: u64) -> bool {
        self.not_restored_ns.get(&nsid) >= Some(&since_ns)
    }

    pub(crate) fn was_opened_since(&self, nsid: Nsid, since_ns: u64) -> bool {
        self.opened_ns.get(&nsid) >= Some(&since_ns)
    }
}
