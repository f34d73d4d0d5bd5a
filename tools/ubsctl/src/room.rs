//! Detects that a store lacks the free space or metadata pages to create or resilver a slice, and suggests a remedy.

use crate::output::size;
use crate::survey::Around;
use ::store::limits::KEPT_FOR_WHOLE_SHARE;
use control_api::{ResilverOutcome, SliceView, StoreReport, VolumeView};

/// From this usage on, a store has practically no free metadata pages.
const FULL_PERCENT: u64 = 99;
/// A write can fail for lack of space while up to this many bytes are still free.
const LARGEST_WRITE_BYTES: u64 = 1 << 20;

/// Returns an explanation and a remedy if the store is too full to create or resilver the slice.
pub(crate) fn lacks_room(v: &VolumeView, s: &SliceView, around: Around<'_>) -> Option<String> {
    let store = around
        .stores
        .iter()
        .find(|store| store.id == s.store.disk())?;
    let report = store.report.as_ref().filter(|r| r.size_bytes > 0)?;
    let free = report.size_bytes.saturating_sub(report.used_bytes);
    let kept = report.size_bytes / u64::from(KEPT_FOR_WHOLE_SHARE);
    let why = if u64::from(report.metadata_percent) >= FULL_PERCENT {
        "has no metadata pages left, and every slice needs some".to_owned()
    } else if free.saturating_sub(kept + LARGEST_WRITE_BYTES) <= missing(v, s, around) {
        full(report, free, kept)
    } else {
        return None;
    };
    let id = s.store.disk();
    Some(format!(
        "{id} {why}: enlarge its device on {} and run `ubsctl store grow {id}`, or delete snapshots or \
         volumes that are on it",
        s.server_name
    ))
}

fn full(report: &StoreReport, free: u64, kept: u64) -> String {
    format!(
        "is {} % full, with {} left of {}, and the last {} are reserved for in-sync replicas",
        report.data_percent(),
        size(free),
        size(report.size_bytes),
        size(kept)
    )
}

/// Returns the bytes that remained to be copied when the slice's last resilver failed, or 0 if it did not fail or
/// another is running.
fn missing(v: &VolumeView, s: &SliceView, around: Around<'_>) -> u64 {
    let resilvers = around.resilvers;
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
    use crate::explain::{how_to_give_up, matters};
    use control_api::{Liveness, ResilverReport, ResilverView, Resilvers, StoreView};
    use control_state::Phase;
    use control_state::Standing;
    use shardmap::units::{Generation, ServerId, StoreId};
    use uuid::Uuid;

    pub(crate) fn store(used_percent: u64, metadata_percent: u8) -> StoreView {
        StoreView {
            id: StoreId(3),
            uuid: Uuid::nil(),
            server: ServerId(3),
            server_name: "s3".into(),
            size_bytes: 1 << 30,
            promised_bytes: 0,
            slices: 1,
            liveness: Liveness::Online,
            report: Some(StoreReport {
                store: StoreId(3),
                used_bytes: (1 << 30) * used_percent / 100 + 1,
                size_bytes: 1 << 30,
                metadata_percent,
                ..StoreReport::default()
            }),
            life: None,
            standing: Standing::Active,
            address: None,
            replaced_in_s: None,
        }
    }

    fn cure(v: &VolumeView, store: StoreView, resilvers: &Resilvers) -> String {
        let stores = [store];
        let around = Around {
            resilvers,
            stores: &stores,
        };
        let [matter] = &matters(v, around)[..] else {
            panic!("{:?}", matters(v, around))
        };
        matter.cure.clone()
    }

    #[test]
    fn a_full_store_is_reported_instead_of_an_imminent_resilver() {
        let mut v = volume([true, true, false]);
        v.slices[2].liveness = Liveness::Online;
        let mut resilvers = Resilvers::default();
        let said = cure(&v, store(50, 0), &resilvers);
        assert!(said.contains("should resilver it soon"), "{said}");
        let grow = "run `ubsctl store grow store-3`";
        let said = cure(&v, store(99, 0), &resilvers);
        assert!(said.contains("99 % full") && said.contains(grow), "{said}");
        let report = ResilverReport {
            volume: v.id,
            store: StoreId(3),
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
        let said = cure(&v, store(50, 0), &resilvers);
        assert!(said.contains("50 % full") && said.contains(grow), "{said}");
        // The store has free space, but it is reserved for in-sync replicas.
        resilvers.history[0].report.total_bytes = 2 << 20;
        let said = cure(&v, store(98, 0), &resilvers);
        assert!(said.contains("are reserved for in-sync replicas"), "{said}");
    }

    /// The advice matters, because no host can attach the volume during a rollback.
    #[test]
    fn a_rollback_that_fills_a_store_explains_how_to_continue_or_abort() {
        let v = rolling_back([true; 3]);
        let resilvers = Resilvers::default();
        let said = cure(&v, store(99, 0), &resilvers);
        assert!(said.contains("store grow store-3"), "{said}");
        let way_out = |used_percent| {
            let stores = [store(used_percent, 0)];
            let around = Around {
                resilvers: &resilvers,
                stores: &stores,
            };
            how_to_give_up(&v, around)
        };
        let said = way_out(99).unwrap();
        assert!(
            said.contains("snapshot ls v") && said.contains("to delete good itself"),
            "{said}"
        );
        assert_eq!(way_out(50), None);
    }

    #[test]
    fn a_creation_that_lacks_metadata_pages_is_explained() {
        let mut v = volume([true; 3]);
        v.phase = Phase::Creating;
        v.slices[2].confirmed = false;
        let resilvers = Resilvers::default();
        let said = cure(&v, store(50, 10), &resilvers);
        assert!(said.contains("this should complete soon"), "{said}");
        let said = cure(&v, store(50, 100), &resilvers);
        assert!(
            said.contains("store-3 has no metadata pages left"),
            "{said}"
        );
    }
}
