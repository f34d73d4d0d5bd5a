//! Runs the real instant restore code in virtual time, between a faulty bucket and a model slice that checks the data
//! it receives.

use super::*;
use crate::format::{BackupAddress, Cipher, LeaseClock as _, Page};
use crate::test_backups::{Chain, Network, PREFIX, VirtualClock, content};
use bucket::memory::{Faults, MemoryBucket};
use control_state::DesiredSlice;
use futures::future::{self, Either, join, join_all};
use shardmap::map::{Layout, Shape};
use shardmap::units::{Blocks, Nsid, StoreId, VolumeId};
use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;
use tokio::sync::mpsc;

const FAST: u64 = 1 << 30;

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn block(lba: u64) -> BlockRange {
    BlockRange::new(Lba(lba), Blocks(1)).unwrap()
}

pub(super) fn desired_slice(nsid: u32, size_blocks: u64, backup: String) -> DesiredSlice {
    DesiredSlice {
        store: StoreId(1),
        store_uuid: uuid::Uuid::nil(),
        nsid: Nsid(nsid),
        volume: VolumeId([2; 16]),
        size_blocks,
        has_blocks: 0,
        shape: Shape::single(16_384),
        position: 0,
        open_access: false,
        parent: None,
        confirmed: false,
        remove: false,
        generations: None,
        backup,
        s3: None,
        independent: true,
        awaits_inventory: false,
        awaited_stamp: shardmap::units::MembershipSeq(0),
        durable_checksums: false,
        guesses_cleared_index: 0,
        held: false,
        access: control_state::SliceAccess::default(),
        reserved_bytes: 0,
        reservation_excludes_snapshots: false,
    }
}

/// Bucket `b` is behind the network. Every other bucket takes 10 s to fail each request.
struct Buckets<'a> {
    network: Network,
    cipher: Cipher,
    connects: &'a Cell<u32>,
}

impl Connector for Buckets<'_> {
    type Config = String;
    type Client = Network;

    fn settings(&self, bucket: &str) -> Result<Settings<String>, String> {
        Ok(Settings {
            config: bucket.into(),
            connections: 8,
            cipher: self.cipher.clone(),
        })
    }

    fn connect(&self, bucket: &String) -> Result<Network, String> {
        self.connects.set(self.connects.get() + 1);
        let mut network = self.network.clone();
        if bucket != "b" {
            (network.memory, network.latency) = (MemoryBucket::default(), seconds(10));
            network.memory.set_offline(true);
        }
        Ok(network)
    }
}

fn server<'a>(
    chain: &Chain,
    network: &Network,
    connects: &'a Cell<u32>,
) -> (Restorer<Buckets<'a>, VirtualClock>, Statuses) {
    let buckets = Buckets {
        network: network.clone(),
        cipher: chain.cipher.clone(),
        connects,
    };
    let (clock, statuses) = (network.clock.clone(), Statuses::default());
    let restorer = Restorer::new("s".into(), buckets, clock, statuses.clone());
    (restorer, statuses)
}

struct Slice<'a> {
    chain: &'a Chain,
    clock: VirtualClock,
    desired: DesiredSlice,
    declared: RefCell<Vec<Range<u64>>>,
    written: RefCell<BTreeSet<u64>>,
    reads: RefCell<Option<mpsc::Sender<BlockRange>>>,
    is_full: Cell<bool>,
    is_deleted: Cell<bool>,
    is_finished: Cell<bool>,
}

impl<'a> Slice<'a> {
    fn new(chain: &'a Chain, network: &Network, nsid: u32) -> Self {
        let address = BackupAddress {
            bucket: "b".into(),
            prefix: PREFIX,
            job: chain.job(),
        };
        Self {
            chain,
            clock: network.clock.clone(),
            desired: desired_slice(nsid, chain.size_blocks, address.to_string()),
            declared: RefCell::default(),
            written: RefCell::default(),
            reads: RefCell::default(),
            is_full: Cell::new(false),
            is_deleted: Cell::new(false),
            is_finished: Cell::new(false),
        }
    }

    fn holds(&self, lba: u64) -> bool {
        let shape = self.desired.shape;
        shape.holds(self.desired.position, shape.shard_of(Lba(lba)))
    }

    fn is_declared(&self, lba: u64) -> bool {
        self.declared.borrow().iter().any(|r| r.contains(&lba))
    }

