//! Detects that a store lacks the space to write, create or resilver its part of a volume (a *slice*), and describes
//! what uses the space and how to get more.

use crate::assessment::refuses_writes;
use crate::listings::ClusterContext;
use crate::problem::Problem;
use crate::text::size;
use control_api::{ResilverOutcome, SliceView, StoreReport, StoreView, VolumeOnStore, VolumeView};
use control_state::Phase;
use shardmap::store_reserve::RESERVE_DIVISOR;

/// A store refuses writes to its S3 slices once it is this full.
pub const S3_FILL_PERCENT_MAX: u32 = 90;

/// Returns the clause that names the largest volumes on a store, or an empty string if they are not known.
pub fn largest_volumes(store: &StoreView) -> String {
    match &store.largest[..] {
        [] => String::new(),
        some => format!(
            ", and its largest volumes are {}",
            VolumeOnStore::list(some)
        ),
    }
}

/// Lists the ways to get space on a store. Each is enough by itself.
pub fn remedies(store: &StoreView) -> String {
    let with_snapshots = store.largest.iter().find(|volume| volume.snapshots > 0);
    let (kept, delete) = match with_snapshots {
        None => (
            "",
            "delete a volume (`ubsctl volume delete --now`)".to_owned(),
        ),
        Some(volume) => (
            ", which frees no block that a snapshot has",
            format!(
                "delete a snapshot with `ubsctl snapshot rm` (`ubsctl volume space {}` shows what each one frees) or \
                 a volume",
                volume.name
            ),
        ),
    };
    let reserved = store
        .report
        .as_ref()
        .is_some_and(|r| r.reserved_free_bytes > 0);
    let lower = if reserved {
        "lower a reservation (`ubsctl volume set --reserve`); "
    } else {
        ""
    };
    // A replica moves as a whole, and its new store must stay below the high-water mark.
    let largest_bytes = store
        .largest
        .first()
        .map_or(store.size_bytes, |volume| volume.bytes);
    let new_size = size(store.size_bytes.max(largest_bytes.saturating_mul(2)));
    let pool = match store.pool.is_default() {
        true => String::new(),
        false => format!(" in pool {}", store.pool),
    };
    format!(
        "choose one of these: discard unused blocks (`fstrim`){kept}; {delete}; {lower}add a server with a store of at \
         least {new_size}{pool} to take over replicas; or enlarge the device on {} and run `ubsctl store grow {}`",
        store.server_name, store.id
    )
}

fn store_of<'a>(s: &SliceView, cluster: ClusterContext<'a>) -> Option<&'a StoreView> {
    cluster
        .stores
        .iter()
        .find(|store| store.id == s.store.real_id())
}

/// Returns whether the writes of a volume wait or fail on this slice for lack of space.
pub fn blocks_writes(v: &VolumeView, s: &SliceView) -> bool {
    s.in_sync && v.shows.is_empty() && (s.full || refuses_writes(v, s))
}

/// Lists the replicas that are in sync, but whose stores cannot take writes that need space.
pub fn full_stores(v: &VolumeView, cluster: ClusterContext<'_>) -> impl Iterator<Item = Problem> {
    let full = v.slices.iter().filter(|s| blocks_writes(v, s));
    full.filter_map(move |s| store_of(s, cluster)).map(|store| {
        let (id, server) = (store.id, &store.server_name);
        Problem::new(
            format!("{id} on {server} is full{}", largest_volumes(store)),
            remedies(store),
        )
    })
}

/// Returns an explanation and a remedy if the store is too full to create or resilver the slice.
pub fn lacks_space(v: &VolumeView, s: &SliceView, cluster: ClusterContext<'_>) -> Option<String> {
    let store = store_of(s, cluster)?;
    let report = store.report.as_ref().filter(|r| r.size_bytes > 0)?;
    let free = report.size_bytes.saturating_sub(report.taken_bytes());
    let reserved = report.size_bytes / u64::from(RESERVE_DIVISOR);
    let reason = if report.lacks_metadata_pages() {
        "has no metadata pages left, and every slice needs some".to_owned()
    } else if report.is_low() || free.saturating_sub(reserved) < bytes_remaining(v, s, cluster) {
        full(report, free, reserved)
    } else {
        return None;
    };
    Some(format!(
        "{} {reason}{}; {}",
        store.id,
        largest_volumes(store),
        remedies(store)
    ))
}

