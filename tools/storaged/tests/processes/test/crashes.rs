//! Tests that a crash does not hide corruption, and that the operator learns of each guess (ADR 0058).

use super::client::{Client, content};
use super::healing::{SCRUB, corrupt, flipped, is_served};
use super::offline_resilver::{Cluster, VOLUME, is_fully_replicated, store};
use control_api::{StoreView, VolumeView};
use control_state::Command;
use serde_json::{Value, json};
use shardmap::units::{BlockRange, Blocks, Lba, ReplicaId, VolumeId};
use std::os::unix::fs::FileExt;
use std::path::Path;
use testcluster::{run_in_dir, until_async};

const NO_SCRUB: &str = "scrub_days = 0";
/// The volume named `single`, which has one replica.
const SINGLE: VolumeId = VolumeId([8; 16]);

fn block(lba: u64) -> BlockRange {
    BlockRange::new(Lba(lba), Blocks(1)).unwrap()
}

/// Returns a host that has just written chunk 1. Chunk 0 is old, but shares its write-intent bit.
async fn in_use(it: &mut Cluster, volume: VolumeId) -> Client {
    let has_journal = |s: &StoreView| s.report.as_ref().is_some_and(|r| r.checksum_journal);
    it.metad
        .stores_until(|all| all.iter().all(has_journal))
        .await;
    let mut host = Client::attach(&it.metad, volume, "h1").await;
    it.write(&mut host, 0..1, 1).await;
    host.detach().await;
    let mut host = Client::attach(&it.metad, volume, "h2").await;
    it.write(&mut host, 1..2, 1).await;
    host.flush().await;
    host
}

/// Creates [`SINGLE`], and returns its host and the number of the server with its first shard.
async fn single_in_use(it: &mut Cluster) -> (Client, usize) {
    it.create_with_replicas(SINGLE, "single", 1).await;
    let map = it.metad.one_until("single", "listed", |_| true).await.map;
    let first = map.stores_of(map.shape.shard_of(Lba(0))).next().unwrap();
    (in_use(it, SINGLE).await, first.real_id().0 as usize)
}

/// Kills the host and all servers, flips a bit in each `(store, block)`, and starts the servers again.
async fn lose_power(
    it: &mut Cluster,
    dir: &Path,
    (host, volume): (Client, VolumeId),
    flips: &[(usize, u64)],
) {
    drop(host);
    (1..=3).for_each(|number| it.kill(number));
    it.metad
        .stores_until(|all| !all.iter().any(is_served))
        .await;
    for &(number, lba) in flips {
        corrupt(dir, number, (lba, 1), &flipped(lba, 1));
    }
    (1..=3).for_each(|number| it.start(number));
    it.metad.stores_until(|all| all.iter().all(is_served)).await;
    it.metad
        .client
        .command(Command::ForceDetach { volume })
        .await
        .unwrap();
}

/// Runs `ubsctl`, checks whether it succeeds, and returns its standard output.
async fn ubsctl(it: &Cluster, line: &str, succeeds: bool) -> String {
    let output = it
        .metad
        .ubsctl(&Vec::from_iter(line.split(' ')))
        .await
        .unwrap();
    assert_eq!(output.status.success(), succeeds, "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

async fn guesses(it: &Cluster) -> Value {
    serde_json::from_str(&ubsctl(it, "volume guesses single -o json", true).await).unwrap()
}

/// Reads the logs of the servers, because metad learns of a guess only a second later.
fn has_guessed(it: &Cluster) -> bool {
    (1..=3).any(|number| it.log(number).contains("has guessed blocks"))
}

#[test]
fn a_bit_that_flips_after_a_server_crash_is_not_served_and_is_repaired() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, SCRUB).await;
        let mut host = in_use(&mut it, VOLUME).await;
        it.kill(3);
        it.write(&mut host, 2..3, 1).await;
        it.start(3);
        host.resilvered(ReplicaId(3)).await;
        let offset = corrupt(dir, 3, (5, 1), &flipped(5, 1));
        for _ in 0..100 {
            assert!(host.read(block(5)).await == content(5, 1));
        }
        let disk = std::fs::File::open(store(dir, 3)).unwrap();
        let is_repaired = async || {
            let mut stored = [0; 4096];
            disk.read_exact_at(&mut stored, offset).unwrap();
            stored == content(5, 1)
        };
        host.meanwhile(until_async("the block is repaired", is_repaired))
            .await;
        host.detach().await;
        assert!(!has_guessed(&it));
        it.check_replicas();
    });
}

/// Each store has a corrupt block of its own. Block 8 has the same corruption on a majority.
const FLIPS: [(usize, u64); 5] = [(1, 5), (2, 6), (3, 7), (1, 8), (2, 8)];

