//! Opens the stores on a set of disks read-only, and refuses a disk that cannot be used.

use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};
use store::core::format::geometry::JOURNAL_OFFSET;
use store::{OfflineStore, OpenFault, StoreFault};
use uuid::Uuid;

/// A store that is open read-only. No storaged can open it until this is dropped.
#[derive(Debug)]
pub struct Disk {
    pub path: PathBuf,
    pub store: OfflineStore,
    identity: FileIdentity,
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

/// Identifies a file or a block device, regardless of the path that leads to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FileIdentity {
    Device(u64),
    File { device: u64, inode: u64 },
}

impl FileIdentity {
    fn of(metadata: &Metadata) -> Self {
        if metadata.file_type().is_block_device() {
            return Self::Device(metadata.rdev());
        }
        let (device, inode) = (metadata.dev(), metadata.ino());
        Self::File { device, inode }
    }
}

/// The reason why a disk was refused. Each message names the disk.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    #[error("no disk was given; name the disks or files of the stores")]
    NoDisks,
    #[error("{path} does not exist; name the disk or file of a store")]
    NotFound { path: PathBuf },
    #[error("cannot open {path}: {source}")]
    Io { path: PathBuf, source: io::Error },
    #[error("{path} is the same disk as {other}; name each disk once")]
    Repeated { path: PathBuf, other: PathBuf },
    #[error("{path} is in use by storaged or by another program; stop that program first")]
    InUse { path: PathBuf },
    #[error("{path} is not a ublkstor store, or its superblocks were overwritten; omit it")]
    NotAStore { path: PathBuf },
    #[error("{path} is damaged: {reason}; do not erase it, but omit it to read the other disks")]
    Damaged { path: PathBuf, reason: String },
    #[error(
        "{path} has lost a write of its metadata, so any of its data may be wrong; do not erase it, but omit it to \
         read the other disks, or pass --accept-lost-write to `ls`, `export` or `map`"
    )]
    LostWrite { path: PathBuf },
    #[error(
        "{path} belongs to cluster {cluster}, but {other} belongs to cluster {other_cluster}; name the disks of one \
         cluster only"
    )]
    OtherCluster {
        path: PathBuf,
        cluster: Uuid,
        other: PathBuf,
        other_cluster: Uuid,
    },
    #[error("{path} and {other} are copies of the same store, {store}; name only the newer copy")]
    Copy {
        path: PathBuf,
        other: PathBuf,
        store: Uuid,
    },
    #[error(transparent)]
    Unusable(StoreFault),
}

impl DiskError {
    /// Rewords a store's refusal. The store's own messages advise erasing a damaged disk, which may be the last copy.
    fn of(path: &Path, fault: StoreFault) -> Self {
        let path = path.to_owned();
        let StoreFault::Open(open) = &fault else {
            return Self::Unusable(fault);
        };
        let reason = match open {
            OpenFault::InUse { .. } => return Self::InUse { path },
            OpenFault::NotAStore { .. } => return Self::NotAStore { path },
            OpenFault::LostWrite { .. } => return Self::LostWrite { path },
            OpenFault::SuperblockCorrupt { .. } => "both superblocks are corrupt".to_owned(),
            OpenFault::MetadataCorrupt {
                what,
                index,
                reason,
                ..
            } => format!("{what} {index} is corrupt ({reason})"),
            OpenFault::JournalCorrupt { sequence, .. } => {
                format!("journal record {sequence} is corrupt")
            }
            OpenFault::Shrank {
                now_bytes,
                then_bytes,
                ..
            } => format!("it has {now_bytes} bytes, but the store uses {then_bytes}"),
            OpenFault::Device {
                offset_bytes,
                errno,
                ..
            } => {
                let error = io::Error::from_raw_os_error(*errno);
                format!("its metadata at byte {offset_bytes} cannot be read: {error}")
            }
            OpenFault::Reverted { .. }
            | OpenFault::NoPages { .. }
            | OpenFault::ParentNotRetained { .. }
            | OpenFault::Version { .. }
            | OpenFault::OtherCluster { .. }
            | OpenFault::Setup { .. }
            | OpenFault::NoBuffers { .. } => return Self::Unusable(fault),
        };
        Self::Damaged { path, reason }
    }
}

/// Checks that a path leads to a readable device or file that is large enough for the superblocks.
fn identify(path: &Path) -> Result<FileIdentity, DiskError> {
    let failed = |source: io::Error| {
        let path = path.to_owned();
        if source.kind() == io::ErrorKind::NotFound {
            DiskError::NotFound { path }
        } else {
            DiskError::Io { path, source }
        }
    };
    let metadata = path.metadata().map_err(failed)?;
    let is_large_file = metadata.is_file() && metadata.len() >= JOURNAL_OFFSET;
    if !is_large_file && !metadata.file_type().is_block_device() {
        let path = path.to_owned();
        return Err(DiskError::NotAStore { path });
    }
    File::open(path).map_err(failed)?;
    Ok(FileIdentity::of(&metadata))
}

/// One or more different stores of one cluster.
#[derive(Debug)]
pub struct Disks(Vec<Disk>);

impl Disks {
    /// Opens every path. Refuses a disk that is in use, is damaged, or belongs to another cluster than the first.
    pub fn open<P: AsRef<Path>>(paths: &[P]) -> Result<Self, DiskError> {
        Self::open_with(paths, false)
    }

    /// Like `open`, but can accept disks that have lost a write of their metadata.
    pub fn open_with<P: AsRef<Path>>(
        paths: &[P],
        accept_lost_write: bool,
    ) -> Result<Self, DiskError> {
        if paths.is_empty() {
            return Err(DiskError::NoDisks);
        }
        let mut disks = Self(Vec::new());
        for path in paths {
            disks.add(path.as_ref().to_owned(), accept_lost_write)?;
        }
        Ok(disks)
    }

    fn add(&mut self, path: PathBuf, accept_lost_write: bool) -> Result<(), DiskError> {
        let identity = identify(&path)?;
        if let Some(other) = self.at(&path) {
            let other = other.path.clone();
            return Err(DiskError::Repeated { path, other });
        }
        let store = match accept_lost_write {
            true => OfflineStore::open_accepting_lost_write(&path),
            false => OfflineStore::open(&path),
        };
        let store = store.map_err(|fault| DiskError::of(&path, fault))?;
        let disk = Disk {
            path,
            store,
            identity,
        };
        if let Some(other) = self.0.iter().find(|d| d.cluster() != disk.cluster()) {
            return Err(DiskError::OtherCluster {
                cluster: disk.cluster(),
                path: disk.path,
                other: other.path.clone(),
                other_cluster: other.cluster(),
            });
        }
        if let Some(other) = self.0.iter().find(|d| d.uuid() == disk.uuid()) {
            return Err(DiskError::Copy {
                store: disk.uuid(),
                path: disk.path,
                other: other.path.clone(),
            });
        }
        self.0.push(disk);
        Ok(())
    }

    /// Returns the disks in the order in which their paths were given.
    pub fn all(&self) -> &[Disk] {
        &self.0
    }

    pub fn cluster(&self) -> Uuid {
        self.0[0].cluster()
    }

    /// Returns the disk that a path leads to, if it is one of these.
    pub(crate) fn at(&self, path: &Path) -> Option<&Disk> {
        let identity = FileIdentity::of(&path.metadata().ok()?);
        self.0.iter().find(|disk| disk.identity == identity)
    }

    pub(crate) fn store_mut(&mut self, disk: usize) -> &mut OfflineStore {
        &mut self.0[disk].store
    }
}
