//! Chooses the number and sizes of the simulated storage servers' disks, and tracks the state of each. A disk sits in a
//! drive slot (*bay*), holds one store and has its own injected faults.

use crate::plan::{DEVICE_BYTES, Plan, SHARED_DISKS, index};
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::corruption::DiskLedger;
use crate::sim::disk_failures::DiskFailure;
use crate::sim::losses::Losses;
use control_state::Domain;
use reactor::FileKind;
use reactor::sim::{Disk as Medium, NodeId, Prng};
use shardmap::units::{MembershipSeq, ReplicaId, ShardIndex, StoreId};
use std::cell::{Ref, RefMut};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use uuid::Uuid;

/// A salt that gives the number of disks a random stream of its own. With this value, the servers of the known seeds
/// (`seeds.txt`, `canaries.txt` and those checked against the models) keep one disk each.
const DISK_SALT: u64 = 0x7261_636b_7653_43fe;
/// One in this many small clusters has servers with several disks. A large cluster would have too many stores.
const SEVERAL_IN: u64 = 4;
const SERVERS_MAX: usize = 5;
/// One in this many of those clusters uses the failure domain `store`.
const BY_STORE_IN: u64 = 5;
/// The maximum number of times that a disk's size is doubled from the smallest.
const DOUBLINGS: u64 = 3;

/// A salt that gives the number of reactors a random stream of its own.
const REACTOR_SALT: u64 = 0x7265_6163_746f_7273;

/// The paths of a server's disks, as in its configuration.
const PATHS: [&str; 6] = [
    "/store", "/store1", "/store2", "/store3", "/store4", "/store5",
];
/// The maximum number of disks of a server in a cluster with one pool.
const DISKS_MAX: u64 = 4;

#[derive(Debug)]
pub(crate) struct DiskLayout {
    /// The sizes of the disks in bytes, by server.
    pub(crate) sizes: Vec<Vec<u64>>,
    /// The failure domain, which no two replicas of a shard may share.
    pub(crate) domain: Domain,
    /// The number of reactors of each server, if it has that many disks.
    pub(crate) reactors: usize,
}

impl DiskLayout {
    /// Chooses the disks of all servers. In most seeds each server has one.
    pub(crate) fn draw(seed: u64, plan: &mut Plan, losses: Option<&mut Losses>) -> Self {
        if let Some(losses) = losses {
            return losses.draw_disks();
        }
        let mut prng = Prng::new(seed ^ DISK_SALT);
        if plan.cost.is_some() || plan.servers > SERVERS_MAX || !prng.chance(1, SEVERAL_IN) {
            let size = |server| match plan.cost {
                Some(scenario) => vec![scenario.draw_disk_bytes(server, &mut prng)],
                None => vec![DEVICE_BYTES],
            };
            return Self {
                sizes: (0..plan.servers).map(size).collect(),
                domain: Domain::Server,
                reactors: 1,
            };
        }
        let by_store = prng.chance(1, BY_STORE_IN);
        if by_store {
            plan.share_servers(&mut prng);
        }
        let fewest = if by_store { SHARED_DISKS } else { 1 };
        let disks = |_| {
            let count = prng.within(fewest, DISKS_MAX);
            let size = |_| DEVICE_BYTES << prng.below(DOUBLINGS + 1);
            (0..count).map(size).collect()
        };
        Self {
            sizes: (0..plan.servers).map(disks).collect(),
            domain: if by_store {
                Domain::Store
            } else {
                Domain::Server
            },
            reactors: if Prng::new(seed ^ REACTOR_SALT).chance(1, 2) {
                2
            } else {
                1
            },
        }
    }

    /// Gives every server two equal sets of disks, so that each pool can hold every volume.
    pub(crate) fn add_second_pool(&mut self) {
        let by_store = matches!(self.domain, Domain::Store);
        let most = if by_store {
            SHARED_DISKS
        } else {
            DISKS_MAX / 2
        };
        for disks in &mut self.sizes {
            disks.truncate(usize::try_from(most).expect("few"));
            disks.extend_from_within(..);
        }
    }

    /// Returns whether any server has more than one disk.
    pub(crate) fn has_several(&self) -> bool {
        self.sizes.iter().any(|disks| disks.len() > 1)
    }
}

