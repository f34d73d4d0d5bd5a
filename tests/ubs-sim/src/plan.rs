//! Derives the configuration of a simulation run (`Plan`) from its random seed: the cluster's size, the volume's
//! options and the workload. All of it is chosen before the first event.

use crate::cost_plan::Scenario;
use reactor::ArenaConfig;
use reactor::sim::Prng;
use shardmap::map::Layout;
use shardmap::units::{EXTENT_BLOCKS, REGION_BLOCKS, REGION_BYTES};
use uuid::Uuid;
use volume::VolumeOptions;
use volume::limits::RESEND_BYTES_DEFAULT;

pub(crate) const CLUSTER: Uuid = Uuid::from_u128(0xc1);
/// The minimum number of disks per server in a cluster that uses the failure domain `store`.
pub(crate) const SHARED_DISKS: u64 = 3;
/// Salts that give later additions random streams of their own, so that seeds without them stay unchanged.
const DETACHED_SALT: u64 = 0x61_6c6f_6e65_0000;
const SIZE_SALT: u64 = 0x7369_7a65_0000_0000;
const DEPTH_SALT: u64 = 0x6465_6570_0000_0000;
const QUEUE_SALT: u64 = 0x7175_6575_6500_0000;
const CACHE_SALT: u64 = 0x6361_6368_6500_0000;
const MARKS_SALT: u64 = 0x6d61_726b_7300_0000;
const LATE_SALT: u64 = 0x6c61_7465_0000_0000;
const DAMAGE_SALT: u64 = 0x6461_6d61_6765_0000;
const SPACE_SALT: u64 = 0x7370_6163_6500_0000;
const RESEND_SALT: u64 = 0x7265_7365_6e64_0000;
/// The limits of retained writes. With the small one, writes often wait for a flush.
const RESEND_BYTES: [u64; 4] = [0, 256 << 10, RESEND_BYTES_DEFAULT, RESEND_BYTES_DEFAULT];
const POWER_SALT: u64 = 0x726f_6f6d_0000_0000;

/// The size of a store's device in bytes, or the smallest size if they differ.
pub(crate) const DEVICE_BYTES: u64 = 64 << 20;
/// The size of a store's journal in bytes. It is the minimum, so that checkpoints occur.
pub(crate) const JOURNAL_BYTES: u64 = 1 << 20;

/// The limit on commands in flight to a server: clientd's default. `SHORT_QUEUES` are small enough to be reached.
const DEFAULT_QUEUE: u16 = 128;
const SHORT_QUEUES: [u16; 3] = [2, 8, 24];

/// Buffer counts that leave fewer buffers than a deep queue has requests, after a few servers and volumes take theirs.
const FEW_BUFFERS: [u32; 3] = [64, 32, 24];
const FEW_SERVERS: usize = 6;

/// With the failure domain `store`: the range for the number of servers, and the maximum stride.
const SHARED: (u64, u64) = (1, 2);
const SHARED_STRIDE_MAX: u64 = 5;

const LARGE: (u64, u64) = (6, 24);

/// The pauses of the workload: within a burst, between bursts, and for a steady load.
const THINK_NS: (u64, u64) = (50_000, 12_000_000);
const PAUSE_NS: (u64, u64) = (100_000_000, 9_000_000_000);
const STEADY_NS: (u64, u64) = (5_000_000, 200_000_000);

/// The seeds from this one to `FIRST_PAIR_SEED` have pools and rate limits. It is twice the first seed with security, so adding it to a
/// seed keeps security, S3 replicas and the scenarios that depend on remainders.
pub(crate) const FIRST_POOL_SEED: u64 = 140_000_000_000_000;

pub(crate) const fn is_pool_seed(seed: u64) -> bool {
    seed % FIRST_PAIR_SEED >= FIRST_POOL_SEED
}

/// This seed and all higher ones migrate a virtual machine between pairs of hosts. Adding it to a seed also keeps pools.
pub(crate) const FIRST_PAIR_SEED: u64 = 2 * FIRST_POOL_SEED;

pub(crate) const fn is_pair_seed(seed: u64) -> bool {
    seed >= FIRST_PAIR_SEED
}

