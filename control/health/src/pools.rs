//! Computes the free space of a pool, and describes whether a volume's replicas are in its pool and on the
//! requested server.

use control_api::{Liveness, StoreHealth, StoreView, VolumeView};
use control_state::Pool;

/// The space of a pool's online stores. An offline store must not hide that the others are full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OnlineSpace {
    pub size_bytes: u64,
    /// The space that is allocated or reserved, at most `size_bytes`.
    pub taken_bytes: u64,
}

impl OnlineSpace {
    pub fn of(pool: &Pool, stores: &[StoreView]) -> Self {
        let ours = stores
            .iter()
            .filter(|s| s.pool == *pool && s.liveness == Liveness::Online);
        let reports = ours.filter_map(|s| s.report.as_ref());
        let online = reports.filter(|r| r.health == StoreHealth::Online);
        online.fold(Self::default(), |sum, r| Self {
            size_bytes: sum.size_bytes.saturating_add(r.size_bytes),
            taken_bytes: sum
                .taken_bytes
                .saturating_add(r.taken_bytes().min(r.size_bytes)),
        })
    }

    pub fn taken_percent(self) -> u64 {
        self.taken_bytes.saturating_mul(100) / self.size_bytes.max(1)
    }
}

/// Returns a server other than `requested` that has part of a full replica. An empty name requests no server. metad
/// does not remember the request, so it can use any server to replace a store that fails, fills or drains.
pub fn other_server<'v>(v: &'v VolumeView, requested: &str) -> Option<&'v str> {
    if requested.is_empty() {
        return None;
    }
    let full = v.slices.iter().filter(|s| !s.layer.is_s3());
    full.map(|s| s.server_name.as_str())
        .find(|server| *server != requested)
}

/// Returns the line of `ubsctl volume explain`, unless the volume is entirely in the default pool.
pub(crate) fn summary(v: &VolumeView) -> Option<String> {
    let pool = &v.pool;
    if v.changing_pool {
        return Some(format!(
            "it is moving to pool {pool}; `ubsctl moves` shows the progress, and setting the earlier pool cancels the move"
        ));
    }
    if v.outside_pool.is_empty() {
        return (!pool.is_default()).then(|| format!("it is in pool {pool}"));
    }
    let stores = Vec::from_iter(v.outside_pool.iter().map(ToString::to_string));
    Some(format!(
        "it belongs to pool {pool}, but has replicas outside it, on {}; {}",
        stores.join(", "),
        outside_pool_remedy(v)
    ))
}

pub(crate) fn outside_pool_remedy(v: &VolumeView) -> String {
    let correct =
        "if a store is in the wrong pool, correct `pool` in storaged.toml and restart storaged";
    let origin = v.clone_of.split_once('@').or(v.shows.split_once('@'));
    match origin {
        Some((origin, _)) => format!("it follows its origin: see `ubsctl volume explain {origin}`"),
        None if v.open_access => format!("{correct}; a volume with open access cannot move"),
        None => format!(
            "{correct}; otherwise run `ubsctl volume set {} --pool POOL` with the pool that the volume should be in",
            v.name
        ),
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::explain::lines;
    use crate::fixtures::{EMPTY_CLUSTER, volume};
    use shardmap::replica_set::ReplicaSet;
    use shardmap::units::StoreId;

    #[test]
    fn the_explanation_names_the_pool_and_the_stores_outside_it() {
        let says = |v: &VolumeView, text: &str| lines(v, EMPTY_CLUSTER).join("\n").contains(text);
        let mut v = volume([true; 3]);
        assert!(!says(&v, "pool"));
        v.pool = "hdd".parse().unwrap();
        assert!(says(&v, "it is in pool hdd"));
        v.outside_pool.insert(StoreId(2));
        assert!(says(&v, "outside it, on store-2") && says(&v, "volume set v --pool"));
        v.clone_of = "base@gold".into();
        assert!(says(&v, "volume explain base`") && !says(&v, "--pool"));
        v.changing_pool = true;
        assert!(says(&v, "moving to pool hdd") && !says(&v, "outside"));
        assert!(says(&v, "cancels the move"));
    }

    #[test]
    fn only_the_full_replica_must_be_on_the_requested_server() {
        let mut v = volume([true; 3]);
        v.slices.truncate(2);
        assert_eq!(other_server(&v, ""), None);
        assert_eq!(other_server(&v, "s1"), Some("s2"));
        v.slices[1].layer = ReplicaSet::S3;
        assert_eq!(other_server(&v, "s1"), None);
    }
}
