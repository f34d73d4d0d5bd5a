//! Checks that the stores of a volume have enough free space for a rollback. Each store reports how much the rollback
//! needs and how much is free.

use crate::Failure;
use crate::Session;
use crate::paged_query;
use crate::paged_query::{PagedQuery, SliceAnswer};
use backup::snapshot_reader::Connector;
use control_api::SnapshotView;
use control_health::guards::rollback::{add, lacking, slices_to_check};
use control_state::Phase;
use shardmap::units::{Generation, StoreId};
use slice::RollbackCost;
use std::collections::BTreeMap;
use transfer::full_name;
use transfer::storaged_pool::{SliceCommand, locate};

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

/// Refuses a rollback that would fill a store and then stall, while no host can attach the volume. A rollback that
/// replaces a running one only gets a warning, because it may be the way out of such a stall. Returns
/// the warnings.
pub(super) async fn check(session: &Session, to: &SnapshotView) -> Result<Vec<String>, Failure> {
    let volume = session.volume(&to.volume.to_string()).await?;
    let slices = slices_to_check(&volume);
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
            return Ok(vec![format!(
                "cannot check the free space for the rollback: {reason}"
            )]);
        }
    };
    let (mut stores, mut unknown) = (BTreeMap::<StoreId, (&str, RollbackCost)>::new(), Vec::new());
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
    let mut warnings = Vec::new();
    if !unknown.is_empty() {
        warnings.push(format!(
            "cannot check the free space for the rollback on {}",
            unknown.join(", ")
        ));
    }
    let Some(lacking) = lacking(&stores) else {
        return Ok(warnings);
    };
    let (name, back_to) = (&to.volume_name, full_name(to));
    let sentence = format!(
        "volume {name} does not have enough free space to be rolled back to {back_to}: {lacking}"
    );
    if volume.phase == Phase::RollingBack {
        warnings.push(format!(
            "{sentence}; the rollback waits until space is freed"
        ));
        return Ok(warnings);
    }
    Err(Failure::Unsafe(format!(
        "{sentence}; delete snapshots or volumes on those stores, or enlarge the stores (`ubsctl store \
         grow`), or create a clone, which needs no additional space (`ubsctl snapshot clone {back_to} NAME`)"
    )))
}
