//! Tests a storaged with two reactors (IO threads): each store must be served at the network address of its reactor.

use super::client::Client;
use super::offline_resilver::{VOLUME, store};
use control_api::{Filter, StoreHealth, StoreView, VolumeView};
use control_state::{Domain, NewVolume};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use testcluster::metad::Metad;
use testcluster::storaged::{Setup, Storaged};
use testcluster::{reserve_ip, run_in_dir};

const STORE_BYTES: u64 = 128 << 20;

fn start(dir: &Path, metad: &Metad, reactors: usize) -> Storaged {
    let table = |number: usize| {
        let path = store(dir, number).display().to_string();
        format!("[[store]]\npath = \"{path}\"\ncreate_bytes = {STORE_BYTES}\n")
    };
    let setup = Setup {
        name: "s1",
        listen: &format!("{}:0", reserve_ip()),
        more: &format!("reactors = {reactors}"),
        tables: &[1, 2].map(table).concat(),
    };
    Storaged::launch(dir, &metad.address, &setup)
}

fn addresses(stores: &[StoreView]) -> BTreeSet<SocketAddr> {
    stores.iter().filter_map(|store| store.address).collect()
}

/// Waits until both stores are served at `count` distinct addresses, one of which is the server's.
async fn served_at(metad: &Metad, count: usize) -> Vec<StoreView> {
    let sound = |store: &StoreView| {
        let report = store.report.as_ref();
        report.is_some_and(|r| r.health == StoreHealth::Online)
    };
    let done = |stores: &[StoreView]| {
        let all = stores.iter().filter(|store| sound(store)).count() == 2;
        all && addresses(stores).len() == count
    };
    let stores = metad.stores_until(done).await;
    let servers = metad.client.servers(Filter::default()).await.unwrap().list;
    assert!(addresses(&stores).contains(&servers[0].address));
    stores
}

async fn write_all(metad: &Metad, host: &str, version: u64) {
    let mut client = Client::attach(metad, VOLUME, host).await;
    for chunk in 0..16 {
        client.write(chunk, version).await;
    }
    client.flush().await;
    client.detach().await;
}

#[test]
fn each_store_is_served_at_the_address_of_its_reactor() {
    run_in_dir(async |dir| {
        let metad = Metad::begin(dir).await;
        let server = start(dir, &metad, 2);
        served_at(&metad, 2).await;
        let new = NewVolume {
            replicas: 2,
            shard_bytes: 4 << 20,
            stride: Some(2),
            min_in_sync: 2,
            domain: Domain::Store,
            ..NewVolume::new(VOLUME, "v", 16 << 20)
        };
        metad.client.create_volume(new).await.unwrap();
        let ready = |v: &VolumeView| v.slices.iter().all(|s| s.confirmed);
        let volume = metad.one_until("v", "ready", ready).await;
        let reached: BTreeSet<_> = volume.slices.iter().map(|s| s.address).collect();
        assert_eq!(reached.len(), 2, "{volume:?}");
        write_all(&metad, "h1", 1).await;
        // Both stores have all the data, because the volume accepts no writes with fewer than two in sync.
        server.stop();

        let server = start(dir, &metad, 1);
        served_at(&metad, 1).await;
        write_all(&metad, "h2", 2).await;
        let volume = metad.one_until("v", "is there", |_| true).await;
        assert!(volume.slices.iter().all(|s| s.in_sync), "{volume:?}");
        server.stop();
    });
}
