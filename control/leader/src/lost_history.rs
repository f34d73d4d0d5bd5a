//! Detects that metad has lost committed log entries, because the data directories of all members were reverted to old
//! copies and started without `--recover` (ADR 0038).
//!
//! When a daemon watches its desired state, it sends the log index of the last version that it received. Only committed
//! versions are sent, so an up-to-date leader can have an older version only if committed entries were lost.
//! The same holds for the NSIDs, epochs and stamps that the stores report.

use crate::events::daemon_name;
use control_api::{Report, Reporter, SliceCounters, StoreReport};
use control_state::{SecurityMode, State};
use shardmap::units::StoreId;

/// What the watches and reports of the daemons have shown since this member started. It outlives the member's terms.
#[derive(Debug, Default)]
pub struct HistoryCheck {
    loss: Option<String>,
}

impl HistoryCheck {
    /// Whether the daemon has received a later list than the state has. This alone proves nothing, because a new or
    /// deposed leader is behind too.
    pub fn is_ahead(state: &State, daemon: Reporter, seen: u64) -> bool {
        let ours = match daemon {
            Reporter::Server(id) => state.servers.get(&id).map(|s| s.desired_index),
            Reporter::Host(id) => state.hosts.get(&id).map(|h| h.desired_index),
        };
        ours.is_some_and(|ours| seen > ours)
    }

    /// Records a watch. If [`Self::is_ahead`] was true, the caller must first have completed a linearizable read.
    pub fn on_watch(&mut self, state: &State, daemon: Reporter, seen: u64) {
        if Self::is_ahead(state, daemon, seen) {
            self.loss.get_or_insert_with(|| describe(state, daemon));
        }
    }

    /// Whether a server has received a later list than the state has (rule T25), or a store has an NSID, an epoch or a
    /// stamp of this lineage that the state has not issued (rule T24).
    pub fn is_report_ahead(state: &State, report: &Report) -> bool {
        let mut stores = report.contents.iter().flat_map(|contents| &contents.stores);
        Self::is_ahead(state, report.from, report.history.list_index)
            || matches!(report.from, Reporter::Server(_))
                && stores.any(|store| {
                    has_unassigned_nsid(state, store)
                        || store
                            .counters
                            .iter()
                            .any(|slice| exceeds_record(state, store.store, slice))
                })
    }

    /// Records a report. If [`Self::is_report_ahead`] was true, the caller must first have completed a linearizable read.
    pub fn on_report(&mut self, state: &State, report: &Report) {
        if Self::is_report_ahead(state, report) {
            self.loss
                .get_or_insert_with(|| describe(state, report.from));
        }
    }

    /// Why this member must not serve, with the remedy.
    pub fn loss(&self) -> Option<&str> {
        self.loss.as_deref()
    }
}

fn has_unassigned_nsid(state: &State, store: &StoreReport) -> bool {
    let mut slices = store.inventory.iter().flat_map(|page| &page.slices);
    slices
        .any(|s| s.nsid.0 > state.last_ids.nsid && s.epoch.lineage() == u64::from(state.lineage()))
}

/// Compares only the recorded slices of this store, because a leftover may belong to an earlier volume with the same ID.
/// An open-access volume proves nothing, because hosts use it without a grant.
fn exceeds_record(state: &State, store: StoreId, slice: &SliceCounters) -> bool {
    let volume = state.volumes.get(&slice.volume).filter(|v| {
        let mut recorded = v.slices_by_slot();
        !v.open_access && recorded.any(|(_, on, nsid)| (on.real_id(), nsid) == (store, slice.nsid))
    });
    let Some(volume) = volume else {
        return false;
    };
    let lineage = u64::from(state.lineage());
    let has_later_epoch = slice.epoch.lineage() == lineage && slice.epoch > volume.epoch;
    // A seq has no lineage until the volume is verified, so only the epoch shows which lineage has used the slice.
    let has_later_stamp =
        volume.verified && slice.epoch.lineage() == lineage && slice.seq > volume.seq;
    // A ticket proves an epoch, but a host can write any stamp, and must not be able to stop a secure cluster.
    has_later_epoch || has_later_stamp && state.security().mode == SecurityMode::Off
}

