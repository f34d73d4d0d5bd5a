//! Benchmarks D9 and D10: measure the Raft log entries and the CPU time that metad needs to delete and create many
//! volumes.

use super::metads;
use super::state::{new_server, volume_id};
use super::upper_bound::at_most;
use crate::cpu::process_ns;
use crate::outcome::float;
use crate::suite::cluster::{Cluster, SERVERS};
use crate::suite::progress;
use crate::suite::report::{Budget, Row};
use anyhow::{Context, Result, bail};
use control_api::client::MetadClient;
use control_api::{Filter, Reporter, StoreReport};
use control_state::limits::VOLUME_BYTES_MIN;
use control_state::{NewServer, NewStore, NewVolume, Phase, Pool};
use futures::{StreamExt as _, TryStreamExt as _};
use shardmap::units::{ServerId, StoreId};
use std::collections::BTreeSet;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};
use uuid::Uuid;

const DELETED: u32 = 1_000;
/// A store has one metadata page per 8 MiB, and each slice needs one. The files are sparse.
const STORE_BYTES: u64 = 10 << 30;
const MOCK_STORE_BYTES: u64 = 1 << 40;
/// The number of volumes that are created one at a time to sample the CPU cost.
const SAMPLE: u32 = 50;
/// Commands in flight while the cluster is filled or emptied.
const CONCURRENT: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(900);
const POLL: Duration = Duration::from_millis(250);

fn name_of(number: u32) -> String {
    format!("volume{number}")
}

pub(super) async fn measure(scratch: &Path, quick: bool) -> Result<Vec<Budget>> {
    let total = if quick { 2_000 } else { 10_000 };
    let (early, late) = creation_costs(scratch, total).await?;
    let (entries, ready) = deletion_costs(scratch).await?;
    let figure = |name: &str, ms| Row {
        aim: None,
        ..at_most(name, ms, 0.0)
    };
    let deletion = vec![
        at_most("log entries per volume", entries, 10.0),
        at_most("s until a new volume is ready", ready.as_secs_f64(), 5.0),
    ];
    let creation = vec![
        figure("CPU ms for volume 100", early),
        figure(&format!("CPU ms for volume {total}"), late),
        at_most("ratio", late / early, 2.0),
    ];
    Ok(vec![
        Budget::of("D9", "1 000 volumes deleted", "the design", deletion),
        Budget::of("D10", "CPU of metad per new volume", "volume 100", creation),
    ])
}

/// Returns metad's CPU milliseconds for volume 100 and for volume `total`. The storage servers are mocks, because real
/// stores for 10 000 slices need 100 GiB each.
async fn creation_costs(scratch: &Path, total: u32) -> Result<(f64, f64)> {
    let shape = ["--metads", "1", "--storageds", "1", "--no-clientd"];
    let cluster = Cluster::up(&scratch.join("creation"), &shape)?;
    cluster.ctl(&["server", "cordon", "storaged1"])?;
    let processes = cluster.processes()?;
    let pid = processes.iter().find_map(|p| p.strip_prefix("metad1="));
    let pid: u32 = pid.context("metad does not run")?.parse()?;
    let new_client = || metads::client(std::slice::from_ref(&cluster.metad));
    let mut servers = Vec::new();
    for number in 1..=3 {
        let client = new_client();
        let (server, store) = register(&client, number).await?;
        servers.push(confirm_slices(client, server, store));
    }
    progress(&format!("{total} volumes are created"));
    let costs = async {
        let client = new_client();
        let early = cpu_per_volume(&client, pid, 0..100).await?;
        Ok((early, cpu_per_volume(&client, pid, 100..total).await?))
    };
    tokio::select! {
        costs = costs => costs,
        Err(error) = futures::future::try_join_all(servers) => Err(error),
    }
}

async fn register(client: &MetadClient, number: u32) -> Result<(ServerId, StoreId)> {
    let server = NewServer {
        cluster: None,
        ..new_server(number)
    };
    let server = client.register_server(server).await?;
    let store = NewStore {
        cluster: client.cluster().await?.uuid,
        server,
        uuid: Uuid::from_u128(u128::from(number)),
        size_bytes: MOCK_STORE_BYTES,
        address: None,
        pool: Pool::default(),
    };
    Ok((server, client.register_store(store).await?))
}

