//! Simulates storage servers whose disk is reverted to an image from an earlier clean stop. A reverted disk has lost
//! everything written since, so this happens only while the disk could also be lost safely (see
//! [`Sim::may_lose_a_medium`]).

use crate::disks::Bay;
use crate::plan::index;
use crate::rare::Rare;
use crate::sim::{Sim, Task};
use control_state::Volume;
use reactor::sim::{Image, Prng};
use shardmap::units::{MembershipSeq, StoreId};
use std::collections::BTreeMap;

const SEED: u64 = 0x73_6574_2062_6163;
const SECOND_NS: u64 = 1_000_000_000;

/// The saved disk images, and the pending revert.
pub(crate) struct SetBacks {
    prng: Prng,
    images: BTreeMap<Bay, Image>,
    /// The disk to revert once its server has stopped, and the membership version when the stop began.
    due: Option<(Bay, MembershipSeq)>,
}

impl SetBacks {
    /// Enables reverts in one cluster of four.
    pub(crate) fn draw(seed: u64) -> Option<Self> {
        let mut prng = Prng::new(seed ^ SEED);
        prng.chance(1, 4).then(|| Self {
            prng,
            images: BTreeMap::new(),
            due: None,
        })
    }
}

impl Sim {
    pub(crate) fn set_back_later(&mut self) {
        if let Some(set_backs) = &mut self.set_backs {
            let pause = set_backs.prng.within(10 * SECOND_NS, 80 * SECOND_NS);
            self.schedule(pause, Task::SetBack);
        }
    }

    /// Returns whether a store may just have been reverted. It counts as in sync until that is detected.
    pub(crate) fn is_set_back_unnoticed(&self, volume: &Volume, store: StoreId) -> bool {
        let disk = self.disk(self.bay_of(store));
        self.wiped == Some(volume.seq) && disk.lost_at_ns.is_some()
    }

    /// Drops the image of a bay that has received another disk, which may be smaller.
    pub(crate) fn forget_image(&mut self, bay: Bay) {
        if let Some(set_backs) = &mut self.set_backs {
            set_backs.images.remove(&bay);
        }
    }

    /// Stops a server cleanly, to revert one of its disks if there is an image of it.
    pub(crate) fn on_set_back(&mut self) {
        self.set_back_later();
        let may = self.may_lose_a_medium();
        let seq = self.recorded().seq;
        let Some(set_backs) = self.set_backs.as_mut() else {
            return;
        };
        let server = index(&mut set_backs.prng, self.servers.len());
        let bay = self.any_bay_of(server);
        let it = &self.servers[server];
        if self.calm || !it.listening || it.stopping {
            return;
        }
        let set_backs = self.set_backs.as_mut().expect("checked above");
        let set_back = may && set_backs.images.contains_key(&bay);
        set_backs.due = set_back.then_some((bay, seq));
        self.trouble(format_args!(
            "server {bay}: clean stop requested, revert its disk {set_back}"
        ));
        self.stop_server(server);
    }

    /// After a clean stop, reverts a disk if that is due. Otherwise may save an image of it.
    pub(crate) fn keep_or_set_back(&mut self, bay: Bay) {
        let seq = self.recorded().seq;
        let settled = !self.membership_is_asked_for();
        let Some(set_backs) = self.set_backs.as_mut() else {
            return;
        };
        let due = set_backs.due.take_if(|(due, _)| *due == bay);
        let Some((_, of_seq)) = due else {
            if set_backs.prng.chance(1, 2) {
                let image = self.medium(bay).image();
                let set_backs = self.set_backs.as_mut().expect("checked above");
                set_backs.images.insert(bay, image);
            }
            return;
        };
        if of_seq != seq || !settled {
            return;
        }
        let image = set_backs.images.remove(&bay).expect("checked above");
        let with_directory = set_backs.prng.chance(1, 2);
        let with_directory = with_directory && self.forget_life(bay);
        self.unspoil_all();
        self.say(format_args!(
            "server {bay}: its disk is reverted, with its data directory {with_directory}"
        ));
        self.rare.note(Rare::StoreSetBack);
        self.wiped = Some(seq);
        self.medium_mut(bay).set_back(&image);
        self.disk_mut(bay).capacity_bytes = 0;
        // To the clients that have written to the store, this is like a crash.
        self.disk_mut(bay).lost_at_ns = Some(self.world.now_ns());
    }
}
