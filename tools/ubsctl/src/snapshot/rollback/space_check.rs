//! Checks that the stores of a volume have enough free space for a rollback. Each store reports how much the rollback
//! needs and how much is free.

use crate::context::Context;
use crate::failure::Failure;
use crate::output::{eprint_line, size};
use crate::paged_query::{self, PagedQuery, SliceAnswer};
use crate::snapshot::full_name;
use backup::snapshot_reader::Connector;
use control_api::{Liveness, SliceView, SnapshotView};
use control_state::Phase;
use shardmap::units::{Generation, StoreId};
use slice::RollbackCost;
use std::collections::BTreeMap;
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
/// replaces a running one only gets a warning, because it may be the way out of such a stall.
pub(super) async fn check(context: &Context, to: &SnapshotView) -> Result<(), Failure> {
    let volume = context.volume(&to.volume.to_string()).await?;
    // An S3 slice that lacks space leaves the in-sync set, so it does not stall the rollback.
    let answers = |s: &&SliceView| s.in_sync && s.liveness < Liveness::Suspect && !s.layer.is_s3();
    let slices: Vec<&SliceView> = volume.slices.iter().filter(answers).collect();
    let locations = locate(context.cluster(), slices.iter().copied()).await?;
    let connector = Connector::for_reader(&context.client).await?;
    let costs = paged_query::query_slices(
        connector,
        locations,
        context.timeout,
        &CostQuery(to.generation),
    )
    .await;
    let costs = match costs {
        Ok(costs) => costs,
        Err(reason) => {
            eprint_line(&format!(
                "ubsctl: cannot check the free space for the rollback: {reason}"
            ));
            return Ok(());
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
    if !unknown.is_empty() {
        eprint_line(&format!(
            "ubsctl: cannot check the free space for the rollback on {}",
            unknown.join(", ")
        ));
    }
    let Some(lacking) = lacking(&stores) else {
        return Ok(());
    };
    let (name, back_to) = (&to.volume_name, full_name(to));
    let sentence = format!(
        "volume {name} does not have enough free space to be rolled back to {back_to}: {lacking}"
    );
    if volume.phase == Phase::RollingBack {
        eprint_line(&format!(
            "ubsctl: {sentence}; the rollback waits until space is freed"
        ));
        return Ok(());
    }
    Err(Failure::Unsafe(format!(
        "{sentence}; delete snapshots or volumes on those stores, or enlarge the stores (`ubsctl store \
         grow`), or create a clone, which needs no additional space (`ubsctl snapshot clone {back_to} NAME`)"
    )))
}

fn add(sum: &mut RollbackCost, part: &RollbackCost) {
    sum.needed_bytes += part.needed_bytes;
    sum.needed_pages += part.needed_pages;
    (sum.free_bytes, sum.free_pages) = (part.free_bytes, part.free_pages);
}

/// Describes the stores that lack the space, with the needed and the free amount for each.
fn lacking(stores: &BTreeMap<StoreId, (&str, RollbackCost)>) -> Option<String> {
    let lacks = stores.iter().filter_map(|(store, (server, cost))| {
        let (needed, free) = if cost.needed_bytes > cost.free_bytes {
            (size(cost.needed_bytes), size(cost.free_bytes))
        } else if cost.needed_pages > cost.free_pages {
            let pages = |count| format!("{count} metadata pages");
            (pages(cost.needed_pages), pages(cost.free_pages))
        } else {
            return None;
        };
        Some(format!(
            "{store} on {server} needs up to {needed} and has {free} free"
        ))
    });
    let lacks: Vec<String> = lacks.collect();
    (!lacks.is_empty()).then(|| lacks.join(", "))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_space_and_pages_needed_on_a_store_are_summed_over_its_parts() {
        let part = RollbackCost {
            needed_bytes: 3 << 20,
            needed_pages: 4,
            free_bytes: 6 << 20,
            free_pages: 8,
            next: None,
        };
        let found = |parts: &[RollbackCost]| {
            let mut sum = RollbackCost::default();
            parts.iter().for_each(|part| add(&mut sum, part));
            lacking(&[(StoreId(2), ("s2", sum))].into())
        };
        assert_eq!(found(&[part; 2]), None);
        let data = "store-2 on s2 needs up to 9.0 MiB and has 6.0 MiB free";
        assert_eq!(found(&[part; 3]).as_deref(), Some(data));
        let more_pages = RollbackCost {
            needed_pages: 5,
            ..part
        };
        let pages = "store-2 on s2 needs up to 9 metadata pages and has 8 metadata pages free";
        assert_eq!(found(&[part, more_pages]).as_deref(), Some(pages));
    }
}
