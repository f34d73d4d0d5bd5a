//! What a slice is given, of a point in a bucket in memory.

use super::*;
use backup::format::{Lease, Place, Sizes, Snapshot, Volume, Writer};
use bucket::memory::Memory;
use shardmap::device::SectorSize;
use shardmap::map::{Layout, Shape};
use shardmap::units::{BLOCK_BYTES, Nsid, StoreId, VolumeId};
use std::collections::BTreeSet;
use tokio::sync::mpsc::unbounded_channel;
use uuid::Uuid;

const PLACE: Place = Place {
    cluster: Uuid::from_u128(1),
    volume: Uuid::from_u128(2),
};
const SIZE_BLOCKS: u64 = 4 * Page::BLOCKS;
const SHARD_BLOCKS: u32 = 16_384;

/// Blocks of the point: some in each of three pages, the last ones of the third.
fn extents() -> Vec<u64> {
    let page = Page::BLOCKS / u64::from(EXTENT_BLOCKS);
    vec![0, 1, 300, page + 5, 3 * page - 1]
}

fn content(lba: u64) -> Vec<u8> {
    vec![u8::try_from(lba % 251).expect("small") + 1; BLOCK_BYTES as usize]
}

async fn point(bucket: &Memory) -> backup::format::Job {
    let claim = Claim {
        what: "test".into(),
        machine: String::new(),
        pid: 1,
        life: String::new(),
        began_unix_ms: 0,
    };
    let lease = Lease::take(bucket, PLACE, (&claim, 0), &Clocks)
        .await
        .unwrap();
    let mut writer = Writer::begin(&lease, &Vault::default(), Sizes::default(), None)
        .await
        .unwrap();
    for extent in extents() {
        let first = extent * u64::from(EXTENT_BLOCKS);
        let data: Vec<u8> = (first..first + 3).flat_map(content).collect();
        writer.add(extent, 0b111, &data).await.unwrap();
    }
    let volume = Volume {
        id: PLACE.volume,
        name: "v".into(),
        size_blocks: SIZE_BLOCKS,
        replicas: 1,
        shard_bytes: u64::from(SHARD_BLOCKS) * u64::from(BLOCK_BYTES),
        sector_size: SectorSize::default(),
        options: Default::default(),
    };
    let snapshot = Snapshot {
        name: "s".into(),
        generation: 1,
        created_unix_ms: 0,
    };
    writer.finish(volume, snapshot).await.unwrap();
    let next = Lease::take(bucket, PLACE, (&claim, 0), &Clocks)
        .await
        .unwrap();
    let job = *next.complete().last().expect("just made");
    next.release().await.unwrap();
    job
}

/// A slice that has shards 0 and 2 of two stores' volume.
fn slice() -> DesiredSlice {
    DesiredSlice {
        store: StoreId(1),
        store_uuid: Uuid::nil(),
        nsid: Nsid(7),
        volume: VolumeId([2; 16]),
        size_blocks: SIZE_BLOCKS,
        has_blocks: 0,
        shape: Shape {
            shard_blocks: SHARD_BLOCKS,
            stride: 2,
            replicas: 1,
            layout: Layout::Ring,
        },
        position: 0,
        open_access: false,
        parent: None,
        confirmed: false,
        remove: false,
        generations: None,
        backup: String::new(),
    }
}

#[derive(Default)]
struct Inner {
    known_upto: u64,
    lacks: BlockSet,
    came: BTreeSet<u64>,
    order: Vec<u64>,
    ended: bool,
}

#[derive(Default)]
struct Fake(RefCell<Inner>);

impl Taker for Fake {
    async fn take(&self, part: Part) -> Result<BlockSet, Trouble> {
        tokio::task::yield_now().await;
        let mut inner = self.0.borrow_mut();
        let shape = slice().shape;
        match part {
            Part::Expect { upto, mut blocks } => {
                assert!(upto.0 > inner.known_upto);
                inner.known_upto = upto.0;
                for lba in (0..SIZE_BLOCKS).step_by(SHARD_BLOCKS as usize) {
                    if !shape.holds(0, shape.shard_of(Lba(lba))) {
                        blocks.remove(BlockRange::new(Lba(lba), Blocks(SHARD_BLOCKS)).unwrap());
                    }
                }
                inner.lacks.merge(&blocks);
                return Ok(blocks);
            }
            Part::Blocks { range, data } => {
                assert!(inner.lacks.contains_all(range) || inner.came.contains(&range.start().0));
                let all: Vec<u8> = (range.start().0..range.end().0).flat_map(content).collect();
                assert!(data == all, "{range} holds something else");
                inner.lacks.remove(range);
                inner.order.push(range.start().0);
                inner.came.extend(range.start().0..range.end().0);
            }
            Part::End => inner.ended = true,
            Part::Nothing => unreachable!("asked between two attempts"),
        }
        Ok(BlockSet::new())
    }
}

fn run(
    bucket: &Memory,
    wants: &[BlockRange],
    spoil: impl FnOnce(&Memory),
) -> (Inner, Result<(), Trouble>) {
    let runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = { runtime }.enable_all().build().unwrap();
    let fake = Fake::default();
    let ended = runtime.block_on(async {
        let job = point(bucket).await;
        spoil(bucket);
        let (want, mut wanted) = unbounded_channel();
        wants.iter().for_each(|range| want.send(*range).unwrap());
        let (slice, board) = (slice(), Board::default());
        let supply = Supply {
            reader: Reader::open(bucket, PLACE, job, &Vault::default())
                .await
                .unwrap(),
            taker: &fake,
            slice: &slice,
            bucket: "b",
            board: &board,
            pages: RefCell::default(),
        };
        supply.run(&mut wanted).await
    });
    (fake.0.into_inner(), ended)
}

#[test]
fn a_slice_gets_all_blocks_of_its_shards_and_no_others() {
    let (inner, ended) = run(&Memory::default(), &[], |_| {});
    ended.unwrap();
    assert!(inner.ended && inner.lacks.is_empty());
    let shape = slice().shape;
    let all = extents().into_iter().flat_map(|extent| {
        let first = extent * u64::from(EXTENT_BLOCKS);
        first..first + 3
    });
    let ours = all.filter(|lba| shape.holds(0, shape.shard_of(Lba(*lba))));
    assert_eq!(inner.came, ours.collect());
    assert!(inner.came.len() > 3);
}

#[test]
fn what_is_damaged_is_named_and_keeps_nothing_else_from_coming() {
    // The pack has all frames, one after the other: the last one is spoiled.
    let spoil = |bucket: &Memory| {
        let objects = bucket.objects();
        let (name, pack) = objects
            .iter()
            .find(|(name, _)| name.contains("/p0"))
            .unwrap();
        let mut pack = pack.to_vec();
        let end = pack.len() - 40;
        pack[end] ^= 1;
        bucket.tamper(name, Some(pack.into()));
    };
    let last = *extents().last().unwrap() * u64::from(EXTENT_BLOCKS);
    let wanted = BlockRange::new(Lba(last), Blocks(1)).unwrap();
    let (inner, ended) = run(&Memory::default(), &[wanted], spoil);
    let why = ended.unwrap_err().to_string();
    assert!(why.contains("bucket b") && why.contains("damaged"), "{why}");
    assert!(!inner.ended);
    assert_eq!(inner.came.len(), 9, "all but the last three");
}
