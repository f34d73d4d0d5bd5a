//! Detects replicas of the same data that share a server and would fail together. This happens when a disk is moved to
//! a server that already has another replica.

use crate::problem::Problem;
use control_api::{SliceView, VolumeView};

/// Reports the first two replicas of the same data on one server, unless the volume's failure domain allows that.
pub(crate) fn on_one_server(v: &VolumeView) -> Option<Problem> {
    let domain = v.domain.trim_start_matches("label:");
    let follows = !v.clone_of.is_empty() || !v.shows.is_empty();
    if v.open_access || ["", "store"].contains(&domain) || follows {
        return None; // clones and views go where their volume does
    }
    let shard_group = |s: &SliceView| v.map.shape.shard_group(s.layer, s.position);
    let stay = || v.slices.iter().filter(|s| !s.leaving);
    let pair = stay().find_map(|one| {
        let shares = |other: &&SliceView| {
            let (ours, theirs) = (shard_group(one), shard_group(other));
            other.server == one.server
                && ours != theirs
                && v.map.need_distinct_domains(ours, theirs)
        };
        Some((one, stay().find(shares)?))
    });
    let (one, other) = pair?;
    let [one_store, other_store] = [one, other].map(|s| s.store.real_id());
    let server = &one.server_name;
    let what = match one_store == other_store {
        true => format!("{one_store} on {server} has two replicas of the same data"),
        false => format!(
            "{one_store} and {other_store} are both on {server}, and have replicas of the same data"
        ),
    };
    Some(Problem::new(
        what,
        format!(
            "run `ubsctl volume set {} --domain {domain}` to move one of them",
            v.name
        ),
    ))
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::volume;
    use shardmap::replica_set::ReplicaSet;
    use shardmap::units::ServerId;

    #[test]
    fn a_disk_moved_to_the_server_of_another_replica_is_reported() {
        let mut volume = volume([true; 3]);
        assert_eq!(on_one_server(&volume), None);
        volume.slices[1].server = ServerId(1);
        let problem = on_one_server(&volume).unwrap();
        assert!(
            problem.description.contains("store-1 and store-2"),
            "{problem:?}"
        );
        assert!(problem.remedy.contains("--domain server"), "{problem:?}");
        volume.shows = "v@mon".into();
        assert_eq!(on_one_server(&volume), None);
        (volume.shows, volume.domain) = (String::new(), "store".into());
        assert_eq!(on_one_server(&volume), None);
    }

    /// A volume's map describes it as if no move were in progress, so it lacks the replica slots of joining replicas.
    #[test]
    fn a_joining_slice_that_shares_no_shard_on_its_server_is_not_reported() {
        let mut volume = volume([true; 3]);
        volume.map.shape.replicas = 2;
        let layer = ReplicaSet::with_stride_factor(1).nth(1).unwrap();
        let whole = volume.map.group_of_slot(0);
        let is_beside = |slot: &u16| {
            let piece = volume.map.shape.shard_group(layer, *slot);
            !volume.map.overlap(whole, piece)
        };
        let position = (3..6).find(is_beside).unwrap();
        volume.slices.push(SliceView {
            layer,
            position,
            ..volume.slices[0].clone()
        });
        assert_eq!(on_one_server(&volume), None);
    }
}
