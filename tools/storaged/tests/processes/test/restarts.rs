//! Tests restarts of storaged. It waits for a store that the previous process still holds, and registers again with a
//! metad that was restored. If it finds both a disk and a copy of that disk, it serves the one that it served last.

use control_api::client::{ClientConfig, MetadClient};
use control_api::{Filter, Liveness, StoreHealth, StoreView};
use control_node::NodeConfig;
use control_state::{Command, NewServer, NewStore, Pool};
use std::fs::File;
use std::time::Duration;
use testcluster::metad::Metad;
use testcluster::storaged::Storaged;
use testcluster::{run_in_dir, until_async};

const STORE_BYTES: u64 = 64 << 20;

/// Returns whether the only store is online according to its storaged.
fn is_served(stores: &[StoreView]) -> bool {
    stores.iter().any(|store| {
        let report = store.report.as_ref();
        let sound = report.is_some_and(|r| r.health == StoreHealth::Online);
        sound && store.liveness == Liveness::Online
    })
}

#[test]
fn storaged_waits_for_a_store_that_another_process_holds() {
    run_in_dir(async |dir| {
        let metad = Metad::begin(dir).await;
        let path = dir.join("s1.img");
        let storaged = Storaged::with_store(dir, &metad, STORE_BYTES);
        metad.stores_until(is_served).await;
        storaged.stop();
        metad.stores_until(|stores| !is_served(stores)).await;

        let held = File::open(&path).unwrap();
        held.lock().unwrap();
        std::fs::remove_file(dir.join("s1.log")).unwrap();
        let storaged = Storaged::with_store(dir, &metad, STORE_BYTES);
        storaged
            .log_until("store in use by another process; waiting")
            .await;
        // Allow several attempts. A storaged that did not wait would have logged a failed open by now.
        tokio::time::sleep(Duration::from_millis(300)).await;
        let log = storaged.log();
        assert_eq!(log.matches("; waiting").count(), 1, "logged once:\n{log}");
        assert!(log.contains(&path.display().to_string()), "{log}");
        assert!(!log.contains("store not opened"), "{log}");

        drop(held);
        metad.stores_until(is_served).await;
    });
}

#[test]
fn servers_and_stores_register_again_with_a_restored_metad() {
    run_in_dir(async |dir| {
        // With this timeout the storaged is suspect between its reports, so the test can register in its name.
        let soon_suspect = |config: &mut NodeConfig| config.suspect_after_ms = 50;
        let metad = Metad::with(dir, soon_suspect).await;
        let client = &metad.client;
        let cluster = client.cluster().await.unwrap().uuid;
        let _storaged = Storaged::with_store(dir, &metad, STORE_BYTES);
        let store = metad.stores_until(is_served).await.remove(0);
        let server = client.servers(Filter::default()).await.unwrap().list;
        let server = server.into_iter().next().unwrap();

        // Recreate the state of a backup from before the server moved and the store grew.
        let old = NewServer {
            cluster: Some(cluster),
            uuid: server.uuid,
            name: server.name.clone(),
            address: ([127, 0, 0, 1], 1).into(),
            subsystem_nqn: server.subsystem_nqn.clone(),
            labels: [("rack".to_owned(), "old".to_owned())].into(),
        };
        // A process that was refused beside the storaged counts as a copy, so each attempt has a new client ID.
        until_async("the test has registered", async || {
            let client = MetadClient::new(ClientConfig::new(vec![metad.address.clone()], "test"));
            let attempt =
                tokio::time::timeout(Duration::from_secs(1), client.register_server(old.clone()));
            attempt.await.is_ok_and(|registered| registered.is_ok())
        })
        .await;
        let old = NewStore {
            cluster,
            server: server.id,
            uuid: store.uuid,
            size_bytes: store.size_bytes / 2,
            address: None,
            pool: Pool::default(),
        };
        client.register_store(old).await.unwrap();
        let halved = |stores: &[StoreView]| stores[0].size_bytes == store.size_bytes / 2;
        metad.stores_until(halved).await;

        let restored = Command::BeginLineage { lineage: 2 };
        client.command(restored).await.unwrap();
        let as_it_is = |stores: &[StoreView]| stores[0].size_bytes == store.size_bytes;
        let again = metad.stores_until(as_it_is).await;
        assert_eq!((again.len(), again[0].id), (1, store.id), "the same store");
        let servers = client.servers(Filter::default()).await.unwrap().list;
        assert_eq!(servers.len(), 1);
        assert_eq!(
            (servers[0].id, servers[0].address, &servers[0].labels),
            (server.id, server.address, &server.labels)
        );
    });
}

#[test]
fn of_a_disk_and_its_copy_the_one_that_served_last_is_served() {
    run_in_dir(async |dir| {
        let metad = Metad::begin(dir).await;
        let (disk, copy) = (dir.join("s1.img"), dir.join("copy.img"));
        let storaged = Storaged::with_store(dir, &metad, STORE_BYTES);
        metad.stores_until(is_served).await;
        storaged.stop();
        metad.stores_until(|stores| !is_served(stores)).await;
        std::fs::copy(&disk, &copy).unwrap();

        // The copy is probed first.
        let storaged = Storaged::start(dir, &metad.address, &[&copy, &disk]);
        let stores = metad.stores_until(is_served).await;
        assert_eq!(stores.len(), 1);
        let refused = format!(
            "{} has the same store as {}",
            copy.display(),
            disk.display()
        );
        storaged.log_until(&refused).await;
        storaged.stop();

        // Without the original, the copy counts as a disk that has moved.
        metad.stores_until(|stores| !is_served(stores)).await;
        let _storaged = Storaged::start(dir, &metad.address, &[&copy]);
        metad.stores_until(is_served).await;
    });
}