/// Acts as a mock storaged: reports health, watches its slices, and confirms each new slice once. Returns only on an
/// error.
async fn confirm_slices(client: MetadClient, server: ServerId, store: StoreId) -> Result<()> {
    let reports = client.reporter(Reporter::Server(server));
    reports.change(|contents| {
        contents.stores.push(StoreReport {
            store,
            size_bytes: MOCK_STORE_BYTES,
            ..StoreReport::default()
        })
    });
    let (mut after, mut confirmed) = (0, BTreeSet::new());
    loop {
        let desired = client.watch_slices(server, after).await?;
        after = desired.index;
        let new = desired
            .slices
            .iter()
            .filter(|s| !s.confirmed && confirmed.insert(s.nsid));
        let confirmations = new.map(|s| client.confirm_slice(s.store, s.nsid, s.size_blocks));
        futures::future::try_join_all(confirmations).await?;
    }
}

/// Deletes volumes from three real storage servers; see [`delete_many`].
async fn deletion_costs(scratch: &Path) -> Result<(f64, Duration)> {
    let cluster = Cluster::with_stores_of(STORE_BYTES, &scratch.join("deletion"), &SERVERS)?;
    let client = metads::client(std::slice::from_ref(&cluster.metad));
    progress(&format!("{DELETED} volumes are created and deleted"));
    create_many(&client, 0..DELETED).await?;
    delete_many(&client).await
}

async fn create_many(client: &MetadClient, numbers: Range<u32>) -> Result<()> {
    let requests = futures::stream::iter(numbers.clone()).map(|number| request(client, number));
    requests
        .buffer_unordered(CONCURRENT)
        .try_collect::<()>()
        .await?;
    let waits = futures::stream::iter(numbers).map(|number| until_ready(client, number));
    waits.buffer_unordered(CONCURRENT).try_collect().await
}

/// Creates these volumes, and returns the CPU milliseconds that metad needs for each of the last ones until it is
/// ready.
async fn cpu_per_volume(client: &MetadClient, pid: u32, numbers: Range<u32>) -> Result<f64> {
    let sample = numbers.end - SAMPLE..numbers.end;
    create_many(client, numbers.start..sample.start).await?;
    let before = process_ns(pid)?;
    for number in sample {
        create(client, number).await?;
    }
    let used_ns = process_ns(pid)?.saturating_sub(before);
    Ok(float(used_ns) / 1e6 / f64::from(SAMPLE))
}

/// Creates a volume with three replicas, and waits until it is ready.
async fn create(client: &MetadClient, number: u32) -> Result<()> {
    request(client, number).await?;
    until_ready(client, number).await
}

async fn request(client: &MetadClient, number: u32) -> Result<()> {
    let new = NewVolume {
        shard_bytes: VOLUME_BYTES_MIN,
        ..NewVolume::new(volume_id(number), name_of(number), VOLUME_BYTES_MIN)
    };
    client.create_volume(new).await?;
    Ok(())
}

async fn until_ready(client: &MetadClient, number: u32) -> Result<()> {
    let name = name_of(number);
    let mut filter = Filter { name, version: 0 };
    let ready = async {
        loop {
            let found = client.volumes(filter.clone()).await?;
            if found.list.iter().any(|volume| volume.phase == Phase::Ready) {
                return Ok(());
            }
            filter.version = found.version;
        }
    };
    let ready = tokio::time::timeout(TIMEOUT, ready).await;
    ready.with_context(|| format!("{} is not ready after {TIMEOUT:?}", name_of(number)))?
}

/// Deletes the volumes. Returns the log entries per deleted volume, and the time until a volume that is created right
/// after the last request is ready.
async fn delete_many(client: &MetadClient) -> Result<(f64, Duration)> {
    let before = client.cluster().await?.applied_index;
    let deletions = futures::stream::iter(0..DELETED);
    let deletions = deletions.map(|number| client.delete_volume(volume_id(number), false));
    deletions
        .buffer_unordered(CONCURRENT)
        .try_collect::<()>()
        .await?;
    let began = Instant::now();
    create(client, DELETED).await?;
    let ready = began.elapsed();
    for number in 0..DELETED {
        let filter = Filter {
            name: Uuid::from_bytes(volume_id(number).0).to_string(),
            version: 0,
        };
        while !client.volumes(filter.clone()).await?.list.is_empty() {
            if began.elapsed() > TIMEOUT {
                bail!("{} is not deleted after {TIMEOUT:?}", name_of(number));
            }
            tokio::time::sleep(POLL).await;
        }
    }
    // Servers may still be sending confirmations of slices that are already gone.
    let mut applied = before;
    while began.elapsed() < TIMEOUT {
        let previous = std::mem::replace(&mut applied, client.cluster().await?.applied_index);
        if applied == previous {
            return Ok((float(applied - before) / f64::from(DELETED), ready));
        }
        tokio::time::sleep(POLL).await;
    }
    bail!("the log still grows {TIMEOUT:?} after the deletion")
}
