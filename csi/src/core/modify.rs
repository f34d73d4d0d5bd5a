//! Decides the steps that apply a VolumeAttributesClass to a volume. The steps are, in order: lower `minInSync`,
//! request the new limits, pool, replicas and stride, wait for the new replicas, and raise `minInSync`.
//!
//! The cluster removes surplus replicas afterwards on its own.

use super::Next;
use super::params::{Attributes, domain};
use control_api::{MoveStage, MoveView, VolumeView};
use control_state::{Command, Pool, Replication, VolumeChange};
use shardmap::map::FREE_SLOT;

/// Returns the requested replicas and stride, or `None` if the volume already has them.
pub fn copies(volume: &VolumeView, wanted: &Attributes) -> Option<Replication> {
    let (replicas, stride) = (volume.map.replicas(), volume.map.stride());
    let copies = Replication {
        replicas: wanted.replicas.unwrap_or(replicas),
        volume: volume.id,
        domain: domain(&volume.domain),
        stride: wanted.stride.map_or(0, Into::into), // a number would end an automatic stride
    };
    (copies.replicas != replicas || ![0, stride].contains(&copies.stride)).then_some(copies)
}

/// Returns the pool to which the volume must move, or `None` if it already has the requested one.
pub fn new_pool(volume: &VolumeView, wanted: &Attributes) -> Option<Pool> {
    wanted.pool.clone().filter(|pool| *pool != volume.pool)
}

/// Returns the change of replicas whose moves [`check`] needs, and the new pool in which metad must plan them.
pub fn change_to_plan(
    volume: &VolumeView,
    wanted: &Attributes,
) -> Option<(Replication, Option<Pool>)> {
    let pool = new_pool(volume, wanted);
    let Some(copies) = copies(volume, wanted) else {
        let unchanged = Replication {
            replicas: volume.map.replicas(),
            volume: volume.id,
            domain: domain(&volume.domain),
            stride: 0,
        };
        return pool.map(|pool| (unchanged, Some(pool)));
    };
    // metad plans the change of pool first, and could refuse it for replicas that the class removes.
    let adds_replicas = copies.replicas > volume.map.replicas();
    (adds_replicas || pool.is_none()).then_some((copies, pool))
}

/// Returns, in order, the remaining changes that need not wait for new replicas.
pub fn requests(volume: &VolumeView, wanted: &Attributes) -> Vec<VolumeChange> {
    let lower = wanted.min_in_sync.filter(|n| *n < volume.min_in_sync);
    let pool = new_pool(volume, wanted).map(VolumeChange::Pool);
    let replication = copies(volume, wanted).map(|copies| VolumeChange::Replication {
        replicas: copies.replicas,
        domain: copies.domain,
        stride: copies.stride,
    });
    // The old pool may be too small for more replicas, and the new pool too small for the current number.
    let placement = if wanted.replicas.is_some_and(|n| n < volume.map.replicas()) {
        [replication, pool]
    } else {
        [pool, replication]
    };
    let settings = [
        lower.map(VolumeChange::MinInSync),
        wanted.io_limits.change(volume),
        wanted
            .durable_checksums
            .filter(|setting| *setting != volume.durable_checksums)
            .map(VolumeChange::DurableChecksums),
    ];
    settings.into_iter().chain(placement).flatten().collect()
}

/// Checks, before anything is changed, for problems that metad does not refuse by itself. `planned` holds the moves
/// that the change would cause.
pub fn check(volume: &VolumeView, wanted: &Attributes, planned: &[MoveView]) -> Result<(), String> {
    let name = &volume.name;
    let replicas = wanted.replicas.unwrap_or_else(|| volume.map.replicas());
    let min_in_sync = wanted.min_in_sync.unwrap_or(volume.min_in_sync);
    if min_in_sync > replicas {
        return Err(format!(
            "volume {name} would have {replicas} replicas, and hold its IO while fewer than {min_in_sync} are in sync; \
             use a class whose minInSync is at most {replicas}"
        ));
    }
    let is_stuck = |m: &&MoveView| {
        m.volume == volume.id && m.from != FREE_SLOT.real_id() && m.stage == MoveStage::Stuck
    };
    if let Some((pool, stuck)) = new_pool(volume, wanted).zip(planned.iter().find(is_stuck)) {
        return Err(format!(
            "volume {name} cannot move to pool {pool}: {}",
            stuck.note
        ));
    }
    let mut missing = planned.iter().filter(|m| adds_replica(volume, m));
    match missing.find(|m| m.stage == MoveStage::Stuck) {
        None => Ok(()),
        Some(stuck) => Err(format!(
            "volume {name} cannot get its new replicas: {}",
            stuck.note
        )),
    }
}

