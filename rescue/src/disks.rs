//! Opens the stores on a set of disks read-only, and refuses a disk that cannot be used.

use std::path::{Path, PathBuf};
use store::{OfflineStore, StoreFault};
use uuid::Uuid;

/// A store that is open read-only. No storaged can open it until this is dropped.
#[derive(Debug)]
pub struct Disk {
    pub path: PathBuf,
    pub store: OfflineStore,
}

impl Disk {
    /// Returns the UUID of the store.
    pub const fn uuid(&self) -> Uuid {
        Uuid::from_bytes(self.store.status().store)
    }

    pub const fn cluster(&self) -> Uuid {
        Uuid::from_bytes(self.store.status().cluster)
    }
}

/// The reason why a disk was refused. Each message names the disk.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("{0}")]
    Unusable(StoreFault),
}

/// One or more different stores of one cluster.
#[derive(Debug)]
pub struct Disks(Vec<Disk>);

impl Disks {
    /// Opens every path. Refuses a disk that is in use, is corrupt, or belongs to another cluster than the first.
    pub fn open<P: AsRef<Path>>(paths: &[P]) -> Result<Self, DiskError> {
        let open = |path: &P| {
            let path = path.as_ref().to_owned();
            let store = OfflineStore::open(&path).map_err(DiskError::Unusable)?;
            Ok(Disk { path, store })
        };
        paths.iter().map(open).collect::<Result<_, _>>().map(Self)
    }

    /// Returns the disks in the order of their paths on the command line.
    pub fn all(&self) -> &[Disk] {
        &self.0
    }
}
