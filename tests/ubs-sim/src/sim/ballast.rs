//! Fills a store at random times, while volumes move and faults continue. The operator creates a *ballast*, a small
//! volume that reserves nearly all free space of one store and cannot move, and deletes it later.

use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use control_state::{Command, NewVolume, Reply, Reservation};
use reactor::sim::Prng;
use shardmap::store_reserve::headroom_bytes;
use shardmap::units::{REGION_BYTES, StoreId, VolumeId};

const SALT: u64 = 0x6261_6c6c_6173_7400;
/// One in this many of the seeds with moves has ballast.
const ONE_IN: u64 = 2;

pub(crate) struct Ballast {
    prng: Prng,
    created: u8,
    current: Option<VolumeId>,
}

impl Ballast {
    pub(crate) fn draw(seed: u64) -> Option<Self> {
        let mut prng = Prng::new(seed ^ SALT);
        prng.chance(1, ONE_IN).then_some(Self {
            prng,
            created: 0,
            current: None,
        })
    }
}

impl Sim {
    /// Sometimes fills a store, or frees the one that is full.
    pub(super) fn change_ballast(&mut self) {
        // These scenarios account for every volume.
        let is_excluded = self.backups.is_some() || self.reverts.is_some() || self.s3.is_some();
        let stores: Vec<StoreId> = self.metad.state.stores.keys().copied().collect();
        let Some(ballast) = self
            .ballast
            .as_mut()
            .filter(|_| !is_excluded && self.metad.up)
        else {
            return;
        };
        if ballast.prng.chance(1, 2) {
            return;
        }
        if ballast.current.is_some() {
            return self.delete_ballast();
        }
        let store = stores[index(&mut ballast.prng, stores.len())];
        let left_bytes = ballast.prng.below(3) * (1 << 20);
        ballast.created += 1;
        let mut id = VolumeId([0xba; 16]);
        id.0[0] = ballast.created;
        let Some(usage) = self.with_store(store, store::Store::usage) else {
            return;
        };
        let free_bytes = usage
            .free_bytes
            .saturating_sub(headroom_bytes(usage.capacity_bytes) + left_bytes);
        let new = NewVolume {
            replicas: 1,
            stride: Some(1),
            open_access: true,
            reservation: Reservation::Bytes(free_bytes),
            avoid: stores.into_iter().filter(|other| *other != store).collect(),
            pool: self.metad.state.stores[&store].pool.clone(),
            ..NewVolume::new(id, format!("ballast-{}", id.0[0]), REGION_BYTES)
        };
        // The leader would choose another store.
        if self.commit(Command::CreateVolume(new)) == Reply::Volume(id) {
            self.log_fault(format_args!(
                "the operator reserves {free_bytes} bytes of {store}"
            ));
            self.ballast.as_mut().expect("just seen").current = Some(id);
            self.rare.note(Rare::StoreFilled);
        }
    }

    pub(super) fn delete_ballast(&mut self) {
        if let Some(volume) = self.ballast.as_mut().and_then(|it| it.current.take()) {
            self.log_fault(format_args!("the operator deletes the ballast"));
            self.execute_or_fail(Command::DeleteVolume {
                volume,
                with_snapshots: true,
            });
        }
    }
}
