//! Tests of the open history, which detects that a store was reverted to an older image.

use super::commands::{offload, s3_spec};
use super::world::{Pending, STORE, World, clone_of, create, spec, write};
use crate::core::errors::StoreFault;
use crate::core::format::open_history::{OPEN_HISTORY_OFFSETS, OpenIdMatch};
use crate::core::io::{Command, Event, Local};
use crate::core::revert_detection::RevertCheck;
use shardmap::units::{Generation, Nsid, OpenId};

impl World {
    /// Opens the store and stops it cleanly. Returns the open ID of the stop.
    fn open_and_stop(&mut self, known: &[OpenId]) -> OpenId {
        self.open_store(known);
        self.step(Event::Stop);
        self.settle();
        assert!(self.stopped);
        self.core.open_id()
    }

    fn open_store(&mut self, known: &[OpenId]) {
        self.begin(known, Some(&[1, 2]));
        self.settle();
        assert!(self.opened.is_some(), "{:?}", self.failed);
    }

    fn begin(&mut self, known: &[OpenId], retained: Option<&[u32]>) {
        self.start_with_revert_check(RevertCheck {
            random: [7, 8],
            known: known.iter().map(|open_id| (STORE, *open_id)).collect(),
            retained: retained.map(|retained| retained.iter().copied().map(Nsid).collect()),
            holds: false,
        });
    }

    fn begin_holding(&mut self) {
        self.start_with_revert_check(RevertCheck {
            random: [7, 8],
            known: vec![(STORE, FOREIGN_ID)],
            retained: None,
            holds: true,
        });
    }

    fn held_slices(&self) -> Vec<u32> {
        let slices = self.core.slices().filter(|s| s.held);
        slices.map(|s| s.spec.nsid.0).collect()
    }

    fn incomplete(&self) -> Vec<u32> {
        let slices = self.core.slices().filter(|s| s.incomplete);
        slices.map(|s| s.spec.nsid.0).collect()
    }

    fn is_reverted(&self) -> bool {
        self.opened.as_ref().expect("it is open").reverted
    }
}

/// Returns a cleanly stopped store. Slices 1 and 2 have no other replica, slice 3 belongs to a volume with two
/// replicas, and slice 4 is a clone of slice 3.
fn stopped() -> World {
    let mut world = World::new(64 << 20, 4096);
    let mut shared = spec(3, 4096);
    (shared.shape.stride, shared.shape.replicas) = (2, 2);
    world.ok(3, create(shared));
    world.open_session(3);
    world.ok(3, write(0, 1, false));
    world.ok(3, Command::BeginGeneration(Generation(2)));
    world.ok(3, Command::CompleteGeneration(Generation(1)));
    let mut clone = clone_of(4, 4096, (3, 1));
    clone.shape = shared.shape;
    world.ok(4, create(clone));
    world.step(Event::Stop);
    world.settle();
    world
}

/// An open ID that is not in the store's history.
const FOREIGN_ID: OpenId = OpenId(99 << 32 | 7);

#[test]
fn a_reverted_store_invalidates_the_slices_that_can_be_resilvered() {
    let mut world = stopped();
    let before = world.open_and_stop(&[]);
    let image = world.device.clone();
    let after = world.open_and_stop(&[before]);
    assert!(!world.is_reverted());
    world.device = image.clone();

    world.open_store(&[before, after]);
    assert!(world.is_reverted());
    let status = world.opened.clone().unwrap();
    assert!(status.clean && status.lost_at == status.incarnation);
    let slices = status.slices.iter().map(|s| (s.spec.nsid.0, s.incomplete));
    let slices: Vec<_> = slices.collect();
    assert_eq!(
        slices,
        [(1, false), (2, false), (3, true)],
        "the clone is deleted, to be recreated later"
    );
    assert_eq!(world.core.match_open_id(after), OpenIdMatch::RevertHandled);
    let marks = [1, 2].map(|nsid| world.core.marked_regions(nsid).len());
    assert_eq!(marks, [4, 4], "any region may have been written");
    let first = status.incarnation;

    // The revert is reported only once, and its effects survive a power cut.
    let now = world.core.open_id();
    world.lose_power(|| false);
    world.open_store(&[before, after, now]);
    assert!(!world.is_reverted());
    assert_eq!(world.incomplete(), [3]);

    // After a second revert, the store must not reuse an incarnation that is already known.
    world.device = image;
    world.open_store(&[after, now]);
    assert!(world.is_reverted());
    assert!(world.opened.as_ref().unwrap().incarnation > first);
}

