//! Describes the stores of one stopped storage server as an [`Inventory`], from which `metad --rebuild` rebuilds the
//! cluster's metadata.
//!
//! The server's data directory adds its identity, the cluster's other servers, and the evidence of a reverted disk.

use crate::disks::{Disk, DiskError, Disks};
use control_rebuild::Inventory;
use control_rebuild::inventory::{FORMAT, Server, Store, VERSION};
pub use control_state::Pool;
use control_state::STORAGED_HOST_NQN_PREFIX;
use serde::Deserialize;
use shardmap::units::OpenId;
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use storaged_core::{SliceBackups, describe_slice};
use uuid::Uuid;

/// The settings of a storage server that an inventory needs.
#[derive(Clone, Debug)]
pub struct ServerSettings {
    pub name: String,
    pub address: SocketAddr,
    pub labels: BTreeMap<String, String>,
    pub data_dir: PathBuf,
    /// The stores to read.
    pub stores: Vec<PathBuf>,
    /// The pool of each store.
    pub pools: BTreeMap<PathBuf, Pool>,
    /// The configured stores that the operator has excluded.
    pub excluded: Vec<PathBuf>,
}

/// The reason why no inventory was made.
#[derive(Debug, thiserror::Error)]
pub enum InventoryFault {
    #[error("{0}; if a disk has failed permanently, leave it out with --exclude PATH")]
    Disk(#[from] DiskError),
    #[error("cannot read {path}: {reason}")]
    Unreadable { path: PathBuf, reason: String },
    #[error(
        "{0} does not exist; if the data directory was lost, start storaged once while no metad is running, stop it, \
         and repeat this command"
    )]
    NoIdentity(PathBuf),
    #[error(
        "all stores are excluded, and this server has never joined a cluster; it needs no inventory"
    )]
    NoCluster,
    #[error(
        "{path} belongs to cluster {found}, but {identity} names cluster {expected}; leave the disk out with \
         --exclude, or delete the line `cluster` from that file if the server has joined the wrong cluster"
    )]
    OtherCluster {
        path: PathBuf,
        found: Uuid,
        identity: PathBuf,
        expected: Uuid,
    },
    #[error(
        "{0} was reverted to an old image, so its replicas are stale although they look current; leave it out with \
         --exclude, and copy volumes that have no other replica with `ubs-rescue export`"
    )]
    Reverted(PathBuf),
}

#[derive(Deserialize)]
struct Identity {
    uuid: Uuid,
    cluster: Option<Uuid>,
}

/// Reads the stores and the data directory, and changes neither. Fails if a storaged has one of the stores open.
pub fn take_inventory(settings: &ServerSettings) -> Result<Inventory, InventoryFault> {
    let disks = (!settings.stores.is_empty()).then(|| Disks::open(&settings.stores));
    let disks = disks.transpose()?;
    let disks = disks.as_ref().map_or(&[][..], Disks::all);
    let identity_path = settings.data_dir.join("identity.toml");
    let identity = read_identity(&identity_path)?;
    let cluster = identity
        .cluster
        .or_else(|| disks.first().map(Disk::cluster));
    let cluster = cluster.ok_or(InventoryFault::NoCluster)?;
    if let Some(disk) = disks.iter().find(|disk| disk.cluster() != cluster) {
        return Err(InventoryFault::OtherCluster {
            path: disk.path.clone(),
            found: disk.cluster(),
            identity: identity_path,
            expected: cluster,
        });
    }
    // As in storaged, a missing file or a torn line only means that the information is not available.
    let saved = |file| read(&settings.data_dir.join(file)).map(Option::unwrap_or_default);
    let open_ids = saved("lives")?;
    if let Some(disk) = disks.iter().find(|disk| is_reverted(disk, &open_ids)) {
        return Err(InventoryFault::Reverted(disk.path.clone()));
    }
    let list_index = saved("list-index")?;
    let list_index = list_index.trim().strip_prefix(&format!("{cluster} "));
    let hosts = saved("hosts")?;
    let servers = hosts.lines();
    let servers =
        servers.filter_map(|nqn| nqn.strip_prefix(STORAGED_HOST_NQN_PREFIX)?.parse().ok());
    let backups = SliceBackups::parse(&saved(SliceBackups::FILE)?);
    let excluded = settings.excluded.iter();
    Ok(Inventory {
        format: FORMAT.to_owned(),
        version: VERSION,
        cluster,
        server: Server {
            uuid: identity.uuid,
            name: settings.name.clone(),
            address: settings.address,
            labels: settings.labels.clone(),
        },
        list_index: list_index.and_then(|index| index.parse().ok()).unwrap_or(0),
        known_servers: servers.collect(),
        excluded_stores: excluded.map(|path| path.display().to_string()).collect(),
        stores: disks
            .iter()
            .map(|disk| describe_store(disk, settings, &backups))
            .collect(),
    })
}

fn read(path: &Path) -> Result<Option<String>, InventoryFault> {
    match std::fs::read_to_string(path) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        Err(error) => Err(InventoryFault::Unreadable {
            path: path.to_owned(),
            reason: error.to_string(),
        }),
    }
}

fn read_identity(path: &Path) -> Result<Identity, InventoryFault> {
    let text = read(path)?.ok_or_else(|| InventoryFault::NoIdentity(path.to_owned()))?;
    toml::from_str(&text).map_err(|error| InventoryFault::Unreadable {
        path: path.to_owned(),
        reason: error.to_string(),
    })
}

/// Returns whether the data directory remembers an opening of the store that its disk does not (rule B3).
fn is_reverted(disk: &Disk, open_ids: &str) -> bool {
    let prefix = format!("{} ", disk.uuid());
    let ours = open_ids
        .lines()
        .filter_map(|line| line.strip_prefix(&prefix));
    let mut ours = ours.filter_map(|hex| u64::from_str_radix(hex, 16).ok());
    ours.any(|open_id| disk.store.is_older_than(OpenId(open_id)))
}

fn describe_store(disk: &Disk, settings: &ServerSettings, backups: &SliceBackups) -> Store {
    let slices = disk.store.slices().map(|state| {
        let generations = disk.store.generations(state.spec.nsid);
        describe_slice(
            &state,
            &generations.expect("the store has listed the slice"),
        )
    });
    let mut slices: Vec<_> = slices.collect();
    backups.add_to(&mut slices);
    Store {
        uuid: disk.uuid(),
        path: disk.path.display().to_string(),
        capacity_bytes: disk.store.status().capacity_bytes,
        pool: settings.pools.get(&disk.path).cloned().unwrap_or_default(),
        slices,
    }
}
