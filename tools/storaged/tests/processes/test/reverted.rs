//! Tests a volume whose only replica is reverted to a disk image from before its newest snapshot. The cluster must
//! report the problem, and `ubsctl volume accept-reverted` must make the volume usable again.

use super::client::Client;
use super::growth::{ask_reader, ask_server};
use super::offline_resilver::{Cluster, store};
use super::secure_cluster::SecureCluster;
use backup::snapshot_reader::Connector;
use control_api::{Filter, VolumeView};
use control_state::{Command, NewVolume, Phase, VolumeChange};
use nvmf::initiator::OneShotError;
use nvmf::proto::status::Status;
use shardmap::units::{Epoch, OpenId, VolumeId};
use slice::wire::{Frame, KnownOpenIds, Opener};
use std::path::Path;
use storaged_core::open_id_proofs::OpenIdProofs;
use testcluster::metad::Metad;
use testcluster::storaged::Storaged;
use testcluster::{run_in_dir, until_async};
use uuid::Uuid;

const SINGLE: VolumeId = VolumeId([8; 16]);

/// Runs `ubsctl` and returns its exit code and all its output.
async fn ubsctl(it: &Cluster, args: &[&str]) -> (i32, String) {
    let output = it.metad.ubsctl(args).await.unwrap();
    let text = [output.stdout, output.stderr].concat();
    (
        output.status.code().unwrap(),
        String::from_utf8(text).unwrap(),
    )
}

async fn succeeds(it: &Cluster, args: &[&str]) -> String {
    let (code, text) = ubsctl(it, args).await;
    assert_eq!(code, 0, "{args:?}: {text}");
    text
}

async fn export(it: &Cluster, what: &str, to: &Path) -> Vec<u8> {
    succeeds(
        it,
        &["volume", "export", what, "--to", to.to_str().unwrap()],
    )
    .await;
    std::fs::read(to).unwrap()
}

/// Leaves the state of an `accept-reverted` that was interrupted after it had deleted the lost snapshots.
async fn interrupt_acceptance(it: &Cluster) {
    let client = &it.metad.client;
    let snapshots = client.snapshots(Filter::default()).await.unwrap().list;
    let lost = snapshots.iter().filter(|s| s.name != "old");
    let change = VolumeChange::AcceptReverted(lost.map(|s| s.generation).collect());
    let volume = SINGLE;
    let accept = Command::ChangeVolume { volume, change };
    client.run::<()>(accept).await.unwrap();
    let explained = succeeds(it, &["volume", "explain", "single"]).await;
    assert!(explained.contains("single is unavailable"), "{explained}");
}