#[test]
fn the_good_copy_of_each_block_wins_after_a_power_loss() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, NO_SCRUB).await;
        let host = in_use(&mut it, VOLUME).await;
        lose_power(&mut it, dir, (host, VOLUME), &FLIPS).await;
        let mut host = Client::attach(&it.metad, VOLUME, "h3").await;
        for (_, lba) in FLIPS {
            assert!(host.read(block(lba)).await == content(lba, 1), "{lba}");
        }
        // A snapshot waits for the end of the comparison.
        host.snapshot(1).await;
        host.detach().await;
        it.metad.volume_until("in sync", is_fully_replicated).await;
        assert!(!has_guessed(&it));
        it.check_replicas();
    });
}

#[test]
fn a_detached_volume_is_checked_and_repaired_without_a_host() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, NO_SCRUB).await;
        let host = in_use(&mut it, VOLUME).await;
        lose_power(&mut it, dir, (host, VOLUME), &FLIPS).await;
        it.wait_for_event("MaintenanceEnded").await;
        it.metad.volume_until("in sync", is_fully_replicated).await;
        assert!(!has_guessed(&it));
        it.check_replicas();
    });
}

#[test]
fn an_old_corrupt_block_of_a_single_replica_fails_if_the_host_survives() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, NO_SCRUB).await;
        let (mut host, number) = single_in_use(&mut it).await;
        it.kill(number);
        corrupt(dir, number, (5, 1), &flipped(5, 1));
        it.start(number);
        assert!(host.read(block(4)).await == content(4, 1));
        host.failed_read(block(5)).await;
        assert!(host.read(block(6)).await == content(6, 1));
        host.write_range(block(5), 2).await;
        assert!(host.read(block(5)).await == content(5, 2));
        assert!(!has_guessed(&it));
    });
}

#[test]
fn io_continues_with_an_unflushed_write_after_all_servers_have_crashed() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, NO_SCRUB).await;
        it.create_with_replicas(SINGLE, "single", 1).await;
        let options = volume::VolumeOptions {
            resend_bytes_max: volume::limits::RESEND_BYTES_DEFAULT,
            ..volume::VolumeOptions::default()
        };
        let mut hosts = [
            Client::attach_with(&it.metad, VOLUME, "h1", options).await,
            Client::attach_with(&it.metad, SINGLE, "h2", options).await,
        ];
        for host in &mut hosts {
            host.write_range(block(7), 1).await;
        }
        (1..=3).for_each(|number| it.kill(number));
        (1..=3).for_each(|number| it.start(number));
        for host in &mut hosts {
            assert!(host.read(block(7)).await == content(7, 1));
            host.flush().await;
        }
    });
}

#[test]
fn a_guess_on_a_single_replica_is_reported_until_the_operator_clears_it() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, NO_SCRUB).await;
        let (host, number) = single_in_use(&mut it).await;
        lose_power(&mut it, dir, (host, SINGLE), &[(number, 5), (number, 9)]).await;
        let mut host = Client::attach(&it.metad, SINGLE, "h3").await;
        assert!(host.read(block(5)).await == flipped(5, 1));
        let has_both = |v: &VolumeView| v.guesses.bytes >= 8192;
        host.meanwhile(it.metad.one_until("single", "reported", has_both))
            .await;
        host.detach().await;
        assert!(has_guessed(&it));

        let list = guesses(&it).await;
        let range = |lba: u64| json!({ "offsetBytes": lba * 4096, "lengthBytes": 4096, "approximate": false });
        assert_eq!(list["ranges"], json!([range(5), range(9)]));
        let table = ubsctl(&it, "volume guesses single --no-headers", true).await;
        assert_eq!(
            Vec::from_iter(table.split_whitespace()).join(" "),
            "20480 4096 exact 36864 4096 exact"
        );
        let are_shown = async |expected: bool| {
            for line in [
                "doctor --cluster-only",
                "volume explain single",
                "volume show single",
            ] {
                let text = ubsctl(&it, line, true).await;
                assert_eq!(text.contains("guessed blocks"), expected, "{text}");
            }
        };
        ubsctl(&it, "volume guesses single --clear 0", false).await;
        are_shown(true).await;
        let clear = format!("volume guesses single --clear {}", list["revision"]);
        ubsctl(&it, &clear, true).await;
        are_shown(false).await;
        assert_eq!(guesses(&it).await["ranges"], json!([]));
        let events = it.events().await;
        assert_eq!(
            events
                .iter()
                .filter(|kind| *kind == "BlocksGuessed")
                .count(),
            1
        );

        it.stop_one(number);
        let log = std::fs::read_to_string(dir.join(format!("s{number}.log"))).unwrap();
        assert!(log.contains("20480+4096") && log.contains("36864+4096"));
        assert_eq!(
            store::OfflineStore::open(&store(dir, number))
                .unwrap()
                .guesses()
                .count(),
            0
        );
    });
}