/// How much of the volume a workload uses.
#[derive(Clone, Copy, Debug)]
struct Footprint {
    spots: usize,
    spread_blocks: u64,
    sizes: usize,
}

const fn footprint(spots: usize, spread_blocks: u64, sizes: usize) -> Footprint {
    Footprint {
        spots,
        spread_blocks,
        sizes,
    }
}

/// The access patterns: many hot spots; a few blocks that are rewritten constantly; many chunks of a few regions.
const FOOTPRINTS: [Footprint; 6] = [
    footprint(usize::MAX, 20, 5),
    footprint(usize::MAX, 20, 5),
    footprint(usize::MAX, 20, 5),
    footprint(1, 4, 3),
    footprint(3, 4, 3),
    footprint(2, 300, 3),
];

/// The disks that have no volatile write cache, so that their stores report overwrites as durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteThrough {
    None,
    /// The block devices, which are half of the disks. The others are files.
    BlockDevices,
    /// Every disk is a write-through block device.
    All,
}

impl WriteThrough {
    fn draw(prng: &mut Prng) -> Self {
        match prng.below(8) {
            0 => Self::BlockDevices,
            1 => Self::All,
            _ => Self::None,
        }
    }
}

/// A disk that becomes slow, and stays slow for as long as faults are injected.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LateDisk {
    pub(crate) from_s: u64,
    pub(crate) late_ms: u64,
    /// Selects one of the main volume's stores, modulo their number.
    pub(crate) nth: usize,
}

impl LateDisk {
    fn draw(prng: &mut Prng) -> Option<Self> {
        prng.chance(1, 8).then(|| Self {
            from_s: prng.below(300),
            late_ms: [20, 50, 200, 2_000][index(prng, 4)],
            nth: index(prng, 1 << 16),
        })
    }
}

/// How the disks damage data, apart from tearing failed writes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DamagePlan {
    /// The mean pause between two corruptions, or `None` if there are none.
    pub(crate) every_ms: Option<u64>,
    /// A power cut tears writes at 512 bytes instead of 4 KiB.
    pub(crate) tears_blocks: bool,
    /// The servers learn of level 14 only at this time. The disks damage nothing until all stores are protected.
    pub(crate) upgrade_at_s: Option<u64>,
}

impl DamagePlan {
    fn draw(prng: &mut Prng) -> Self {
        let is_upgraded = prng.chance(1, 12);
        let corrupts = prng.chance(2, 3);
        // The damage needs the rest of the run.
        let (earliest_s, latest_s) = if corrupts { (50, 250) } else { (100, 500) };
        Self {
            every_ms: corrupts.then(|| [300, 1_000, 4_000, 15_000][index(prng, 4)]),
            tears_blocks: prng.chance(1, 4),
            upgrade_at_s: is_upgraded.then(|| prng.within(earliest_s, latest_s)),
        }
    }

    /// Returns whether some stores have no checksums. They can serve damaged data, so no disk ever damages anything.
    pub(crate) const fn omits_checksums(self) -> bool {
        self.upgrade_at_s.is_some() && self.every_ms.is_none()
    }
}

/// The percentage of each kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Mix {
    pub(crate) read: u64,
    pub(crate) write: u64,
    pub(crate) write_fua: u64,
    pub(crate) zero: u64,
    /// The remaining percentage.
    pub(crate) flush: u64,
}

impl Mix {
    const fn new(read: u64, write: u64, write_fua: u64, zero: u64) -> Self {
        Self {
            read,
            write,
            write_fua,
            zero,
            flush: 100 - read - write - write_fua - zero,
        }
    }
}

/// The request mixes: some of everything; few reads; no reads, so that no read reveals a fault; few flushes, so that
/// much data is in caches.
const MIXES: [Mix; 5] = [
    Mix::new(32, 34, 8, 8),
    Mix::new(32, 34, 8, 8),
    Mix::new(4, 70, 6, 12),
    Mix::new(0, 62, 8, 12),
    Mix::new(20, 68, 2, 8),
];

