//! Checks that a volume's layout leaves a failure domain and replica slots for an S3 replica.

use crate::command::Replication;
use crate::indexes::VolumeKey;
use crate::model::{Domain, Phase, State, Volume};
use crate::pool::Pool;
use crate::query::{domain_of, domains};
use crate::refusal::{Refusal, RefusalCode};
use shardmap::map::SLOTS_MAX;
use shardmap::units::VolumeId;
use std::collections::BTreeSet;

/// Checks that the pool has a failure domain for each full replica, and another one for the gateway.
pub(crate) fn check_domains(
    state: &State,
    name: &str,
    pool: &Pool,
    replicas: u8,
    domain: &Domain,
) -> Result<(), Refusal> {
    let (needed, found) = (
        usize::from(replicas) + 1,
        domains(state, pool, domain).len(),
    );
    if found >= needed {
        return Ok(());
    }
    Err(Refusal::new(
        RefusalCode::LastReplica,
        format!(
            "volume {name}: its full replicas and its S3 replica need {needed} failure domains ({domain}), and there \
             are {found}{}",
            state.pool_clause(pool)
        ),
        "add a server, ask for fewer --replicas, or choose another --domain",
    ))
}

/// Checks that a volume which was created with `stride` stores has, at each position, a replica slot for each of its
/// sets of full replicas, one for the S3 slice, and one for a replacement.
pub(crate) fn check_slots(name: &str, stride: u16, full_slots: u16) -> Result<(), Refusal> {
    if full_slots + 2 <= SLOTS_MAX / stride {
        return Ok(());
    }
    Err(Refusal::new(
        RefusalCode::StillUsed,
        format!(
            "volume {name} is spread over too many stores to have replica slots for an S3 replica"
        ),
        "use fewer --replicas, or a volume with a smaller --stride",
    ))
}

/// Checks that an existing volume can have an S3 replica beside this many full replicas.
pub(crate) fn check_layout(
    state: &State,
    volume: &Volume,
    replicas: u8,
    domain: &Domain,
) -> Result<(), Refusal> {
    let (name, map) = (&volume.name, &volume.map);
    check_domains(state, name, &volume.pool, replicas, domain)?;
    if volume.strides() != [map.stride()].into() {
        return Err(Refusal::new(
            RefusalCode::StillUsed,
            format!("the stride of volume {name} is changing, so it cannot get an S3 replica yet"),
            "wait until that completes (`ubsctl moves`)",
        ));
    }
    if map.stride_factor() == 1 {
        return check_slots(
            name,
            map.shape.stride,
            1 + u16::from(replicas.saturating_sub(map.shape.replicas)),
        );
    }
    check_slots(
        name,
        map.shape.stride,
        u16::from(replicas) * u16::from(map.stride_factor()),
    )?;
    // An S3 slice has the original stride, so it shares shards with several stores of each wider replica set.
    let all = domains(state, &volume.pool, domain);
    let has_free_domain = |group| {
        let full = map
            .full_slots()
            .filter(|(slot, _)| map.overlap(group, map.group_of_slot(*slot)));
        let taken: BTreeSet<String> = full
            .filter_map(|(_, store)| domain_of(state, domain, store.real_id()))
            .collect();
        !all.is_subset(&taken)
    };
    if volume.s3_groups().all(has_free_domain) {
        return Ok(());
    }
    Err(Refusal::new(
        RefusalCode::LastReplica,
        format!(
            "volume {name} is spread over all failure domains ({domain}), so none is left for its S3 replica"
        ),
        format!(
            "add a server, or go back with `ubsctl volume set {name} --stride {}`",
            map.shape.stride
        ),
    ))
}

/// Refuses another stride while the volume, or a clone that would follow it, has an S3 replica.
pub(super) fn check_stride_is_kept(
    state: &State,
    replication: &Replication,
) -> Result<(), Refusal> {
    let volume = &state.volumes[&replication.volume];
    if replication.stride_of(volume) == volume.map.stride() {
        return Ok(());
    }
    let Some(Volume { name, .. }) = first_with_s3_replica(state, replication.volume) else {
        return Ok(());
    };
    Err(Refusal::new(
        RefusalCode::StillUsed,
        format!("volume {name} has an S3 replica, so its stride cannot change"),
        format!(
            "remove the S3 replica first (`ubsctl volume set {name} --no-s3-replica`), and wait until it is gone"
        ),
    ))
}

/// Searches a volume and its clones, which are at most `PARENTS_MAX` deep.
fn first_with_s3_replica(state: &State, id: VolumeId) -> Option<&Volume> {
    let volume = state
        .volumes
        .get(&id)
        .filter(|v| v.phase != Phase::Deleting)?;
    if volume.s3_replica.is_some() {
        return Some(volume);
    }
    let mut clones = state.volumes.by_key(VolumeKey::Origin(id));
    clones.find_map(|(clone, _)| first_with_s3_replica(state, *clone))
}