fn describe(state: &State, daemon: Reporter) -> String {
    let (_, name) = daemon_name(state, daemon);
    let cluster = state.cluster.as_ref().map_or("NAME", |c| c.name.as_str());
    format!(
        "metad was reverted to an old copy and does not serve, because {name} has seen later changes; stop all \
         members, run `metad --recover {cluster}` on one and start it, then start the others with empty data \
         directories; if this follows `metad --rebuild`, repeat the rebuild with new inventories instead"
    )
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{server_report, with_volume_in_trash};
    use control_state::fixtures::{TestCluster, VOL};
    use control_state::{
        Command, Reply, Retention, Schedule, ScheduleAction, Selector, SnapshotOwner, Timing,
        VolumeChange,
    };
    use shardmap::units::{Generation, ServerId};

    fn watch(check: &mut HistoryCheck, state: &State, server: u32, ahead: u64) {
        let id = ServerId(server);
        let seen = state.servers[&id].desired_index + ahead;
        check.on_watch(state, Reporter::Server(id), seen);
    }

    #[test]
    fn only_a_known_daemon_with_a_later_list_shows_a_loss() {
        let (state, mut check) = (with_volume_in_trash().state, HistoryCheck::default());
        watch(&mut check, &state, 1, 0);
        check.on_watch(&state, Reporter::Server(ServerId(9)), u64::MAX);
        assert_eq!(check.loss(), None);
        watch(&mut check, &state, 2, 1);
        watch(&mut check, &state, 2, 0);
        assert!(check.loss().unwrap().contains("--recover"));
        assert!(check.loss().unwrap().contains("new inventories"));
    }

    #[test]
    fn a_heartbeat_with_a_later_list_shows_a_loss() {
        let state = with_volume_in_trash().state;
        let mut report = server_report(1, Vec::new());
        report.contents = None;
        report.history.list_index = state.servers[&ServerId(1)].desired_index;
        assert!(!HistoryCheck::is_report_ahead(&state, &report));
        report.history.list_index += 1;
        assert!(HistoryCheck::is_report_ahead(&state, &report));
    }

    fn assert_revealed(it: &mut TestCluster, command: Command) {
        let old = it.state.clone();
        assert_eq!(it.run(command), Reply::Done);
        for (id, server) in it.state.servers.iter() {
            let daemon = Reporter::Server(*id);
            assert!(HistoryCheck::is_ahead(&old, daemon, server.desired_index));
        }
    }

    #[test]
    fn every_server_of_a_volume_reveals_a_lost_command_that_protects_data() {
        let mut it = with_volume_in_trash();
        let change = |change| Command::ChangeVolume {
            volume: VOL,
            change,
        };
        assert_revealed(&mut it, change(VolumeChange::Restore(String::new())));
        let (name, owner) = ("a".into(), SnapshotOwner::Schedule("hourly".into()));
        it.run(change(VolumeChange::OwnedSnapshot { name, owner }));
        let (generation, owner) = (Generation(1), SnapshotOwner::User);
        assert_revealed(
            &mut it,
            change(VolumeChange::SnapshotOwner { generation, owner }),
        );
        let (bucket, every_s, keep) = ("site".into(), 3600, 30);
        assert_revealed(
            &mut it,
            change(VolumeChange::Schedule {
                bucket,
                every_s,
                keep,
            }),
        );
        let hourly = |last| Schedule {
            name: "hourly".into(),
            action: ScheduleAction::Snapshot,
            selector: Selector::Volume(VOL),
            timing: Timing::Every(3600),
            time_zone: "UTC".into(),
            retention: Retention {
                last,
                ..Retention::default()
            },
            paused: false,
        };
        it.run(Command::SetSchedule {
            schedule: hourly(1),
            update: false,
        });
        assert_revealed(
            &mut it,
            Command::SetSchedule {
                schedule: hourly(9),
                update: true,
            },
        );
        assert_revealed(
            &mut it,
            Command::DeleteSchedule {
                name: "hourly".into(),
            },
        );
    }
}