#[derive(Clone, Debug)]
pub(crate) struct Plan {
    pub(crate) servers: usize,
    pub(crate) hosts: usize,
    pub(crate) replicas: u8,
    pub(crate) stride: u16,
    pub(crate) layout: Layout,
    pub(crate) shard_bytes: u64,
    pub(crate) size_bytes: u64,
    pub(crate) options: VolumeOptions,
    /// The number of requests that a host keeps outstanding.
    pub(crate) depth: usize,
    /// The buffers of a host by size, if it has fewer than the other machines.
    pub(crate) host_buffers: Option<[u32; 3]>,
    /// The maximum number of commands that a host has in flight to a server.
    pub(crate) queue_depth: u16,
    pub(crate) mix: Mix,
    /// After an attach, a host first reads everything that was written.
    pub(crate) reads_first: bool,
    /// The pause between two refills of the queue in a burst, in nanoseconds. `pause_ns` is the pause between bursts.
    pub(crate) think_ns: (u64, u64),
    pub(crate) pause_ns: (u64, u64),
    /// The first blocks of the hot spots, or of the extents that the load of a cost seed uses.
    pub(crate) hot: Vec<u64>,
    /// The maximum distance of a request from its hot spot. `sizes` is the number of request sizes in use.
    pub(crate) spread_blocks: u64,
    pub(crate) sizes: usize,
    pub(crate) header_digest: bool,
    pub(crate) data_digest: bool,
    pub(crate) kato_ms: u32,
    pub(crate) deadline_ms: u32,
    /// metad loses power together with all other machines.
    pub(crate) shared_power: bool,
    pub(crate) write_through: WriteThrough,
    pub(crate) fault_every_ms: u64,
    /// The mean pause between two actions of the user who manages snapshots, or `None` if there are no snapshots.
    pub(crate) snapshot_every_ms: Option<u64>,
    /// At the end, the volume must recover while it is detached, before a host attaches it again.
    pub(crate) recovers_detached: bool,
    pub(crate) late_disk: Option<LateDisk>,
    pub(crate) damage: DamagePlan,
    /// The scenario of a cost seed, which replaces the random faults and the random load.
    pub(crate) cost: Option<Scenario>,
}

impl Plan {
    /// Returns how many seconds the resilver rate limit needs to fill all stores but one, one after another,
    /// plus the waits for blocks that no member can read (rule S7).
    pub(crate) fn resilver_s(&self) -> u64 {
        let stride = u64::from(self.stride);
        let of_one_store = self.size_bytes * u64::from(self.replicas) / stride;
        let bytes = (stride - 1) * of_one_store;
        let waits_s = self.damage.every_ms.map_or(0, |_| 360 + 25 * stride);
        match self.options.resilver_bytes_per_s_max {
            0 => waits_s,
            limit => waits_s + bytes.div_ceil(limit),
        }
    }

    pub(crate) fn of(seed: u64, prng: &mut Prng) -> Self {
        let mut plan = Self::draw(prng);
        plan.recovers_detached = Prng::new(seed ^ DETACHED_SALT).chance(1, 3);
        plan.enlarge(&mut Prng::new(seed ^ SIZE_SALT));
        plan.deepen(&mut Prng::new(seed ^ DEPTH_SALT));
        plan.narrow(&mut Prng::new(seed ^ QUEUE_SALT));
        plan.shared_power = Prng::new(seed ^ POWER_SALT).chance(1, 4);
        plan.write_through = WriteThrough::draw(&mut Prng::new(seed ^ CACHE_SALT));
        if Prng::new(seed ^ MARKS_SALT).chance(1, 4) {
            plan.options.write_intent_bytes_max = 2 * REGION_BYTES;
        }
        plan.options.space_wait_ms =
            [0, 2_000, 12_000][index(&mut Prng::new(seed ^ SPACE_SALT), 3)];
        plan.options.resend_bytes_max =
            RESEND_BYTES[index(&mut Prng::new(seed ^ RESEND_SALT), RESEND_BYTES.len())];
        plan.late_disk = LateDisk::draw(&mut Prng::new(seed ^ LATE_SALT));
        let mut damage_prng = Prng::new(seed ^ DAMAGE_SALT);
        plan.damage = DamagePlan::draw(&mut damage_prng);
        if plan.damage.every_ms.is_some() && damage_prng.chance(1, 3) {
            // Only digests protect the payloads on the wire.
            (plan.header_digest, plan.data_digest) = (true, true);
        }
        if is_pair_seed(seed) {
            // The guest's requests keep their buffers while they wait for a switchover.
            (plan.hosts, plan.host_buffers) = (plan.hosts.max(2), None);
        }
        match Scenario::of(seed) {
            Some(scenario) => plan.for_cost(scenario, prng),
            None => plan,
        }
    }

