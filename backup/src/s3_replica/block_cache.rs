//! The cache of blocks from backups, which all S3 slices of a server share, and the downloads that are filling it.
//!
//! Blocks are evicted in the order of their arrival. A block that read-ahead has fetched therefore outlasts the blocks
//! that its stream has already read.

use super::GatewayCounters;
use super::backups::BackupKey;
use crate::format::{Blocks, StoredBlocks};
use crate::lru::Lru;
use bytes::Bytes;
use shardmap::units::BLOCK_BYTES;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use tokio::sync::Notify;

pub(super) const CACHE_BYTES_MAX: usize = 64 << 20;
/// The memory of a cached block, with its entries in the index.
const ENTRY_BYTES: usize = BLOCK_BYTES as usize + 256;

/// A backup and the address of a block.
type BlockKey = (BackupKey, u64);

pub(super) struct BlockCache<'a> {
    blocks: RefCell<Lru<BlockKey, Bytes>>,
    /// The blocks that are being downloaded, each with the signal for the end of its download.
    in_flight: RefCell<BTreeMap<BlockKey, Rc<Notify>>>,
    counters: &'a GatewayCounters,
}

/// A download in flight. Its blocks count towards the size of the cache. Dropping it wakes the reads that wait for it.
pub(super) struct Download<'a> {
    cache: &'a BlockCache<'a>,
    backup: BackupKey,
    lbas: Vec<u64>,
    ended: Rc<Notify>,
}

impl<'a> BlockCache<'a> {
    pub(super) const fn new(counters: &'a GatewayCounters) -> Self {
        Self {
            blocks: RefCell::new(Lru::new()),
            in_flight: RefCell::new(BTreeMap::new()),
            counters,
        }
    }

    pub(super) fn get(&self, backup: BackupKey, lba: u64) -> Option<Bytes> {
        self.blocks.borrow().peek(&(backup, lba)).cloned()
    }

    /// Returns the signal for the end of the download that has this block, if there is one.
    pub(super) fn download_of(&self, backup: BackupKey, lba: u64) -> Option<Rc<Notify>> {
        self.in_flight.borrow().get(&(backup, lba)).cloned()
    }

    /// Returns whether every block of a frame is cached or being downloaded.
    pub(super) fn covers(&self, backup: BackupKey, frame: &StoredBlocks) -> bool {
        let (blocks, in_flight) = (self.blocks.borrow(), self.in_flight.borrow());
        let mut keys = frame.lbas().map(|lba| (backup, lba));
        keys.all(|key| in_flight.contains_key(&key) || blocks.peek(&key).is_some())
    }

    pub(super) fn begin_download(
        &'a self,
        backup: BackupKey,
        frames: &[StoredBlocks],
    ) -> Download<'a> {
        let ended = Rc::new(Notify::new());
        let mut in_flight = self.in_flight.borrow_mut();
        let lbas = frames.iter().flat_map(StoredBlocks::lbas);
        let lbas: Vec<u64> = lbas
            .filter(|lba| !in_flight.contains_key(&(backup, *lba)))
            .collect();
        in_flight.extend(lbas.iter().map(|lba| ((backup, *lba), Rc::clone(&ended))));
        drop(in_flight);
        self.trim();
        Download {
            cache: self,
            backup,
            lbas,
            ended,
        }
    }

    fn trim(&self) {
        let reserved = self.in_flight.borrow().len() * ENTRY_BYTES;
        let mut blocks = self.blocks.borrow_mut();
        blocks.trim(CACHE_BYTES_MAX.saturating_sub(reserved));
        self.counters.cache_bytes.set(blocks.bytes() as u64);
    }
}

impl Download<'_> {
    /// Adds the downloaded blocks to the cache, and passes each to `receive`.
    pub(super) fn finish(self, extents: Vec<Blocks>, mut receive: impl FnMut(u64, &Bytes)) {
        let (cache, backup) = (self.cache, self.backup);
        drop(self);
        let mut blocks = cache.blocks.borrow_mut();
        for (range, data) in extents.into_iter().flat_map(|extent| extent.runs()) {
            for (lba, block) in (range.start().0..).zip(data.chunks(BLOCK_BYTES as usize)) {
                // A slice would keep the whole response in memory.
                let block = Bytes::copy_from_slice(block);
                receive(lba, &block);
                blocks.insert((backup, lba), block, ENTRY_BYTES);
            }
        }
        drop(blocks);
        cache.trim();
    }
}

impl Drop for Download<'_> {
    fn drop(&mut self) {
        let mut in_flight = self.cache.in_flight.borrow_mut();
        for lba in &self.lbas {
            in_flight.remove(&(self.backup, *lba));
        }
        self.ended.notify_waiters();
    }
}
