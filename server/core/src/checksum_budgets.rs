//! Divides a share of the machine's memory among the checksum caches of the stores (ADR 0074).

use shardmap::units::BLOCK_BYTES;
use store::core::format::checksums::CHECKSUMS;
use store::limits::{
    CHECKSUM_BLOCK_MEMORY_BYTES, CHECKSUM_CACHE_BASE_BYTES, CHECKSUM_CACHE_DIVISOR,
};

/// The extent map of a store that is full of snapshots takes about one byte of memory for this many bytes of data.
const MAP_DIVISOR: u64 = 2048;

/// The memory of the server when storaged starts.
#[derive(Clone, Copy, Debug)]
pub struct Memory {
    pub total_bytes: u64,
    pub available_bytes: u64,
    /// The memory that the arenas of all reactors will take.
    pub arenas_bytes: u64,
    /// The configured share of `total_bytes` for all caches.
    pub cache_percent: u8,
}

#[derive(Clone, Copy, Debug)]
pub struct StoreCache {
    /// The size of the store, or zero if it is unknown.
    pub store_bytes: u64,
    pub configured_bytes: Option<u64>,
}

impl StoreCache {
    /// Returns the configured or the minimum budget, and how much more the store may get to cache all its checksums.
    fn granted_and_lacking(&self) -> (u64, u64) {
        if let Some(configured) = self.configured_bytes {
            return (configured, 0);
        }
        let minimum = CHECKSUM_CACHE_BASE_BYTES + self.store_bytes / CHECKSUM_CACHE_DIVISOR;
        (minimum, self.full_bytes().saturating_sub(minimum))
    }

    /// Returns the memory that all checksums of the store would take.
    fn full_bytes(&self) -> u64 {
        let covered_per_block = CHECKSUMS as u64 * u64::from(BLOCK_BYTES);
        self.store_bytes.div_ceil(covered_per_block) * CHECKSUM_BLOCK_MEMORY_BYTES
    }
}

/// Returns the budget of each store. `None` leaves a store its minimum budget.
///
/// Each store gets its configured or its minimum budget. The rest of the caches' memory goes to the stores without a
/// configured budget, in proportion to what they lack to cache all their checksums.
pub fn divide(memory: Memory, stores: &[StoreCache]) -> Vec<Option<u64>> {
    let needs = || stores.iter().map(StoreCache::granted_and_lacking);
    let all_granted = sum(needs().map(|(granted, _)| granted));
    let all_lacking = sum(needs().map(|(_, lacking)| lacking));
    let rest = all_caches_bytes(memory, stores)
        .saturating_sub(all_granted)
        .min(all_lacking);
    let budgets = stores.iter().map(|store| {
        let (granted, lacking) = store.granted_and_lacking();
        let more = u128::from(rest) * u128::from(lacking) / u128::from(all_lacking.max(1));
        match u64::try_from(more).expect("at most the rest") {
            0 => store.configured_bytes,
            more => Some(granted + more),
        }
    });
    budgets.collect()
}

/// Returns by how much the caches with a configured budget can outgrow the memory that the arenas leave, if they can.
pub fn configured_excess_bytes(memory: Memory, stores: &[StoreCache]) -> Option<u64> {
    let largest = |store: &StoreCache| Some(store.configured_bytes?.min(store.full_bytes()));
    let left = memory.available_bytes.saturating_sub(memory.arenas_bytes);
    let excess = sum(stores.iter().filter_map(largest)).saturating_sub(left);
    (excess > 0).then_some(excess)
}

/// Returns the memory for all caches: the configured share, but at most half of what other programs, the arenas and
/// the extent maps leave.
fn all_caches_bytes(memory: Memory, stores: &[StoreCache]) -> u64 {
    let share = memory.total_bytes / 100 * u64::from(memory.cache_percent);
    let maps = sum(stores.iter().map(|store| store.store_bytes)) / MAP_DIVISOR;
    let needed = memory.arenas_bytes + maps;
    share.min(memory.available_bytes.saturating_sub(needed) / 2)
}

fn sum(bytes: impl Iterator<Item = u64>) -> u64 {
    bytes.fold(0, u64::saturating_add)
}

#[cfg(test)]
mod test {
    use super::*;
    use store::core::format::checksums::CHECKSUM_EXTENTS;
    use store::core::format::geometry::Geometry;

    const TIB: u64 = 1 << 40;

    fn stores(sizes: [u64; 2]) -> [StoreCache; 2] {
        sizes.map(|store_bytes| StoreCache {
            store_bytes,
            configured_bytes: None,
        })
    }

    const fn memory(total_gib: u64, available_gib: u64) -> Memory {
        Memory {
            total_bytes: total_gib << 30,
            available_bytes: available_gib << 30,
            arenas_bytes: 64 << 20,
            cache_percent: 25,
        }
    }

    fn budgets_mib(memory: Memory, stores: [StoreCache; 2]) -> Vec<Option<u64>> {
        let budgets = divide(memory, &stores).into_iter();
        budgets
            .map(|budget| budget.map(|bytes| bytes.div_ceil(1 << 20)))
            .collect()
    }

    #[test]
    fn all_checksums_are_cached_if_they_fit_into_a_quarter_of_the_memory() {
        let sizes = [TIB, 14 * TIB];
        let budgets = divide(memory(64, 60), &stores(sizes));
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
        let (memory, mut stores) = (memory(16, 16), stores([4 * TIB; 2]));
        assert_eq!(budgets_mib(memory, stores), [Some(2048); 2]);
        stores[0].configured_bytes = Some(1 << 30);
        assert_eq!(budgets_mib(memory, stores), [Some(1024), Some(3072)]);
        stores[0].configured_bytes = Some(8 << 30);
        assert_eq!(budgets_mib(memory, stores), [Some(8192), None]);
    }

    #[test]
    fn a_configured_budget_is_excessive_only_if_the_store_can_fill_it() {
        let excess = |store_bytes| {
            let mut stores = stores([store_bytes, 0]);
            stores[0].configured_bytes = Some(u64::MAX);
            configured_excess_bytes(memory(16, 16), &stores)
        };
        assert_eq!(excess(TIB), None);
        assert!(excess(64 * TIB).is_some_and(|bytes| bytes > 48 << 30));
    }

    #[test]
    fn the_caches_leave_memory_to_other_programs_and_to_the_extent_maps() {
        let stores = stores([4 * TIB; 2]);
        // The maps may need 4 GiB, and the arena needs 64 MiB.
        assert_eq!(budgets_mib(memory(256, 6), stores), [Some(496); 2]);
        assert_eq!(budgets_mib(memory(4, 4), stores), [None; 2]);
    }

    #[test]
    fn a_store_keeps_its_minimum_if_it_is_small_or_missing_or_the_share_is_zero() {
        let mut memory = memory(64, 64);
        assert_eq!(budgets_mib(memory, stores([1 << 30, 0])), [None; 2]);
        memory.cache_percent = 0;
        assert_eq!(budgets_mib(memory, stores([TIB; 2])), [None; 2]);
    }
}
