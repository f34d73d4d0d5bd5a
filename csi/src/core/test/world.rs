//! Simulates a cluster for the tests of the CSI driver's decisions. It uses metad's real state machine, and simulated
//! daemons that perform their pending work only when the test runs them.

use crate::core::create::{Claim, Observed, Source};
use crate::core::flatten::is_deep;
use control_api::{
    FlattenView, HostView, Liveness, PairView, S3ReplicaView, SliceView, SnapshotView, VolumeView,
};
use control_state::{
    ClientId, Command, Envelope, HostId, NewHost, NewServer, NewStore, Pair, PairHost, Phase, Pool,
    Refusal, Reply, State, Volume, VolumeChange, apply, fsck,
};
use shardmap::generations::SnapshotState;
use shardmap::level::Level;
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{ServerId, VolumeId};
use uuid::Uuid;

pub(super) const HOSTS: [&str; 2] = ["h1", "h2"];

#[derive(Clone, Default)]
pub(super) struct World {
    pub(super) state: State,
    sequence: u64,
}

impl World {
    /// Creates a cluster of three servers with one store each, and two hosts.
    pub(super) fn new() -> Self {
        let mut world = Self::default();
        let cluster = Uuid::from_u128(1);
        world.expect(Command::InitCluster {
            uuid: cluster,
            name: "lab".into(),
        });
        for i in 1..=3 {
            world.expect(Command::RegisterServer(NewServer {
                cluster: Some(cluster),
                uuid: Uuid::from_u128(u128::from(10 + i)),
                name: format!("s{i}"),
                address: ([127, 0, 0, 1], 4420).into(),
                subsystem_nqn: format!("nqn.2026-01.io.ublkstor:storaged:{i}"),
                labels: [].into(),
            }));
            world.expect(Command::RegisterStore(NewStore {
                cluster,
                server: ServerId(i),
                uuid: Uuid::from_u128(u128::from(20 + i)),
                size_bytes: 1 << 30,
                address: None,
                pool: Pool::default(),
            }));
        }
        for (i, name) in (30..).zip(HOSTS) {
            world.expect(Command::RegisterHost(NewHost {
                uuid: Uuid::from_u128(i),
                name: name.into(),
                host_nqn: format!("{}{i}", control_state::CLIENTD_NQN_PREFIX),
            }));
        }
        world
    }

    pub(super) fn run(&mut self, command: Command) -> Result<(), Refusal> {
        self.sequence += 1;
        let envelope = Envelope {
            level: Level::NEWEST,
            client: ClientId(Uuid::from_u128(9)),
            sequence: self.sequence,
            at_unix_ms: self.sequence,
            command,
        };
        let index = self.state.applied_index + 1;
        let (reply, _) = apply(&mut self.state, index, envelope);
        assert_eq!(fsck(&self.state), []);
        if let Reply::Refused(refusal) = reply {
            return Err(refusal);
        }
        Ok(())
    }

    fn expect(&mut self, command: Command) {
        self.run(command).expect("what daemons do is right");
    }

    /// Completes all running flattens.
    pub(super) fn finish_flattens(&mut self) {
        for running in self.volumes().iter().filter(|v| v.flatten.is_some()) {
            for slice in &running.slices {
                let (volume, change) = (running.id, VolumeChange::SliceFlattened(slice.nsid));
                self.expect(Command::ChangeVolume { volume, change });
            }
        }
    }

    /// Performs all work that the daemons currently have, except flattens.
    pub(super) fn daemons(&mut self) {
        let state = self.state.clone();
        for (nsid, slice) in state.slices.iter() {
            let volume = &state.volumes[&slice.volume];
            let (store, nsid) = (slice.store.real_id(), *nsid);
            let size_blocks = volume.growing_to.unwrap_or(volume.map.size_blocks);
            if volume.phase == Phase::Deleting {
                self.expect(Command::ConfirmSliceGone { store, nsid });
            } else if !slice.confirmed || slice.size_blocks < size_blocks {
                self.expect(Command::ConfirmSlice {
                    store,
                    nsid,
                    size_blocks,
                });
            }
        }
        let volumes: Vec<VolumeId> = self.state.volumes.keys().copied().collect();
        for id in volumes {
            self.serve(id);
        }
    }

    /// Acts as the host or the storaged that the volume is assigned to.
    fn serve(&mut self, volume: VolumeId) {
        let Some(now) = self.state.volumes.get(&volume).cloned() else {
            return;
        };
        if now.phase != Phase::Ready {
            return;
        }
        if let (Some(host), None) = (now.desired, now.attachment) {
            self.expect(Command::Attach { volume, host });
        } else if let Some(maintenance) = now.offline_resilver.filter(|m| m.epoch.is_none()) {
            let server = maintenance.server;
            self.expect(Command::BeginOfflineResilver {
                volume,
                server,
                without: std::collections::BTreeSet::new(),
            });
        }
        let now = self.state.volumes[&volume].clone();
        let Some(epoch) = now.holder_epoch() else {
            return;
        };
        if let Some((generation, _)) = now.pending_snapshot() {
            self.expect(Command::CompleteSnapshot {
                volume,
                epoch,
                generation,
                held: true,
            });
        }
        if now.desired.is_none() || now.attachment.is_none() {
            self.expect(Command::Detach { volume, epoch });
        }
    }

