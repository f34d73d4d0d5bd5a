//! Tests that a store can grow while it is in use, after its backing file was enlarged (ADR 0014).

use super::client::{CHUNK_BLOCKS, Client};
use super::offline_resilver::{VOLUME, check_chunks};
use backup::snapshot_reader::Connector;
use control_api::{Filter, Liveness, ServerView, StoreView, VolumeView};
use control_state::{NewVolume, reader_host_nqn};
use nvmf::initiator::{Config, OneShot, OneShotError, Reply, Request};
use nvmf::proto::status::Status;
use reactor::{ArenaConfig, UringConfig, UringDriver};
use shardmap::units::{Epoch, VolumeId};
use slice::growth::{self, GrowthFault, Outcome};
use slice::wire::{Frame, Opener};
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use store::{OfflineStore, Store};
use testcluster::metad::Metad;
use testcluster::run_in_dir;
use testcluster::storaged::Storaged;
use uuid::Uuid;

const MIB: u64 = 1 << 20;
const BEFORE: u64 = 80 * MIB;
const AFTER: u64 = 200 * MIB;
/// Larger than the store's capacity before the growth.
const VOLUME_BYTES: u64 = 128 * MIB;
const CHUNKS: u64 = VOLUME_BYTES / (CHUNK_BLOCKS as u64 * 4096);

fn volume(id: VolumeId, name: &str, size_bytes: u64) -> NewVolume {
    NewVolume {
        replicas: 1,
        shard_bytes: 4 << 20,
        ..NewVolume::new(id, name, size_bytes)
    }
}

/// Sends a vendor command to the only server, connecting with this host NQN.
async fn ask(
    metad: &Metad,
    host_nqn: String,
    (nsid, frame): (u32, Frame),
) -> Result<Reply, OneShotError> {
    let servers = metad.client.servers(Filter::default()).await.unwrap().list;
    let server = servers.into_iter().next().unwrap();
    ask_server(server, Connector::plaintext(host_nqn), (nsid, frame)).await
}

pub(super) async fn ask_server(
    server: ServerView,
    connector: Connector,
    (nsid, frame): (u32, Frame),
) -> Result<Reply, OneShotError> {
    let asked = tokio::task::spawn_blocking(move || {
        let arena = ArenaConfig::of([64, 32, 48]);
        let mut driver = UringDriver::new(UringConfig {
            arena,
            ..UringConfig::default()
        })
        .unwrap();
        let config = Config::new(1, connector.host_nqn().to_owned(), [7; 16]);
        let to = (server.address, server.subsystem_nqn.as_str());
        let request = Request::Vendor { nsid, frame };
        let mut request =
            connector.start(&mut driver, |io| OneShot::begin(io, config, to, request));
        driver.run(&mut request);
        request.into_app().result()
    });
    asked.await.unwrap()
}

pub(super) async fn ask_reader(
    metad: &Metad,
    nsid: u32,
    frame: Frame,
) -> Result<Reply, OneShotError> {
    let cluster = metad.client.cluster().await.unwrap().uuid;
    ask(metad, reader_host_nqn(cluster), (nsid, frame)).await
}

async fn grow(metad: &Metad, store: Uuid) -> Outcome {
    let reply = ask_reader(metad, 0, growth::encode_request(*store.as_bytes())).await;
    growth::decode_response(&reply.unwrap().data).unwrap()
}

/// Tries to open the first volume's slice with the ID of another volume.
async fn mistake(metad: &Metad) -> Result<Reply, OneShotError> {
    let volumes = metad.client.volumes(Filter::default()).await.unwrap().list;
    let epoch = Epoch(u64::MAX);
    let open = slice::Command::<(), ()>::OpenSlice { epoch };
    let mut open = open.frame().unwrap();
    let opener = Opener {
        volume: VolumeId([77; 16]),
        ticket: [0; 32],
        known: None,
    };
    opener.add_to(&mut open);
    ask_reader(metad, volumes[0].slices[0].nsid.0, open).await
}

