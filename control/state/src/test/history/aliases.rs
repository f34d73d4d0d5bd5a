//! Records a history in which a store has two aliases in one shard group, and two refusals apply to their recreation.

use super::Recorder;
use crate::fixtures::s3_replica::change;
use crate::test::{VOL, requests, volume};
use crate::*;
use shardmap::level::Level;
use shardmap::units::{Generation, ReplicaId, VolumeId};

/// With this stride, a shard group has only four replica slots: 0, 16, 32 and 48 for the first.
const STRIDE: u16 = 16;

impl Recorder {
    pub(super) fn history_of_two_aliases() -> Self {
        let mut it = Self::with_cluster(Level::NEWEST, 18, 18);
        it.create_volume_with_view();
        let (first, nsid) = (it.replica_in(0), it.state.volumes[&VOL].slices[0]);
        // Stores 17 and 18 are empty. The replica in slot 0 moves to slot 16, then to 32, and then to 48.
        for (slot, to) in [(0, 17), (16, 18), (32, 17)] {
            let from = it.replica_in(slot);
            it.request_move(from, to);
            it.resilver(true);
            it.request_move(from, to);
            if slot < 32 {
                it.resilver(false);
            }
        }
        // Only the first old slice is deleted, so the next move takes the last free slot.
        for nsid in it.state.volumes[&VOL].slices.clone() {
            let seq = it.state.volumes[&VOL].seq;
            it.run(change(VOL, VolumeChange::SliceStamped { nsid, seq }));
        }
        let store = first.real_id();
        it.run(Command::ConfirmSliceGone { store, nsid });
        // Store 18 still has the leaving replica in slot 32, and gets a second one in slot 0.
        it.request_move(it.replica_in(48), 18);
        let recreate = VolumeChange::RecreateReplica {
            epoch: it.state.volumes[&VOL].epoch,
            store: it.replica_in(0),
            generation: Generation(1),
        };
        it.run(change(VOL, recreate));
        it
    }

    /// Creates an attached volume. The view keeps metad from deleting the snapshot instead of recreating a replica.
    fn create_volume_with_view(&mut self) {
        self.run(Command::CreateVolume(NewVolume {
            shard_bytes: 4 << 20,
            stride: Some(STRIDE),
            ..volume("data")
        }));
        self.follow();
        self.run(requests::request_attach(VOL, 1));
        self.run(requests::attach(VOL, 1));
        self.run(requests::snapshot(&[VOL], "base"));
        self.run(requests::complete(VOL, self.state.volumes[&VOL].epoch, 1));
        let (volume, generation) = (VOL, Generation(1));
        self.run(Command::CreateView {
            id: VolumeId([2; 16]),
            name: "view".into(),
            origin: Origin { volume, generation },
        });
    }

    fn replica_in(&self, slot: usize) -> ReplicaId {
        self.state.volumes[&VOL].map.stores[slot]
    }

    /// The first request adds the new replica. Once that is in sync, a second marks the old one as leaving.
    fn request_move(&mut self, from: ReplicaId, store: u32) {
        let to = ReplicaId(store);
        self.run(change(VOL, VolumeChange::Move { from, to }));
    }

    /// Creates the new slices, and reports all replicas as in sync, with or without those that are leaving.
    fn resilver(&mut self, with_leaving: bool) {
        let volume = self.state.volumes[&VOL].clone();
        for (_, replica, nsid) in volume.slices_by_slot() {
            if !self.state.slices[&nsid].confirmed {
                self.run(Command::ConfirmSlice {
                    store: replica.real_id(),
                    nsid,
                    size_blocks: volume.map.size_blocks,
                });
            }
        }
        let Volume { epoch, seq, .. } = self.state.volumes[&VOL];
        let all = volume.map.slots().map(|(_, replica)| replica);
        let isr = all.filter(|replica| with_leaving || !volume.leaving.contains(replica));
        self.run(requests::set_isr(VOL, epoch, seq.0, isr.collect()));
    }
}