#[test]
fn a_reverted_store_opens_only_once_it_knows_which_slices_to_retain() {
    let mut world = stopped();
    world.begin(&[FOREIGN_ID], None);
    world.settle();
    assert!(world.opened.is_none());
    let refused = world.failed.clone().expect("refused").to_string();
    assert!(refused.contains("reverted to an older image"), "{refused}");
    world.begin(&[FOREIGN_ID], Some(&[1, 2, 3, 4]));
    world.settle();
    assert!(world.is_reverted());
    assert!(world.incomplete().is_empty());
    assert_eq!(world.core.slices().count(), 4);
}

const fn release(keep: bool) -> Command {
    Command::Local(Local::Release { keep })
}

#[test]
fn a_held_slice_is_neither_served_nor_changed_until_it_is_released() {
    let mut world = stopped();
    world.begin_holding();
    world.settle();
    world.step(Event::Stop);
    world.settle();
    world.open_store(&[FOREIGN_ID]);
    assert!(!world.is_reverted() && world.incomplete().is_empty());
    let (nsid, epoch) = (Nsid(3), shardmap::units::Epoch(9));
    for command in [
        Command::OpenSlice { epoch },
        Command::ReadReplica(shardmap::units::Lba(0), Generation(1)),
        Command::Local(Local::DropGeneration(Generation(1))),
    ] {
        assert_eq!(world.run(3, command), Err(StoreFault::Held { nsid }));
    }
    let clone = Nsid(4);
    assert_eq!(
        world.run(3, release(false)),
        Err(StoreFault::HasClones { nsid, clone })
    );
    for (nsid, keep) in [(4, false), (3, false), (1, true)] {
        world.ok(nsid, release(keep));
    }
    world.run(1, release(false)).unwrap_err();
    world.lose_power(|| false);
    world.open_store(&[FOREIGN_ID]);
    assert_eq!(
        (world.held_slices(), world.incomplete()),
        (vec![2], vec![3])
    );
    assert_eq!(world.core.slices().count(), 3, "the clone is deleted");
}

/// The backup that the image refers to may be unpinned, so the slice must not join before its next offload.
#[test]
fn a_discarded_s3_slice_is_deleted() {
    for holds in [true, false] {
        let mut world = World::new(32 << 20, 8192);
        world.ok(9, create(s3_spec(9, 4096)));
        world.ok(9, offload(&[1]));
        world.step(Event::Stop);
        world.settle();
        if holds {
            world.begin_holding();
            world.settle();
            world.ok(9, release(false));
        } else {
            world.open_store(&[FOREIGN_ID]);
        }
        world.lose_power(|| false);
        world.open_store(&[FOREIGN_ID]);
        assert!(world.core.slice(Nsid(9)).is_none(), "holds: {holds}");
    }
}

#[test]
fn a_power_cut_ends_no_hold_without_its_decision() {
    for completions in 0..30 {
        let cut = |world: &mut World| {
            (0..completions).for_each(|_| _ = world.complete(0));
            world.lose_power(|| false);
            world.outstanding.clear();
            world.begin_holding();
            world.settle();
        };
        let mut world = stopped();
        world.begin_holding();
        cut(&mut world);
        assert_eq!(world.held_slices(), [1, 2, 3, 4]);
        world.submit(1, release(true));
        world.submit(2, release(false));
        cut(&mut world);
        let held = world.held_slices();
        assert!(held.contains(&1) || world.core.marked_regions(1).len() == 4);
        assert!(held.contains(&2) || world.incomplete() == [2]);
        assert!(completions < 29 || held == [3, 4]);
    }
}

