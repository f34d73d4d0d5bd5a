//! Checks that the stores of a volume have enough free space for a rollback. Each store reports how much the rollback
//! needs and how much is free.

use crate::Failure;
use crate::Session;
use crate::paged_query;
use crate::paged_query::{PagedQuery, SliceAnswer};
use backup::snapshot_reader::Connector;
use control_api::{SnapshotView, VolumeView};
use control_health::copies::{fewest_for_io, may_serve};
use control_health::guards::rollback::{add, lacking, slices_to_check};
use control_state::Phase;
use shardmap::units::{Generation, StoreId};
use slice::RollbackCost;
use std::collections::BTreeMap;
use transfer::full_name;
use transfer::storaged_pool::{SliceCommand, locate};

/// The server and the summed cost of each store.
type StoreCosts<'v> = BTreeMap<StoreId, (&'v str, RollbackCost)>;

struct CostQuery(Generation);

impl PagedQuery for CostQuery {
    type Part = RollbackCost;

    fn request(&self, from: u64) -> SliceCommand {
        SliceCommand::ReadCost { from, to: self.0 }
    }

    fn part(&self, answer: SliceAnswer) -> Option<(RollbackCost, Option<u64>)> {
        let SliceAnswer::Cost(part) = answer else {
            return None;
        };
        Some((part, part.next))
    }
}

/// Refuses rollbacks that together would fill a store and then stall, while no host can attach their volumes. A rollback
/// that replaces a running one only gets a warning, because it may be the way out of such a stall. Returns the warnings.
pub async fn check_space(
    session: &Session,
    snapshots: &[SnapshotView],
) -> Result<Vec<String>, Failure> {
    let mut volumes = Vec::new();
    for to in snapshots {
        volumes.push(session.volume(&to.volume.to_string()).await?);
    }
    let (mut stores, mut warnings) = (StoreCosts::new(), Vec::new());
    for (volume, to) in volumes.iter().zip(snapshots) {
        warnings.extend(unavailable(volume));
        warnings.extend(add_costs(session, volume, to, &mut stores).await?);
    }
    let Some(lacking) = lacking(&stores) else {
        return Ok(warnings);
    };
    let back_to = Vec::from_iter(snapshots.iter().map(full_name));
    let sentence = match snapshots {
        [to] => format!(
            "volume {} does not have enough free space to be rolled back to {}: {lacking}",
            to.volume_name, back_to[0]
        ),
        _ => format!(
            "the rollbacks to {} do not have enough free space together: {lacking}",
            back_to.join(", ")
        ),
    };
    if volumes.iter().all(|it| it.phase == Phase::RollingBack) {
        warnings.push(format!(
            "{sentence}; the rollback waits until space is freed"
        ));
        return Ok(warnings);
    }
    Err(Failure::Unsafe(format!(
        "{sentence}; delete snapshots or volumes on those stores, or enlarge the stores (`ubsctl store \
         grow`), or create a clone, which needs no additional space (`ubsctl snapshot clone {} NAME`)",
        back_to[0]
    )))
}

/// Returns a warning if no store can report the cost of some shard.
fn unavailable(volume: &VolumeView) -> Option<String> {
    let name = &volume.name;
    (fewest_for_io(volume, |slice| may_serve(volume, slice)) == 0).then(|| {
        format!(
            "cannot check the free space for the rollback: some data of volume {name} has no in-sync replica \
             online; see `ubsctl volume explain {name}`"
        )
    })
}

/// Adds the cost of one rollback to that of each of its stores. Returns a warning if a cost is unknown.
async fn add_costs<'v>(
    session: &Session,
    volume: &'v VolumeView,
    to: &SnapshotView,
    stores: &mut StoreCosts<'v>,
) -> Result<Option<String>, Failure> {
    let slices = slices_to_check(volume);
    let locations = locate(session.cluster(), slices.iter().copied()).await?;
    let connector = Connector::for_reader(&session.client).await?;
    let costs = paged_query::query_slices(
        connector,
        locations,
        session.timeout,
        &CostQuery(to.generation),
    )
    .await;
    let costs = match costs {
        Ok(costs) => costs,
        Err(reason) => {
            return Ok(Some(format!(
                "cannot check the free space for the rollback: {reason}"
            )));
        }
    };
    let mut unknown = Vec::new();
    for (slice, parts) in slices.into_iter().zip(costs) {
        let (store, server) = (slice.store.real_id(), slice.server_name.as_str());
        match parts {
            Ok(parts) => {
                let (_, sum) = stores
                    .entry(store)
                    .or_insert((server, RollbackCost::default()));
                parts.iter().for_each(|part| add(sum, part));
            }
            Err(reason) => unknown.push(format!("{store} on {server} ({reason})")),
        }
    }
    Ok((!unknown.is_empty()).then(|| {
        format!(
            "cannot check the free space for the rollback on {}",
            unknown.join(", ")
        )
    }))
}
