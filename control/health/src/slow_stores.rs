//! Describes slow stores and their remedies, for `doctor`, `status`, `volume explain` and `store show`.

use crate::problem::Problem;
use crate::text::count_of;
use control_api::{SliceView, SlowStoreView, StoreView, VolumeView};
use shardmap::units::StoreId;

/// Describes a store that hosts report as slow, or that metad has evacuated for that reason.
pub fn store_problem(store: &StoreView) -> Option<Problem> {
    let (id, server) = (store.id, &store.server_name);
    let found = format!("{id} on {server} is slow: {}", summary(store)?);
    Some(Problem::new(found, remedy(id, store.slow.as_ref())))
}

/// Describes which hosts report a slow store, and what metad does about it.
pub fn summary(store: &StoreView) -> Option<String> {
    let slow = store.slow.as_ref()?;
    let (count, names) = (slow.host_count as usize, slow.hosts.join(", "));
    let more = if count > slow.hosts.len() {
        ", …"
    } else {
        ""
    };
    let reported = match count {
        0 => "reported earlier".to_owned(),
        _ => format!("reported by {} ({names}{more})", count_of(count, "host")),
    };
    let action = match slow.evacuated_in_s {
        _ if slow.evacuated && store.slices == 0 => "has evacuated it".to_owned(),
        _ if slow.evacuated => "is evacuating it".to_owned(),
        Some(s) => format!(
            "evacuates it in {} min if other stores can take its replicas",
            s.div_ceil(60)
        ),
        None if slow.obstacle.is_empty() => return Some(reported),
        None => format!("does not evacuate it, because {}", slow.obstacle),
    };
    Some(format!("{reported}; metad {action}"))
}

/// Describes a replica that the volume's host reports as slow.
pub fn replica_problem(
    volume: &VolumeView,
    slice: &SliceView,
    stores: &[StoreView],
) -> Option<Problem> {
    let (id, server) = (
        *volume.slow_stores.get(&slice.store.real_id())?,
        &slice.server_name,
    );
    let effect = match slice.in_sync {
        true => "delays the writes of the volume",
        false => "is out of sync",
    };
    let store = stores.iter().find(|store| store.id == id);
    let mut remedy = remedy(id, store.and_then(|store| store.slow.as_ref()));
    if !volume.keep_slow_replicas {
        remedy += &format!(
            "; if the replica is deliberately distant, run `ubsctl volume set {} --slow-replicas keep`",
            volume.name
        );
    }
    Some(Problem::new(
        format!("{id} on {server} is slow and {effect}"),
        remedy,
    ))
}

fn remedy(id: StoreId, slow: Option<&SlowStoreView>) -> String {
    if slow.is_some_and(|slow| slow.evacuated) {
        return format!(
            "repair its disk or its network and run `ubsctl store uncordon {id}`, or remove it once it is empty \
             (`ubsctl store rm {id}`)"
        );
    }
    format!(
        "check its disk (`ubsctl store show {id}`) and its network, or move its replicas with `ubsctl store \
         evacuate {id}`"
    )
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::explain::problems;
    use crate::fixtures::{EMPTY_CLUSTER, volume};
    use control_api::Liveness;

    #[test]
    fn a_slow_store_is_described_with_its_hosts_and_the_state_of_its_evacuation() {
        let mut store = crate::fixtures::store(50, 0);
        assert_eq!(store_problem(&store), None);
        store.slices = 0;
        for (evacuated, evacuated_in_s, obstacle, action, command) in [
            (false, Some(90), "", "evacuates it in 2 min", "evacuate"),
            (
                false,
                None,
                "x",
                "does not evacuate it, because x",
                "evacuate",
            ),
            (true, None, "", "has evacuated it", "uncordon"),
        ] {
            let (hosts, obstacle) = (vec!["a".into()], obstacle.into());
            store.slow = Some(SlowStoreView {
                host_count: 2,
                hosts,
                evacuated,
                evacuated_in_s,
                obstacle,
            });
            let found = store_problem(&store).unwrap();
            let expected = format!("is slow: reported by 2 hosts (a, …); metad {action}");
            assert!(found.description.contains(&expected), "{found:?}");
            assert!(
                found.remedy.contains(&format!("{command} store-3`")),
                "{found:?}"
            );
        }
    }

    #[test]
    fn explain_names_a_slow_replica_once_whether_it_was_removed_or_not() {
        for (in_sync, effect) in [(true, "delays the writes"), (false, "is out of sync")] {
            let mut v = volume([true, true, in_sync]);
            v.slices[2].liveness = Liveness::Online;
            v.slow_stores.insert(StoreId(3));
            let found = problems(&v, EMPTY_CLUSTER);
            assert_eq!(found.len(), 1, "{found:?}");
            let expected = format!("store-3 on s3 is slow and {effect}");
            assert!(found[0].description.starts_with(&expected), "{found:?}");
            assert!(found[0].remedy.contains("v --slow-replicas keep"));
        }
    }
}