/// What the simulator knows about the disk in a bay and about its store.
#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) uuid: Uuid,
    /// The size of a replacement for this disk.
    pub(crate) size_bytes: u64,
    /// The store's ID, once it is registered with metad.
    pub(crate) store: Option<StoreId>,
    /// The capacity that the store last reported on this disk.
    pub(crate) capacity_bytes: u64,
    /// When the store last stopped uncleanly.
    pub(crate) lost_at_ns: Option<u64>,
    /// When the disk was last reverted or replaced.
    pub(crate) history_lost_at_ns: Option<u64>,
    /// When the store failed, if it has not opened since. Its server may be running.
    pub(crate) failed_since_ns: Option<u64>,
    /// The disk was reverted to an older image, and its storaged has not compared it with metad's record yet.
    pub(crate) is_reverted: bool,
    /// The version of the main volume's membership when the disk was last reverted.
    pub(crate) reverted_at_seq: Option<MembershipSeq>,
    /// The disk was reverted, or replaced by a blank one with the same UUID, so its store may report a revert.
    pub(crate) has_lost_history: bool,
    /// The last attempt to open the store was made while its disk might fail.
    pub(crate) may_fail: bool,
    /// Set while every operation on the disk fails.
    pub(crate) failure: Option<DiskFailure>,
    pub(crate) ledger: DiskLedger,
    /// The offset of each page that was corrupted, and when that page had been written.
    pub(crate) corrupted: std::collections::BTreeSet<(u64, u64)>,
}

impl Disk {
    pub(crate) fn new(uuid: Uuid, size_bytes: u64) -> Self {
        Self {
            uuid,
            size_bytes,
            ..Self::default()
        }
    }
}

/// Returns the store paths of a server with this many disks.
pub(crate) fn paths(count: usize) -> Vec<PathBuf> {
    PATHS[..count].iter().map(PathBuf::from).collect()
}

impl Sim {
    /// Returns the bays of a server.
    pub(crate) fn bays_of(&self, server: usize) -> Vec<Bay> {
        let disks = 0..self.servers[server].disks.len();
        disks.map(|disk| Bay { server, disk }).collect()
    }

    /// Returns the bays of all servers.
    pub(crate) fn bays(&self) -> Vec<Bay> {
        let servers = 0..self.servers.len();
        servers.flat_map(|server| self.bays_of(server)).collect()
    }

    /// Picks a random bay of a server, with a preference for those that the main volume uses.
    pub(crate) fn any_bay_of(&mut self, server: usize) -> Bay {
        let mut bays = self.bays_of(server);
        let often = self.bay_prng.chance(1, 2);
        let stores = &self.main_volume().map.stores;
        let is_used = |bay: &Bay| {
            let store = self.disk(*bay).store;
            store.is_some_and(|store| stores.iter().any(|s| s.real_id() == store))
        };
        if often && bays.iter().any(is_used) {
            bays.retain(is_used);
        }
        bays[index(&mut self.bay_prng, bays.len())]
    }

    pub(crate) fn disk(&self, bay: Bay) -> &Disk {
        &self.servers[bay.server].disks[bay.disk]
    }

    pub(crate) fn disk_mut(&mut self, bay: Bay) -> &mut Disk {
        &mut self.servers[bay.server].disks[bay.disk]
    }

    /// Returns the node and path of the disk in the simulated world.
    pub(crate) fn device(&self, bay: Bay) -> (NodeId, &'static Path) {
        let reactor = self.servers[bay.server].reactor_of(bay.disk);
        (reactor.node, Path::new(PATHS[bay.disk]))
    }

    /// Gives direct access to the contents of a disk, bypassing its store.
    pub(crate) fn medium(&self, bay: Bay) -> Ref<'_, Medium> {
        let (node, path) = self.device(bay);
        self.world.disk_ref(node, path)
    }

    /// Gives direct access to a disk, to modify it or to inject faults.
    pub(crate) fn medium_mut(&self, bay: Bay) -> RefMut<'_, Medium> {
        let (node, path) = self.device(bay);
        self.world.disk(node, path)
    }

    /// Swaps two disks. Neither may be in use.
    pub(crate) fn swap_bays(&mut self, one: Bay, other: Bay) {
        let placeholder = Medium::new(FileKind::File, 0, true);
        let medium = std::mem::replace(&mut *self.medium_mut(one), placeholder);
        let medium = std::mem::replace(&mut *self.medium_mut(other), medium);
        *self.medium_mut(one) = medium;
        let placeholder = Disk::new(Uuid::nil(), 0);
        let disk = std::mem::replace(self.disk_mut(one), placeholder);
        let disk = std::mem::replace(self.disk_mut(other), disk);
        *self.disk_mut(one) = disk;
    }

    /// Returns the bay of a store, or `None` if no disk is registered with this ID yet.
    pub(crate) fn find_bay(&self, store: StoreId) -> Option<Bay> {
        self.servers.iter().enumerate().find_map(|(server, it)| {
            let disk = it.disks.iter().position(|disk| disk.store == Some(store))?;
            Some(Bay { server, disk })
        })
    }

    pub(crate) fn bay_of(&self, replica: ReplicaId) -> Bay {
        self.find_bay(replica.real_id())
            .expect("every store is in a bay")
    }

    /// Returns whether any server holds several replicas of a shard.
    pub(crate) fn replicas_share_a_server(&self) -> bool {
        let map = &self.main_volume().map;
        let mut shards = (0..map.shard_count()).map(ShardIndex);
        shards.any(|shard| {
            let mut seen = BTreeSet::new();
            let mut servers = map.stores_of(shard).map(|store| self.bay_of(store).server);
            !servers.all(|server| seen.insert(server))
        })
    }
}
