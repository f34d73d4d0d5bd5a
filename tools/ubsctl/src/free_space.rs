//! Detects that a store lacks the free space or metadata pages to create or resilver its part of a volume (a *slice*),
//! and suggests a remedy.

use crate::listings::ClusterContext;
use crate::output::size;
use ::store::limits::RESERVE_DIVISOR;
use control_api::{ResilverOutcome, SliceView, StoreReport, VolumeView};

/// From this usage on, a store has practically no free metadata pages.
const FULL_PERCENT: u64 = 99;
/// A write can fail for lack of space while up to this many bytes are still free.
const LARGEST_WRITE_BYTES: u64 = 1 << 20;

/// Returns an explanation and a remedy if the store is too full to create or resilver the slice.
pub(crate) fn lacks_space(
    v: &VolumeView,
    s: &SliceView,
    cluster: ClusterContext<'_>,
) -> Option<String> {
    let store = cluster
        .stores
        .iter()
        .find(|store| store.id == s.store.real_id())?;
    let report = store.report.as_ref().filter(|r| r.size_bytes > 0)?;
    let free = report.size_bytes.saturating_sub(report.used_bytes);
    let reserved = report.size_bytes / u64::from(RESERVE_DIVISOR);
    let reason = if u64::from(report.metadata_percent) >= FULL_PERCENT {
        "has no metadata pages left, and every slice needs some".to_owned()
    } else if free.saturating_sub(reserved + LARGEST_WRITE_BYTES) <= bytes_remaining(v, s, cluster)
    {
        full(report, free, reserved)
    } else {
        return None;
    };
    let id = s.store.real_id();
    Some(format!(
        "{id} {reason}: enlarge its device on {} and run `ubsctl store grow {id}`, or delete snapshots or \
         volumes that are on it",
        s.server_name
    ))
}

fn full(report: &StoreReport, free: u64, reserved: u64) -> String {
    format!(
        "is {} % full, with {} left of {}, and the last {} are reserved for in-sync replicas",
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
pub(crate) mod test {
    use super::*;
    use crate::explain::test::{rolling_back, volume};
    use crate::explain::{how_to_unblock_rollback, problems};
    use control_api::{Liveness, ResilverReport, ResilverView, Resilvers, StoreView};
    use control_state::AdminState;
    use control_state::Phase;
    use shardmap::units::{Generation, ReplicaId, ServerId, StoreId};
    use uuid::Uuid;

    pub(crate) fn store(used_percent: u64, metadata_percent: u8) -> StoreView {
        StoreView {
            id: StoreId(3),
            uuid: Uuid::nil(),
            server: ServerId(3),
            server_name: "s3".into(),
            size_bytes: 1 << 30,
            provisioned_bytes: 0,
            slices: 1,
            liveness: Liveness::Online,
            report: Some(StoreReport {
                store: StoreId(3),
                used_bytes: (1 << 30) * used_percent / 100 + 1,
                size_bytes: 1 << 30,
                metadata_percent,
                ..StoreReport::default()
            }),
            open_id: None,
            admin_state: AdminState::Active,
            address: None,
            replaced_in_s: None,
            slow: None,
        }
    }

    fn remedy(v: &VolumeView, store: StoreView, resilvers: &Resilvers) -> String {
        let stores = [store];
        let cluster = ClusterContext {
            resilvers,
            stores: &stores,
            ..crate::explain::test::EMPTY_CLUSTER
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
                ..crate::explain::test::EMPTY_CLUSTER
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