/// Either the next open detects the revert again, or the affected slices are already incomplete.
#[test]
fn a_power_cut_while_handling_a_revert_does_not_hide_it() {
    for completions in 0..40 {
        let mut world = stopped();
        world.open_and_stop(&[]);
        world.begin(&[FOREIGN_ID], Some(&[1, 2]));
        (0..completions).for_each(|_| _ = world.complete(0));
        world.lose_power(|| false);
        world.open_store(&[FOREIGN_ID]);
        assert_eq!(world.incomplete(), [3], "after {completions} completions");
    }
}

/// A client that stayed connected after the image was taken knows only the open ID that the image has too.
#[test]
fn an_image_of_a_running_store_has_lost_writes_of_its_last_opening() {
    for completions in 0..40 {
        let mut world = stopped();
        world.open_store(&[]);
        let (running, image) = (world.core.open_id(), world.device.clone());
        world.step(Event::Stop);
        world.settle();
        let stop = world.core.open_id();
        world.device = image;

        world.begin(&[stop], Some(&[1, 2]));
        (0..completions).for_each(|_| _ = world.complete(0));
        world.lose_power(|| false);
        world.open_store(&[stop]);
        assert_eq!(world.incomplete(), [3], "after {completions} completions");
        assert_eq!(
            [running, world.core.open_id()].map(|id| world.core.match_open_id(id)),
            [OpenIdMatch::RevertHandled, OpenIdMatch::InHistory],
            "after {completions} completions"
        );
    }
}

#[test]
fn an_opening_stays_in_the_history_after_a_crash_or_a_revert_to_its_clean_stop() {
    let mut world = stopped();
    world.open_store(&[]);
    let crashed = world.core.open_id();
    world.lose_power(|| false);
    let stop = world.open_and_stop(&[crashed]);
    world.open_store(&[FOREIGN_ID]);
    assert!(world.is_reverted());
    for open_id in [crashed, stop] {
        assert_eq!(world.core.match_open_id(open_id), OpenIdMatch::InHistory);
    }
}

/// A new open ID is durable before the store serves, so a client that has received it never sees a false revert.
#[test]
fn a_power_cut_during_an_open_is_not_mistaken_for_a_revert() {
    for completions in 0..24 {
        let mut world = stopped();
        let mut known = world.open_and_stop(&[]);
        world.begin(&[known], None);
        (0..completions).for_each(|_| _ = world.complete(0));
        if world.opened.is_some() {
            known = world.core.open_id();
        }
        world.lose_power(|| false);
        world.open_store(&[known]);
        assert!(!world.is_reverted(), "after {completions} completions");
    }
}

/// A read error may be transient, and must not be mistaken for an older image.
#[test]
fn unreadable_open_ids_are_not_mistaken_for_a_revert() {
    let mut world = stopped();
    let known = world.core.open_id();
    let unread = |world: &mut World, copy: usize| {
        let at = OPEN_HISTORY_OFFSETS[copy] / 4096;
        let is_it = |p: &Pending| matches!(p, Pending::MetaRead { first, .. } if *first == at);
        while !world.fail(is_it) {
            assert!(world.complete(0), "copy {copy} is read");
        }
    };
    for copy in [0, 1] {
        world.begin(&[known], None);
        unread(&mut world, copy);
        world.settle();
        assert!(!world.is_reverted(), "one copy is enough");
        world.step(Event::Stop);
        world.settle();
    }
    world.begin(&[known], None);
    unread(&mut world, 0);
    unread(&mut world, 1);
    unread(&mut world, 2);
    world.settle();
    let failed = format!("{:?}", world.failed);
    assert!(failed.contains("errno: 5"), "{failed}");
}

/// metad no longer knows that the slice has a parent if the image is from before a flatten.
#[test]
fn a_reverted_store_does_not_open_if_it_would_keep_a_clone_without_its_parent() {
    let mut world = stopped();
    world.begin(&[FOREIGN_ID], Some(&[1, 2, 4]));
    world.settle();
    let refused = world.failed.clone().expect("refused").to_string();
    assert!(refused.contains("was flattened"), "{refused}");
    world.open_store(&[FOREIGN_ID]);
    assert_eq!(world.incomplete(), [3]);
}
