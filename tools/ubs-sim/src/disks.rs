//! The disks of storage servers: each holds a store, and has troubles of its own.

use crate::deaths::Death;
use crate::losses::Losses;
use crate::plan::{DEVICE_BYTES, Plan, index};
use crate::sim::Sim;
use control_state::Domain;
use reactor::FileKind;
use reactor::sim::{Disk as Medium, NodeId, Prng};
use shardmap::units::{ShardIndex, StoreId};
use std::cell::{Ref, RefMut};
use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use uuid::Uuid;

/// Makes the chance of how many disks servers have another one than the world's. With this one, the seeds that are known
/// for something (`seeds.txt`, `canaries.txt`, those that are followed in the models) keep one disk each.
const RACK_SEED: u64 = 0x7261_636b_7653_43fe;
/// One small cluster in so many has servers with several disks; a large one would have too many stores.
const SEVERAL_IN: u64 = 4;
const SERVERS_MAX: usize = 5;
/// One in so many of these keeps replicas apart by disk only.
const BY_STORE_IN: u64 = 5;
/// Disks of a server then, at least.
pub(crate) const SHARED_DISKS: u64 = 3;
/// The largest disk is twice as large as the smallest, so many times.
const DOUBLINGS: u64 = 3;

/// Makes the chance of several reactors another one than that of the disks.
const REACTOR_SEED: u64 = 0x7265_6163_746f_7273;

/// Where a server has its disks, as in its configuration.
const PATHS: [&str; 4] = ["/store", "/store1", "/store2", "/store3"];

#[derive(Debug)]
pub(crate) struct Racks {
    /// Their sizes in bytes, by server.
    pub(crate) sizes: Vec<Vec<u64>>,
    /// What no two replicas of a shard share.
    pub(crate) domain: Domain,
    /// How many reactors the disks of a server are dealt over, if it has as many.
    pub(crate) reactors: usize,
}

impl Racks {
    /// Most servers have one disk each.
    pub(crate) fn draw(seed: u64, plan: &mut Plan, losses: Option<&mut Losses>) -> Self {
        if let Some(losses) = losses {
            return losses.draw_disks();
        }
        let mut prng = Prng::new(seed ^ RACK_SEED);
        if plan.servers > SERVERS_MAX || !prng.chance(1, SEVERAL_IN) {
            return Self {
                sizes: vec![vec![DEVICE_BYTES]; plan.servers],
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
            let count = prng.within(fewest, PATHS.len() as u64);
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
            reactors: if Prng::new(seed ^ REACTOR_SEED).chance(1, 2) {
                2
            } else {
                1
            },
        }
    }

    /// Whether a server has more than one.
    pub(crate) fn has_several(&self) -> bool {
        self.sizes.iter().any(|disks| disks.len() > 1)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Bay {
    pub(crate) server: usize,
    /// The so many-th of that.
    pub(crate) disk: usize,
}

/// The first one of a server is called like the server.
impl fmt::Display for Bay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.disk {
            0 => write!(f, "{}", self.server),
            disk => write!(f, "{}.{disk}", self.server),
        }
    }
}

impl fmt::Debug for Bay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// What is known of the disk in a bay, and of its store.
#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) uuid: Uuid,
    /// What one that takes its place has.
    pub(crate) size_bytes: u64,
    /// How metad calls that, once it does.
    pub(crate) store: Option<StoreId>,
    /// What the store has said that it holds, since its disk is what it is.
    pub(crate) capacity_bytes: u64,
    /// When it last ended otherwise than in order.
    pub(crate) lost_at_ns: Option<u64>,
    /// It was tried last while its disk might fail.
    pub(crate) in_trouble: bool,
    /// If all that is asked of the disk fails.
    pub(crate) death: Option<Death>,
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

/// Where a server with so many disks has its stores.
pub(crate) fn paths(count: usize) -> Vec<PathBuf> {
    PATHS[..count].iter().map(PathBuf::from).collect()
}

impl Sim {
    /// The places of a server.
    pub(crate) fn bays_of(&self, server: usize) -> Vec<Bay> {
        let disks = 0..self.servers[server].disks.len();
        disks.map(|disk| Bay { server, disk }).collect()
    }

    /// Those of all servers.
    pub(crate) fn bays(&self) -> Vec<Bay> {
        let servers = 0..self.servers.len();
        servers.flat_map(|server| self.bays_of(server)).collect()
    }

    /// Any one of a server; often one that the volume uses.
    pub(crate) fn any_bay_of(&mut self, server: usize) -> Bay {
        let mut bays = self.bays_of(server);
        let often = self.bay_chance.chance(1, 2);
        let stores = &self.recorded().map.stores;
        let is_used = |bay: &Bay| {
            let store = self.disk(*bay).store;
            store.is_some_and(|store| stores.iter().any(|s| s.disk() == store))
        };
        if often && bays.iter().any(is_used) {
            bays.retain(is_used);
        }
        bays[index(&mut self.bay_chance, bays.len())]
    }

    pub(crate) fn disk(&self, bay: Bay) -> &Disk {
        &self.servers[bay.server].disks[bay.disk]
    }

    pub(crate) fn disk_mut(&mut self, bay: Bay) -> &mut Disk {
        &mut self.servers[bay.server].disks[bay.disk]
    }

    /// Where the world has the disk.
    pub(crate) fn device(&self, bay: Bay) -> (NodeId, &'static Path) {
        let reactor = self.servers[bay.server].reactor_of(bay.disk);
        (reactor.node, Path::new(PATHS[bay.disk]))
    }

    /// What is on it, behind its store's back.
    pub(crate) fn medium(&self, bay: Bay) -> Ref<'_, Medium> {
        let (node, path) = self.device(bay);
        self.world.disk_ref(node, path)
    }

    /// The same, to change it or to make it fail.
    pub(crate) fn medium_mut(&self, bay: Bay) -> RefMut<'_, Medium> {
        let (node, path) = self.device(bay);
        self.world.disk(node, path)
    }

    /// Two disks change places, neither of which is in use.
    pub(crate) fn exchange(&mut self, one: Bay, other: Bay) {
        let nothing = Medium::new(FileKind::File, 0, true);
        let medium = std::mem::replace(&mut *self.medium_mut(one), nothing);
        let medium = std::mem::replace(&mut *self.medium_mut(other), medium);
        *self.medium_mut(one) = medium;
        let nothing = Disk::new(Uuid::nil(), 0);
        let disk = std::mem::replace(self.disk_mut(one), nothing);
        let disk = std::mem::replace(self.disk_mut(other), disk);
        *self.disk_mut(one) = disk;
    }

    /// Where a store is; `None`: metad has none of this name yet.
    pub(crate) fn find_bay(&self, store: StoreId) -> Option<Bay> {
        self.servers.iter().enumerate().find_map(|(server, it)| {
            let disk = it
                .disks
                .iter()
                .position(|disk| disk.store == Some(store.disk()))?;
            Some(Bay { server, disk })
        })
    }

    pub(crate) fn bay_of(&self, store: StoreId) -> Bay {
        self.find_bay(store).expect("stores have servers")
    }

    /// Whether one server has several replicas of a shard.
    pub(crate) fn replicas_share_a_server(&self) -> bool {
        let map = &self.recorded().map;
        let mut shards = (0..map.shard_count()).map(ShardIndex);
        shards.any(|shard| {
            let mut seen = BTreeSet::new();
            let mut servers = map.stores_of(shard).map(|store| self.bay_of(store).server);
            !servers.all(|server| seen.insert(server))
        })
    }
}
