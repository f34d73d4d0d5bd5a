//! Tests that a host with default settings serves more volumes than its arena has large buffers, and that its start and
//! a failover take few log entries.

use control_api::client::MetadClient;
use control_api::{BATCH_COMMANDS_MAX, Filter, VolumeHealth, VolumeView};
use control_state::{Command, NewVolume, Phase};
use shardmap::level::Level;
use shardmap::units::VolumeId;
use std::path::Path;
use testcluster::programs::{HOST, Programs, SERVERS};
use testcluster::{run_in_dir, until_async};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

/// The default arena has 256 large buffers, and once limited a reactor to as many NBD connections.
const VOLUMES: u16 = 260;

fn id_of(number: u16) -> VolumeId {
    VolumeId((u128::from(number) + 1).to_be_bytes())
}

/// Each slice takes a metadata page, of which the usual small stores have too few.
async fn start_with_sparse_stores(it: &mut Programs) {
    it.start_metad();
    for number in SERVERS {
        let path = it.store(number);
        let file = std::fs::File::create_new(&path).unwrap();
        file.set_len(16 << 30).unwrap();
        it.ctl(&format!("store prepare {}", path.display())).await;
        it.start_server(number);
        it.serving(number).await;
    }
}

async fn for_each_volume(client: &MetadClient, command: impl Fn(u16) -> Command) {
    let all: Vec<Command> = (0..VOLUMES).map(command).collect();
    for batch in all.chunks(BATCH_COMMANDS_MAX) {
        for reply in client.commands(Level::NEWEST, batch.to_vec()).await {
            reply.unwrap();
        }
    }
}

async fn until_all(client: &MetadClient, what: &str, is_done: impl Fn(&VolumeView) -> bool) {
    until_async(what, async || {
        let volumes = client.volumes(Filter::default()).await.unwrap();
        volumes.list.iter().all(&is_done)
    })
    .await;
}

async fn connect(socket: &Path, number: u16) -> UnixStream {
    let (mut nbd, name) = (
        UnixStream::connect(socket).await.unwrap(),
        format!("v{number}"),
    );
    nbd.read_exact(&mut [0; 18]).await.unwrap();
    let length = u32::try_from(name.len()).unwrap().to_be_bytes();
    let option = [
        b"\0\0\0\x03IHAVEOPT\0\0\0\x01",
        &length[..],
        name.as_bytes(),
    ];
    nbd.write_all(&option.concat()).await.unwrap();
    nbd.read_exact(&mut [0; 10]).await.unwrap();
    nbd
}

/// Writes the first block of all exports at once.
async fn write_all(exports: &mut [UnixStream]) {
    let header = [0x25, 0x60, 0x95, 0x13, 0, 0, 0, 1];
    let request = [&header[..], &[0; 16], &4096u32.to_be_bytes(), &[1; 4096]].concat();
    for nbd in &mut *exports {
        nbd.write_all(&request).await.unwrap();
    }
    for nbd in exports {
        let mut reply = [0; 16];
        nbd.read_exact(&mut reply).await.unwrap();
        assert_eq!(reply[4..8], [0; 4]);
    }
}

#[test]
fn hundreds_of_volumes_start_and_fail_over_in_few_log_entries() {
    run_in_dir(async |dir| {
        let mut it = Programs::new(dir);
        start_with_sparse_stores(&mut it).await;
        let client = it.metad.client.clone();
        let entries = async || client.cluster().await.unwrap().applied_index;
        let runtime_dir = it.path("run");
        it.start_clientd(&runtime_dir).await;
        it.stop(HOST);
        let host = client.hosts(Filter::default()).await.unwrap().list[0].id;
        for_each_volume(&client, |n| {
            Command::CreateVolume(NewVolume {
                shard_bytes: 4 << 20,
                ..NewVolume::new(id_of(n), format!("v{n}"), 4 << 20)
            })
        })
        .await;
        until_all(&client, "all are ready", |v| v.phase == Phase::Ready).await;
        for_each_volume(&client, |n| Command::SetDesiredAttachment {
            volume: id_of(n),
            host,
        })
        .await;

        let before = entries().await;
        it.start_clientd(&runtime_dir).await;
        let is_online =
            |v: &VolumeView| v.report.as_ref().map(|r| r.health) == Some(VolumeHealth::Online);
        until_all(&client, "all are online", is_online).await;
        let start = entries().await - before;
        let mut exports = Vec::new();
        for number in 0..VOLUMES {
            exports.push(connect(&runtime_dir.join("nbd.sock"), number).await);
        }
        write_all(&mut exports).await;

        let before = entries().await;
        it.kill("s3");
        write_all(&mut exports).await;
        let failover = entries().await - before;
        assert!(
            start <= 20 && failover <= 30,
            "{start} and {failover} log entries"
        );
    });
}
