//! The format of an *inventory*: a JSON document that describes one storage server, its stores and their slices.
//! `docs/internals/formats.md` specifies it.

pub use control_state::Pool;
pub use control_state::inventory::{Parent, Slice, Stamp};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use uuid::Uuid;

/// The value of the key `format`.
pub const FORMAT: &str = "ublkstor-inventory";
/// The only version of the format so far.
pub const VERSION: u32 = 1;
/// The maximum size of an inventory, in bytes. A slice takes about 700 bytes, and each of its snapshots about 20.
pub const BYTES_MAX: u64 = 1 << 30;
/// The highest lineage from which a rebuild can continue. It leaves room for the lineages that a restore skips.
const LINEAGE_MAX: u64 = 65_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Inventory {
    /// Always [`FORMAT`].
    pub format: String,
    pub version: u32,
    pub cluster: Uuid,
    pub server: Server,
    /// The index of the last desired state that the server received from metad, or 0 if that is not known.
    pub list_index: u64,
    /// All servers of the cluster according to that desired state.
    pub known_servers: BTreeSet<Uuid>,
    /// The configured stores that the operator has excluded, for example because their disks have failed.
    pub excluded_stores: Vec<String>,
    pub stores: Vec<Store>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Server {
    pub uuid: Uuid,
    pub name: String,
    pub address: SocketAddr,
    pub labels: BTreeMap<String, String>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Store {
    pub uuid: Uuid,
    pub path: String,
    pub capacity_bytes: u64,
    /// Omitted for the default pool, so that release 0.3 can read the inventory.
    #[serde(default, skip_serializing_if = "Pool::is_default")]
    pub pool: Pool,
    pub slices: Vec<Slice>,
}

/// The reason why a file cannot be used as an inventory. The caller adds the name of the file.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum InventoryError {
    #[error(
        "it is empty or truncated; create it again with `ubs-rescue inventory`, and check the exit code"
    )]
    Truncated,
    #[error("it is not a valid inventory ({0}); create it again with `ubs-rescue inventory`")]
    Malformed(String),
    #[error(
        "it has format version {0}, and this release reads version {VERSION}; use ubs-rescue and metad of the same \
         release"
    )]
    Version(u32),
}

impl From<serde_json::Error> for InventoryError {
    fn from(error: serde_json::Error) -> Self {
        match error.is_eof() {
            true => Self::Truncated,
            false => Self::Malformed(error.to_string()),
        }
    }
}

impl Inventory {
    /// Returns the document as text, with a final newline.
    pub fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("all keys are strings") + "\n"
    }

    /// Parses a document. [`rebuild`](crate::rebuild) checks its values.
    pub fn from_json(bytes: &[u8]) -> Result<Self, InventoryError> {
        /// The keys that every version of the format has.
        #[derive(Deserialize)]
        struct Header {
            format: String,
            version: u32,
        }
        let Header { format, version } = serde_json::from_slice(bytes)?;
        if format != FORMAT {
            return Err(InventoryError::Malformed(format!(
                "its format is {format:?}"
            )));
        }
        if version != VERSION {
            return Err(InventoryError::Version(version));
        }
        Ok(serde_json::from_slice(bytes)?)
    }

    pub(crate) fn slices(&self) -> impl Iterator<Item = &Slice> {
        self.stores.iter().flat_map(|store| &store.slices)
    }

    /// Returns the newest lineage of metad that has left a trace on this server.
    pub(crate) fn lineage(&self) -> u64 {
        let of_slices = self.slices();
        let of_slices = of_slices.map(|s| s.epoch.lineage().max(s.stamp.seq.lineage()));
        // The high bits of a list index hold the lineage minus one.
        of_slices.fold((self.list_index >> 48) + 1, u64::max)
    }

    /// Refuses values that no cluster can have produced.
    pub(crate) fn check(&self) -> Result<(), InventoryError> {
        if self.lineage() > LINEAGE_MAX {
            let problem = format!("lineage {} is out of range", self.lineage());
            return Err(InventoryError::Malformed(problem));
        }
        let mut invalid = self
            .slices()
            .filter_map(|s| Some((s.nsid, s.invalid_value()?)));
        match invalid.next() {
            None => Ok(()),
            Some((nsid, what)) => Err(InventoryError::Malformed(format!(
                "the slice with {nsid} has an invalid {what}"
            ))),
        }
    }
}
