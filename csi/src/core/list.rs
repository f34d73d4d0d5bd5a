//! Splits the results of the CSI list calls into pages, and describes a volume's health as a CSI volume condition.

use control_api::{S3ReplicaState, VolumeView};
use control_health::assessment::refuses_writes;
use std::num::NonZeroUsize;

/// One page of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page<T> {
    /// The items, sorted by key.
    pub items: Vec<T>,
    /// Whether more items follow.
    pub has_more: bool,
}

/// Returns the page of items after a key. No item appears twice, even if items are created or deleted between pages.
pub fn page<T, K: Ord>(
    all: impl Iterator<Item = T>,
    key: impl Fn(&T) -> K,
    after: Option<&K>,
    limit: Option<NonZeroUsize>,
) -> Page<T> {
    let mut items: Vec<T> = all
        .filter(|item| after.is_none_or(|after| key(item) > *after))
        .collect();
    items.sort_by_key(&key);
    let limit = limit.map_or(items.len(), NonZeroUsize::get);
    let has_more = items.len() > limit;
    items.truncate(limit);
    Page { items, has_more }
}

/// Returns whether a volume is abnormal, and a message that describes its condition.
pub fn condition(volume: &VolumeView) -> (bool, String) {
    match replica_condition(volume) {
        (false, note) => s3_replica_problem(volume).map_or((false, note), |text| (true, text)),
        abnormal => abnormal,
    }
}

/// Describes the problems of an S3 replica that the volume's host cannot see.
fn s3_replica_problem(volume: &VolumeView) -> Option<String> {
    let replica = volume.s3_replica.as_ref()?;
    let problem = match replica.state {
        _ if !replica.problem.is_empty() => &replica.problem,
        _ if replica.damaged => "a backup that it needs is damaged",
        S3ReplicaState::WaitingForBackup => "it is waiting for the first backup",
        S3ReplicaState::Unplaced => "it has no gateway",
        S3ReplicaState::Syncing
        | S3ReplicaState::InSync
        | S3ReplicaState::Offline
        | S3ReplicaState::Removing => return None,
    };
    Some(format!(
        "S3 replica in bucket {}: {problem}",
        replica.bucket
    ))
}

fn replica_condition(volume: &VolumeView) -> (bool, String) {
    if let Some(full) = volume.slices.iter().find(|s| refuses_writes(volume, s)) {
        let (store, server) = (full.store.real_id(), &full.server_name);
        let name = &volume.name;
        return (
            true,
            format!(
                "{store} on {server} is full, so writes wait or fail; see `ubsctl volume explain {name}`"
            ),
        );
    }
    if let Some(report) = &volume.report {
        return (report.health.is_abnormal(), report.note.clone());
    }
    let behind: Vec<&str> = volume
        .slices
        .iter()
        .filter(|s| !s.in_sync && !s.joining)
        .map(|s| s.server_name.as_str())
        .collect();
    if behind.is_empty() {
        return (false, String::new());
    }
    (
        true,
        format!("replicas are out of sync: {}", behind.join(", ")),
    )
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn pages_have_every_item_once() {
        let all = [5, 1, 4, 2, 3];
        for limit in 1..7 {
            let (mut seen, mut after) = (Vec::new(), None);
            loop {
                let page = page(
                    all.into_iter(),
                    |n| *n,
                    after.as_ref(),
                    NonZeroUsize::new(limit),
                );
                after = page.items.last().copied();
                seen.extend(page.items);
                if !page.has_more {
                    break;
                }
            }
            assert_eq!(seen, [1, 2, 3, 4, 5], "{limit} at a time");
        }
        let whole = page(all.into_iter(), |n| *n, Some(&3), None);
        assert_eq!((whole.items, whole.has_more), (vec![4, 5], false));
    }
}
