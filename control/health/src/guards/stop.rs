//! Decides whether volumes stay available while servers are stopped.

use crate::copies::{fewest_copies, fewest_for_io, is_usable, why_unusable};
use crate::text::count_of;
use control_api::{SliceView, StoreView, VolumeView};
use control_state::Phase;
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::ServerId;

/// Iterates over the volumes that have data on these servers. A view has the slices of its volume.
pub fn affected<'a>(
    volumes: &'a [VolumeView],
    servers: &'a [ServerId],
) -> impl Iterator<Item = &'a VolumeView> + Clone {
    let with_data = volumes
        .iter()
        .filter(|v| v.phase != Phase::Deleting && v.shows.is_empty());
    with_data.filter(|v| v.slices.iter().any(|s| servers.contains(&s.server)))
}

fn remains(v: &VolumeView, s: &SliceView, stopped: &[ServerId]) -> bool {
    !stopped.contains(&s.server) && (is_usable(v, s) || !enabled(Mechanism::StopCheck))
}

/// Returns a reason if the volume would have too few usable copies without these servers.
pub fn objection(v: &VolumeView, stopped: &[ServerId]) -> Option<String> {
    let (left, needed) = (
        fewest_for_io(v, |s| remains(v, s, stopped)),
        usize::from(v.min_in_sync.max(1)),
    );
    let name = &v.name;
    if left < needed {
        let why = why_unusable(v, |s| !stopped.contains(&s.server));
        return Some(format!(
            "some data of volume {name} would have {left} in-sync replicas, and needs {needed}{why}"
        ));
    }
    needed_blocks_objection(v, stopped)
}

/// Returns a reason if one of these servers has blocks that the other replicas still need (rule V27).
pub fn needed_blocks_objection(v: &VolumeView, stopped: &[ServerId]) -> Option<String> {
    let mut members = v.slices.iter().filter(|s| s.in_sync);
    let source = members.find(|s| s.has_needed_blocks && stopped.contains(&s.server))?;
    Some(format!(
        "other replicas of volume {} still need blocks whose checksums were lost on {}",
        v.name,
        source.store.real_id()
    ))
}

/// Returns a reason if one of these servers has leftover slices that a restored metad may still adopt.
pub fn adoption_objection(stores: &[StoreView], stopped: &[ServerId]) -> Option<String> {
    let store = stores
        .iter()
        .find(|s| stopped.contains(&s.server) && s.pending_adoptions > 0)?;
    let (id, server) = (store.id, &store.server_name);
    let volumes = count_of(store.pending_adoptions as usize, "volume");
    Some(format!(
        "{id} on {server} has slices of {volumes} that metad has not adopted yet (`ubsctl store leftovers`)"
    ))
}

/// Returns whether some data of a replicated volume would have no redundancy without these servers.
pub fn keeps_one_copy(v: &VolumeView, stopped: &[ServerId]) -> bool {
    let is_replicated = v.map.replicas() > 1 || v.s3_replica.is_some();
    is_replicated && fewest_copies(v, |s| remains(v, s, stopped)) == 1
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{volume, with_s3_replica};
    use control_api::S3ReplicaState;

    #[test]
    fn a_volume_must_keep_its_minimum_without_the_stopped_servers() {
        let servers = |ids: &[u32]| ids.iter().copied().map(ServerId).collect::<Vec<_>>();
        let whole = volume([true; 3]);
        assert_eq!(objection(&whole, &servers(&[1, 2])), None);
        let reason = objection(&whole, &servers(&[1, 2, 3])).unwrap();
        assert!(
            reason.contains("would have 0 in-sync replicas, and needs 1"),
            "{reason}"
        );
        let last = volume([true, false, false]);
        assert!(objection(&last, &servers(&[1])).is_some());
        assert_eq!(objection(&last, &servers(&[2, 3])), None);
        assert_eq!(
            objection(&last, &servers(&[9])),
            None,
            "the server has no replica"
        );
    }

    #[test]
    fn a_replica_whose_restore_is_blocked_does_not_count() {
        let mut v = volume([true; 3]);
        let (one, two) = ([ServerId(1)], [ServerId(1), ServerId(2)]);
        assert!(!keeps_one_copy(&v, &one) && keeps_one_copy(&v, &two));
        v.slices[2].restore_blocked = true;
        assert!(keeps_one_copy(&v, &one) && objection(&v, &one).is_none());
        assert!(objection(&v, &two).is_some());
    }

    #[test]
    fn an_s3_replica_stands_in_for_the_last_full_replica_while_it_can_read_the_bucket() {
        let mut v = with_s3_replica(S3ReplicaState::InSync);
        let (one, both) = ([ServerId(1)], [ServerId(1), ServerId(2)]);
        // Every shard is on the first two stores, and the S3 slices of all three positions are on the third.
        let s3_slice = v.slices.pop().unwrap();
        v.slices.extend((0..3).map(|position| SliceView {
            position,
            ..s3_slice.clone()
        }));
        assert!(!keeps_one_copy(&v, &one) && objection(&v, &both).is_none());
        v.s3_replica.as_mut().unwrap().problem = "no answer".into();
        assert!(keeps_one_copy(&v, &one) && objection(&v, &one).is_none());
        assert!(
            objection(&v, &both)
                .unwrap()
                .ends_with("store-3 on s3 cannot read its backups")
        );
    }
}
