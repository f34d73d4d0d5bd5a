//! Simulates storage servers whose disk is reverted to an image, which is taken at any moment or at a clean stop. A
//! reverted disk has lost everything written since, so this happens only while the disk could also be lost safely (see
//! [`Sim::may_lose_a_disk`]).

use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::task::Task;
use control_state::Volume;
use reactor::sim::{Image, Prng};
use shardmap::units::{BLOCK_BYTES, MembershipSeq, ReplicaId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use store::Store;
use store::core::format::open_history::{OPEN_HISTORY_OFFSETS, OpenHistory, OpenIdMatch};

const REVERT_SALT: u64 = 0x73_6574_2062_6163;
const SECOND_NS: u64 = 1_000_000_000;

struct SavedImage {
    content: Image,
    history: OpenHistory,
    /// When the image was taken, if the store was open and had been told to advance its open ID.
    live_at_ns: Option<u64>,
}

/// The saved disk images, and the pending revert.
pub(crate) struct Reverts {
    prng: Prng,
    images: BTreeMap<Bay, SavedImage>,
    /// The disk of the last image that was taken at a random moment.
    last_imaged: Option<Bay>,
    /// The disk to revert once its server has stopped, and the membership version when the stop began.
    due: Option<(Bay, MembershipSeq)>,
}

impl Reverts {
    /// Enables reverts in one cluster of four.
    pub(crate) fn draw(seed: u64) -> Option<Self> {
        let mut prng = Prng::new(seed ^ REVERT_SALT);
        prng.chance(1, 4).then(|| Self {
            prng,
            images: BTreeMap::new(),
            last_imaged: None,
            due: None,
        })
    }

    /// Keeps every disk from returning to a state before this moment.
    pub(crate) fn forget_images(&mut self) {
        self.images.clear();
        self.due = None;
    }
}

impl Sim {
    pub(crate) fn schedule_revert(&mut self) {
        if let Some(reverts) = &mut self.reverts {
            let pause = reverts.prng.within(10 * SECOND_NS, 80 * SECOND_NS);
            self.schedule(pause, Task::RevertDisk);
        }
    }

    pub(crate) fn schedule_image(&mut self) {
        if let Some(reverts) = &mut self.reverts {
            let pause = reverts.prng.within(SECOND_NS, 30 * SECOND_NS);
            self.schedule(pause, Task::TakeImage);
        }
    }

    /// Takes an image of a disk, whatever its server is doing. May first roll the previous disk back.
    pub(crate) fn on_image_due(&mut self) {
        let Some(reverts) = self.reverts.as_mut().filter(|_| !self.faults_ended) else {
            return;
        };
        let server = index(&mut reverts.prng, self.servers.len());
        if let Some(previous) = reverts.last_imaged.filter(|_| reverts.prng.chance(1, 2)) {
            self.roll_back_server(previous);
        }
        let bay = self.any_bay_of(server);
        self.reverts.as_mut().expect("checked above").last_imaged = Some(bay);
        self.log(format_args!("server {bay}: an image of its disk is taken"));
        self.save_image(bay);
        self.schedule_image();
    }

    /// Resets a running server, and reverts a disk together with the data directory.
    fn roll_back_server(&mut self, bay: Bay) {
        let server = &self.servers[bay.server];
        if !server.listening || server.stopping || !self.may_lose_a_disk() {
            return;
        }
        let at_rest = |it: &Store| (it.pending_advances() == 0).then(|| it.open_id().number());
        let newest = self
            .disk(bay)
            .store
            .and_then(|id| self.with_store(id, at_rest)?);
        let image = self.reverts.as_ref().and_then(|it| it.images.get(&bay));
        if !image.is_some_and(|image| self.is_metad_a_witness(bay, image, newest)) {
            return;
        }
        let reverts = self.reverts.as_mut().expect("it has an image");
        let image = reverts.images.remove(&bay).expect("just seen");
        reverts.due = None;
        self.log_fault(format_args!("server {bay}: power cut for a rollback"));
        self.cut_server(bay.server);
        self.revert_to_image(bay, &image, true);
        self.restart_server(bay.server, (1_000_000, 8 * SECOND_NS));
    }

    fn save_image(&mut self, bay: Bay) {
        // The simulated servers learn of the levels 14 and 15 together.
        let store = self.disk(bay).store;
        let is_live =
            store.and_then(|id| self.with_store(id, Store::has_checksum_journal)) == Some(true);
        let image = SavedImage {
            content: self.medium(bay).image(),
            history: self.open_history_of(bay),
            live_at_ns: is_live.then(|| self.world.now_ns()),
        };
        let reverts = self.reverts.as_mut().expect("only then are images taken");
        reverts.images.insert(bay, image);
    }

    fn open_history_of(&self, bay: Bay) -> OpenHistory {
        let copies = OPEN_HISTORY_OFFSETS.map(|offset_bytes| {
            let mut bytes = vec![0; BLOCK_BYTES as usize];
            self.medium(bay).peek(offset_bytes, &mut bytes);
            bytes
        });
        OpenHistory::choose(&copies, self.disk(bay).uuid.into_bytes())
    }

    /// Returns whether a server may lose its data directory too, which can leave metad as the only witness.
    /// metad must know an ID that the image lacks, or the `newest` number, which covers all but the last second.
    fn is_metad_a_witness(&self, bay: Bay, image: &SavedImage, newest: Option<u64>) -> bool {
        let Some(record) = self
            .disk(bay)
            .store
            .and_then(|id| self.metad.state.stores.get(&id))
        else {
            return false;
        };
        let is_current = newest == Some(record.open_id.number());
        let is_old = image
            .live_at_ns
            .is_some_and(|at| at + 5 * SECOND_NS < self.world.now_ns());
        is_current && is_old || image.history.match_open_id(record.open_id) == OpenIdMatch::Unknown
    }

    /// Returns whether a store may just have been reverted. It counts as in sync until that is detected.
    pub(crate) fn is_revert_undetected(&self, volume: &Volume, store: ReplicaId) -> bool {
        let disk = self.disk(self.bay_of(store));
        disk.is_reverted || disk.reverted_at_seq == Some(volume.seq)
    }

    /// Returns whether a revert has brought back a slice that had been moved or deleted. The store keeps it, because it
    /// never deletes a slice that metad does not know.
    pub(crate) fn has_slice_left_by_revert(&self, store: StoreId) -> bool {
        let is_unknown = |nsid| !self.metad.state.slices.contains_key(&nsid);
        let has_unknown = |it: &Store| it.slices().any(|slice| is_unknown(slice.spec.nsid));
        let was_reverted = |bay| self.disk(bay).reverted_at_seq.is_some();
        self.find_bay(store).is_some_and(was_reverted)
            && self.with_store(store, has_unknown) == Some(true)
    }

    /// Drops the image of a bay that has received another disk, which may be smaller.
    pub(crate) fn forget_image(&mut self, bay: Bay) {
        self.disk_mut(bay).is_reverted = false;
        if let Some(reverts) = &mut self.reverts {
            reverts.images.remove(&bay);
        }
    }

    /// Stops a server cleanly, to revert one of its disks if there is an image of it.
    pub(crate) fn on_revert_due(&mut self) {
        self.schedule_revert();
        let may = self.may_lose_a_disk();
        let seq = self.main_volume().seq;
        let Some(reverts) = self.reverts.as_mut() else {
            return;
        };
        let server = index(&mut reverts.prng, self.servers.len());
        let bay = self.any_bay_of(server);
        let it = &self.servers[server];
        if self.faults_ended || !it.listening || it.stopping {
            return;
        }
        let reverts = self.reverts.as_mut().expect("checked above");
        let will_revert = may && reverts.images.contains_key(&bay);
        reverts.due = will_revert.then_some((bay, seq));
        self.log_fault(format_args!(
            "server {bay}: clean stop requested, revert its disk {will_revert}"
        ));
        self.stop_server(server);
    }

    /// After a clean stop, reverts a disk if that is due. Otherwise may save an image of it.
    pub(crate) fn save_image_or_revert(&mut self, bay: Bay) {
        let seq = self.main_volume().seq;
        let is_safe = !self.membership_is_changing() && !self.has_last_copy(bay);
        let Some(reverts) = self.reverts.as_mut() else {
            return;
        };
        let due = reverts.due.take_if(|(due, _)| *due == bay);
        let Some((_, of_seq)) = due else {
            if reverts.prng.chance(1, 2) {
                self.save_image(bay);
            }
            return;
        };
        if of_seq != seq || !is_safe {
            return;
        }
        let image = reverts.images.remove(&bay).expect("checked above");
        let with_directory = reverts.prng.chance(1, 2);
        let before_stop = self.open_history_of(bay).last().number().checked_sub(1);
        let with_directory = with_directory && self.is_metad_a_witness(bay, &image, before_stop);
        self.revert_to_image(bay, &image, with_directory);
    }

    /// Returns whether a disk has the only in-sync replica of a shard. Its server's stop can cause that, if a host
    /// removes another disk of the same server.
    fn has_last_copy(&self, bay: Bay) -> bool {
        let store = self.disk(bay).store;
        self.metad.state.volumes.values().any(|volume| {
            volume.map.existing_period().any(|shard| {
                let replicas = volume.map.stores_of(shard);
                let members = replicas.filter(|it| volume.isr.contains(it));
                BTreeSet::from_iter(members.map(|it| Some(it.real_id()))) == [store].into()
            })
        })
    }

    fn revert_to_image(&mut self, bay: Bay, image: &SavedImage, with_directory: bool) {
        if with_directory {
            self.revert_data_directory(bay);
            self.rare
                .add(Rare::RevertedToLiveImage, image.live_at_ns.is_some().into());
        }
        self.log(format_args!(
            "server {bay}: its disk is reverted, with its data directory {with_directory}"
        ));
        self.rare.note(Rare::StoreReverted);
        self.wiped_at_seq = Some(self.main_volume().seq);
        self.revert_disk(bay, &image.content);
    }

    /// Makes a stopped server forget the last open ID of a disk.
    pub(crate) fn revert_data_directory(&mut self, bay: Bay) {
        let uuid = self.disk(bay).uuid;
        self.servers[bay.server].saved_state.open_ids.remove(&uuid);
    }

    /// Reverts a disk of a stopped server.
    pub(crate) fn revert_disk(&mut self, bay: Bay, image: &Image) {
        self.medium_mut(bay).revert_to(image);
        self.disk_mut(bay).ledger.on_reverted();
        self.disk_mut(bay).capacity_bytes = 0;
        self.disk_mut(bay).is_reverted = true;
        self.disk_mut(bay).has_lost_history = true;
        self.disk_mut(bay).history_lost_at_ns = Some(self.world.now_ns());
        self.disk_mut(bay).reverted_at_seq = Some(self.main_volume().seq);
        // To the clients that have written to the store, this is like a crash.
        self.disk_mut(bay).lost_at_ns = Some(self.world.now_ns());
    }
}
