//! Tests that storaged restarts and serves IO when it holds more slices (parts of volumes) than its internal message
//! queues have entries.

use control_api::{Filter, StoreHealth};
use control_state::{Command, NewVolume, Phase, RefusalCode};
use shardmap::units::VolumeId;
use std::fs::File;
use std::path::Path;
use std::time::{Duration, Instant};
use store::{PrepareOptions, Store};
use testcluster::metad::Metad;
use testcluster::run_in_dir;
use testcluster::storaged::Storaged;
use uuid::Uuid;

/// Each slice takes a metadata page, of which larger stores have more.
const STORE_BYTES: u64 = 64 << 30;

/// Prepares the store on a sparse file, because few machines have that much free space.
async fn prepare_store(dir: &Path, metad: &Metad) {
    let path = dir.join("s1.img");
    let file = File::create_new(&path).unwrap();
    file.set_len(STORE_BYTES).unwrap();
    let options = PrepareOptions::new(metad.client.cluster().await.unwrap().uuid, Uuid::new_v4());
    Store::prepare(&path, &options).unwrap();
}

/// Returns the number of volumes, which `UBS_TEST_SLICES` overrides. The default exceeds the 1088 messages at which an
/// earlier storaged failed.
fn volumes() -> u32 {
    let wanted = std::env::var("UBS_TEST_SLICES");
    wanted.map_or(1500, |n| n.parse().unwrap())
}

fn volume(number: u32) -> Command {
    let mut id = [0; 16];
    id[..4].copy_from_slice(&(number + 1).to_le_bytes());
    Command::CreateVolume(NewVolume {
        replicas: 1,
        shard_bytes: 4 << 20,
        stride: Some(1),
        ..NewVolume::new(VolumeId(id), format!("v{number}"), 4 << 20)
    })
}

#[test]
fn a_server_with_more_slices_than_messages_in_a_queue_starts_again_and_serves() {
    run_in_dir(async |dir| {
        let metad = Metad::begin(dir).await;
        prepare_store(dir, &metad).await;
        let storaged = Storaged::with_store(dir, &metad, STORE_BYTES);
        let online = |stores: &[control_api::StoreView]| {
            let report = |s: &control_api::StoreView| s.report.as_ref().map(|r| r.health);
            stores
                .iter()
                .any(|s| report(s) == Some(StoreHealth::Online))
        };
        metad.stores_until(online).await;
        let volumes = volumes();
        for number in 0..volumes {
            metad.client.command(volume(number)).await.unwrap();
        }
        let ready = async |metad: &Metad| {
            let volumes = metad.client.volumes(Filter::default()).await.unwrap().list;
            volumes.iter().filter(|v| v.phase == Phase::Ready).count()
        };
        let since = Instant::now();
        while ready(&metad).await < volumes as usize {
            assert!(
                since.elapsed() < Duration::from_secs(600),
                "{}",
                storaged.log()
            );
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        storaged.stop();

        let since = Instant::now();
        let mut storaged = Storaged::with_store(dir, &metad, STORE_BYTES);
        // The server can create another slice only if it has processed all the others and is still running.
        while let Err(refused) = metad.client.command(volume(volumes)).await {
            let code = refused.refusal();
            assert_eq!(code, Some(RefusalCode::TooFewServers), "{refused}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        while ready(&metad).await <= volumes as usize {
            assert!(storaged.is_alive(), "{}", storaged.log());
            assert!(since.elapsed() < testcluster::TIMEOUT, "{}", storaged.log());
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        println!(
            "{volumes} slices: through {:?} after the start",
            since.elapsed()
        );
    });
}
