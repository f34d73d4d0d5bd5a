//! Records a volume's backup schedule and its latest backup in each bucket. The backup jobs send these commands; metad
//! itself never reads a volume's backups.

use super::super::command::{Change, Reply, VolumeEvent};
use super::super::limits;
use super::super::refusal::{Refusal, RefusalCode};
use super::super::schedule::unnamed_schedule;
use super::Step;
use super::change_volume::check_time;
use super::s3_replica::check_may_unschedule;
use crate::wording::text;
use shardmap::units::VolumeId;

impl Step<'_> {
    pub(super) fn schedule_backups(
        &mut self,
        id: VolumeId,
        bucket: String,
        every_s: u64,
        keep: u32,
    ) -> Result<Reply, Refusal> {
        check_time(text!("a backup interval of"), every_s)?;
        if (1..limits::BACKUP_EVERY_S_MIN).contains(&every_s) {
            return Err(Refusal::invalid(
                text!("a backup interval of {every_s} s is too short", every_s),
                format!("use {} s or more", limits::BACKUP_EVERY_S_MIN),
            ));
        }
        let now = self.at_unix_ms;
        self.may_have_backups(id, &bucket)?;
        if every_s == 0 {
            check_may_unschedule(&self.state.volumes[&id], &bucket)?;
        }
        let volume = self.volume(id)?;
        if every_s == 0 {
            volume.runs.remove(&unnamed_schedule(&bucket));
        }
        let backups = volume.backups.entry(bucket.clone()).or_default();
        let before = (backups.every_s, backups.keep);
        if before.0 == 0 {
            backups.since_unix_ms = now;
        }
        (backups.every_s, backups.keep) = (every_s, keep);
        if before != (every_s, keep) {
            let event = VolumeEvent::Scheduled(bucket, every_s > 0);
            self.emit(Change::VolumeChanged(id, event));
            self.leave_evidence(id);
        }
        Ok(Reply::Done)
    }

    /// Records the latest backup, and ignores a late report of an older one. A backup is newer if its number is higher,
    /// whatever the clocks say, or if its time is later, because an emptied bucket restarts the numbering.
    pub(super) fn backed_up(
        &mut self,
        id: VolumeId,
        bucket: String,
        point: u32,
        at_unix_ms: u64,
    ) -> Result<Reply, Refusal> {
        self.may_have_backups(id, &bucket)?;
        let backups = self.volume(id)?.backups.entry(bucket.clone()).or_default();
        if point > backups.last_backup || at_unix_ms > backups.last_unix_ms {
            (backups.last_backup, backups.last_unix_ms) = (point, at_unix_ms);
            let event = VolumeEvent::BackedUp(bucket, point);
            self.emit(Change::VolumeChanged(id, event));
        }
        Ok(Reply::Done)
    }

    pub(super) fn may_have_backups(&mut self, id: VolumeId, bucket: &str) -> Result<(), Refusal> {
        super::check_name("bucket", bucket)?;
        let volume = self.volume(id)?;
        let name = &volume.name;
        if volume.origin.is_some() || volume.open_access {
            return Err(Refusal::invalid(
                text!(
                    "volume {name} cannot be backed up, because it has no snapshots of its own",
                    name
                ),
                "back up the volume that a view shows; back up a volume with open access where it is mounted",
            ));
        }
        let others = volume.backups.keys().filter(|other| *other != bucket);
        if others.count() < limits::BACKUPS_MAX {
            return Ok(());
        }
        Err(Refusal::new(
            RefusalCode::Limit,
            format!(
                "volume {name} has backups in {} buckets",
                limits::BACKUPS_MAX
            ),
            "use one of them",
        ))
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::model::Backups;
    use crate::test::{TestCluster, VOL};
    use crate::{Command, VolumeChange};

    fn change(change: VolumeChange) -> Command {
        Command::ChangeVolume {
            volume: VOL,
            change,
        }
    }

    fn schedule(bucket: &str, every_s: u64) -> Command {
        change(VolumeChange::Schedule {
            bucket: bucket.into(),
            every_s,
            keep: 3,
        })
    }

    fn backed_up(point: u32, at_unix_ms: u64) -> Command {
        change(VolumeChange::BackedUp {
            bucket: "site".into(),
            point,
            at_unix_ms,
        })
    }

    #[test]
    fn the_last_backup_is_recorded_with_or_without_a_schedule() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        it.run(backed_up(4, 900));
        it.run(schedule("site", 3600));
        it.run(backed_up(3, 800));
        let mut known = Backups {
            every_s: 3600,
            keep: 3,
            since_unix_ms: 1,
            last_backup: 4,
            last_unix_ms: 900,
            idle: false,
        };
        assert_eq!(it.state.volumes[&VOL].backups["site"], known);
        it.run(schedule("site", 0));
        known.every_s = 0;
        assert_eq!(it.state.volumes[&VOL].backups["site"], known);
    }

    #[test]
    fn a_backup_that_was_made_while_the_clock_was_ahead_does_not_hide_later_ones() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        for (reported, at_unix_ms) in [(4, 9_000_000), (5, 900), (5, 900), (1, 1_000)] {
            it.run(backed_up(reported, at_unix_ms));
            let known = &it.state.volumes[&VOL].backups["site"];
            assert_eq!(
                (known.last_backup, known.last_unix_ms),
                (reported, at_unix_ms)
            );
        }
    }

    #[test]
    fn an_invalid_schedule_is_refused() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        assert_eq!(it.refused(schedule("site", 59)), RefusalCode::Invalid);
        assert_eq!(it.refused(schedule("a/b", 3600)), RefusalCode::Invalid);
        for nth in 0..limits::BACKUPS_MAX {
            it.run(schedule(&format!("b{nth}"), 60));
        }
        assert_eq!(it.refused(schedule("site", 60)), RefusalCode::Limit);
    }
}