/// Returns advice if a rollback writes to a gateway whose store is near the limit for S3 slices.
pub fn gateway_limit_of_rollback(v: &VolumeView, cluster: ClusterContext<'_>) -> Option<String> {
    let is_written = |s: &&SliceView| v.phase == Phase::RollingBack && s.in_sync && s.layer.is_s3();
    let mut gateways = v
        .slices
        .iter()
        .filter(is_written)
        .filter_map(|s| store_of(s, cluster));
    let is_near = |report: &StoreReport| report.is_filling(S3_FILL_PERCENT_MAX - 5);
    let store = gateways.find(|store| store.report.as_ref().is_some_and(is_near))?;
    Some(format!(
        "the S3 replica can fill {0} only to {S3_FILL_PERCENT_MAX} %, and no backup frees space during a rollback; if \
         the rollback pauses, enlarge the device and run `ubsctl store grow {0}`, or remove that copy with `ubsctl \
         volume set {1} --no-s3-replica`",
        store.id, v.name
    ))
}

fn full(report: &StoreReport, free: u64, reserved: u64) -> String {
    format!(
        "is {} % full, with {} left of {} (the last {} are reserved for in-sync replicas)",
        report.data_percent(),
        size(free),
        size(report.size_bytes),
        size(reserved)
    )
}

