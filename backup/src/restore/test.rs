//! Tests that read, export, verify and measure backups in an in-memory bucket.

use super::space::Footprint;
use super::*;
use crate::format::{BackupError, BackupReader, LeaseClock as _, Page};
use crate::test_backups::{Chain, Network, PREFIX, content};
use bucket::Bucket;
use bucket::frame::HEADER_BYTES;
use bucket::memory::MemoryBucket;
use bytes::Bytes;
use futures::executor::block_on;
use shardmap::map::{Layout, Shape};
use shardmap::units::StoreId;
use std::collections::BTreeMap;
use std::time::Duration;

async fn open<'a, B: Bucket>(chain: &Chain, bucket: &'a B) -> BackupReader<'a, B> {
    let reader = BackupReader::open(bucket, PREFIX, chain.job(), &chain.cipher);
    reader.await.unwrap()
}

/// Creates a backup with one block in each of 40 pages, and an incremental backup that changes one block and erases
/// another.
fn sparse_chain(size_blocks: u64) -> Chain {
    let mut chain = Chain::new(MemoryBucket::default(), size_blocks);
    let step = size_blocks / 40;
    chain.back_up((0..40).map(|n| (n * step, 1)));
    chain.back_up([(step, 0), (2 * step, 2), (2 * step + 1, 2)]);
    chain
}

#[test]
fn an_export_of_a_sparse_pebibyte_is_exact_and_takes_few_requests() {
    let chain = sparse_chain(1 << 38);
    let (mut image, before) = (Vec::new(), chain.memory.requests().gets);
    let write = async |offset: u64, data: Bytes| {
        let blocks = data.chunks(4096).map(<[u8]>::to_vec);
        image.extend((offset / 4096..).zip(blocks));
        Ok::<_, BackupError>(())
    };
    let reader = block_on(open(&chain, &chain.memory));
    let data_bytes = block_on(export(&reader, write, drop)).unwrap();
    let expected = chain.blocks.iter();
    let expected: Vec<_> = expected.map(|(lba, v)| (*lba, content(*lba, *v))).collect();
    assert!(image == expected);
    assert_eq!(data_bytes, 40 * 4096);
    assert!(chain.memory.requests().gets - before <= 12);
}

#[test]
fn a_stalled_consumer_lets_requests_end_and_limits_the_read_ahead() {
    let mut chain = Chain::new(MemoryBucket::default(), 200 * Page::BLOCKS);
    // Each group of 16 pages is one batch, with 64 KiB.
    chain.back_up((0..200).map(|page| (page * Page::BLOCKS, 1)));
    let network = Network::new(&chain.memory, 40, 1 << 20);
    let mut received = Vec::new();
    let stall = async |_| {
        network.clock.sleep_for(Duration::from_secs(60)).await;
        received.push(network.traffic.lock().unwrap().bytes >> 16);
        Ok::<_, BackupError>(())
    };
    let read = async { open(&chain, &network).await.read_all(stall).await };
    network.clock.run(read).unwrap();
    assert_eq!(received[..3], [6, 7, 8]);
}

#[test]
fn verification_continues_after_a_corrupt_object() {
    let chain = sparse_chain(40 * Page::BLOCKS);
    let verify = || {
        let reader = block_on(open(&chain, &chain.memory));
        let verified = block_on(verify_all(&reader, drop, |_| {})).unwrap();
        (verified.read_bytes / 4096, verified.unreadable_parts)
    };
    assert_eq!(verify(), (40, 0));
    chain.corrupt(&chain.objects('m')[0], HEADER_BYTES + 3);
    assert_eq!(verify(), (39, 1));
    chain.memory.tamper(&chain.objects('p')[1], None);
    assert_eq!(verify(), (24, 2), "the first batch needs the pack");
}

#[test]
fn a_sample_is_bounded_and_finds_the_loss_of_what_an_earlier_backup_uploaded() {
    let mut chain = Chain::new(MemoryBucket::default(), 2000 * Page::BLOCKS);
    chain.back_up((0..2000).map(|page| (page * Page::BLOCKS, 2)));
    chain.back_up([(5, 1)]);
    let sample = |seed| {
        block_on(verify_sample(
            &chain.memory,
            PREFIX,
            chain.job(),
            &chain.cipher,
            SAMPLE_EXTENTS,
            seed,
        ))
    };
    let before = chain.memory.requests().gets;
    assert!(sample(0).unwrap().read_bytes >= 15 * 4096);
    assert!(chain.memory.requests().gets - before <= 40);
    for kind in ['p', 'm'] {
        let name = chain.objects(kind).remove(0);
        let object = chain.memory.objects().remove(&name);
        chain.memory.tamper(&name, None);
        for seed in 0..20 {
            assert!(sample(seed).unwrap_err().to_string().contains(&name));
        }
        chain.memory.tamper(&name, object);
    }
}

#[test]
fn a_sample_of_an_empty_backup_reads_nothing() {
    let mut chain = Chain::new(MemoryBucket::default(), 1024);
    chain.back_up([]);
    let sample = verify_sample(&chain.memory, PREFIX, chain.job(), &chain.cipher, 64, 0);
    assert_eq!(block_on(sample).unwrap(), Verified::default());
}

#[test]
fn the_footprint_counts_whole_extents_on_the_stores_of_their_shards() {
    let mut chain = Chain::new(MemoryBucket::default(), 4 * Page::BLOCKS);
    // Two extents in shard 0, one in shard 1, and one in shard 2 that is erased again.
    chain.back_up([0, 1, 16, 1024, 2048].map(|lba| (lba, 1)));
    chain.back_up([(1, 2), (2048, 0)]);
    let shape = Shape {
        shard_blocks: 1024,
        stride: 3,
        replicas: 2,
        layout: Layout::Ring,
    };
    let extents = |footprint: &Footprint| -> BTreeMap<u32, u64> {
        let stores = |shard| shape.positions_of(shard).map(|p| StoreId(p.into()));
        let bytes = footprint.by_store(stores).into_iter();
        bytes.map(|(store, bytes)| (store.0, bytes >> 16)).collect()
    };
    let reader = block_on(open(&chain, &chain.memory));
    let exact = extents(&block_on(Footprint::exact(&reader, shape)).unwrap());
    assert_eq!(exact, [(0, 2), (1, 3), (2, 1)].into());
    let bound = extents(&block_on(Footprint::upper_bound(&reader, shape)).unwrap());
    assert!(exact.iter().all(|(store, exact)| bound[store] >= *exact));
}