/// Returns the next step to apply the attributes. `moves` holds the cluster's current moves.
pub fn modify(
    volume: Option<&VolumeView>,
    asked: &str,
    wanted: &Attributes,
    moves: &[MoveView],
) -> Next<Command, ()> {
    let Some(volume) = volume.filter(|v| !v.is_deleted()) else {
        return Next::not_found("volume", asked);
    };
    let change = |change| {
        let volume = volume.id;
        Next::Do(Command::ChangeVolume { volume, change })
    };
    if let Some(first) = requests(volume, wanted).into_iter().next() {
        return change(first);
    }
    if wanted.pool.is_some() && volume.changing_pool && !volume.outside_pool.is_empty() {
        return Next::Wait(format!(
            "volume {} stays usable while it moves to pool {}{}; `ubsctl moves` shows the progress",
            volume.name,
            volume.pool,
            first_note(moves.iter().filter(|m| m.volume == volume.id))
        ));
    }
    let missing: Vec<&MoveView> = moves.iter().filter(|m| adds_replica(volume, m)).collect();
    if wanted.changes_replication() && !missing.is_empty() {
        let note = first_note(missing.iter().copied());
        return Next::Wait(format!(
            "volume {} stays usable while its replicas are added, and {} slices are still missing{note}; `ubsctl \
             moves` shows the progress",
            volume.name,
            missing.len()
        ));
    }
    if let Some(min_in_sync) = wanted.min_in_sync.filter(|n| *n > volume.min_in_sync) {
        return change(VolumeChange::MinInSync(min_in_sync));
    }
    Next::Done(())
}

/// Returns, in parentheses, why one of these moves is waiting.
fn first_note<'a>(mut moves: impl Iterator<Item = &'a MoveView>) -> String {
    let waiting = moves.find(|m| !m.note.is_empty());
    waiting.map_or(String::new(), |m| format!(" ({})", m.note))
}

/// Returns whether a move adds a replica to the volume, as opposed to relocating an existing one.
fn adds_replica(volume: &VolumeView, part: &MoveView) -> bool {
    part.volume == volume.id && part.from == FREE_SLOT.real_id()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn an_attributes_class_changes_durable_checksums_once() {
        let read =
            |value: &str| Attributes::read(&[("durableChecksums".into(), value.into())].into());
        let (mut volume, wanted) = (VolumeView::default(), read("on").unwrap());
        let on = control_state::DurableChecksums::On;
        assert_eq!(
            requests(&volume, &wanted),
            [VolumeChange::DurableChecksums(on)]
        );
        volume.durable_checksums = on;
        assert_eq!(requests(&volume, &wanted), []);
        assert!(read("yes").unwrap_err().contains("use on, off or auto"));
    }

    #[test]
    fn a_change_of_only_the_pool_is_refused_if_a_move_has_no_target() {
        let volume = VolumeView::default();
        let wanted = Attributes {
            pool: Some("hdd".parse().unwrap()),
            min_in_sync: Some(0),
            ..Attributes::default()
        };
        assert!(change_to_plan(&volume, &wanted).is_some());
        let planned = |stage| MoveView {
            volume: volume.id,
            volume_name: String::new(),
            from: shardmap::units::StoreId(1),
            from_name: String::new(),
            to: None,
            to_name: String::new(),
            bytes: 0,
            stage,
            note: "store 4 is full".into(),
            copied_bytes: 0,
            total_bytes: 0,
            bytes_per_s: 0,
        };
        assert_eq!(check(&volume, &wanted, &[planned(MoveStage::Next)]), Ok(()));
        let refusal = check(&volume, &wanted, &[planned(MoveStage::Stuck)]).unwrap_err();
        assert!(refusal.ends_with("cannot move to pool hdd: store 4 is full"));
    }

    #[test]
    fn added_replicas_are_planned_in_the_new_pool() {
        let mut volume = VolumeView::default();
        (volume.map.shape.replicas, volume.map.shape.stride) = (2, 2);
        let planned = |replicas: u8, pool: &str| {
            let wanted = Attributes {
                replicas: Some(replicas),
                pool: Some(pool.parse().unwrap()),
                ..Attributes::default()
            };
            change_to_plan(&volume, &wanted).map(|(copies, pool)| (copies.replicas, pool))
        };
        assert_eq!(planned(3, "hdd"), Some((3, Some("hdd".parse().unwrap()))));
        assert_eq!(planned(3, "default"), Some((3, None)));
        assert_eq!(planned(1, "default"), Some((1, None)));
        assert_eq!(planned(1, "hdd"), None);
    }
}