    /// Returns a plan with clientd's default settings, for which the bounds on cost hold, and with a spare server.
    fn for_cost(self, scenario: Scenario, prng: &mut Prng) -> Self {
        let replicas = scenario
            .replicas()
            .unwrap_or_else(|| if prng.chance(2, 3) { 3 } else { 2 });
        let defaults = nvmf::initiator::Config::new(0, String::new(), [0; 16]);
        let (servers, stride, layout) = match scenario.fills_stores() {
            true => (4, 4, Layout::Ring),
            false => (replicas + scenario.spare_servers(), replicas, self.layout),
        };
        Self {
            servers: servers.into(),
            hosts: 2,
            replicas,
            stride: stride.into(),
            layout,
            size_bytes: scenario.size_bytes(),
            shard_bytes: (scenario.size_bytes() / 16).clamp(self.shard_bytes, 64 << 20),
            hot: scenario.working_set(),
            options: VolumeOptions {
                space_wait_ms: 60_000,
                resend_bytes_max: match scenario.resends_writes() {
                    true => RESEND_BYTES_DEFAULT,
                    false => 0,
                },
                ..VolumeOptions::default()
            },
            host_buffers: Some(ArenaConfig::default().slot_counts),
            queue_depth: defaults.queue_depth,
            kato_ms: defaults.kato_ms,
            deadline_ms: defaults.command_deadline_ms,
            late_disk: None,
            damage: DamagePlan::default(),
            cost: Some(scenario),
            ..self
        }
    }

    fn draw(prng: &mut Prng) -> Self {
        let servers = prng.within(3, 5);
        let replicas = match prng.below(8) {
            0 => 1,
            1..=4 => 2,
            _ => 3,
        };
        let stride = prng.within(replicas, servers);
        let block = stride.is_multiple_of(replicas) && prng.chance(1, 3);
        let shard_bytes = REGION_BYTES << prng.below(2);
        // The last shard may be short, and so may the last region and extent.
        let shards = prng.within(3, 6);
        let size_bytes = shards * shard_bytes - prng.below(3) * 4096 * 9;
        let pick = |prng: &mut Prng, among: &[u64]| among[index(prng, among.len())];
        let options = VolumeOptions {
            min_in_sync: if replicas > 1 && prng.chance(1, 4) {
                2
            } else {
                1
            },
            degrade_grace_ms: pick(prng, &[0, 100, 300, 2_000]),
            attach_wait_ms: pick(prng, &[500, 3_000]),
            may_shrink: true,
            slow_ms: pick(prng, &[0, 1_000, 3_000]),
            resilver_bytes_per_s_max: pick(prng, &[0, 0, 256 << 10]),
            stable_period_ms: pick(prng, &[30, 400, 2_000, 10_000]),
            ..VolumeOptions::default()
        };
        let mut hot = hot_spots(prng, size_bytes, shard_bytes);
        let footprint = FOOTPRINTS[index(prng, FOOTPRINTS.len())];
        hot.truncate(footprint.spots);
        let steady = prng.chance(1, 4);
        let mix = MIXES[index(prng, MIXES.len())];
        Self {
            servers: usize::try_from(servers).expect("small"),
            hosts: usize::try_from(prng.within(1, 3)).expect("small"),
            replicas: u8::try_from(replicas).expect("small"),
            stride: u16::try_from(stride).expect("small"),
            layout: if block { Layout::Block } else { Layout::Ring },
            shard_bytes,
            size_bytes,
            options,
            depth: usize::try_from(prng.within(1, 12)).expect("small"),
            host_buffers: None,
            queue_depth: DEFAULT_QUEUE,
            mix,
            reads_first: mix.read > 0 && prng.chance(1, 2),
            think_ns: if steady { STEADY_NS } else { THINK_NS },
            pause_ns: if steady { STEADY_NS } else { PAUSE_NS },
            hot,
            spread_blocks: footprint.spread_blocks,
            sizes: footprint.sizes,
            header_digest: prng.chance(1, 4),
            data_digest: prng.chance(1, 4),
            kato_ms: u32::try_from(pick(prng, &[2_000, 5_000, 15_000])).expect("small"),
            deadline_ms: u32::try_from(pick(prng, &[1_000, 3_000, 8_000])).expect("small"),
            shared_power: false,
            write_through: WriteThrough::None,
            fault_every_ms: pick(prng, &[3_000, 4_000, 5_000, 10_000]),
            snapshot_every_ms: None,
            recovers_detached: false,
            late_disk: None,
            damage: DamagePlan::default(),
            cost: None,
        }
    }

