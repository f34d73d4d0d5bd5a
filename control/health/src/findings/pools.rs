//! Reports pools that fill up, could not repair the loss of a server or mix kinds of disks, and volumes with replicas outside their pool.

use super::finding::{Finding, Level};
use crate::capacity::PoolCapacity;
use crate::listings::Listings;
use crate::pools::{OnlineSpace, outside_pool_remedy};
use crate::text::{count_of, size, some_names};
use control_api::{PoolView, VolumeView};
use shardmap::level::Level as ClusterLevel;

const CHECK: &str = "pool";

pub(super) fn findings(listings: &Listings) -> Vec<Finding> {
    let pools = PoolView::list(&listings.stores);
    let mut found = Vec::from_iter(outside_pool(&listings.volumes));
    // Below this level, the operator cannot separate the disks.
    if listings.cluster.level >= ClusterLevel(14) {
        found.extend(pools.iter().filter(|pool| pool.is_mixed()).map(mixed));
    }
    // With one pool, the findings about its stores say the same.
    if pools.len() > 1 {
        found.extend(pools.iter().filter_map(|pool| filling(pool, listings)));
    }
    found.extend(
        pools
            .iter()
            .filter_map(|pool| cannot_repair(pool, listings)),
    );
    found
}

/// A pool that has no more servers than replicas cannot repair such a loss whatever its space.
fn cannot_repair(view: &PoolView, listings: &Listings) -> Option<Finding> {
    let (pool, mark) = (&view.pool, listings.cluster.space.high_water_percent);
    let capacity = PoolCapacity::of(pool, &listings.stores, mark);
    let volumes = listings
        .volumes
        .iter()
        .filter(|v| v.pool == *pool && !v.is_deleted());
    let replicas = volumes.map(|v| usize::from(v.map.replicas()));
    let fewest = replicas.filter(|count| *count > 1).min()?;
    let (server, lacks) = capacity
        .irreplaceable_server()
        .filter(|_| capacity.servers() > fewest)?;
    let within = if pool.is_default() {
        String::new()
    } else {
        format!(" in pool {pool}")
    };
    Some(Finding::new(
        Level::Warning,
        CHECK,
        format!(
            "the loss of server {server} could not be repaired: the other servers{within} lack {} below the high-water \
             mark of {mark} % for its replicas",
            size(lacks)
        ),
        "add a server or a store, or delete snapshots or volumes",
    ))
}

fn mixed(view: &PoolView) -> Finding {
    let found = format!(
        "pool {} mixes {} with {}, and each write waits for its slowest replica",
        view.pool,
        count_of(view.rotating_stores as usize, "rotating disk"),
        count_of(view.solid_state_stores as usize, "solid-state disk")
    );
    let remedy = "set another `pool` for the rotating disks in storaged.toml, restart storaged, and move the volumes \
                  with `ubsctl volume set VOLUME --pool POOL`";
    Finding::new(Level::Warning, CHECK, found, remedy)
}

fn filling(view: &PoolView, listings: &Listings) -> Option<Finding> {
    let (pool, space) = (&view.pool, OnlineSpace::of(&view.pool, &listings.stores));
    let percent = space.taken_percent();
    (percent >= u64::from(listings.cluster.space.high_water_percent)).then(|| {
        let (taken, all) = (size(space.taken_bytes), size(space.size_bytes));
        Finding::new(
            Level::Warning,
            CHECK,
            format!("pool {pool} is {percent} % full ({taken} of {all} on its online stores)"),
            format!(
                "add stores to pool {pool}, delete snapshots or volumes in it, or move a volume with `ubsctl volume \
                 set VOLUME --pool POOL`"
            ),
        )
    })
}

/// Clones and views follow their origin, so they are not listed.
fn outside_pool(volumes: &[VolumeView]) -> Option<Finding> {
    let origins = volumes
        .iter()
        .filter(|v| v.clone_of.is_empty() && v.shows.is_empty());
    let settled = origins.filter(|v| !v.changing_pool && !v.is_deleted());
    let outside = Vec::from_iter(settled.filter(|v| !v.outside_pool.is_empty()));
    let remedy = outside_pool_remedy(outside.first()?);
    let (count, names) = (outside.len(), some_names(&outside));
    let found = format!("volumes with replicas outside their pool: {count} ({names})");
    Some(Finding::new(Level::Warning, CHECK, found, remedy))
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::findings::{needing_attention, of_cluster};
    use crate::fixtures::{store, volume};
    use control_api::{Liveness, Medium};
    use shardmap::units::StoreId;

    /// Each store is given as its pool and its usage in percent.
    fn cluster(stores: &[(&str, u64)]) -> Listings {
        let mut all = Listings::default();
        (all.cluster.level, all.cluster.space.high_water_percent) = (ClusterLevel::NEWEST, 85);
        for (pool, used_percent) in stores {
            let mut store = store(*used_percent, 0);
            store.pool = pool.parse().unwrap();
            all.stores.push(store);
        }
        all
    }

    fn warnings(all: &Listings) -> String {
        let found = needing_attention(of_cluster(&[], all)).into_iter();
        found
            .filter(|f| f.check == CHECK)
            .map(|f| f.found)
            .collect()
    }

    #[test]
    fn neither_another_pool_nor_an_offline_store_hides_a_full_pool() {
        let mut all = cluster(&[("default", 0), ("hdd", 90), ("hdd", 0)]);
        assert_eq!(warnings(&all), "");
        all.stores[2].liveness = Liveness::Offline;
        assert!(warnings(&all).starts_with("pool hdd is 90 % full"));
    }

    #[test]
    fn a_server_whose_data_fits_on_no_others_is_a_warning() {
        let found = |servers, used_percent| {
            let mut all = cluster(&vec![("default", used_percent); servers]);
            for (number, store) in (1..).zip(&mut all.stores) {
                store.server_name = format!("s{number}");
            }
            all.volumes.push(volume([true; 3]));
            warnings(&all)
        };
        assert_eq!(found(4, 60), "");
        assert!(found(4, 70).contains("could not be repaired"));
        assert_eq!(found(3, 70), "", "more space would not help");
    }

    #[test]
    fn rotating_and_other_disks_in_one_pool_are_a_warning() {
        let mut all = cluster(&[("default", 0), ("default", 0)]);
        all.stores[0].report.as_mut().unwrap().medium = Medium::Rotating;
        assert_eq!(warnings(&all), "", "the other medium is unknown");
        all.stores[1].report.as_mut().unwrap().medium = Medium::SolidState;
        assert!(warnings(&all).starts_with("pool default mixes 1 rotating disk with"));
        all.stores[0].pool = "hdd".parse().unwrap();
        assert_eq!(warnings(&all), "");
    }

    #[test]
    fn a_volume_outside_its_pool_is_a_warning_until_it_moves() {
        let mut all = cluster(&[]);
        all.volumes.push(volume([true; 3]));
        assert_eq!(warnings(&all), "");
        all.volumes[0].outside_pool.insert(StoreId(1));
        assert!(warnings(&all).ends_with("outside their pool: 1 (v)"));
        all.volumes[0].changing_pool = true;
        assert_eq!(warnings(&all), "");
    }
}
