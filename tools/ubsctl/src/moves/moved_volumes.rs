//! Checks that the volumes for whose moves a command has waited can be read. A move completes even if some blocks are
//! corrupt on every replica, and the command must not report that as a success.

use crate::context::Context;
use crate::output::{Format, count_of, eprint_line};
use control_api::{Liveness, MoveStage, MoveView, VolumeView};
use control_health::copies::lost_blocks;
use control_state::Phase;
use operations::Failure;
use operations::lookup::named;
use shardmap::units::{ServerId, VolumeId};
use std::collections::BTreeMap;
use std::time::Duration;

/// The maximum number of volumes that the error names.
const LISTED_MAX: usize = 5;
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Each volume, with the most blocks that were reported as lost during its moves.
#[derive(Default)]
#[must_use = "a wait for moves ends with `check_readable`"]
pub(crate) struct MovedVolumes(BTreeMap<VolumeId, u32>);

impl MovedVolumes {
    /// Adds volumes whose moves may have ended before the first poll.
    pub(crate) fn including(mut self, volumes: impl IntoIterator<Item = VolumeId>) -> Self {
        for volume in volumes {
            self.0.entry(volume).or_default();
        }
        self
    }

    /// Records the volumes of the remaining moves. Their lost blocks are counted now, because the report of a replica
    /// ends when it leaves, and that of the new replica may not have arrived yet.
    pub(super) async fn observe(
        &mut self,
        context: &Context,
        moves: &[MoveView],
    ) -> Result<(), Failure> {
        for one in moves {
            let most = self.0.entry(one.volume).or_default();
            if one.stage == MoveStage::Running
                && let Some(volume) = context.volume_by_id(one.volume).await?
            {
                *most = lost_blocks(&volume).max(*most);
            }
        }
        Ok(())
    }

    /// Returns whether the counts of an in-sync replica predate the `lists` that its storaged got for the end of the
    /// moves, or are incomplete because that storaged or metad's leader has just started. A store that has failed or is
    /// offline does not count.
    async fn lacks_counts(
        &self,
        context: &Context,
        lists: &BTreeMap<ServerId, u64>,
    ) -> Result<bool, Failure> {
        let mut behind = context.client.servers(named("")).await?.list;
        behind.retain(|server| {
            lists
                .get(&server.id)
                .is_some_and(|index| (1..*index).contains(&server.reported_list_index))
        });
        let mut stores = context.client.stores(named("")).await?.list;
        stores.retain(|store| {
            let report = store.report.as_ref();
            report.is_none_or(|report| report.scrub.rechecking)
                || behind.iter().any(|server| server.id == store.server)
        });
        if stores.is_empty() {
            return Ok(false);
        }
        let volumes = context.client.volumes(named("")).await?.list;
        let moved = volumes
            .iter()
            .filter(|v| self.0.contains_key(&v.id) && v.phase != Phase::Deleting);
        Ok(moved.flat_map(|v| &v.slices).any(|slice| {
            slice.in_sync
                && matches!(slice.liveness, Liveness::Online | Liveness::Unknown)
                && stores.iter().any(|store| store.id == slice.store.real_id())
        }))
    }

    /// Waits until metad has the counts of unreadable blocks from the in-sync stores of the volumes.
    async fn until_counted(&self, context: &Context) -> Result<(), Failure> {
        let servers = context.client.servers(named("")).await?.list;
        let lists = servers.iter().map(|it| (it.id, it.list_index)).collect();
        if !self.lacks_counts(context, &lists).await? {
            return Ok(());
        }
        if context.format == Format::Table {
            eprint_line("waiting for the stores to report corrupt blocks");
        }
        let poll = async {
            while self.lacks_counts(context, &lists).await? {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        let ended = context
            .interrupts
            .during(tokio::time::timeout(context.timeout, poll))
            .await;
        ended.and_then(Result::ok).unwrap_or_else(|| {
            Err(Failure::StillRunning(
                "the moves are complete, but a store has not reported its corrupt blocks yet; check the health with \
                 `ubsctl status` later".into(),
            ))
        })
    }

    /// Fails if one of the volumes has unreadable blocks, or had lost blocks during its move.
    pub(crate) async fn check_readable(self, context: &Context) -> Result<(), Failure> {
        self.until_counted(context).await?;
        let mut unreadable = Vec::new();
        for (id, lost) in self.0 {
            let volume = context.volume_by_id(id).await?;
            if let Some(volume) = volume.filter(|v| v.phase != Phase::Deleting)
                && let blocks @ 1.. = unreadable_blocks(&volume).max(lost)
            {
                unreadable.push((volume.name, blocks));
            }
        }
        describe(&unreadable).map_or(Ok(()), |sentence| Err(Failure::error(sentence)))
    }
}

/// Returns the most unreadable blocks of an in-sync replica. Corrupt blocks count too, because a resilver can skip a
/// block minutes before storaged reports it as lost.
fn unreadable_blocks(volume: &VolumeView) -> u32 {
    let in_sync = volume.slices.iter().filter(|s| s.in_sync);
    let blocks = in_sync.map(|s| s.corrupt_blocks.saturating_add(s.lost_blocks));
    blocks.max().unwrap_or(0)
}

/// Returns the error for these volumes and their numbers of unreadable blocks, if there are any.
fn describe(unreadable: &[(String, u32)]) -> Option<String> {
    let (first, _) = unreadable.first()?;
    let describe_one = |(name, blocks): &(String, u32)| {
        format!("{} of volume {name}", count_of(*blocks as usize, "block"))
    };
    let listed = unreadable.iter().take(LISTED_MAX).map(describe_one);
    let mut list = listed.collect::<Vec<_>>().join(", ");
    if unreadable.len() > LISTED_MAX {
        let more = count_of(unreadable.len() - LISTED_MAX, "other volume");
        list += &format!(" and blocks of {more}");
    }
    Some(format!(
        "the moves are complete, but at least {list} cannot be read on some or all replicas; see `ubsctl volume \
         explain {first}`, and restore the blocks that no replica has from a backup"
    ))
}

#[cfg(test)]
mod test {
    use super::*;
    use control_health::fixtures::volume;

    #[test]
    fn corrupt_and_lost_blocks_count_on_an_in_sync_replica() {
        let blocks = |in_sync, corrupt, lost| {
            let mut now = volume([true; 3]);
            let slice = &mut now.slices[0];
            (slice.in_sync, slice.corrupt_blocks, slice.lost_blocks) = (in_sync, corrupt, lost);
            unreadable_blocks(&now)
        };
        assert_eq!([blocks(true, 0, 0), blocks(false, 1, 1)], [0, 0]);
        assert_eq!([blocks(true, 1, 0), blocks(true, 1, 2)], [1, 3]);
    }

    #[test]
    fn the_error_names_the_first_volumes() {
        let volumes: Vec<_> = (1..=7).map(|nth| (format!("v{nth}"), nth)).collect();
        let sentence = describe(&volumes).unwrap();
        let end = "5 blocks of volume v5 and blocks of 2 other volumes cannot be read";
        assert!(sentence.contains(end), "{sentence}");
        assert_eq!(describe(&[]), None);
    }
}