    /// Makes one cluster in ten large, with more replicas.
    fn enlarge(&mut self, prng: &mut Prng) {
        if !prng.chance(1, 10) {
            return;
        }
        self.servers = usize::try_from(prng.within(LARGE.0, LARGE.1)).expect("small");
        self.replicas = u8::try_from(prng.within(4, 5)).expect("small");
        let stride = prng.within(self.replicas.into(), self.servers as u64);
        self.stride = u16::try_from(stride).expect("small");
        self.layout = Layout::Ring;
    }

    /// Reduces the servers to fewer than the volume's stride.
    pub(crate) fn share_servers(&mut self, prng: &mut Prng) {
        let servers = prng.within(SHARED.0, SHARED.1);
        let fewest = (servers + 1).max(self.replicas.into());
        let most = SHARED_STRIDE_MAX.min(servers * SHARED_DISKS);
        self.servers = usize::try_from(servers).expect("small");
        self.stride = u16::try_from(prng.within(fewest, most)).expect("small");
        self.layout = Layout::Ring;
    }

    /// Gives half of the plans realistic queue depths, and half of those fewer buffers than requests.
    fn deepen(&mut self, prng: &mut Prng) {
        if prng.chance(1, 2) {
            self.depth = [32, 64, 128][index(prng, 3)];
            // A steady load at this depth would dominate the run.
            (self.think_ns, self.pause_ns) = (THINK_NS, PAUSE_NS);
            let few = prng.chance(1, 2) && self.servers < FEW_SERVERS;
            self.host_buffers = few.then_some(FEW_BUFFERS);
        }
    }

    /// Limits the commands in flight to a server to a few, in a quarter of the plans.
    fn narrow(&mut self, prng: &mut Prng) {
        if prng.chance(1, 4) {
            self.queue_depth = SHORT_QUEUES[index(prng, SHORT_QUEUES.len())];
        }
    }

    pub(crate) fn size_blocks(&self) -> u64 {
        self.size_bytes / 4096
    }
}

/// Returns a random index below `count`.
pub(crate) fn index(prng: &mut Prng, count: usize) -> usize {
    usize::try_from(prng.below(count as u64)).expect("smaller than a usize")
}

/// Returns hot spots at the boundaries of extents, regions and shards, and some random ones.
fn hot_spots(prng: &mut Prng, size_bytes: u64, shard_bytes: u64) -> Vec<u64> {
    let (size, shard) = (size_bytes / 4096, shard_bytes / 4096);
    let (extent, region) = (u64::from(EXTENT_BLOCKS), u64::from(REGION_BLOCKS));
    let mut spots = vec![0, size - 1, shard, region, region - extent];
    let first = index(prng, spots.len());
    spots.rotate_left(first);
    for _ in 0..prng.within(2, 6) {
        let unit = [shard, region, extent][index(prng, 3)];
        spots.push(prng.below(size.div_ceil(unit)) * unit);
        spots.push(prng.below(size));
    }
    spots
        .into_iter()
        .map(|at| at.saturating_sub(prng.below(10)).min(size - 1))
        .collect()
}
