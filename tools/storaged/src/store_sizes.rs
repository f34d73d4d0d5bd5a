//! Reads the sizes of the configured stores before they are opened, for the budgets of their checksum caches.

use crate::config::StoreConfig;
use anyhow::{Context as _, Result};
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};
use store::SysfsEntry;

/// How long to wait for the sizes of all stores. A file system that hangs must not keep the other stores offline.
const SIZES_WAIT: Duration = Duration::from_secs(2);

/// Returns the size of each store, or zero if it is unknown. The store's open reports what is wrong with its path.
pub(crate) fn read_sizes(stores: &[StoreConfig]) -> Result<Vec<u64>> {
    let (sender, results) = mpsc::channel();
    for (index, store) in stores.iter().enumerate() {
        let (store, sender) = (store.clone(), sender.clone());
        let read = move || {
            if sender.send((index, read_size(&store))).is_err() {
                tracing::warn!(path = %store.path.display(),
                    "reading the store's size timed out; its checksum cache is not enlarged until storaged restarts");
            }
        };
        let thread = thread::Builder::new()
            .name(format!("size-{index}"))
            .spawn(read);
        thread.context("cannot start the thread that reads the size of a store")?;
    }
    drop(sender);
    let (mut sizes, since) = (vec![0; stores.len()], Instant::now());
    while let Ok((index, size)) = results.recv_timeout(SIZES_WAIT.saturating_sub(since.elapsed())) {
        sizes[index] = size.unwrap_or(0);
    }
    Ok(sizes)
}

fn read_size(store: &StoreConfig) -> Option<u64> {
    match std::fs::metadata(&store.path) {
        Ok(file) if file.file_type().is_block_device() => SysfsEntry::of(file.rdev())?.bytes(),
        Ok(file) => Some(file.len()),
        Err(_) => store.create_bytes,
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const TIB: u64 = 1 << 40;

    #[test]
    fn a_file_has_its_own_size_once_it_exists() {
        let dir = tempfile::tempdir().unwrap();
        let mut store: StoreConfig = toml::from_str("path = \"a\"").unwrap();
        store.path = dir.path().join("store.img");
        assert_eq!(read_size(&store), None);
        store.create_bytes = Some(TIB);
        assert_eq!(read_size(&store), Some(TIB));
        std::fs::write(&store.path, "four").unwrap();
        assert_eq!(read_size(&store), Some(4));
    }
}
