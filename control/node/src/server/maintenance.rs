//! What the leader's memory adds to maintenance (ADR 0006): who can do it now. The state knows who
//! should; only liveness tells whether it makes sense to begin, and whether another one should.

use super::node::Node;
use super::views::Scene;
use control_api::{Liveness, Reporter, StoreHealth, VolumeDoubt};
use control_state::{Command, HostId, Refusal, RefusalCode, Volume};
use shardmap::units::{ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

/// How often volumes are looked for whose storaged is gone: short beside the time until a silent
/// server counts as offline.
pub(super) const LOOK: Duration = Duration::from_secs(5);
/// Most volumes that are given to other servers in one look.
const ASSIGNED_PER_LOOK: usize = 64;

impl Scene<'_> {
    /// Refuses a storaged that could only wait, because each attempt costs an epoch and two events. That is the case if
    /// an in-sync store that is needed does not report, or if the only work is a resilver and no target reports.
    pub(super) fn may_maintain(&self, id: VolumeId) -> Result<(), Refusal> {
        let Some(volume) = self.state.volumes.get(&id) else {
            return Ok(()); // refused by the state machine
        };
        if volume.rollback.is_some() {
            return Ok(()); // somebody waits for it: it goes on without members that are away
        }
        let not_now = |why: String| {
            let sentence = format!("volume {}: {why}", volume.name);
            let remedy = "start the storaged that is missing; it is tried again by itself";
            Err(Refusal::new(RefusalCode::NotReady, sentence, remedy))
        };
        if let Some(host) = self.who_may_use(id, volume).next() {
            let host = self.state.host_name(host);
            let sentence = format!(
                "volume {}: metad was restored from a backup, and host {host} has the volume in use, or has not said \
                 that it has not",
                volume.name
            );
            let remedy = format!(
                "end what uses it there, see that clientd runs, or, if {host} is gone for good, `ubsctl host rm {host}`"
            );
            return Err(Refusal::new(RefusalCode::NotReady, sentence, remedy));
        }
        let mut gone = volume.given_up.clone();
        if volume.verified {
            gone.extend(self.replaced());
        }
        let mut away = volume.isr.iter().filter(|store| !self.is_there(**store));
        let all_away = away.clone().count() == volume.isr.len();
        if let Some(away) =
            away.find(|store| all_away || !gone.contains(store) && !gone.contains(&store.disk()))
        {
            if self.can_snapshot_degraded(volume) {
                return Ok(());
            }
            let name = self.state.store_name(*away);
            return not_now(format!("in-sync {name} does not report"));
        }
        if !volume.lacks_copies_alone() {
            return Ok(());
        }
        let mut behind = volume.out_of_sync().peekable();
        if behind.peek().is_none() {
            return Ok(());
        }
        let here: Vec<StoreId> = behind.filter(|store| self.is_there(*store)).collect();
        let Some(first) = here.first() else {
            return not_now("no store that is out of sync reports".into());
        };
        if here
            .iter()
            .any(|store| self.state.has_slice(volume, *store))
        {
            return Ok(());
        }
        Err(self.no_slice(volume, *first))
    }

    /// Whether a snapshot is pending and the in-sync stores that report meet the volume's minimum in every shard. The
    /// storaged makes the actual decision, from the stores that answer it (rule H3).
    fn can_snapshot_degraded(&self, volume: &Volume) -> bool {
        let map = &volume.map;
        let reports = |store: StoreId| volume.isr.contains(&store) && self.is_there(store);
        let has_minimum = |shard| {
            let replicas = map.replicas_apart(shard, |place| map.stores_at(place).any(reports));
            replicas >= usize::from(volume.min_in_sync.max(1))
        };
        volume.verified && volume.has_unfinished_snapshot() && map.round_there().all(has_minimum)
    }

    /// Nothing can be copied to a store that has no slice.
    fn no_slice(&self, volume: &Volume, store: StoreId) -> Refusal {
        let (name, on) = (&volume.name, self.state.store_name(store));
        let parent = volume.clone_of.filter(|of| {
            let of = self.state.volumes.get(&of.volume);
            of.is_some_and(|of| of.out_of_sync().any(|s| s.disk() == store.disk()))
        });
        let why = match parent {
            Some(of) => format!(
                "volume {name} begins with {}, which is brought up to date on {on} first",
                self.state.snapshot_name(of)
            ),
            None => format!("{on} has not made its part of volume {name} yet"),
        };
        let remedy = "wait; it is tried again by itself (`ubsctl resilver ls`)";
        Refusal::new(RefusalCode::NotReady, why, remedy)
    }

    /// After a restore of metad a host may go on with a device whose attachment nobody remembers. Who opens the
    /// stores makes it fail, so it is asked first.
    fn who_may_use(&self, id: VolumeId, volume: &Volume) -> impl Iterator<Item = HostId> {
        let hosts = self.state.hosts.iter();
        let hosts = hosts.filter(|(_, host)| !volume.verified && !host.is_standard());
        let may_use = move |host: &HostId| {
            let of = Reporter::Host(*host);
            !self.health.has_heard(of) || self.health.volume(of, id).is_some()
        };
        hosts.map(|(host, _)| *host).filter(may_use)
    }

    /// What a volume waits for whose replicas are not verified since metad was restored.
    pub(super) fn doubt(&self, id: VolumeId, volume: &Volume) -> Option<VolumeDoubt> {
        if volume.verified {
            return None;
        }
        let is_gone = |store: &StoreId| {
            volume.given_up.contains(store) || volume.given_up.contains(&store.disk())
        };
        let serves = |store: &StoreId| {
            let server = self.state.store(*store).map(|s| s.server);
            let is_online = |s| self.server_liveness(s) == Liveness::Online;
            self.is_there(*store) && server.is_some_and(is_online)
        };
        let awaited = volume
            .isr
            .iter()
            .filter(|store| !serves(store) && !is_gone(store));
        let awaited: BTreeSet<StoreId> = awaited.map(|store| store.disk()).collect();
        // Whoever has it asks the stores itself.
        let users = self
            .who_may_use(id, volume)
            .filter(|_| volume.attachment.is_none());
        Some(VolumeDoubt {
            awaited: awaited.into_iter().collect(),
            users: users.map(|host| self.state.host_name(host)).collect(),
        })
    }

    /// Not known to be silent or faulted.
    pub(super) fn is_there(&self, store: StoreId) -> bool {
        let server = self.state.store(store).map(|s| s.server);
        server.is_some_and(|server| {
            let said = self.health.says_of(server, store.disk());
            let is_faulted = said.is_some_and(|r| r.health == StoreHealth::Faulted);
            self.server_liveness(server) < Liveness::Suspect && !is_faulted
        })
    }

    /// Volumes whose storaged is offline, each with a server that can take over. A user waits for a pending snapshot, so
    /// such a volume is reassigned as soon as its storaged is suspect.
    fn forsaken(&self) -> Vec<(VolumeId, ServerId)> {
        let given = self.state.volumes.iter().filter_map(|(id, volume)| {
            let server = volume.maintenance?.server;
            let threshold = if volume.has_unfinished_snapshot() {
                Liveness::Suspect
            } else {
                Liveness::Offline
            };
            if self.server_liveness(server) < threshold {
                return None;
            }
            Some((*id, self.stand_in(volume)?))
        });
        given.take(ASSIGNED_PER_LOOK).collect()
    }

    /// The first server that reports and has an in-sync store.
    fn stand_in(&self, volume: &Volume) -> Option<ServerId> {
        let stores = volume.isr.iter();
        let mut servers = stores.filter_map(|s| Some(self.state.store(*s)?.server));
        servers.find(|s| self.server_liveness(*s) == Liveness::Online)
    }
}

