//! Divides a share of the machine's memory among the checksum caches of the stores (ADR 0074).

use crate::config::{StoragedConfig, StoreConfig};
use anyhow::{Context as _, Result};
use daemon::machine::Machine;
use shardmap::units::BLOCK_BYTES;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};
use store::SysfsEntry;
use store::core::format::checksums::CHECKSUMS;
use store::limits::{
    CHECKSUM_BLOCK_MEMORY_BYTES, CHECKSUM_CACHE_BASE_BYTES, CHECKSUM_CACHE_DIVISOR,
};

/// How long to wait for the sizes of all stores. A file system that hangs must not keep the other stores offline.
const SIZES_WAIT: Duration = Duration::from_secs(2);

/// The extent map of a store that is full of snapshots takes about one byte of memory for this many bytes of data.
const MAP_DIVISOR: u64 = 2048;

/// Returns the budget of each store. `None` leaves a store its minimum budget.
pub(crate) fn choose(config: &StoragedConfig, machine: Machine) -> Result<Vec<Option<u64>>> {
    let sizes = read_sizes(&config.stores)?;
    Ok(divide(config, &sizes, total_bytes(config, &sizes, machine)))
}

/// Returns the size of each store, or zero if it is unknown. The store's open reports what is wrong with its path.
fn read_sizes(stores: &[StoreConfig]) -> Result<Vec<u64>> {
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

fn sum(bytes: impl Iterator<Item = u64>) -> u64 {
    bytes.fold(0, u64::saturating_add)
}

/// Returns the memory for all caches: the configured share, but at most half of what other programs, the arenas and
/// the extent maps leave.
fn total_bytes(config: &StoragedConfig, sizes: &[u64], machine: Machine) -> u64 {
    let share = machine.memory_bytes / 100 * u64::from(config.checksum_cache_memory_percent);
    let arenas = config.arena.to_reactor().len_bytes() * config.reactors.get() as u64;
    let maps = sum(sizes.iter().copied()) / MAP_DIVISOR;
    share.min(machine.available_bytes.saturating_sub(arenas + maps) / 2)
}

/// Gives each store its configured or its minimum budget. The rest of `total_bytes` goes to the stores without a
/// configured budget, in proportion to what they lack to cache all their checksums.
fn divide(config: &StoragedConfig, sizes: &[u64], total_bytes: u64) -> Vec<Option<u64>> {
    let needs = config.stores.iter().zip(sizes).map(|(store, size)| {
        let minimum = CHECKSUM_CACHE_BASE_BYTES + size / CHECKSUM_CACHE_DIVISOR;
        let blocks = size.div_ceil(CHECKSUMS as u64 * u64::from(BLOCK_BYTES));
        match store.checksum_cache_bytes {
            Some(configured) => (configured, 0),
            None => (
                minimum,
                (blocks * CHECKSUM_BLOCK_MEMORY_BYTES).saturating_sub(minimum),
            ),
        }
    });
    let needs: Vec<(u64, u64)> = needs.collect();
    let all_granted = sum(needs.iter().map(|(granted, _)| *granted));
    let all_lacking = sum(needs.iter().map(|(_, lacking)| *lacking));
    let rest = total_bytes.saturating_sub(all_granted).min(all_lacking);
    let budgets = config
        .stores
        .iter()
        .zip(needs)
        .map(|(store, (granted, lacking))| {
            let more = u128::from(rest) * u128::from(lacking) / u128::from(all_lacking.max(1));
            match u64::try_from(more).expect("at most the rest") {
                0 => store.checksum_cache_bytes,
                more => Some(granted + more),
            }
        });
    budgets.collect()
}

#[cfg(test)]
mod test {
    use super::*;
    use store::core::format::checksums::CHECKSUM_EXTENTS;
    use store::core::format::geometry::Geometry;

    const TIB: u64 = 1 << 40;

    fn two_stores() -> StoragedConfig {
        let text = "name = \"s\"\ndata_dir = \"d\"\nlisten = \"127.0.0.1:0\"\nmetad = []\n\
                    [[store]]\npath = \"a\"\n[[store]]\npath = \"b\"\n";
        toml::from_str(text).unwrap()
    }

    const fn machine(memory_gib: u64, available_gib: u64) -> Machine {
        Machine {
            cores: 1,
            memory_bytes: memory_gib << 30,
            available_bytes: available_gib << 30,
        }
    }

    fn budgets_mib(config: &StoragedConfig, sizes: [u64; 2], machine: Machine) -> Vec<Option<u64>> {
        let budgets = divide(config, &sizes, total_bytes(config, &sizes, machine));
        budgets
            .into_iter()
            .map(|budget| budget.map(|bytes| bytes.div_ceil(1 << 20)))
            .collect()
    }

    #[test]
    fn all_checksums_are_cached_if_they_fit_into_a_quarter_of_the_memory() {
        let (config, sizes) = (two_stores(), [TIB, 14 * TIB]);
        let budgets = divide(
            &config,
            &sizes,
            total_bytes(&config, &sizes, machine(64, 60)),
        );
        for (size, budget) in sizes.into_iter().zip(budgets) {
            let extents = Geometry::plan(size, 1 << 20, true).unwrap().extents();
            let needed = u64::from(extents.div_ceil(CHECKSUM_EXTENTS));
            let cached = budget.unwrap() / CHECKSUM_BLOCK_MEMORY_BYTES;
            assert!(
                (needed..needed * 21 / 20).contains(&cached),
                "{cached} of {needed}"
            );
        }
    }

    #[test]
    fn larger_stores_share_the_quarter_with_configured_budgets() {
        let (mut config, sizes) = (two_stores(), [4 * TIB; 2]);
        assert_eq!(
            budgets_mib(&config, sizes, machine(16, 16)),
            [Some(2048); 2]
        );
        config.stores[0].checksum_cache_bytes = Some(1 << 30);
        assert_eq!(
            budgets_mib(&config, sizes, machine(16, 16)),
            [Some(1024), Some(3072)]
        );
        config.stores[0].checksum_cache_bytes = Some(8 << 30);
        assert_eq!(
            budgets_mib(&config, sizes, machine(16, 16)),
            [Some(8192), None]
        );
    }

    #[test]
    fn the_caches_leave_memory_to_other_programs_and_to_the_extent_maps() {
        let (config, sizes) = (two_stores(), [4 * TIB; 2]);
        // The maps may need 4 GiB, and the arena needs 64 MiB.
        assert_eq!(budgets_mib(&config, sizes, machine(256, 6)), [Some(496); 2]);
        assert_eq!(budgets_mib(&config, sizes, machine(4, 4)), [None; 2]);
    }

    #[test]
    fn a_store_keeps_its_minimum_if_it_is_small_or_missing_or_the_share_is_zero() {
        let mut config = two_stores();
        assert_eq!(
            budgets_mib(&config, [1 << 30, 0], machine(64, 64)),
            [None; 2]
        );
        config.checksum_cache_memory_percent = 0;
        assert_eq!(budgets_mib(&config, [TIB; 2], machine(64, 64)), [None; 2]);
    }

    #[test]
    fn a_file_has_its_own_size_once_it_exists() {
        let dir = tempfile::tempdir().unwrap();
        let mut store = two_stores().stores.remove(0);
        store.path = dir.path().join("store.img");
        assert_eq!(read_size(&store), None);
        store.create_bytes = Some(TIB);
        assert_eq!(read_size(&store), Some(TIB));
        std::fs::write(&store.path, "four").unwrap();
        assert_eq!(read_size(&store), Some(4));
    }
}
