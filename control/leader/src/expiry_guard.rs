//! Prevents a race between the expiry of a volume in the trash and the operator's restore of that volume.
//!
//! The leader expires a volume with an ordinary deletion, which also deletes a volume that has left the trash. Time
//! passes between the decision and the commit. The leader therefore allows only the first of the two decisions.

use control_state::{Command, Refusal, RefusalCode, State, Trash, VolumeChange};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::{Moment, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

/// How long an admitted restore delays the expiry. A leader that cannot commit for a few seconds loses its term.
const RESTORE_TIMEOUT_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(crate) struct ExpiryGuard {
    /// The volumes that the current tick deletes.
    expiring: BTreeSet<VolumeId>,
    /// The volumes whose restore was admitted, each with its trash record at that time and the moment of the admission.
    restoring: BTreeMap<VolumeId, (Trash, Moment)>,
}

impl ExpiryGuard {
    /// Refuses to restore a volume whose deletion is being committed, and records any other restore.
    pub(crate) fn admit(
        &mut self,
        state: &State,
        now: Moment,
        command: &Command,
    ) -> Result<(), Refusal> {
        let Command::ChangeVolume {
            volume,
            change: VolumeChange::Restore(_),
        } = command
        else {
            return Ok(());
        };
        if self.expiring.contains(volume) && enabled(Mechanism::ExpiryGuard) {
            let name = state.volume_name(*volume);
            return Err(Refusal::new(
                RefusalCode::NotReady,
                format!("volume {name} has expired in the trash, and is being deleted"),
                "restore it from a backup, if it has one",
            ));
        }
        if let Some(trash) = state.volumes.get(volume).and_then(|v| v.trash) {
            self.restoring.insert(*volume, (trash, now));
        }
        Ok(())
    }

    /// Removes the deletions of volumes that are being restored, and records the others until [`Self::end_tick`].
    pub(crate) fn filter(&mut self, state: &State, now: Moment, commands: &mut Vec<Command>) {
        self.restoring.retain(|id, (trash, at)| {
            let is_pending = state
                .volumes
                .get(id)
                .is_some_and(|v| v.trash == Some(*trash));
            is_pending && now < at.plus_ms(RESTORE_TIMEOUT_MS)
        });
        commands.retain(|command| {
            let Command::DeleteVolume { volume, .. } = command else {
                return true;
            };
            let may_expire = !self.restoring.contains_key(volume);
            self.expiring.extend(may_expire.then_some(*volume));
            may_expire
        });
    }

    /// Ends a tick. Each of its deletions is now in the log or was dropped, so a later restore cannot come before it.
    pub(crate) fn end_tick(&mut self) {
        self.expiring.clear();
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{report_stores, with_volume_in_trash};
    use crate::{Config, Leader, Outcome, Time};
    use control_state::ClientId;
    use control_state::fixtures::{TestCluster, VOL};
    use uuid::Uuid;

    /// Builds a leader, and a volume whose retention has expired.
    fn expired() -> (Leader, TestCluster) {
        let leader = Leader::new(Config::default(), Moment(0));
        let mut it = with_volume_in_trash();
        for elapsed_ms in [0, 1_000] {
            it.run(Command::CountRetention { elapsed_ms });
        }
        (leader, it)
    }

    fn admit_restore(leader: &mut Leader, state: &State) -> Result<(), Refusal> {
        let change = VolumeChange::Restore(String::new());
        let mut restore = Command::ChangeVolume {
            volume: VOL,
            change,
        };
        leader.admit(state, Moment(0), ClientId(Uuid::nil()), &mut restore)
    }

    fn end_tick(leader: &mut Leader, now: Moment, committed: bool) {
        leader.on_outcome(
            now,
            Outcome {
                committed,
                tick_ns: 0,
            },
        );
    }

    /// Runs the round that finds the expiry, and the one that follows the next reports.
    fn deletes(leader: &mut Leader, state: &State, now_ms: u64) -> bool {
        deletes_in_round(leader, state, now_ms) || deletes_in_round(leader, state, now_ms + 5_000)
    }

    /// Runs a round until a tick deletes the volume, and leaves that tick open. Returns whether one did.
    fn deletes_in_round(leader: &mut Leader, state: &State, now_ms: u64) -> bool {
        let now = Moment(0).plus_ms(now_ms);
        report_stores(leader, state, now, &[1, 2, 3]);
        while leader.next_deadline() <= now {
            let commands = leader.tick(
                state,
                Time {
                    now,
                    unix_ms: u64::MAX,
                },
            );
            if matches!(commands[..], [Command::DeleteVolume { volume: VOL, .. }]) {
                return true;
            }
            end_tick(leader, now, true);
        }
        false
    }

    #[test]
    fn a_restore_is_refused_while_the_expiry_is_being_committed() {
        let (mut leader, it) = expired();
        assert!(deletes(&mut leader, &it.state, 0));
        let refusal = admit_restore(&mut leader, &it.state).unwrap_err();
        assert!(refusal.sentence.contains("has expired"), "{refusal}");
        end_tick(&mut leader, Moment(0), false);
        assert_eq!(admit_restore(&mut leader, &it.state), Ok(()));
    }

    #[test]
    fn a_volume_does_not_expire_while_its_restore_is_being_committed() {
        let (mut leader, it) = expired();
        assert_eq!(admit_restore(&mut leader, &it.state), Ok(()));
        assert!(!deletes(&mut leader, &it.state, 0));
        assert!(deletes(&mut leader, &it.state, RESTORE_TIMEOUT_MS));
    }
}