    fn lacks(&self, lba: u64) -> bool {
        let has_data = self.holds(lba) && self.chain.blocks.contains_key(&lba);
        has_data && !self.written.borrow().contains(&lba)
    }

    fn check(&self) -> Result<(), StoreError> {
        match self.is_deleted.get() {
            true => Err(StoreError::Other("no such slice".into())),
            false => Ok(()),
        }
    }

    /// Starts the restore as after a restart of the server, which forgets what was declared.
    async fn restore(&self, server: &Restorer<Buckets<'_>, VirtualClock>) {
        let (sender, reads) = mpsc::channel(1024);
        self.reads.replace(Some(sender));
        self.declared.take();
        server.restore(&self.desired, self, reads).await;
    }

    /// Reads as a host does, which repeats the read every 2 s. Returns how long it took, or `None` after 30 s.
    async fn read(&self, lba: u64) -> Option<Duration> {
        let began = self.clock.elapsed();
        for poll in 0..3000 {
            if self.is_declared(lba) && !self.lacks(lba) {
                return Some(self.clock.elapsed() - began);
            }
            if poll % 200 == 0 {
                let reads = self.reads.borrow();
                reads.as_ref().unwrap().try_send(block(lba)).unwrap();
            }
            self.clock.sleep_for(Duration::from_millis(10)).await;
        }
        None
    }
}

impl Target for Slice<'_> {
    async fn begin(&self) -> Result<(), StoreError> {
        self.check()
    }

    async fn declare(&self, range: Range<Lba>, blocks: BlockSet) -> Result<BlockSet, StoreError> {
        self.check()?;
        let (range, mut missing, mut stray) = (range.start.0..range.end.0, BlockSet::new(), blocks);
        for lba in self.chain.blocks.range(range.clone()).map(|(lba, _)| *lba) {
            let is_included = stray.intersects(block(lba));
            assert!(is_included || !self.holds(lba), "{lba} would read as zero");
            stray.remove(block(lba));
            if self.lacks(lba) {
                missing.insert(block(lba));
            }
        }
        assert!(stray.is_empty(), "blocks that the backup does not have");
        self.declared.borrow_mut().push(range);
        Ok(missing)
    }

    async fn write(&self, range: BlockRange, data: Bytes) -> Result<(), StoreError> {
        self.clock.sleep_for(Duration::from_micros(100)).await;
        self.check()?;
        if self.is_full.get() {
            return Err(StoreError::Full);
        }
        assert_eq!(data.len() as u64, range.len_bytes());
        for (lba, data) in (range.start().0..).zip(data.chunks(4096)) {
            assert!(self.holds(lba) && self.is_declared(lba), "{lba}");
            assert!(data == content(lba, self.chain.blocks[&lba]), "{lba}");
            self.written.borrow_mut().insert(lba);
        }
        Ok(())
    }

    async fn finish(&self) -> Result<(), StoreError> {
        self.check()?;
        let mut pages = (0..self.chain.size_blocks).step_by(16_384);
        assert!(pages.all(|lba| self.is_declared(lba)));
        assert!(!self.chain.blocks.keys().any(|lba| self.lacks(*lba)));
        self.is_finished.set(true);
        Ok(())
    }

    async fn is_deleted(&self) -> bool {
        self.is_deleted.get()
    }
}

/// Runs `test` while `background` runs, which may end earlier.
async fn during<T>(background: impl Future, test: impl Future<Output = T>) -> T {
    match future::select(pin!(background), pin!(test)).await {
        Either::Left((_, test)) => test.await,
        Either::Right((output, _)) => output,
    }
}

fn dense_chain(mebibytes: u64) -> Chain {
    let mut chain = Chain::new(MemoryBucket::default(), mebibytes << 8);
    chain.back_up((0..mebibytes << 8).map(|lba| (lba, 1)));
    chain
}

fn holds_left(chain: &Chain) -> usize {
    let names = chain.memory.objects().into_keys();
    names.filter(|name| name.contains("/r")).count()
}

