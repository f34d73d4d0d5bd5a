//! Decides whether the stores of a volume have enough free space for a rollback.

use crate::copies::may_serve;
use crate::text::size;
use control_api::{SliceView, VolumeView};
use shardmap::units::StoreId;
use slice::RollbackCost;
use std::collections::BTreeMap;

/// Returns the slices whose stores are asked for the cost. An S3 slice does not know its own, so
/// [`gateway_limit_of_rollback`](crate::free_space::gateway_limit_of_rollback) explains a gateway that fills.
pub fn slices_to_check(volume: &VolumeView) -> Vec<&SliceView> {
    volume
        .slices
        .iter()
        .filter(|s| may_serve(volume, s) && !s.layer.is_s3())
        .collect()
}

/// Adds the cost of a part of a slice to that of its store.
pub fn add(sum: &mut RollbackCost, part: &RollbackCost) {
    sum.needed_bytes += part.needed_bytes;
    sum.needed_pages += part.needed_pages;
    (sum.free_bytes, sum.free_pages) = (part.free_bytes, part.free_pages);
}

/// Describes the stores that lack the space, with the needed and the free amount for each.
pub fn lacking(stores: &BTreeMap<StoreId, (&str, RollbackCost)>) -> Option<String> {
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
