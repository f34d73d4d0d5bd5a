//! The operations of which the random histories of a store consist.

use super::crash::{clean, stop_and_start};
use super::device::coin_of;
use super::world::{World, clone_of, create, range, read_of, spec, write_to};
use super::{clones, flatten, instant_restore, metadata_scrub, offload_histories};
use crate::core::checkpoint::Repair;
use crate::core::io::{Command, Event, IoId, IoKind, Local};
use shardmap::units::{Generation, Nsid};

/// The size of each slice: one full leaf and part of a second.
pub(super) const BLOCKS: u64 = 1100;
/// The number of blocks by which a clone is larger than an ordinary slice.
pub(super) const MORE: u64 = 40;
/// The maximum number of slices that exist at a time.
const SLICES_MAX: usize = 7;

/// A field `nsid` or `nth` picks one of the things that exist, so any value is valid. An impossible operation does nothing.
#[derive(Clone, Debug)]
pub(super) enum Op {
    // Requests to the slice with exactly this ID.
    Submit(u32, Command),
    Snapshot(u32),

    Write {
        at: At,
        fua: bool,
        pending: bool,
    },
    Zero {
        at: At,
        fua: bool,
        pending: bool,
    },
    Read {
        at: At,
        nth: usize,
    },
    Flush {
        nsid: u32,
    },
    Clean {
        nsid: u32,
    },
    Begin {
        nsid: u32,
    },
    EndPending {
        nsid: u32,
    },
    Drop {
        nsid: u32,
        nth: usize,
    },
    Create,
    Clone {
        nsid: u32,
        nth: usize,
    },
    Flatten {
        nth: usize,
    },
    GrowSlice {
        nsid: u32,
    },
    Remove {
        nsid: u32,
    },
    Restore {
        from: u64,
    },
    S3 {
        random: u64,
    },

    // Events of the whole store. The timer also starts the packing.
    Timer,
    GrowStore,
    ScrubMetadata,
    EnableJournal,
    DirtyPages {
        mask: u64,
    },
    StartCheckpoint,
    CapturePage {
        nth: usize,
    },
    UseOldCaptureRules,
    Stop,

    // Events of the device.
    Complete {
        nth: usize,
        count: usize,
    },
    Advance {
        stalled: Stalled,
        nth: usize,
        count: usize,
    },
    Tear {
        nth: usize,
        seed: u64,
    },
    EnableCache,
    Crash {
        kill: bool,
        seed: u64,
    },
}

/// The device operations that do not complete.
#[derive(Clone, Copy, Debug)]
pub(super) enum Stalled {
    Nothing,
    Journal,
    Checkpoint,
    Both,
}

