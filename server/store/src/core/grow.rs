//! Online growth of a store into the added space of an enlarged device (ADR 0014).
//!
//! The new space becomes another segment after the last one, so no data moves. The store writes the segment table and
//! the new directory pages to unused locations, flushes the device, and commits with one superblock update.
//!
//! ```text
//! Waiting ──no checkpoint──► Writing ──written──► Flushing ──► Ready ──► Superblock ──► response
//!                               └──a write failed──► error response; the store is unchanged
//! ```
//! Checkpoints also write the superblock, so none starts during a growth. The failed-block list writes it too, so that
//! update and the growth's commit wait for each other.

use super::Core;
use super::checkpoint::Operation;
use super::errors::StoreFault;
use super::format::geometry::{Geometry, LayoutError};
use super::format::segments::{self, GROWTHS_MAX};
use super::format::{directory, mirror};
use super::io::{CommandId, Effect, IoKind, LocalResponse, Outbox, Response};
use super::status::{Growth, GrowthFault};
use super::verify_checksums::checksums_limit;
use crate::limits::CHECKPOINT_WRITES_MAX;
use shardmap::canary::{Mechanism, enabled};
use std::collections::VecDeque;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Waiting,
    Writing,
    Flushing,
    Ready,
    Superblock,
}

#[derive(Debug)]
pub(super) struct Growing {
    command: CommandId,
    stage: Stage,
    geometry: Geometry,
    sizes: Growth,
    /// The remaining writes, as byte offset and content.
    writes: VecDeque<(u64, Vec<u8>)>,
    in_flight: usize,
    /// The errno of the first write that failed.
    failed: Option<i32>,
}

impl Core {
    /// Starts a growth. `device_bytes` is the current size of the device, or the errno if it could not be determined.
    pub(super) fn grow(
        &mut self,
        id: CommandId,
        device_bytes: Result<u64, i32>,
    ) -> Result<(), StoreFault> {
        let device_bytes = device_bytes.map_err(|errno| GrowthFault::Device { errno })?;
        let now = &self.sb.geometry;
        let used_bytes = now.device_bytes;
        if self.growing.is_some() {
            return Err(GrowthFault::Running.into());
        }
        if device_bytes < used_bytes {
            return Err(GrowthFault::Shrank {
                device_bytes,
                used_bytes,
            }
            .into());
        }
        let geometry = now.grown(device_bytes).map_err(|error| match error {
            LayoutError::TooSmall => GrowthFault::TooLittle {
                device_bytes,
                used_bytes,
            },
            LayoutError::TooLarge | LayoutError::Journal => GrowthFault::TooLarge { device_bytes },
        })?;
        if self.sb.growths >= GROWTHS_MAX {
            return Err(GrowthFault::TooManyGrowths.into());
        }
        let sizes = Growth {
            device_bytes_before: used_bytes,
            device_bytes,
            capacity_bytes_before: now.capacity_bytes(),
            capacity_bytes: geometry.capacity_bytes(),
        };
        self.growing = Some(Growing {
            command: id,
            stage: Stage::Waiting,
            writes: VecDeque::new(),
            geometry,
            sizes,
            in_flight: 0,
            failed: None,
        });
        Ok(())
    }

    /// Returns the writes of a growth: the non-current copy of the segment table, and new directory pages in which all
    /// pages are free, with their mirrors.
    fn writes_of_growth(&self, grown: &Geometry) -> VecDeque<(u64, Vec<u8>)> {
        let store = self.sb.store;
        let table = (
            [segments::table_offset, segments::mirror_offset].map(|of| of(self.sb.growths + 1)),
            segments::encode(store, grown.growths()),
        );
        let indexes = self.sb.geometry.directory_pages()..grown.directory_pages();
        let pages = indexes.map(|index| {
            let bytes = directory::empty(store, index);
            let copy = self.sb.directory_copy(index);
            (
                [copy, 1 - copy].map(|copy| grown.directory_page_offset(index, copy)),
                bytes,
            )
        });
        let mut writes = VecDeque::new();
        for ([primary_offset, mirror_offset], bytes) in std::iter::once(table).chain(pages) {
            if self.sb.checksum_journal {
                writes.push_back((mirror_offset, mirror::convert(&bytes)));
            }
            writes.push_back((primary_offset, bytes));
        }
        writes
    }