/// The volume is spread over two stores, of which one is reverted.
#[test]
fn a_reverted_replica_is_reported_and_can_be_accepted() {
    run_in_dir(async |dir| {
        let mut it = Cluster::begin(dir, "").await;
        let new = NewVolume {
            replicas: 1,
            stride: Some(2),
            shard_bytes: 4 << 20,
            ..NewVolume::new(SINGLE, "single", 32 << 20)
        };
        it.metad.client.create_volume(new).await.unwrap();
        it.metad
            .one_until("single", "ready", |v| v.phase == Phase::Ready)
            .await;
        let mut client = Client::attach(&it.metad, SINGLE, "h1").await;
        it.write(&mut client, 0..64, 1).await;
        client.detach().await;
        succeeds(&it, &["snapshot", "create", "single", "old"]).await;
        let before = export(&it, "single@old", &dir.join("before.raw")).await;

        let idle = |v: &VolumeView| v.resilver_server.is_empty();
        let slices = it.metad.one_until("single", "idle", idle).await.slices;
        assert_eq!(slices.len(), 2);
        let number = slices[0].store.0.try_into().unwrap();
        let (disk, image) = (store(dir, number), dir.join("image"));
        it.stop_one(number);
        std::fs::copy(&disk, &image).unwrap();
        it.start(number);
        for name in ["lost-1", "lost-2"] {
            succeeds(&it, &["snapshot", "create", "single", name]).await;
        }
        it.stop_one(number);
        std::fs::rename(&image, &disk).unwrap();
        it.start(number);
        let is_served = |v: &VolumeView| {
            v.reverted
                && v.slices
                    .iter()
                    .all(|s| s.liveness == control_api::Liveness::Online)
        };
        it.metad.one_until("single", "reverted", is_served).await;

        let (code, found) = ubsctl(&it, &["doctor", "--cluster-only"]).await;
        assert!(
            code != 0 && found.contains("volume accept-reverted single"),
            "{found}"
        );
        let (code, refused) = ubsctl(&it, &["volume", "accept-reverted", "single"]).await;
        assert!(
            code == 3 && refused.contains("deleted: lost-1, lost-2."),
            "{refused}"
        );
        interrupt_acceptance(&it).await;
        succeeds(&it, &["volume", "accept-reverted", "single", "--yes"]).await;
        it.metad
            .one_until("single", "accepted", |v| !v.reverted)
            .await;
        let again = succeeds(&it, &["volume", "accept-reverted", "single"]).await;
        assert!(again.contains("can be used as it is"), "{again}");

        let snapshots = it.metad.client.snapshots(Filter::default()).await.unwrap();
        let names: Vec<_> = snapshots.list.iter().map(|s| s.name.as_str()).collect();
        assert_eq!(names, ["old"]);
        Client::attach(&it.metad, SINGLE, "h2").await.detach().await;
        for what in ["single", "single@old"] {
            assert!(export(&it, what, &dir.join(what)).await == before, "{what}");
        }
        let hosts = succeeds(&it, &["host", "ls"]).await;
        assert!(!hosts.contains("accept-"), "{hosts}");
    });
}

#[test]
fn a_host_cannot_make_the_open_ids_of_a_store_overflow() {
    run_in_dir(async |dir| {
        let metad = Metad::begin(dir).await;
        let server = Storaged::with_store(dir, &metad, 80 << 20);
        metad.stores_until(|stores| stores.len() == 1).await;
        let new = NewVolume {
            replicas: 1,
            shard_bytes: 4 << 20,
            ..NewVolume::new(SINGLE, "single", 32 << 20)
        };
        metad.client.create_volume(new).await.unwrap();
        let ready = |v: &VolumeView| v.phase == Phase::Ready;
        let nsid = metad.one_until("single", "ready", ready).await.slices[0].nsid;
        let open = async |from_store| {
            let frame = open_frame([from_store, OpenId(0)], 0);
            ask_reader(&metad, nsid.0, frame).await.map(drop)
        };
        let refused = Err(OneShotError::Refused(Status::PATH_INACCESSIBLE));
        let is_reverted = || server.log().contains("treated as reverted");
        for false_id in [u64::MAX, u64::MAX / 2, 100_000 << 32] {
            assert_eq!(open(OpenId(false_id)).await, refused);
            assert!(!is_reverted(), "{}", server.log());
        }
        assert_eq!(open(OpenId(1000 << 32)).await, refused);
        assert!(is_reverted(), "{}", server.log());
    });
}

