//! Records the guessed blocks that stores report, and clears the record for the operator. Both commands exist from
//! cluster level 14 on.

mod overwrites;

use super::super::command::{Change, Reply, VolumeEvent};
use super::super::guesses::{GuessedRange, Guesses};
use super::super::model::Phase;
use super::super::refusal::Refusal;
use super::Step;
use shardmap::level::Level;
use shardmap::units::{BLOCK_BYTES, Generation, Nsid, StoreId, VolumeId};

/// The end of a range must have a byte offset. It may exceed the size that a restored metad has for the volume.
const END_MAX: u64 = u64::MAX / BLOCK_BYTES as u64;

impl Step<'_> {
    /// The store stops reporting its guesses when this succeeds, so a report about an unknown slice is refused.
    pub(super) fn record_guesses(
        &mut self,
        id: VolumeId,
        nsid: Nsid,
        ranges: Vec<GuessedRange>,
        oldest: Generation,
    ) -> Result<Reply, Refusal> {
        check_ranges(nsid, &ranges)?;
        let Some(slice) = self.state.slices.get(&nsid).filter(|s| s.volume == id) else {
            return Err(Refusal::not_found(
                "slice",
                format!("{nsid} of volume {id}"),
            ));
        };
        let (store, volume) = (slice.store.real_id(), &self.state.volumes[&id]);
        let recorded = Reply::GuessesRecorded(self.desired_index());
        if volume.phase == Phase::Deleting {
            return Ok(recorded);
        }
        let mut guesses = volume.guesses.clone();
        let is_first = guesses.ranges.is_empty();
        let open_id = |store: StoreId| Some(self.state.store(store)?.open_id);
        let is_new_recovery = match (guesses.open_ids.get(&store).copied(), open_id(store)) {
            (Some(before), Some(now)) if self.state.level() >= Level(15) => !now.continues(before),
            (before, now) => before != now,
        };
        if is_new_recovery {
            let stores = volume.map.slots().map(|(_, s)| s.real_id()).chain([store]);
            guesses.open_ids = stores.filter_map(|s| Some((s, open_id(s)?))).collect();
            self.emit(Change::VolumeChanged(id, VolumeEvent::BlocksGuessed));
        }
        if guesses.add(ranges) || is_new_recovery {
            guesses.revision += 1;
            guesses.reported_unix_ms = self.at_unix_ms;
        }
        self.state.volumes.get_mut(&id).expect("just read").guesses = guesses;
        self.note_guessed_generation(id, oldest, is_first);
        self.outdate_backups_after_guess(id, Some(oldest));
        Ok(recorded)
    }

    pub(super) fn clear_guesses(&mut self, id: VolumeId, revision: u64) -> Result<Reply, Refusal> {
        let volume = self.volume(id)?;
        if volume.guesses.ranges.is_empty() {
            return Ok(Reply::Done);
        }
        let (name, current) = (&volume.name, volume.guesses.revision);
        if revision != current {
            return Err(Refusal::invalid(
                format!(
                    "the list of guessed blocks of volume {name} is at revision {current}, not {revision}"
                ),
                format!("run `ubsctl volume guesses {name}` again, and check any new ranges"),
            ));
        }
        self.empty_guesses(id);
        self.emit(Change::VolumeChanged(id, VolumeEvent::GuessesCleared));
        Ok(Reply::Done)
    }

    /// Empties the list, and lets the stores forget its guesses (rule Q5).
    fn empty_guesses(&mut self, id: VolumeId) {
        let cleared_index = self.desired_index();
        let volume = self.state.volumes.get_mut(&id).expect("checked before");
        volume.guesses = Guesses {
            revision: volume.guesses.revision,
            cleared_index,
            ..Guesses::default()
        };
        self.wake_stores(id);
        self.renew_head_guesses(id);
    }
}

