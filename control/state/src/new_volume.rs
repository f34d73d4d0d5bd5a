//! Builds the record of a new volume, so that the initial value of each field is defined once.

use crate::data_path::ReadNumbers;
use crate::durable_checksums::DurableChecksums;
use crate::guesses::Guesses;
use crate::model::{Content, InventoryCheck, Phase, SetId, Volume};
use crate::pool::Pool;
use crate::reservation::Reservation;
use crate::stride::StrideMode;
use shardmap::device::{SectorSize, Via};
use shardmap::generations::FIRST_GENERATION;
use shardmap::map::VolumeMap;
use shardmap::unfinished::Unfinished;
use shardmap::units::{Epoch, MembershipSeq};
use std::collections::{BTreeMap, BTreeSet};

impl Volume {
    /// Returns a volume that is being created, has no slices yet, and has all its stores in sync.
    pub fn new(name: String, map: VolumeMap, set: SetId) -> Self {
        Self {
            name,
            isr: map.slots().map(|(_, store)| store).collect(),
            map,
            set,
            growing_to: None,
            slices: Vec::new(),
            min_in_sync: 1,
            open_access: false,
            phase: Phase::Creating,
            desired: None,
            attachment: None,
            epoch: Epoch(0),
            seq: MembershipSeq(1),
            verified: true,
            offline_resilver: None,
            head: FIRST_GENERATION,
            snapshots: BTreeMap::new(),
            origin: None,
            clone_of: None,
            retained: BTreeMap::new(),
            unfenced: false,
            rollback: None,
            reverted_stores: BTreeSet::new(),
            declared_lost: BTreeSet::new(),
            labels: BTreeMap::new(),
            trash: None,
            trash_countdown: Default::default(),
            retired: false,
            content: Content::Unknown,
            published: None,
            leaving: BTreeSet::new(),
            joining: BTreeSet::new(),
            last_alias: BTreeMap::new(),
            instant_restore: None,
            backups: BTreeMap::new(),
            via: Via::Auto,
            sector_size: SectorSize::Bytes4096,
            runs: BTreeMap::new(),
            reverted: false,
            s3_replica: None,
            flatten: None,
            reads: ReadNumbers::default(),
            keep_slow_replicas: false,
            unfinished: Unfinished::Nothing,
            guesses: Guesses::default(),
            flatten_losses: BTreeMap::new(),
            divergent: BTreeSet::new(),
            reservation: Reservation::None,
            durable_checksums: DurableChecksums::Unset,
            inventory_check: InventoryCheck::NotNeeded,
            pool: Pool::default(),
            changing_pool: false,
            iops_max: 0,
            bytes_per_s_max: 0,
            vm: false,
            assignment: 0,
            released: false,
            force_detached: BTreeSet::new(),
            reverted_since_restore: BTreeSet::new(),
            holds: BTreeMap::new(),
            equal: None,
            pair: None,
            stride_mode: StrideMode::Chosen,
            destinations: Vec::new(),
            renames: 0,
        }
    }
}