/// Returns whether the store is online and reports at least the size of the volume as used.
fn is_full(stores: &[StoreView]) -> bool {
    let report = stores[0].report.as_ref();
    let used = report.is_some_and(|r| r.used_bytes >= VOLUME_BYTES);
    used && stores[0].liveness == Liveness::Online
}

#[test]
fn a_store_grows_into_its_enlarged_file_while_a_host_uses_it() {
    run_in_dir(async |dir| {
        let metad = Metad::begin(dir).await;
        let server = Storaged::with_store(dir, &metad, BEFORE);
        let stores = metad.stores_until(|stores| stores.len() == 1).await;
        let (store, before) = (stores[0].uuid, stores[0].size_bytes);
        assert!(before < BEFORE && before + 16 * MIB < VOLUME_BYTES);
        let new = volume(VOLUME, "v", VOLUME_BYTES);
        metad.client.create_volume(new).await.unwrap();
        let ready = |v: &VolumeView| v.slices.iter().all(|s| s.confirmed);
        metad.one_until("v", "ready", ready).await;
        let mut client = Client::attach(&metad, VOLUME, "h1").await;
        for chunk in 0..32 {
            client.write(chunk, 1).await;
        }
        client.flush().await;
        // Requests that must fail: growing before the file was enlarged, growing an unknown store, opening a slice as
        // another volume, and creating a volume that does not fit.
        let refused = GrowthFault::TooLittle {
            device_bytes: BEFORE,
            used_bytes: BEFORE,
        };
        assert_eq!(grow(&metad, store).await, Err(refused));
        let other = ask_reader(&metad, 0, growth::encode_request([1; 16])).await;
        assert_eq!(other, Err(OneShotError::Refused(Status::STORE_FAULTED)));
        let unknown = Err(OneShotError::Refused(Status::UNKNOWN_VOLUME));
        assert_eq!(mistake(&metad).await, unknown);
        let more = volume(VolumeId([9; 16]), "w", 64 * MIB);
        let full = metad.client.create_volume(more.clone()).await;
        assert!(full.is_err(), "{full:?}");

        let path = dir.join("s1.img");
        let file = OpenOptions::new().write(true).open(&path).unwrap();
        file.set_len(AFTER).unwrap();
        let grown = grow(&metad, store).await.unwrap();
        assert_eq!(grown.capacity_bytes_before, before);
        let capacity = grown.capacity_bytes;
        assert!(capacity > before + (AFTER - BEFORE) - 4 * MIB);
        let known = |stores: &[StoreView]| stores[0].size_bytes == capacity;
        metad.stores_until(known).await;
        assert!(server.log().contains("store grown"), "{}", server.log());
        metad.client.create_volume(more).await.unwrap();
        // Write more than the old capacity, so that both the old and the new segment are used.
        let mut written = BTreeMap::new();
        for chunk in 0..CHUNKS {
            client.write(chunk, 2).await;
            written.insert(chunk, 2);
        }
        client.flush().await;
        client.detach().await;
        server.kill_9();
        metad
            .stores_until(|s| s[0].liveness != Liveness::Online)
            .await;
        let server = Storaged::with_store(dir, &metad, BEFORE);
        metad.stores_until(|s| is_full(s) && known(s)).await;
        server.stop();
        let info = Store::inspect(&path).unwrap();
        assert_eq!((info.capacity_bytes, info.growths), (capacity, 1));
        assert_eq!((info.device_bytes, info.unused_bytes()), (AFTER, 0));
        let examined = OfflineStore::open(&path).unwrap();
        let slice = examined.slices().find(|s| s.spec.volume == VOLUME).unwrap();
        check_chunks(&examined, slice.spec.nsid, (1, 0), &written);
        let verified = examined.verify(&mut |_| {});
        assert_eq!((verified.corrupt, verified.unreadable), (0, 0));
        // A file that has shrunk again is refused, with an explanation.
        file.set_len(BEFORE).unwrap();
        let refused = Store::check(&path).unwrap_err().to_string();
        assert!(refused.contains("it shrank"), "{refused}");
    });
}