fn check_ranges(nsid: Nsid, ranges: &[GuessedRange]) -> Result<(), Refusal> {
    let (count, max) = (ranges.len(), Guesses::RANGES_MAX);
    let found = match ranges.iter().find(|r| r.blocks == 0 || r.end() > END_MAX) {
        Some(range) => format!(
            "a range of {} blocks at block {}",
            range.blocks, range.start
        ),
        None if (1..=max).contains(&count) => return Ok(()),
        None => format!("{count} ranges"),
    };
    Err(Refusal::invalid(
        format!("the report of guessed blocks of {nsid} has {found}"),
        format!("report 1 to {max} ranges of the volume's blocks"),
    ))
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::desired_state::slice_of_server;
    use crate::fixtures::{TestCluster, VOL};
    use crate::{Command, RefusalCode, VolumeChange};
    use shardmap::level::Level;
    use shardmap::units::OpenId;

    fn cluster() -> (TestCluster, Vec<Nsid>) {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let slices = it.state.volumes[&VOL].slices.clone();
        (it, slices)
    }

    fn report(nsid: Nsid, ranges: &[(u64, u64)]) -> Command {
        let exact = |&(start, blocks): &(u64, u64)| GuessedRange {
            start,
            blocks,
            is_approximate: false,
        };
        let ranges = ranges.iter().map(exact).collect();
        let (volume, change) = (
            VOL,
            VolumeChange::ReportGuesses {
                nsid,
                ranges,
                oldest: Generation(0),
            },
        );
        Command::ChangeVolume { volume, change }
    }

    fn clear(revision: u64) -> Command {
        let (volume, change) = (VOL, VolumeChange::ClearGuesses(revision));
        Command::ChangeVolume { volume, change }
    }

    /// Runs a command, and returns the revision and the numbers of ranges and of events.
    fn after(it: &mut TestCluster, command: Command) -> (u64, usize, usize) {
        let reply = it.run(command);
        assert!(
            matches!(reply, Reply::Done | Reply::GuessesRecorded(_)),
            "{reply:?}"
        );
        let guesses = &it.state.volumes[&VOL].guesses;
        let events = it.state.events.iter().filter(|e| e.kind == "BlocksGuessed");
        (guesses.revision, guesses.ranges.len(), events.count())
    }

    #[test]
    fn a_new_clone_lists_the_guesses_of_its_parent_until_it_is_cleared_itself() {
        use crate::apply::clone::test::{create, with_snapshot};
        let (mut it, clone) = (with_snapshot(), VolumeId([9; 16]));
        let nsid = it.state.volumes[&VOL].slices[0];
        after(&mut it, report(nsid, &[(5, 1)]));
        it.run(create(clone, "copy", VOL, 1));
        assert_eq!(after(&mut it, clear(1)), (1, 0, 1));
        let listed = |it: &TestCluster| it.state.volumes[&clone].guesses.ranges.len();
        assert_eq!(listed(&it), 1);
        let (volume, change) = (clone, VolumeChange::ClearGuesses(1));
        it.run(Command::ChangeVolume { volume, change });
        assert_eq!(listed(&it), 0);
    }

    #[test]
    fn each_recovery_has_one_event_and_a_repeated_report_changes_nothing() {
        let (mut it, slices) = cluster();
        assert_eq!(after(&mut it, report(slices[0], &[(5, 1)])), (1, 1, 1));
        assert_eq!(after(&mut it, report(slices[0], &[(5, 1)])), (1, 1, 1));
        assert_eq!(
            after(&mut it, report(slices[1], &[(6, 1), (9, 2)])),
            (2, 2, 1)
        );
        let (store, open_id) = (it.state.slices[&slices[2]].store.real_id(), OpenId(77));
        it.run(Command::RecordOpenId { store, open_id });
        assert_eq!(after(&mut it, report(slices[2], &[(5, 1)])), (3, 2, 2));
    }

    #[test]
    fn only_the_revision_that_the_operator_has_seen_is_cleared() {
        let (mut it, slices) = cluster();
        it.run(report(slices[0], &[(5, 1)]));
        it.run(report(slices[0], &[(9, 1)]));
        assert_eq!(it.refused(clear(1)), RefusalCode::Invalid);
        assert_eq!(after(&mut it, clear(2)), (2, 0, 1));
        assert_eq!(after(&mut it, clear(2)), (2, 0, 1));
        assert_eq!(after(&mut it, report(slices[0], &[(5, 1)])), (3, 1, 2));
        assert_eq!(it.refused(clear(2)), RefusalCode::Invalid);
    }

    #[test]
    fn the_servers_learn_which_reports_the_operator_has_cleared() {
        let (mut it, slices) = cluster();
        let record = |it: &mut TestCluster| {
            let Reply::GuessesRecorded(index) = it.run(report(slices[0], &[(5, 1)])) else {
                panic!("the report is not recorded");
            };
            index
        };
        let before = record(&mut it);
        it.run(clear(1));
        let after = record(&mut it);
        for nsid in &slices {
            let server = it.state.stores[&it.state.slices[nsid].store.real_id()].server;
            let cleared = slice_of_server(&it.state, server, *nsid)
                .unwrap()
                .guesses_cleared_index;
            assert!(before < cleared && cleared < after);
            assert_eq!(it.state.servers[&server].desired_index, cleared);
        }
    }

    #[test]
    fn a_report_needs_valid_ranges_a_slice_of_the_volume_and_level_14() {
        let (mut it, slices) = cluster();
        let many = vec![(1, 1); Guesses::RANGES_MAX + 1];
        for ranges in [&many[..], &[], &[(1, 0)], &[(u64::MAX, 2)]] {
            assert_eq!(it.refused(report(slices[0], ranges)), RefusalCode::Invalid);
        }
        let other = it.second_volume();
        for nsid in [it.state.volumes[&other].slices[0], Nsid(999)] {
            assert_eq!(it.refused(report(nsid, &[(1, 1)])), RefusalCode::NotFound);
        }
        assert_eq!(report(slices[0], &[(1, 1)]).required_level(), Level(14));
    }
}
