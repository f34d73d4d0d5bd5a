//! Helper functions that build store commands for tests. A command addresses the current contents of a slice (its
//! head), unless the function takes a generation number.

use super::world::{range, spec};
use crate::core::io::{Command, Local};
use crate::core::status::{BackupJob, Offloaded, Parent, SliceSpec};
use shardmap::units::{Generation, Nsid, WriteTick};

/// Returns the description of a clone of a snapshot, with open access.
pub(super) fn clone_of(nsid: u32, size_blocks: u64, (parent, generation): (u32, u32)) -> SliceSpec {
    SliceSpec {
        open_access: true,
        parent: Some(Parent {
            nsid: Nsid(parent),
            generation: Generation(generation),
        }),
        ..spec(nsid, size_blocks)
    }
}

pub(super) fn create(spec: SliceSpec) -> Command {
    Command::Local(Local::Create {
        spec,
        incomplete: false,
    })
}

pub(super) const fn reserve(extents: u64) -> Command {
    Command::Local(Local::Reserve {
        bytes: extents << 16,
        excludes_snapshots: false,
    })
}

pub(super) const fn guarantee(extents: u64) -> Command {
    Command::Local(Local::Reserve {
        bytes: extents << 16,
        excludes_snapshots: true,
    })
}

pub(super) fn write(start: u64, blocks: u32, fua: bool) -> Command {
    write_to(0, start, blocks, fua)
}

pub(super) fn write_to(generation: u32, start: u64, blocks: u32, fua: bool) -> Command {
    Command::Write {
        range: range(start, blocks),
        fua,
        generation: Generation(generation),
        from: (),
    }
}

pub(super) fn zero(start: u64, blocks: u32, fua: bool) -> Command {
    Command::Zero {
        range: range(start, blocks),
        deallocate: true,
        fua,
        generation: Generation(0),
    }
}

pub(super) fn preallocate(start: u64, blocks: u32, fua: bool) -> Command {
    Command::Zero {
        range: range(start, blocks),
        deallocate: false,
        fua,
        generation: Generation(0),
    }
}

pub(super) fn read(start: u64, blocks: u32) -> Command {
    read_of(0, start, blocks)
}

pub(super) fn read_of(generation: u32, start: u64, blocks: u32) -> Command {
    Command::Read {
        range: range(start, blocks),
        generation: Generation(generation),
        into: (),
    }
}

/// Returns a command that clears the write-intent bits of regions idle for `idle_ticks`, and keeps at most `keep_max`.
pub(super) const fn clear_marks(tick: WriteTick, idle_ticks: u32, keep_max: u32) -> Command {
    Command::ClearMarks {
        tick,
        idle_ticks,
        keep_max,
    }
}

/// Returns the description of a slice of an S3 replica.
pub(super) fn s3_spec(nsid: u32, size_blocks: u64) -> SliceSpec {
    SliceSpec {
        s3: true,
        ..spec(nsid, size_blocks)
    }
}

/// Returns a command that offloads these snapshots, up to the last one.
pub(super) fn offload(snapshots: &[u32]) -> Command {
    let number = snapshots[snapshots.len() - 1];
    Command::Local(Local::Offload {
        offloaded: Offloaded {
            generation: Generation(number),
            job: BackupJob { number, random: 7 },
        },
        snapshots: snapshots.iter().copied().map(Generation).collect(),
    })
}
