//! Supervises offline resilvers (ADR 0006), in which a storaged repairs a volume that no host has attached.
//!
//! The state machine assigns the server. The leader uses the health reports to decide whether that server can start
//! now, and whether another one should take over.

use crate::LeaderView;
use control_api::{Liveness, Reporter, StoreHealth, VerificationBlockers};
use control_health::copies::{fewest_copies, may_serve};
use control_health::guards::discard::must_wait_for;
use control_state::{Command, HoldState, HostId, Refusal, RefusalCode, Volume};
use shardmap::map::VolumeMap;
use shardmap::units::{ReplicaId, ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;

/// The maximum number of volumes that one round reassigns.
const ASSIGNED_PER_ROUND: usize = 64;

fn not_now(volume: &Volume, reason: &str) -> Result<(), Refusal> {
    let sentence = format!("volume {}: {reason}", volume.name);
    let remedy = "see `ubsctl store ls` for offline or faulted stores; the resilver is retried automatically";
    Err(Refusal::new(RefusalCode::NotReady, sentence, remedy))
}

fn is_held_for_clones(volume: &Volume, replica: ReplicaId) -> bool {
    volume
        .holds
        .get(&replica)
        .is_some_and(|it| it.state == HoldState::Clones)
}

impl LeaderView<'_> {
    /// Refuses a storaged that could only wait, because each attempt costs an epoch and two events. That is the case if
    /// an in-sync store that is needed does not report, or if the only work is a resilver and no target reports.
    pub(crate) fn check_offline_resilver(&self, id: VolumeId) -> Result<(), Refusal> {
        let Some(volume) = self.state.volumes.get(&id) else {
            return Ok(()); // refused by the state machine
        };
        if volume.rollback.is_some() {
            return Ok(()); // the operator waits for the rollback, so it proceeds without offline stores
        }
        if let Some(host) = self.possible_users(id, volume).next() {
            let host = self.state.host_name(host);
            let sentence = format!(
                "volume {}: metad was restored from a backup, and host {host} has the volume in use, or has not yet \
                 reported that it does not",
                volume.name
            );
            let remedy = format!(
                "stop the applications that use it there, and check that clientd is running; if {host} is \
                 permanently lost, run `ubsctl host rm {host}`"
            );
            return Err(Refusal::new(RefusalCode::NotReady, sentence, remedy));
        }
        let is_awaited =
            |it: &ReplicaId| self.is_available(*it) && !is_held_for_clones(volume, *it);
        if volume.held_members().iter().any(is_awaited) {
            return not_now(volume, "metad has not decided on a reverted replica");
        }
        let mut gone = volume.declared_lost.clone();
        if volume.verified {
            gone.extend(
                self.stores_not_awaited(id)
                    .into_iter()
                    .map(StoreId::first_replica),
            );
        }
        let mut offline = volume
            .isr
            .iter()
            .filter(|store| !self.is_available(**store));
        let all_offline = offline.clone().count() == volume.isr.len();
        if let Some(offline) = offline.find(|store| {
            all_offline || !gone.contains(store) && !gone.contains(&store.real_id().first_replica())
        }) {
            if self.can_snapshot_degraded(id, volume) {
                return Ok(());
            }
            let name = self.state.store_name(offline.real_id());
            return not_now(volume, &format!("in-sync {name} does not report"));
        }
        if !volume.needs_only_resilver() || self.state.slices_awaiting_stamp(id).next().is_some() {
            return Ok(());
        }
        self.check_resilver_targets(volume)
    }

    /// Refuses if no out-of-sync replica can be resilvered now.
    fn check_resilver_targets(&self, volume: &Volume) -> Result<(), Refusal> {
        let mut behind = volume.out_of_sync().peekable();
        if behind.peek().is_none() {
            return Ok(());
        }
        let mut behind = behind.filter(|s| !volume.divergent.contains(s)).peekable();
        if behind.peek().is_none() {
            return not_now(volume, "its out-of-sync replicas must be recreated first");
        }
        let here: Vec<ReplicaId> = behind
            .filter(|store| self.is_available(*store) && !volume.is_held(*store))
            .collect();
        let Some(first) = here.first() else {
            return not_now(volume, "no store that is out of sync reports");
        };
        if here
            .iter()
            .all(|store| self.check_gateway(volume, *store).is_err())
        {
            return self.check_gateway(volume, *first);
        }
        if here.iter().any(|store| {
            self.state.has_slice(volume, *store) && self.check_gateway(volume, *store).is_ok()
        }) {
            return Ok(());
        }
        Err(self.no_slice(volume, *first))
    }

    /// Returns the stores that an offline resilver of this volume does not wait for: those that are being replaced, and
    /// unreachable ones that the volume is leaving anyway. A replaced store that keeps returning for a moment is not
    /// awaited either, because every attempt might coincide with such a moment. It stays in sync if it answers.
    /// The same applies to offline stores that keep the volume from growing. A store is always awaited if some of its
    /// data could not be rebuilt without it.
    pub(crate) fn stores_not_awaited(&self, id: VolumeId) -> BTreeSet<StoreId> {
        let volume = self.state.volumes.get(&id);
        let leaving = volume.iter().flat_map(|v| &v.leaving);
        let unreachable = leaving.filter(|store| !self.is_available(**store));
        let mut stores: BTreeSet<StoreId> = unreachable
            .map(|store| store.real_id())
            .chain(volume.iter().flat_map(|v| self.stores_to_grow_without(v)))
            .chain(
                volume
                    .iter()
                    .flat_map(|v| {
                        v.isr
                            .iter()
                            .copied()
                            .filter(|it| self.never_answers(v, *it))
                    })
                    .map(ReplicaId::real_id),
            )
            .chain(self.stores_to_replace())
            .chain(self.health.outages.unstable())
            .collect();
        let is_affected =
            |v: &&Volume| v.verified && v.isr.iter().any(|s| stores.contains(&s.real_id()));
        if let Some(volume) = volume.filter(is_affected) {
            let view = self.volume(id, volume);
            stores.retain(|store| !must_wait_for(&view, *store));
        }
        stores
    }

    /// A divergent member has no address, so it would never answer (rule B8). Neither would one that stays held for a
    /// clone, nor a discarded slice of a clone, which its store cannot create again without the divergent one below it.
    fn never_answers(&self, volume: &Volume, member: ReplicaId) -> bool {
        let parent_of = |it: &&Volume| self.state.volumes.get(&it.clone_of?.volume);
        let mut parents = std::iter::successors(parent_of(&volume), parent_of);
        let is_divergent_here =
            |it: &Volume| it.divergent.iter().any(|s| s.real_id() == member.real_id());
        let is_discarded = volume.reverted_stores.contains(&member) && !volume.is_held(member);
        volume.divergent.contains(&member)
            || is_held_for_clones(volume, member)
            || is_discarded && parents.any(is_divergent_here)
    }

    /// Returns whether a snapshot is pending and the in-sync stores that report meet the volume's minimum in every
    /// shard. The storaged makes the actual decision, from the stores that answer it (rule H3).
    fn can_snapshot_degraded(&self, id: VolumeId, volume: &Volume) -> bool {
        // The snapshot takes the offline stores out of sync.
        let stays_readable = || {
            let view = self.volume(id, volume);
            fewest_copies(&view, |s| may_serve(&view, s)) > 0
        };
        volume.verified
            && volume.has_unfinished_snapshot()
            && self.has_minimum_online(volume, &volume.map)
            && stays_readable()
    }

    /// Returns whether the in-sync stores that report meet the volume's minimum in every shard of `map`. A reverted
    /// store does not count, because it may lack acknowledged writes.
    pub(crate) fn has_minimum_online(&self, volume: &Volume, map: &VolumeMap) -> bool {
        let intact = &volume.isr - &volume.reverted_stores;
        let reports = |store: ReplicaId| intact.contains(&store) && self.is_available(store);
        let has_minimum = |shard| {
            let replicas = map.usable_replicas(shard, |shard_group| {
                map.stores_of_group(shard_group).any(reports)
            });
            replicas >= usize::from(volume.min_in_sync.max(1))
        };
        map.existing_period().all(has_minimum)
    }

    /// Returns the refusal for a target store that has not created its slice yet.
    fn no_slice(&self, volume: &Volume, store: ReplicaId) -> Refusal {
        let (name, on) = (&volume.name, self.state.store_name(store.real_id()));
        let parent = volume.clone_of.filter(|of| {
            let of = self.state.volumes.get(&of.volume);
            of.is_some_and(|of| of.out_of_sync().any(|s| s.real_id() == store.real_id()))
        });
        let reason = match parent {
            Some(of) => format!(
                "volume {name} is a clone of {}, which is resilvered to {on} first",
                self.state.snapshot_name(of)
            ),
            None => format!("{on} has not created its slice of volume {name} yet"),
        };
        let remedy = "wait; it is retried automatically (`ubsctl resilver ls`)";
        Refusal::new(RefusalCode::NotReady, reason, remedy)
    }

    /// Iterates over the hosts that may be using an unverified volume. After a restore of metad, a host may still use a
    /// device whose attachment was lost. A storaged that opened the stores would fence it, so the leader waits for each
    /// host's report.
    pub(crate) fn possible_users(
        &self,
        id: VolumeId,
        volume: &Volume,
    ) -> impl Iterator<Item = HostId> {
        let hosts = self.state.hosts.iter();
        let hosts = hosts.filter(|(_, host)| !volume.verified && !host.is_standard());
        let may_use = move |host: &HostId| {
            let of = Reporter::Host(*host);
            !self.health.has_reported(of) || self.health.volume(of, id).is_some()
        };
        hosts.map(|(host, _)| *host).filter(may_use)
    }

    /// Returns what an unverified volume waits for after a restore of metad.
    pub(crate) fn verification_blockers(
        &self,
        id: VolumeId,
        volume: &Volume,
    ) -> Option<VerificationBlockers> {
        if volume.verified {
            return None;
        }
        let is_gone = |store: &ReplicaId| {
            volume.declared_lost.contains(store)
                || volume
                    .declared_lost
                    .contains(&store.real_id().first_replica())
        };
        let serves = |store: &ReplicaId| {
            let server = self.state.store(store.real_id()).map(|s| s.server);
            let is_online = |s| self.server_liveness(s) == Liveness::Online;
            self.is_available(*store) && server.is_some_and(is_online)
        };
        let awaited = volume
            .isr
            .iter()
            .filter(|store| !serves(store) && !is_gone(store));
        let awaited: BTreeSet<StoreId> = awaited.map(|store| store.real_id()).collect();
        // A host that has the volume attached verifies it itself.
        let users = self
            .possible_users(id, volume)
            .filter(|_| volume.attachment.is_none());
        let absent = &self.health.inventories.status.absent;
        Some(VerificationBlockers {
            absent: volume
                .slices
                .iter()
                .copied()
                .filter(|nsid| absent.contains(nsid))
                .collect(),
            adoption: self.adoption_problem(id, &awaited),
            awaited: awaited.into_iter().collect(),
            users: users.map(|host| self.state.host_name(host)).collect(),
        })
    }

    /// Returns whether a store may be usable: its server is not suspect or offline, and has not reported it as faulted.
    pub(crate) fn is_available(&self, store: ReplicaId) -> bool {
        let server = self.state.store(store.real_id()).map(|s| s.server);
        server.is_some_and(|server| {
            let reported = self.health.reported_store(server, store.real_id());
            let is_faulted = reported.is_some_and(|r| r.health == StoreHealth::Faulted);
            self.server_liveness(server) < Liveness::Suspect && !is_faulted
        })
    }

    /// Reassigns the volumes whose storaged is offline. A user waits for a pending snapshot, so such a volume is
    /// reassigned as soon as its storaged is suspect. So is a volume on a server with a store that is being replaced: a
    /// server that keeps restarting may never be silent for long enough to count as offline.
    pub(crate) fn reassign_resilvers(&self) -> Vec<Command> {
        let replaced = self.stores_to_replace().into_iter();
        let failing = replaced.filter_map(|store| Some(self.state.store(store)?.server));
        let failing: BTreeSet<ServerId> = failing.collect();
        let reassigned = self.state.volumes.iter().filter_map(|(id, volume)| {
            let server = volume.offline_resilver?.server;
            let threshold = if volume.has_unfinished_snapshot() || failing.contains(&server) {
                Liveness::Suspect
            } else {
                Liveness::Offline
            };
            if self.server_liveness(server) < threshold {
                return None;
            }
            Some(Command::AssignOfflineResilver {
                volume: *id,
                server: self.next_resilver_server(volume)?,
            })
        });
        reassigned.take(ASSIGNED_PER_ROUND).collect()
    }

    /// Returns the first server that reports and has an in-sync store of the volume. Gateways come last.
    pub(crate) fn next_resilver_server(&self, volume: &Volume) -> Option<ServerId> {
        let (gateways, full): (Vec<&ReplicaId>, Vec<_>) =
            volume.isr.iter().partition(|s| volume.map.is_s3_store(**s));
        let stores = full.into_iter().chain(gateways);
        let mut servers = stores.filter_map(|s| Some(self.state.store(s.real_id())?.server));
        servers.find(|s| self.server_liveness(*s) == Liveness::Online)
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::{first_report, view};
    use crate::health_reports::HealthReports;
    use control_api::{Report, ReportContents, VolumeHealth, VolumeReport};
    use control_state::Origin;
    use control_state::fixtures::{TestCluster, VOL, replicas, requests};
    use shardmap::units::{Generation, Moment};

    fn report(host: u32, volumes: &[VolumeId]) -> Report {
        let of = |volume: &VolumeId| VolumeReport {
            volume: *volume,
            health: VolumeHealth::Online,
            device: "/dev/ublkb0".into(),
            note: String::new(),
            full_stores: [].into(),
            rates: None,
            standby: false,
            clients: Vec::new(),
        };
        let contents = ReportContents {
            volumes: volumes.iter().map(of).collect(),
            ..ReportContents::default()
        };
        first_report(Reporter::Host(HostId(host)), contents)
    }

    #[test]
    fn after_a_restore_an_offline_resilver_waits_for_the_reports_of_all_hosts() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        it.run(Command::BeginLineage { lineage: 2 });
        let mut health = HealthReports::new(10, 30);
        let mut after_report = |host: u32, volumes: &[VolumeId]| {
            health.on_report(Moment(0), 1, report(host, volumes));
            let view = view(&it.state, &health, 0);
            view.check_offline_resilver(VOL)
                .map_err(|refusal| refusal.sentence)
        };
        let second_is_silent = after_report(1, &[]).unwrap_err();
        assert!(second_is_silent.contains("host h2"), "{second_is_silent}");
        assert!(after_report(2, &[VOL]).unwrap_err().contains("host h2"));
        assert_eq!(after_report(2, &[]), Ok(()));
    }

    #[test]
    fn no_offline_resilver_starts_for_a_divergent_replica() {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let epoch = it.attach(1).epoch;
        let seq = it.state.volumes[&VOL].seq;
        it.run(requests::set_isr(VOL, epoch, seq.0, replicas(&[1, 2])));
        let health = HealthReports::new(10, 30);
        let check = |it: &TestCluster| view(&it.state, &health, 0).check_offline_resilver(VOL);
        assert!(check(&it).is_ok());
        it.state.volumes.get_mut(&VOL).expect("made").divergent = replicas(&[3]);
        assert!(check(&it).unwrap_err().sentence.contains("recreated"));
    }

    /// A storaged works on one volume at a time, so a clone that can only wait would block its parent.
    #[test]
    fn a_parent_is_resilvered_before_its_clone() {
        const CLONE: VolumeId = VolumeId([9; 16]);
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let epoch = it.attach(1).epoch;
        it.run(requests::snapshot(&[VOL], "mon"));
        it.run(requests::complete(VOL, epoch, 1));
        let seq = it.state.volumes[&VOL].seq;
        it.run(requests::set_isr(VOL, epoch, seq.0, replicas(&[1, 2])));
        it.run(Command::CreateClone {
            id: CLONE,
            name: "c".into(),
            origin: Origin {
                volume: VOL,
                generation: Generation(1),
            },
            avoid: BTreeSet::new(),
        });
        let health = HealthReports::new(10, 30);
        let may = |it: &TestCluster| {
            let view = view(&it.state, &health, 0);
            view.check_offline_resilver(CLONE)
                .map_err(|refusal| refusal.sentence)
        };
        let slices = it.state.volumes[&CLONE].slices.clone();
        it.confirm(slices[0]);
        it.confirm(slices[1]);
        let no_slice = may(&it).unwrap_err();
        assert!(no_slice.contains("is a clone of v@mon"), "{no_slice}");
        let leaves = |it: &mut TestCluster, store| {
            let clone = it.state.volumes.get_mut(&CLONE).expect("made");
            clone.leaving = store;
        };
        leaves(&mut it, replicas(&[1]));
        assert_eq!(may(&it), Ok(()), "it can remove the leaving replica");
        leaves(&mut it, replicas(&[]));
        it.confirm(slices[2]);
        assert_eq!(may(&it), Ok(()));
    }
}