    /// Reads the objects that relate to a claim, as the controller does.
    pub(super) fn observe(&self, claim: &Claim) -> Observed {
        let mut snapshots = self.snapshots().into_iter();
        let (origin, snapshot) = match claim.source {
            None => (None, None),
            Some(Source::Snapshot(o)) => (
                self.volume(o.volume),
                snapshots.find(|s| (s.volume, s.generation) == (o.volume, o.generation)),
            ),
            Some(Source::Volume(v)) => (
                self.volume(v),
                snapshots.find(|s| s.volume == v && s.name == claim.name),
            ),
        };
        let parent = |v: &VolumeView| self.volume(v.begins_with?.volume);
        let first = origin.as_ref().filter(|v| is_deep(v)).and_then(parent);
        let mut volumes = self.volumes().into_iter();
        Observed {
            level: self.state.level(),
            existing: volumes.find(|v| v.name == claim.name && !v.is_deleted()),
            origin,
            snapshot,
            parents: std::iter::successors(first, parent).collect(),
        }
    }

    pub(super) fn volumes(&self) -> Vec<VolumeView> {
        let volumes = self.state.volumes.iter();
        volumes.map(|(id, v)| self.view(*id, v)).collect()
    }

    pub(super) fn volume(&self, id: VolumeId) -> Option<VolumeView> {
        self.volumes().into_iter().find(|v| v.id == id)
    }

    pub(super) fn snapshots(&self) -> Vec<SnapshotView> {
        let all = self.state.volumes.iter();
        let all = all.flat_map(|(id, v)| v.snapshots.iter().map(move |s| (id, v, s)));
        let shown = all.filter(|(.., (_, s))| !s.aborted);
        shown
            .map(|(id, v, (generation, s))| SnapshotView {
                volume: *id,
                volume_name: v.name.clone(),
                name: s.name.clone(),
                generation: *generation,
                created_unix_ms: s.created_unix_ms,
                pending: s.state == SnapshotState::Pending,
                content: s.content,
                sector_size: s.sector_size,
                owner: s.owner.clone(),
                size_blocks: s.size_blocks,
            })
            .collect()
    }

    pub(super) fn host(&self, name: &str) -> HostView {
        let (id, host) = self.state.host_named(name).expect("one of the two");
        HostView {
            id,
            uuid: host.uuid,
            name: name.into(),
            host_nqn: host.host_nqn.clone(),
            liveness: Liveness::Online,
            volumes: 0,
            standard: false,
        }
    }

    fn pair_view(&self, pair: &Pair) -> PairView {
        let names = |is_selected: &dyn Fn(&PairHost) -> bool| -> Vec<String> {
            let both = [&pair.holder, &pair.standby].into_iter();
            let selected = both.filter(|member| is_selected(member));
            selected.map(|m| self.state.host_name(m.host)).collect()
        };
        PairView {
            source: self.state.host_name(pair.source),
            target: names(&|member| member.host != pair.source).remove(0),
            standby: self.state.host_name(pair.standby.host),
            leaving: names(&|member| member.leaving),
            published_on: names(&|member| member.published),
            standby_liveness: Liveness::Online,
            ..PairView::default()
        }
    }

    /// Builds the volume view as metad does, limited to the fields that the driver reads.
    fn view(&self, id: VolumeId, volume: &Volume) -> VolumeView {
        let host =
            |id: Option<HostId>| id.map_or(String::new(), |id| self.state.hosts[&id].name.clone());
        let slice = |nsid: &shardmap::units::Nsid| {
            let slice = &self.state.slices[nsid];
            SliceView {
                nsid: *nsid,
                store: slice.store,
                server: self.state.stores[&slice.store.real_id()].server,
                server_name: String::new(),
                address: ([127, 0, 0, 1], 4420).into(),
                position: slice.position,
                confirmed: slice.confirmed,
                size_blocks: slice.size_blocks,
                in_sync: volume.isr.contains(&slice.store),
                liveness: Liveness::Online,
                leaving: false,
                joining: false,
                layer: ReplicaSet::FIRST,
                recreation_obstacle: String::new(),
                hold: None,
                corrupt_blocks: 0,
                lost_blocks: 0,
                has_needed_blocks: false,
                full: false,
                restore_blocked: false,
            }
        };
        VolumeView {
            id,
            name: volume.name.clone(),
            map: volume.map.clone(),
            set: volume.set.0,
            min_in_sync: volume.min_in_sync,
            open_access: volume.open_access,
            growing_to: volume.growing_to.unwrap_or(0),
            phase: volume.phase,
            desired_on: host(volume.desired),
            held_by: host(volume.attachment.map(|a| a.host)),
            epoch: volume.epoch,
            seq: volume.seq,
            slices: volume.slices.iter().map(slice).collect(),
            holder_liveness: Liveness::Online,
            head: volume.head,
            snapshots: u32::try_from(volume.snapshots.len()).expect("few"),
            labels: volume.labels.clone(),
            trash: volume.trash,
            retired: volume.retired,
            content: volume.content,
            sector_size: volume.sector_size,
            published_on: host(volume.published),
            pair: volume.pair.as_ref().map(|pair| self.pair_view(pair)),
            begins_with: volume.clone_of,
            clone_depth: u8::try_from(self.state.clone_depth(volume)).expect("few"),
            reservation: volume.reservation,
            durable_checksums: volume.durable_checksums,
            flatten: volume.flatten.as_ref().map(|_| FlattenView::default()),
            domain: self.state.sets[&volume.set].domain.to_string(),
            s3_replica: volume.s3_replica.as_ref().map(|replica| S3ReplicaView {
                bucket: replica.bucket.clone(),
                ..S3ReplicaView::default()
            }),
            ..VolumeView::default()
        }
    }
}