impl Stalled {
    const fn includes(self, kind: IoKind) -> bool {
        matches!(
            (self, kind),
            (Self::Journal | Self::Both, IoKind::Journal)
                | (
                    Self::Checkpoint | Self::Both,
                    IoKind::Checkpoint | IoKind::OldVersion(..)
                )
        )
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct At {
    pub(super) nsid: u32,
    pub(super) start: u64,
    pub(super) blocks: u32,
}

/// Chooses the generation for a write: the head, or the oldest pending snapshot if no later generation has written to
/// the range. A client issues the writes that precede a snapshot before those that follow it.
fn tag(world: &World, at: At, pending: bool) -> Generation {
    let range = range(at.start, at.blocks);
    let pending = world.model.pending(at.nsid).filter(|_| pending);
    let pending = pending.filter(|p| !world.model.is_touched_after(at.nsid, *p, range));
    Generation(pending.unwrap_or(0))
}

/// Returns the existing slices, except for S3 slices.
pub(super) fn slices(world: &World) -> Vec<u32> {
    let is_here = |nsid: &u32| world.core.slice(Nsid(*nsid)).is_some_and(|it| !it.spec.s3);
    world.model.slices().into_iter().filter(is_here).collect()
}

/// Picks one of them. The first two are picked more often than clones.
pub(super) fn slice(world: &World, nth: u32) -> u32 {
    pick(slices(world), nth as usize).unwrap()
}

pub(super) fn size(world: &World, nsid: u32) -> u64 {
    world.core.slice(Nsid(nsid)).unwrap().spec.size_blocks
}

/// Adjusts a location so that it lies within an existing slice.
fn within_slice(world: &World, at: At) -> At {
    let nsid = slice(world, at.nsid);
    let start = at.start.min(size(world, nsid) - u64::from(at.blocks));
    At { nsid, start, ..at }
}

fn pick<T>(all: impl IntoIterator<Item = T>, nth: usize) -> Option<T> {
    let mut all = Vec::from_iter(all);
    Some(all.swap_remove(nth.checked_rem(all.len())?))
}

pub(super) fn apply(world: &mut World, op: Op) {
    match op {
        Op::Submit(nsid, command) => world.submit_if_free(nsid, command),
        Op::Snapshot(nsid) => {
            world.settle();
            clones::snapshot(world, nsid);
        }
        Op::Write { at, fua, pending } => submit_at(world, at, |world, at| {
            write_to(tag(world, at, pending).0, at.start, at.blocks, fua)
        }),
        Op::Zero { at, fua, pending } => submit_at(world, at, |world, at| Command::Zero {
            range: range(at.start, at.blocks),
            deallocate: true,
            fua,
            generation: tag(world, at, pending),
        }),
        Op::Read { at, nth } => submit_at(world, at, |world, at| {
            let generation = pick(world.model.generations(at.nsid).into_keys(), nth);
            read_of(generation.unwrap(), at.start, at.blocks)
        }),
        Op::Flush { nsid } => submit_to(world, nsid, |_, _| Some(Command::Flush)),
        Op::Clean { nsid } => clean(world, slice(world, nsid)),
        Op::Begin { nsid } => submit_to(world, nsid, begin_snapshot),
        Op::EndPending { nsid } => submit_to(world, nsid, complete_snapshot),
        Op::Drop { nsid, nth } => submit_to(world, nsid, |world, nsid| {
            let generation = Generation(pick(world.model.snapshots(nsid), nth)?);
            Some(Command::Local(Local::DropGeneration(generation)))
        }),
        Op::Create => create_slice(world),
        Op::Clone { nsid, nth } => create_clone(world, slice(world, nsid), nth),
        Op::Flatten { nth } => continue_flatten(world, nth),
        Op::GrowSlice { nsid } => submit_to(world, nsid, grow_slice),
        Op::Remove { nsid } => submit_to(world, nsid, remove_slice),
        Op::Restore { from } => instant_restore::restore_from(world, from),
        Op::S3 { random } => use_s3_slice(world, random),
        Op::Timer => world.expire_timer(),
        Op::GrowStore => grow_store(world),
        Op::ScrubMetadata => metadata_scrub::step_without_damage(world),
        Op::EnableJournal => world.step(Event::EnableChecksumJournal),
        Op::DirtyPages { mask } => dirty_pages(world, mask),
        Op::StartCheckpoint => {
            world.core.repairs.insert(Repair::Plain);
            world.step(Event::Timer);
        }
        Op::CapturePage { nth } => capture_page(world, nth),
        Op::UseOldCaptureRules => use_old_capture_rules(world),
        Op::Stop => stop_and_start(world),
        Op::Complete { nth, count } => advance(world, Stalled::Nothing, nth, count),
        Op::Advance {
            stalled,
            nth,
            count,
        } => advance(world, stalled, nth, count),
        Op::Tear { nth, seed } => {
            world.tear(nth, coin_of(seed));
        }
        Op::EnableCache => world.enable_cache(),
        Op::Crash { kill, seed } => world.crash(kill, seed),
    }
}

fn submit_at(world: &mut World, at: At, command: impl Fn(&World, At) -> Command) {
    let at = within_slice(world, at);
    world.submit_if_free(at.nsid, command(world, at));
}

fn submit_to(world: &mut World, nth: u32, command: impl Fn(&World, u32) -> Option<Command>) {
    let nsid = slice(world, nth);
    if let Some(command) = command(world, nsid) {
        world.submit(nsid, command);
    }
}

fn begin_snapshot(world: &World, nsid: u32) -> Option<Command> {
    let head = Generation(world.model.head(nsid) + 1);
    (world.model.generations(nsid).len() < 7).then_some(Command::BeginGeneration(head))
}

fn complete_snapshot(world: &World, nsid: u32) -> Option<Command> {
    let pending = Generation(world.model.pending(nsid)?);
    Some(Command::CompleteGeneration(pending))
}

fn grow_slice(world: &World, nsid: u32) -> Option<Command> {
    let mut spec = world.core.slices[&nsid].spec;
    spec.size_blocks += MORE;
    spec.parent.is_none().then(|| create(spec))
}

/// A generation change in flight would be refused, but could still take effect after a power cut.
fn remove_slice(world: &World, nsid: u32) -> Option<Command> {
    (nsid > 2 && !world.is_changing(nsid)).then_some(Command::Local(Local::Remove))
}

/// Creates a slice with open access, which a host can write before the creation is durable.
fn create_slice(world: &mut World) {
    if world.core.slices.len() < SLICES_MAX {
        let mut spec = spec(world.new_nsid(), BLOCKS);
        spec.open_access = true;
        world.submit(spec.nsid.0, create(spec));
        world.model.create(&spec);
    }
}

fn create_clone(world: &mut World, parent: u32, nth: usize) {
    if let Some(generation) = pick(world.model.snapshots(parent), nth)
        && world.core.slices().count() < SLICES_MAX
    {
        let (clone, size) = (world.new_nsid(), BLOCKS + MORE);
        world.submit(clone, create(clone_of(clone, size, (parent, generation))));
    }
}

fn continue_flatten(world: &mut World, nth: usize) {
    let clones = world.core.slices().filter(|it| it.spec.parent.is_some());
    if let Some(clone) = pick(clones, nth) {
        world.submit(clone.spec.nsid.0, flatten::STEP);
    }
}

/// Sends a request to the S3 slice, or opens it again if an offload has ended the session.
fn use_s3_slice(world: &mut World, random: u64) {
    let slice = &world.core.slices[&offload_histories::SLICE];
    if slice.session.is_none() && slice.opening.is_none() {
        let epoch = slice.epoch;
        world.submit(offload_histories::SLICE, Command::OpenSlice { epoch });
    } else {
        offload_histories::act(world, random);
    }
}

fn grow_store(world: &mut World) {
    if !world.is_growing() && world.core.growths() < 2 {
        world.grow(17 << 20);
    }
}

/// Adds pages to the next checkpoint, as if they had been repaired, or used and freed.
fn dirty_pages(world: &mut World, mask: u64) {
    for page in (0..u64::BITS).filter(|page| mask >> page & 1 == 1) {
        world.core.pages.mark_dirty(page);
    }
}

fn use_old_capture_rules(world: &mut World) {
    if let Some(checkpoint) = &mut world.core.checkpoint {
        checkpoint.has_old_rules = true;
    }
}

fn capture_page(world: &mut World, nth: usize) {
    if let Some(page) = pick(world.core.pages.dirty().0, nth) {
        world.core.capture_early(page);
    }
}

/// Completes up to `count` device operations that are not stalled.
fn advance(world: &mut World, stalled: Stalled, nth: usize, count: usize) {
    for step in 0..count {
        let may_end = |at: &usize| !stalled.includes(world.core.ios.kind(IoId(world.order[*at])));
        let ready = (0..world.order.len()).filter(may_end);
        let Some(at) = pick(ready, nth.wrapping_add(step * 7)) else {
            return;
        };
        world.complete(at);
    }
}