#[test]
fn the_first_read_anywhere_in_a_tebibyte_with_16_increments_takes_less_than_2_s() {
    const PAGES: u64 = (1 << 28) / Page::BLOCKS;
    let mut chain = Chain::new(MemoryBucket::default(), 1 << 28);
    // As many maps as a full backup of 1 TiB has.
    (chain.sizes.map_entries, chain.sizes.layers) = (128, 17);
    chain.back_up((0..PAGES).map(|page| (page * Page::BLOCKS, 2)));
    // Every increment has a block in the extent that is read, so the read needs all 17 layers.
    for increment in 0..16 {
        let pages = (63..PAGES).step_by(64);
        chain.back_up(pages.map(|page| (page * Page::BLOCKS + increment + 1, 4)));
    }
    let last = (PAGES - 1) * Page::BLOCKS;
    for (delay_s, lba) in [
        (0, last),
        (0, 0),
        (0, last / 2),
        (0, last + 9999),
        (5, last),
    ] {
        let (network, connects) = (Network::new(&chain.memory, 40, 100 << 20), Cell::new(0));
        let (server, _) = server(&chain, &network, &connects);
        let slice = Slice::new(&chain, &network, 7);
        let read = async {
            network.clock.sleep_for(seconds(delay_s)).await;
            slice.read(lba).await
        };
        let took = network.clock.run(during(slice.restore(&server), read));
        println!("block {lba} after {delay_s} s: {took:?}");
        assert!(took.is_some_and(|took| took < seconds(2)), "{took:?}");
    }
}

#[test]
fn twelve_restores_on_a_slow_network_share_one_client_and_serve_reads_first() {
    let chain = dense_chain(16);
    // 5 Mbit/s.
    let (network, connects) = (Network::new(&chain.memory, 40, 625_000), Cell::new(0));
    let (server, statuses) = server(&chain, &network, &connects);
    let slices: Vec<_> = (1..=12).map(|n| Slice::new(&chain, &network, n)).collect();
    let reads = async {
        network.clock.sleep_for(seconds(20)).await;
        for lba in [4000, 3000, 2000] {
            let took = slices[11].read(lba).await;
            assert!(took.is_some_and(|took| took < seconds(10)), "{took:?}");
        }
        assert_eq!(connects.get(), 1);
    };
    let restores = join_all(slices.iter().map(|slice| slice.restore(&server)));
    network.clock.run(join(restores, reads));
    assert!(slices.iter().all(|slice| slice.is_finished.get()));
    assert_eq!(statuses.take_events(), []);
    let (data_bytes, sent) = (12 * (16 << 20), network.traffic.lock().unwrap().bytes);
    assert!(sent < data_bytes * 21 / 20, "{sent} bytes were transferred");
    assert!(network.clock.elapsed() < seconds(data_bytes / 625_000 * 11 / 10));
}

#[test]
fn an_unreachable_bucket_does_not_delay_a_restore_from_another() {
    let chain = dense_chain(1);
    let (network, connects) = (Network::new(&chain.memory, 40, FAST), Cell::new(0));
    let (server, statuses) = server(&chain, &network, &connects);
    let mut slices: Vec<_> = (1..=40).map(|n| Slice::new(&chain, &network, n)).collect();
    let healthy = slices.pop().unwrap();
    for slice in &mut slices {
        slice.desired.backup.replace_range(..1, "dead");
    }
    let dead = join_all(slices.iter().map(|slice| slice.restore(&server)));
    network.clock.run(during(dead, async {
        healthy.restore(&server).await;
        assert!(network.clock.elapsed() < seconds(2));
        network.clock.sleep_for(seconds(300)).await;
    }));
    let events = statuses.take_events();
    assert!(events[0].1.contains("bucket dead cannot be reached"));
}

#[test]
fn corruption_is_reported_and_all_other_blocks_are_restored() {
    for kind in ['p', 'm'] {
        let mut chain = Chain::new(MemoryBucket::default(), 3 * Page::BLOCKS);
        let lbas = [0, 16, Page::BLOCKS, 2 * Page::BLOCKS];
        chain.back_up(lbas.map(|lba| (lba, 1)));
        // The first frame of the pack, or the first page of the map.
        chain.corrupt(&chain.objects(kind)[0], bucket::frame::HEADER_BYTES + 30);
        let (network, connects) = (Network::new(&chain.memory, 40, FAST), Cell::new(0));
        let (server, statuses) = server(&chain, &network, &connects);
        let slice = Slice::new(&chain, &network, 7);
        let read = network
            .clock
            .run(during(slice.restore(&server), slice.read(0)));
        assert_eq!((read, slice.is_finished.get()), (None, false));
        let intact = if kind == 'p' { &lbas[1..] } else { &lbas[2..] };
        assert_eq!(Vec::from_iter(slice.written.take()), intact);
        let (_, reason) = statuses.take_events().remove(0);
        assert!(reason.contains(&chain.objects(kind)[0]), "{reason}");
    }
}