#[test]
fn with_security_only_a_proved_open_id_closes_a_store() {
    run_in_dir(async |dir| {
        let cluster = SecureCluster::create(dir).await;
        let (it, metad) = (&cluster.programs, &cluster.programs.metad);
        let new = NewVolume {
            replicas: 1,
            shard_bytes: 4 << 20,
            ..NewVolume::new(SINGLE, "single", 4 << 20)
        };
        metad.client.create_volume(new).await.unwrap();
        let ready = |v: &VolumeView| v.phase == Phase::Ready;
        let view = &metad.one_until("single", "ready", ready).await.slices[0];
        let servers = metad.client.servers(Filter::default()).await.unwrap().list;
        let server = servers.iter().find(|s| s.id == view.server).unwrap();
        let stores = metad.client.stores(Filter::default()).await.unwrap().list;
        let uuid = stores
            .iter()
            .find(|s| s.id == view.store.real_id())
            .unwrap()
            .uuid;
        let connector = Connector::for_reader(&metad.client).await.unwrap();
        let ask = |frame| ask_server(server.clone(), connector.clone(), (view.nsid.0, frame));
        let status = async || {
            let command = slice::Command::<(), ()>::SliceState;
            let reply = ask(command.frame().unwrap()).await.ok()?;
            let response =
                command.decode_response::<slice::Presence, ()>(reply.result, &reply.data);
            let Ok(slice::Response::Status(status)) = response else {
                panic!("{response:?}");
            };
            Some(status)
        };
        let before = status().await.unwrap();

        // This stands for the same server in a history that is lost.
        let file = it.path(&format!("s{}/open-id-secret", view.store.0));
        let text = std::fs::read_to_string(file).unwrap();
        let mut twin = OpenIdProofs::new(Uuid::parse_str(text.trim()).unwrap().as_bytes(), []);
        twin.on_opened(0, uuid, true);
        assert_eq!(twin.proof(0, before.open_id), Some(before.open_id_proof));

        let (lost, false_id) = (OpenId(100 << 32), OpenId(10_000 << 32));
        let proof = twin.proof(0, lost).unwrap();
        for ids in [[false_id, OpenId(0)], [lost, OpenId(0)]] {
            until_async("the last copy is served", async || status().await.is_some()).await;
            assert_eq!(status().await.unwrap().open_id, before.open_id);
            let refused = Err(OneShotError::Refused(Status::PATH_INACCESSIBLE));
            assert_eq!(ask(open_frame(ids, proof)).await.map(drop), refused);
        }
        until_async("the store reopens after the lost ID only", async || {
            status()
                .await
                .is_some_and(|s| (lost.0..false_id.0).contains(&s.open_id.0))
        })
        .await;
    });
}

#[test]
fn an_unproved_open_id_gets_its_replica_recreated() {
    run_in_dir(async |dir| {
        let cluster = SecureCluster::create(dir).await;
        let metad = &cluster.programs.metad;
        let new = NewVolume {
            replicas: 2,
            stride: Some(2),
            shard_bytes: 4 << 20,
            ..NewVolume::new(SINGLE, "pair", 4 << 20)
        };
        metad.client.create_volume(new).await.unwrap();
        let ready = |v: &VolumeView| v.phase == Phase::Ready && v.slices.iter().all(|s| s.in_sync);
        let old = &metad.one_until("pair", "ready", ready).await.slices[0];
        let servers = metad.client.servers(Filter::default()).await.unwrap().list;
        let server = servers.into_iter().find(|s| s.id == old.server).unwrap();
        let connector = Connector::for_reader(&metad.client).await.unwrap();
        let frame = open_frame([OpenId(0), OpenId(1000 << 32)], 0);
        let answer = ask_server(server, connector, (old.nsid.0, frame)).await;
        assert_eq!(
            answer.map(drop),
            Err(OneShotError::Refused(Status::PATH_INACCESSIBLE))
        );
        let is_recreated = |v: &VolumeView| ready(v) && v.slices.iter().all(|s| s.nsid != old.nsid);
        let slices = metad
            .one_until("pair", "recreated", is_recreated)
            .await
            .slices;
        assert_eq!(slices.len(), 2);
    });
}

fn open_frame([from_store, from_metad]: [OpenId; 2], proof: u64) -> Frame {
    let open = slice::Command::<(), ()>::OpenSlice { epoch: Epoch(1) };
    let mut frame = open.frame().unwrap();
    let opener = Opener {
        volume: SINGLE,
        ticket: [0; 32],
        known: Some(KnownOpenIds {
            from_store,
            from_metad,
            proof,
        }),
    };
    opener.add_to(&mut frame);
    frame
}