/// Gives volumes whose storaged is gone to others.
pub(super) async fn reassign(node: &Rc<Node>) {
    let given = node.scene(|scene| scene.forsaken());
    for (volume, server) in given {
        let assign = Command::AssignMaintenance { volume, server };
        if !node.propose(assign).await {
            return; // no majority: looked for again
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::server::health::Health;
    use control_api::{Report, ReportContents, VolumeHealth, VolumeReport};
    use control_state::Origin;
    use control_state::fixtures::{Cluster0, VOL, asks, stores};
    use shardmap::units::{Generation, Moment};
    use uuid::Uuid;

    fn report(host: u32, volumes: &[VolumeId]) -> Report {
        let of = |volume: &VolumeId| VolumeReport {
            volume: *volume,
            health: VolumeHealth::Online,
            device: "/dev/ublkb0".into(),
            note: String::new(),
        };
        Report {
            from: Reporter::Host(HostId(host)),
            run: Uuid::nil(),
            client: None,
            turn: 1,
            contents: Some(ReportContents {
                volumes: volumes.iter().map(of).collect(),
                ..ReportContents::default()
            }),
        }
    }

    #[test]
    fn after_a_restore_hosts_are_heard_before_a_storaged_takes_what_they_may_use() {
        let mut it = Cluster0::with_servers(3);
        it.ready_volume();
        it.run(Command::BeginLineage { lineage: 2 });
        let mut health = Health::new(10, 30);
        let mut told = |host: u32, volumes: &[VolumeId]| {
            health.on_report(Moment(0), 1, report(host, volumes));
            let scene = Scene {
                state: &it.state,
                health: &health,
                now: Moment(0),
            };
            scene.may_maintain(VOL).map_err(|refusal| refusal.sentence)
        };
        let second_is_silent = told(1, &[]).unwrap_err();
        assert!(second_is_silent.contains("host h2"), "{second_is_silent}");
        assert!(told(2, &[VOL]).unwrap_err().contains("host h2"));
        assert_eq!(told(2, &[]), Ok(()));
    }

    /// Storageds work on one volume at a time: one that can only wait would keep the other from its turn.
    #[test]
    fn what_a_clone_begins_with_is_brought_up_to_date_first() {
        const CLONE: VolumeId = VolumeId([9; 16]);
        let mut it = Cluster0::with_servers(3);
        it.ready_volume();
        let epoch = it.attach(1).epoch;
        it.run(asks::snapshot(&[VOL], "mon"));
        it.run(asks::complete(VOL, epoch, 1));
        let seq = it.state.volumes[&VOL].seq;
        it.run(asks::set_isr(VOL, epoch, seq.0, stores(&[1, 2])));
        it.run(Command::CreateClone {
            id: CLONE,
            name: "c".into(),
            origin: Origin {
                volume: VOL,
                generation: Generation(1),
            },
            avoid: BTreeSet::new(),
        });
        let health = Health::new(10, 30);
        let may = |it: &Cluster0| {
            let scene = Scene {
                state: &it.state,
                health: &health,
                now: Moment(0),
            };
            scene
                .may_maintain(CLONE)
                .map_err(|refusal| refusal.sentence)
        };
        let slices = it.state.volumes[&CLONE].slices.clone();
        it.confirm(slices[0]);
        it.confirm(slices[1]);
        let no_slice = may(&it).unwrap_err();
        assert!(no_slice.contains("begins with v@mon"), "{no_slice}");
        let leaves = |it: &mut Cluster0, store| {
            let clone = it.state.volumes.get_mut(&CLONE).expect("made");
            clone.leaving = store;
        };
        leaves(&mut it, stores(&[1]));
        assert_eq!(may(&it), Ok(()), "it may let go of that");
        leaves(&mut it, stores(&[]));
        it.confirm(slices[2]);
        assert_eq!(may(&it), Ok(()));
    }
}