/// Returns the bytes that remained to be copied when the slice's last resilver failed, or 0 if it did not fail or
/// another is running.
fn bytes_remaining(v: &VolumeView, s: &SliceView, cluster: ClusterContext<'_>) -> u64 {
    let resilvers = cluster.resilvers;
    let all = resilvers.history.iter().chain(&resilvers.running);
    let mut ours = all.filter(|r| r.report.volume == v.id && r.report.store == s.store);
    let last = ours
        .next_back()
        .filter(|r| r.report.outcome == ResilverOutcome::Failed);
    last.map_or(0, |r| {
        r.report.total_bytes.saturating_sub(r.report.done_bytes)
    })
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::explain::{how_to_unblock_rollback, problems};
    use crate::fixtures::{rolling_back, store, volume};
    use control_api::{Liveness, ResilverReport, ResilverView, Resilvers};
    use shardmap::units::{Generation, ReplicaId};

    fn remedy(v: &VolumeView, store: StoreView, resilvers: &Resilvers) -> String {
        let stores = [store];
        let cluster = ClusterContext {
            resilvers,
            stores: &stores,
            ..crate::fixtures::EMPTY_CLUSTER
        };
        let [problem] = &problems(v, cluster)[..] else {
            panic!("{:?}", problems(v, cluster))
        };
        problem.remedy.clone()
    }

    #[test]
    fn a_full_store_is_reported_instead_of_an_imminent_resilver() {
        let mut v = volume([true, true, false]);
        v.slices[2].liveness = Liveness::Online;
        let mut resilvers = Resilvers::default();
        let message = remedy(&v, store(50, 0), &resilvers);
        assert!(message.contains("should resilver it soon"), "{message}");
        let grow = "run `ubsctl store grow store-3`";
        let message = remedy(&v, store(99, 0), &resilvers);
        assert!(
            message.contains("99 % full") && message.contains(grow),
            "{message}"
        );
        let report = ResilverReport {
            volume: v.id,
            store: ReplicaId(3),
            started_unix_ms: 1,
            done_bytes: 1 << 20,
            total_bytes: 1 << 30,
            bytes_per_s: 0,
            outcome: ResilverOutcome::Failed,
            ended_unix_ms: 2,
            generation: Generation(1),
        };
        resilvers.history.push(ResilverView {
            volume_name: "v".into(),
            store_name: "store-3 on s3".into(),
            report,
        });
        let message = remedy(&v, store(50, 0), &resilvers);
        assert!(
            message.contains("50 % full") && message.contains(grow),
            "{message}"
        );
        // The store has free space, but it is reserved for in-sync replicas.
        resilvers.history[0].report.total_bytes = 2 << 20;
        let message = remedy(&v, store(98, 0), &resilvers);
        assert!(
            message.contains("are reserved for in-sync replicas"),
            "{message}"
        );
    }

    #[test]
    fn a_refused_write_is_explained_with_the_users_of_the_space_and_every_remedy() {
        let mut v = volume([true; 3]);
        v.report.as_mut().unwrap().full_stores = [ReplicaId(3)].into();
        let mut store = store(100, 0);
        let without_snapshots = remedy(&v, store.clone(), &Resilvers::default());
        assert!(
            !without_snapshots.contains("snapshot") && !without_snapshots.contains("--reserve")
        );
        store.report.as_mut().unwrap().reserved_free_bytes = 1;
        store.pool = "hdd".parse().unwrap();
        store.largest = vec![VolumeOnStore {
            name: "db".into(),
            bytes: 3 << 28,
            snapshots: 2,
            deleted: false,
        }];
        assert!(largest_volumes(&store).ends_with("db (768.0 MiB, 2 snapshots)"));
        let message = remedy(&v, store, &Resilvers::default());
        for way in [
            "`fstrim`",
            "`ubsctl snapshot rm` (`ubsctl volume space db`",
            "lower a reservation",
            "add a server with a store of at least 1.5 GiB in pool hdd",
            "`ubsctl store grow store-3`",
        ] {
            assert!(message.contains(way), "{way}: {message}");
        }
    }

    /// The advice matters, because no host can attach the volume during a rollback.
    #[test]
    fn a_rollback_that_fills_a_store_explains_how_to_continue_or_abort() {
        let v = rolling_back([true; 3]);
        let resilvers = Resilvers::default();
        let message = remedy(&v, store(99, 0), &resilvers);
        assert!(message.contains("store grow store-3"), "{message}");
        let way_out = |used_percent| {
            let stores = [store(used_percent, 0)];
            let cluster = ClusterContext {
                resilvers: &resilvers,
                stores: &stores,
                ..crate::fixtures::EMPTY_CLUSTER
            };
            how_to_unblock_rollback(&v, cluster)
        };
        let message = way_out(99).unwrap();
        assert!(
            message.contains("snapshot ls v") && message.contains("to delete good itself"),
            "{message}"
        );
        assert_eq!(way_out(50), None);
    }

    #[test]
    fn a_rollback_that_fills_a_gateway_names_the_removal_of_the_s3_replica() {
        let advice = |v: &VolumeView, used_percent| {
            let cluster = ClusterContext {
                stores: &[store(used_percent, 0)],
                ..crate::fixtures::EMPTY_CLUSTER
            };
            gateway_limit_of_rollback(v, cluster)
        };
        let mut v = rolling_back([true; 3]);
        assert_eq!(advice(&v, 89), None);
        v.slices[2].layer = shardmap::replica_set::ReplicaSet::S3;
        assert!(advice(&v, 89).unwrap().contains("set v --no-s3-replica"));
        assert_eq!(advice(&v, 50), None);
    }

    #[test]
    fn a_creation_that_lacks_metadata_pages_is_explained() {
        let mut v = volume([true; 3]);
        v.phase = Phase::Creating;
        v.slices[2].confirmed = false;
        let resilvers = Resilvers::default();
        let message = remedy(&v, store(50, 10), &resilvers);
        assert!(message.contains("this should complete soon"), "{message}");
        let message = remedy(&v, store(50, 100), &resilvers);
        assert!(
            message.contains("store-3 has no metadata pages left"),
            "{message}"
        );
    }
}