#[test]
fn the_backup_is_protected_until_the_slice_is_deleted() {
    let chain = dense_chain(1);
    let (network, connects) = (Network::new(&chain.memory, 40, FAST), Cell::new(0));
    let (server, statuses) = server(&chain, &network, &connects);
    let slice = Slice::new(&chain, &network, 7);
    slice.is_full.set(true);
    network.clock.run(join(slice.restore(&server), async {
        network.clock.sleep_for(seconds(100)).await;
        assert!(
            statuses.take_events()[0]
                .1
                .contains("the restore is paused")
        );
        assert!(holds_left(&chain) > 0);
        slice.is_deleted.set(true);
    }));
    assert_eq!(holds_left(&chain), 0);
}

fn random_chain(seed: u64, random: &mut fastrand::Rng) -> Chain {
    let size_blocks = random.u64(1024..40 * Page::BLOCKS);
    let mut chain = Chain::new(MemoryBucket::new(seed, Faults::default()), size_blocks);
    (chain.sizes.pack_bytes, chain.sizes.map_entries) = (256 << 10, random.usize(1..100));
    if random.bool() {
        chain.cipher = Cipher::with_key(&[7; 32]);
    }
    let prefixes: Vec<u64> = (0..40).map(|_| random.u64(..size_blocks - 64)).collect();
    for layer in 1..=random.u32(1..6) {
        let mut changes = Vec::new();
        for _ in 0..random.u32(..25) {
            let start = random.choice(&prefixes).unwrap() + random.u64(..32);
            let version = if random.u8(..5) == 0 { 0 } else { layer };
            changes.extend((start..start + random.u64(1..32)).map(|lba| (lba, version)));
        }
        chain.back_up(changes);
    }
    chain
}

/// Injects bucket outages and a full store while a host reads. After the faults end, every read must succeed.
async fn inject_faults(slice: &Slice<'_>, network: &Network, random: &mut fastrand::Rng) {
    for round in (0..4).rev() {
        network.memory.set_offline(round > 0 && random.u8(..3) == 0);
        slice.is_full.set(round > 0 && random.u8(..4) == 0);
        let has_data = random.choice(Vec::from_iter(slice.chain.blocks.keys().copied()));
        let anywhere = random.u64(..slice.chain.size_blocks);
        for lba in has_data.into_iter().chain([anywhere]) {
            if slice.holds(lba) && !slice.reads.borrow().as_ref().unwrap().is_closed() {
                let took = slice.read(lba).await;
                assert!(round > 0 || took.is_some(), "the read of {lba} failed");
            }
        }
        let pause_ms = random.choice([10, 300, 70_000]).unwrap();
        network
            .clock
            .sleep_for(Duration::from_millis(pause_ms))
            .await;
    }
}

#[test]
fn a_slice_gets_exactly_its_blocks_despite_faults_outages_and_restarts() {
    let mut retried = 0;
    for seed in 0..150 {
        println!("seed {seed}");
        fastrand::seed(seed);
        let mut random = fastrand::Rng::with_seed(seed);
        let chain = random_chain(seed, &mut random);
        chain.memory.set_faults(Faults {
            busy: random.u8(..10),
            lost: random.u8(..5),
            ..Faults::default()
        });
        let network = Network::new(&chain.memory, random.u64(1..100), random.u64(1 << 20..FAST));
        let connects = Cell::new(0);
        let (server, statuses) = server(&chain, &network, &connects);
        let mut slice = Slice::new(&chain, &network, 7);
        let stride = random.u16(1..4);
        slice.desired.position = random.u16(..stride);
        slice.desired.shape = Shape {
            shard_blocks: 1024 << random.u32(..7),
            stride,
            replicas: 1,
            layout: Layout::Ring,
        };
        let clock = &network.clock;
        let crash = clock.sleep_for(Duration::from_millis(random.u64(..2000)));
        clock.run(during(slice.restore(&server), crash));
        clock.run(join(slice.restore(&server), async {
            inject_faults(&slice, &network, &mut random).await;
        }));
        assert!(slice.is_finished.get());
        retried += u32::from(clock.elapsed() > seconds(30) && connects.get() > 3);
        assert_eq!(statuses.problems(StoreId(1), u64::MAX), []);
    }
    assert!(retried > 10, "only {retried} seeds needed another attempt");
}
