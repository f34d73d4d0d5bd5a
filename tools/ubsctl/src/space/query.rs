//! Asks the storage servers how much space each volume uses on each store, for `ubsctl volume space` and `store space`.

use super::Space;
use backup::snapshot_reader::Connector;
use operations::paged_query::{self, PagedQuery, SliceAnswer};
use shardmap::units::Nsid;
use std::time::Duration;
use transfer::storaged_pool::{SliceCommand, Storaged};

/// The space usage of a slice, or an error message.
pub(super) type Answer = Result<Space, String>;

struct SpaceQuery;

impl PagedQuery for SpaceQuery {
    type Part = Space;

    fn request(&self, from: u64) -> SliceCommand {
        SliceCommand::ReadSpace { from }
    }

    fn part(&self, answer: SliceAnswer) -> Option<(Space, Option<u64>)> {
        let SliceAnswer::Space(part) = answer else {
            return None;
        };
        let next = part.next;
        Some((part.into(), next))
    }
}

/// Returns the space usage of each slice, in the order of `slices`.
pub(super) async fn query_space(
    connector: Connector,
    slices: Vec<(Storaged, Nsid)>,
    timeout: Duration,
) -> Result<Vec<Answer>, String> {
    let answers = paged_query::query_slices(connector, slices, timeout, &SpaceQuery).await?;
    let sum = |parts: Vec<Space>| {
        let mut sum = Space::default();
        parts.iter().for_each(|part| sum.add(part));
        sum
    };
    Ok(answers.into_iter().map(|parts| parts.map(sum)).collect())
}
