//! Checks that a set of inventories describes one cluster, finds the servers that are missing from it, and groups the
//! slices by volume.

use crate::inventory::{Inventory, InventoryError, Slice, Store};
use crate::report::Report;
use shardmap::units::{Nsid, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// An inventory, and the name of its file for messages.
#[derive(Clone, Debug)]
pub struct InventoryFile {
    pub name: String,
    pub inventory: Inventory,
}

/// The reason why a set of inventories cannot be used at all.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InputError {
    #[error("no inventory was given; run `ubs-rescue inventory` on each storage server")]
    NoInventory,
    #[error("cannot use {file}: {source}")]
    Invalid {
        file: String,
        source: InventoryError,
    },
    #[error(
        "{file} belongs to cluster {found}, but {other_file} belongs to cluster {expected}; pass the inventories of \
         one cluster only"
    )]
    OtherCluster {
        file: String,
        found: Uuid,
        other_file: String,
        expected: Uuid,
    },
    #[error("{first} and {second} both describe {what}; pass one current inventory of each server")]
    Duplicate {
        what: String,
        first: String,
        second: String,
    },
    /// metad would refuse to register the cluster, a server or a store.
    #[error("cannot use {origin}: {reason}")]
    Rejected { origin: String, reason: String },
    #[error(
        "the inventories contradict each other: {0}; create them again while all servers are stopped"
    )]
    Inconsistent(String),
}

/// A slice, and the store on which it was found.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Found<'a> {
    pub(crate) store: StoreId,
    pub(crate) slice: &'a Slice,
}

/// The inventories of different servers of one cluster.
#[derive(Debug)]
pub(crate) struct Survey<'a> {
    /// Ordered by the name of the server.
    pub(crate) files: Vec<&'a InventoryFile>,
    /// Servers that belonged to the cluster and have no inventory.
    missing_servers: BTreeSet<Uuid>,
    /// False if no inventory lists the servers of the cluster, so that a missing one cannot be detected.
    has_server_list: bool,
    /// Whether some store of the cluster may be missing from the inventories.
    pub(crate) has_gaps: bool,
}

impl<'a> Survey<'a> {
    pub(crate) fn of(files: &'a [InventoryFile]) -> Result<Self, InputError> {
        for InventoryFile { name, inventory } in files {
            inventory.check().map_err(|source| InputError::Invalid {
                file: name.clone(),
                source,
            })?;
        }
        check_one_cluster(files)?;
        check_no_duplicates(files)?;
        let missing_servers = missing_servers(files);
        let excludes = |file: &InventoryFile| !file.inventory.excluded_stores.is_empty();
        let has_server_list = files.iter().any(|f| !f.inventory.known_servers.is_empty());
        let has_gaps =
            !has_server_list || !missing_servers.is_empty() || files.iter().any(excludes);
        let mut files: Vec<&InventoryFile> = files.iter().collect();
        files.sort_by_key(|file| &file.inventory.server.name);
        Ok(Self {
            files,
            missing_servers,
            has_server_list,
            has_gaps,
        })
    }

    pub(crate) fn cluster(&self) -> Uuid {
        self.files[0].inventory.cluster
    }

    /// Returns the newest lineage of metad that any server has seen.
    pub(crate) fn lineage(&self) -> u16 {
        let lineages = self.files.iter().map(|file| file.inventory.lineage());
        u16::try_from(lineages.fold(1, u64::max)).expect("the inventories were checked")
    }

    /// Returns the highest NSID on any store, whether or not its slice is recovered.
    pub(crate) fn last_nsid(&self) -> Nsid {
        let slices = self.files.iter().flat_map(|file| file.inventory.slices());
        slices.map(|slice| slice.nsid).max().unwrap_or_default()
    }

    /// Iterates over the stores with the IDs that they get when they are registered in this order.
    fn stores(&self) -> impl Iterator<Item = (StoreId, &'a Store)> + '_ {
        let stores = self.files.iter().flat_map(|file| &file.inventory.stores);
        (1..).map(StoreId).zip(stores)
    }

    /// Returns the slices of each volume. A parent comes before its clones.
    pub(crate) fn volumes(&self) -> Vec<(VolumeId, Vec<Found<'a>>)> {
        let mut volumes = BTreeMap::<VolumeId, Vec<Found<'a>>>::new();
        for (store, contents) in self.stores() {
            for slice in &contents.slices {
                let id = VolumeId(slice.volume.into_bytes());
                volumes.entry(id).or_default().push(Found { store, slice });
            }
        }
        let mut volumes: Vec<_> = volumes.into_iter().collect();
        // Each slice of a clone has a higher NSID than the parent's slice on its store. Only S3 slices have no parent.
        volumes.sort_by_cached_key(|(_, slices)| {
            let full = slices.iter().filter(|found| !found.slice.s3);
            full.map(|found| found.slice.nsid).min()
        });
        volumes
    }

    /// Returns a report that has no volumes yet.
    pub(crate) fn empty_report(&self) -> Report {
        let excluded = self.files.iter().flat_map(|file| {
            let server = &file.inventory.server.name;
            let paths = file.inventory.excluded_stores.iter();
            paths.map(move |path| format!("{path} on {server}"))
        });
        Report {
            cluster: self.cluster(),
            servers: self.files.len(),
            stores: self.stores().count(),
            missing_servers: self.missing_servers.clone(),
            has_server_list: self.has_server_list,
            excluded_stores: excluded.collect(),
            recovered: Vec::new(),
            left_out: Vec::new(),
        }
    }
}

/// Refuses a file whose cluster differs from that of most files.
fn check_one_cluster(files: &[InventoryFile]) -> Result<(), InputError> {
    let mut counts = BTreeMap::<Uuid, usize>::new();
    for file in files {
        *counts.entry(file.inventory.cluster).or_default() += 1;
    }
    let usual = files.iter().rev();
    let usual = usual.max_by_key(|file| counts[&file.inventory.cluster]);
    let usual = usual.ok_or(InputError::NoInventory)?;
    let expected = usual.inventory.cluster;
    match files.iter().find(|f| f.inventory.cluster != expected) {
        None => Ok(()),
        Some(other) => Err(InputError::OtherCluster {
            file: other.name.clone(),
            found: other.inventory.cluster,
            other_file: usual.name.clone(),
            expected,
        }),
    }
}

fn check_no_duplicates(files: &[InventoryFile]) -> Result<(), InputError> {
    let mut described_by = BTreeMap::<String, &str>::new();
    for InventoryFile { name, inventory } in files {
        let server = &inventory.server;
        let server = [&server.name, &server.uuid.to_string()].map(|s| format!("server {s}"));
        let stores = inventory.stores.iter().map(|s| format!("store {}", s.uuid));
        for what in server.into_iter().chain(stores) {
            if let Some(first) = described_by.insert(what.clone(), name) {
                return Err(InputError::Duplicate {
                    what,
                    first: first.to_owned(),
                    second: name.clone(),
                });
            }
        }
    }
    Ok(())
}

/// Returns the servers without an inventory. Only the newest list of servers counts, because a server that was offline
/// may still list one that was removed.
fn missing_servers(files: &[InventoryFile]) -> BTreeSet<Uuid> {
    let inventories = || files.iter().map(|file| &file.inventory);
    let lists = || inventories().filter(|inventory| !inventory.known_servers.is_empty());
    let newest = lists().map(|inventory| inventory.list_index).max();
    let current = lists().filter(|inventory| Some(inventory.list_index) == newest);
    let known: BTreeSet<Uuid> = current.flat_map(|i| i.known_servers.clone()).collect();
    &known - &inventories().map(|i| i.server.uuid).collect()
}
