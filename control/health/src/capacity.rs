//! Computes how much more data a pool can take, and whether it could repair the loss of a server.

use control_api::{Liveness, StoreHealth, StoreReport, StoreView};
use control_state::{AdminState, Pool};
use std::collections::BTreeMap;

/// The number of replicas for which the free space is given, if the pool has that many servers.
const REPLICAS: u64 = 3;

/// The space of one server's stores in a pool.
#[derive(Clone, Copy, Debug, Default)]
struct ServerSpace {
    /// Allocated or reserved.
    taken_bytes: u64,
    /// Left below the high-water mark, on the stores that accept new replicas.
    free_bytes: u64,
}

/// The space of the servers that have an online store in a pool, by name.
#[derive(Debug)]
pub struct PoolCapacity<'a>(BTreeMap<&'a str, ServerSpace>);

fn online_report(store: &StoreView) -> Option<&StoreReport> {
    let report = store
        .report
        .as_ref()
        .filter(|_| store.liveness == Liveness::Online);
    report.filter(|it| it.health == StoreHealth::Online)
}

impl<'a> PoolCapacity<'a> {
    pub fn of(pool: &Pool, stores: &'a [StoreView], high_water_percent: u32) -> Self {
        let mut servers = BTreeMap::<&str, ServerSpace>::new();
        for store in stores.iter().filter(|it| it.pool == *pool) {
            if let Some(report) = online_report(store) {
                let mark_bytes = report.size_bytes / 100 * u64::from(high_water_percent);
                let space = servers.entry(&store.server_name).or_default();
                space.taken_bytes = space.taken_bytes.saturating_add(report.taken_bytes());
                if store.admin_state != AdminState::Draining {
                    space.free_bytes = space
                        .free_bytes
                        .saturating_add(mark_bytes.saturating_sub(report.taken_bytes()));
                }
            }
        }
        Self(servers)
    }

    pub fn servers(&self) -> usize {
        self.0.len()
    }

    /// Returns the number of replicas that [`Self::free_data_bytes`] assumes.
    pub fn replicas(&self) -> u64 {
        REPLICAS.min(self.0.len() as u64).max(1)
    }

    /// Returns how much more data fits below the high-water mark, with each replica on another server.
    pub fn free_data_bytes(&self) -> u64 {
        let mut free: Vec<u64> = self.0.values().map(|it| it.free_bytes).collect();
        free.sort_unstable_by(|a, b| b.cmp(a));
        // A server takes at most one replica, so the others must have space for the rest.
        let without_largest = |count: u64| {
            let others = free.iter().skip(usize::try_from(count).expect("a few"));
            others.fold(0u64, |sum, bytes| sum.saturating_add(*bytes)) / (self.replicas() - count)
        };
        (0..self.replicas()).map(without_largest).min().unwrap_or(0)
    }

    /// Returns the server for whose replicas the other servers lack the most space, and how much they lack.
    pub fn irreplaceable_server(&self) -> Option<(&'a str, u64)> {
        let all = self
            .0
            .values()
            .fold(0u64, |sum, it| sum.saturating_add(it.free_bytes));
        let lacks = |it: &ServerSpace| it.taken_bytes.saturating_sub(all - it.free_bytes);
        let servers = self.0.iter().map(|(name, it)| (*name, lacks(it)));
        servers
            .filter(|(_, bytes)| *bytes > 0)
            .min_by_key(|(_, bytes)| std::cmp::Reverse(*bytes))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn servers(taken_and_free: &[(u64, u64)]) -> PoolCapacity<'static> {
        let spaces = taken_and_free
            .iter()
            .map(|&(taken_bytes, free_bytes)| ServerSpace {
                taken_bytes,
                free_bytes,
            });
        PoolCapacity(["s1", "s2", "s3", "s4"].into_iter().zip(spaces).collect())
    }

    #[test]
    fn the_free_space_is_what_three_different_servers_can_take() {
        let free = |bytes: &[u64]| {
            servers(&Vec::from_iter(bytes.iter().map(|it| (0, *it)))).free_data_bytes()
        };
        assert_eq!(free(&[30, 30, 30, 30]), 40);
        assert_eq!(free(&[900, 30, 30]), 30);
        assert_eq!(free(&[900, 10, 10, 10]), 15);
        assert_eq!(free(&[50, 20]), 20);
        assert_eq!(free(&[]), 0);
    }

    #[test]
    fn a_server_is_irreplaceable_if_the_others_lack_the_space() {
        assert_eq!(servers(&[(60, 25); 4]).irreplaceable_server(), None);
        let uneven = servers(&[(60, 25), (80, 5), (60, 25), (60, 25)]);
        assert_eq!(uneven.irreplaceable_server(), Some(("s1", 5)));
    }
}
