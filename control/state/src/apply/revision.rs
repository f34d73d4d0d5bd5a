//! Applies a destructive command only if the volume is still at the revision that its sender has seen.

use super::Step;
use super::change_volume::check_not_deleted;
use crate::command::{Command, Reply, VolumeChange};
use crate::refusal::{Refusal, RefusalCode};
use crate::revision::{GuardedChange, Revision};
use shardmap::level::Level;
use shardmap::units::VolumeId;

impl GuardedChange {
    /// Returns the same command without a precondition.
    pub fn into_command(self, volume: VolumeId) -> Command {
        match self {
            Self::Delete(with_snapshots) => Command::DeleteVolume {
                volume,
                with_snapshots,
            },
            Self::Trash {
                with_snapshots,
                keep_s,
            } => Command::ChangeVolume {
                volume,
                change: VolumeChange::Trash {
                    with_snapshots,
                    keep_s,
                },
            },
            Self::RollBack { to, keep_as } => Command::RollBack {
                volume,
                to,
                keep_as,
            },
        }
    }
}

impl Step<'_> {
    pub(super) fn count_rename(&mut self, id: VolumeId) -> Result<(), Refusal> {
        if self.state.level() >= Level(15) {
            let volume = self.volume(id)?;
            volume.renames = volume.renames.wrapping_add(1);
        }
        Ok(())
    }

    pub(super) fn if_revision(
        &mut self,
        id: VolumeId,
        seen: Revision,
        change: GuardedChange,
    ) -> Result<Reply, Refusal> {
        let volume = self.state.volumes.get(&id);
        let volume = volume.ok_or_else(|| Refusal::not_found("volume", id))?;
        if volume.revision() != seen {
            return Err(Refusal::new(
                RefusalCode::StillUsed,
                format!(
                    "volume {} was used, resilvered, snapshotted, rolled back, renamed or restored since revision {seen}",
                    volume.name
                ),
                "read the volume again, and repeat the request with its current revision if you still want it",
            ));
        }
        if volume.open_access && !volume.is_deleted() && matches!(change, GuardedChange::Delete(_))
        {
            return Err(Refusal::new(
                RefusalCode::StillUsed,
                format!(
                    "volume {} has open access, so its revision does not show whether it was written to",
                    volume.name
                ),
                "move it to the trash first, or delete it with `ubsctl volume delete`",
            ));
        }
        let command = change.into_command(id);
        check_not_deleted(self.state, &command)?;
        self.dispatch(self.state.level(), command)
    }
}

#[cfg(test)]
mod test {
    use crate::test::{TestCluster, VOL, requests};
    use crate::{Command, GuardedChange, Phase, RefusalCode, Reply, Revision, VolumeChange};
    use shardmap::units::Generation;

    const TRASH: GuardedChange = GuardedChange::Trash {
        with_snapshots: true,
        keep_s: 3600,
    };

    fn change(change: VolumeChange) -> Command {
        Command::ChangeVolume {
            volume: VOL,
            change,
        }
    }

    fn guarded(revision: Revision, guarded: GuardedChange) -> Command {
        change(VolumeChange::IfRevision {
            revision,
            change: guarded,
        })
    }

    fn revision(it: &TestCluster) -> Revision {
        it.state.volumes[&VOL].revision()
    }

    /// Attaches the volume, takes a snapshot, and detaches it.
    fn used_cluster() -> TestCluster {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let epoch = it.attach(1).epoch;
        it.run(requests::snapshot(&[VOL], "s"));
        it.run(requests::complete(VOL, epoch, 1));
        release(&mut it);
        it
    }

    fn release(it: &mut TestCluster) {
        it.run(Command::ClearDesiredAttachment { volume: VOL });
        it.run(Command::Detach {
            volume: VOL,
            epoch: revision(it).epoch,
        });
    }

    #[test]
    fn a_delayed_deletion_spares_what_a_host_has_written_since() {
        let mut it = used_cluster();
        let seen = revision(&it);
        it.attach(1);
        let seen_in_use = revision(&it);
        release(&mut it);
        for seen in [seen, seen_in_use] {
            assert_eq!(seen.to_string().parse(), Ok(seen));
            assert_eq!(
                it.refused(guarded(seen, GuardedChange::Delete(true))),
                RefusalCode::StillUsed
            );
        }
        assert_eq!(
            it.run(guarded(revision(&it), GuardedChange::Delete(true))),
            Reply::Done
        );
        assert_eq!(it.state.volumes[&VOL].phase, Phase::Deleting);
    }

    #[test]
    fn a_repeated_deletion_spares_a_volume_that_was_restored() {
        let mut it = used_cluster();
        let seen = revision(&it);
        assert_eq!(it.run(guarded(seen, TRASH)), Reply::Done);
        assert_eq!(it.run(guarded(seen, TRASH)), Reply::Done);
        it.run(change(VolumeChange::Restore(String::new())));
        for late in [TRASH, GuardedChange::Delete(true)] {
            assert_eq!(it.refused(guarded(seen, late)), RefusalCode::StillUsed);
        }
    }

    #[test]
    fn a_delayed_deletion_spares_a_volume_that_was_renamed() {
        let mut it = used_cluster();
        let seen = revision(&it);
        it.run(change(VolumeChange::Rename("important".into())));
        assert_eq!(it.refused(guarded(seen, TRASH)), RefusalCode::StillUsed);
    }

    #[test]
    fn a_rollback_starts_once_and_not_in_the_trash() {
        let roll_back = |keep_as: &str| GuardedChange::RollBack {
            to: Generation(1),
            keep_as: keep_as.into(),
        };
        let mut it = used_cluster();
        it.run(guarded(revision(&it), TRASH));
        assert_eq!(
            it.refused(guarded(revision(&it), roll_back("a"))),
            RefusalCode::NotReady
        );
        it.run(change(VolumeChange::Restore(String::new())));
        let seen = revision(&it);
        assert_eq!(it.run(guarded(seen, roll_back("a"))), Reply::Done);
        assert_eq!(
            it.refused(guarded(seen, roll_back("b"))),
            RefusalCode::StillUsed
        );
    }
}