    pub(super) fn continue_growth(&mut self, out: &mut Outbox) {
        let Some(growing) = &self.growing else {
            return;
        };
        let starts = growing.stage == Stage::Waiting
            && !self.checkpoint_excludes(Operation::GrowStore)
            && !self.mirrors.is_busy();
        let writes = starts.then(|| self.writes_of_growth(&growing.geometry));
        let growing = self.growing.as_mut().expect("just seen");
        if let Some(writes) = writes {
            (growing.stage, growing.writes) = (Stage::Writing, writes);
        }
        if growing.stage == Stage::Ready && !self.failed.is_writing() {
            growing.stage = Stage::Superblock;
            self.sb.geometry = growing.geometry.clone();
            self.sb.growths += 1;
            return self.write_superblock(out);
        }
        if growing.stage != Stage::Writing {
            return;
        }
        while growing.in_flight < CHECKPOINT_WRITES_MAX
            && growing.failed.is_none()
            && let Some((offset_bytes, bytes)) = growing.writes.pop_front()
        {
            growing.in_flight += 1;
            let io = self.ios.start(IoKind::Growth);
            let durable = false;
            out.push(Effect::WriteMeta {
                io,
                offset_bytes,
                bytes,
                durable,
            });
        }
        if growing.in_flight > 0 {
            return;
        }
        match growing.failed {
            Some(errno) => self.end_growth(Err(GrowthFault::Device { errno }.into()), out),
            None if !enabled(Mechanism::GrowthFlush) => {
                growing.stage = Stage::Ready;
                self.continue_growth(out);
            }
            None => {
                growing.stage = Stage::Flushing;
                // Flush even without a volatile cache, because the size of a backing file must be durable too.
                let io = self.ios.start(IoKind::GrowthFlush);
                out.push(Effect::Flush { io });
            }
        }
    }

    /// Records a finished write of the growth. A failure is harmless, because nothing is committed yet.
    pub(super) fn on_growth_io(&mut self, result: Result<(), i32>) {
        if let Some(growing) = &mut self.growing {
            growing.in_flight -= 1;
            growing.failed = growing.failed.or(result.err());
        }
    }

    /// Records that the growth's writes are durable, so that the superblock can commit them.
    pub(super) const fn on_growth_flushed(&mut self) {
        // `None` means that the store was poisoned in the meantime.
        if let Some(growing) = &mut self.growing {
            growing.stage = Stage::Ready;
        }
    }

    /// Returns whether the superblock write in flight commits a growth.
    pub(super) fn is_committing_growth(&self) -> bool {
        let growing = self.growing.as_ref();
        growing.is_some_and(|g| g.stage == Stage::Superblock)
    }

    /// Makes the new space available, now that the superblock is durable.
    pub(super) fn finish_growth(&mut self, out: &mut Outbox) {
        let geometry = &self.sb.geometry;
        self.space.grow(geometry.extents());
        self.pages.grow(geometry.pages());
        if let Some(checksums) = &mut self.checksums {
            checksums.set_limit(checksums_limit(geometry, self.config.checksum_cache_bytes));
            self.checksum_log.cache_blocks = checksums.blocks_and_limit().1;
        }
        let sizes = self
            .growing
            .as_ref()
            .expect("its superblock write was in flight")
            .sizes;
        self.end_growth(Ok(Response::Local(LocalResponse::Grown(sizes))), out);
        self.retry_parked(out);
    }

    pub(super) fn end_growth(&mut self, result: Result<Response, StoreFault>, out: &mut Outbox) {
        if let Some(Growing { command, .. }) = self.growing.take() {
            out.push(Effect::Respond { command, result });
        }
    }
}
