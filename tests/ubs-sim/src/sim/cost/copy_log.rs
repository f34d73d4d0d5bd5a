//! Observes the copies that a resilver writes to a disk.

use crate::sim::Sim;
use crate::sim::bay::Bay;
use shardmap::units::BLOCK_BYTES;
use std::cell::RefCell;
use std::rc::Rc;
use store::core::format::journal::claimed_bytes;
use store::core::format::superblock::Superblock;
use ubs_verify::Content;

/// The time at which each copied block reached the disk.
#[derive(Clone, Default)]
pub(super) struct CopyLog(Rc<RefCell<Vec<u64>>>);

impl CopyLog {
    pub(super) fn blocks(&self) -> u64 {
        self.0.borrow().len() as u64
    }

    pub(super) fn times_ns(&self) -> Vec<u64> {
        self.0.borrow().clone()
    }
}

impl Sim {
    /// Starts an offline server, and logs the copies to its disk. A block is a copy if its stamp names a write that the
    /// application issued before now.
    pub(super) fn boot_and_log_copies(&mut self, bay: Bay) -> CopyLog {
        let log = CopyLog::default();
        let (times_ns, next_write) = (Rc::clone(&log.0), self.next_op);
        let (uuid, mut is_open) = (self.disk(bay).uuid.into_bytes(), false);
        self.medium_mut(bay).observe_writes(move |now_ns, bytes| {
            // A journal record can hold data too, and an open writes that data again before its superblock.
            is_open = is_open || Superblock::decode(bytes).is_ok();
            if !is_open || claimed_bytes(bytes, uuid).is_some() {
                return;
            }
            for block in bytes.as_chunks::<{ BLOCK_BYTES as usize }>().0 {
                if matches!(Content::of(block), Content::Stamped(stamp) if stamp.seq < next_write) {
                    times_ns.borrow_mut().push(now_ns);
                }
            }
        });
        self.boot_server(bay.server);
        log
    }
}
