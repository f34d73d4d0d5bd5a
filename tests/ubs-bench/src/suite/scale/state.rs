//! Generates the metad state of a large cluster. Real commands create the first volumes, and the rest are copies.

use anyhow::{Result, bail, ensure};
use control_api::wall_clock::unix_ms;
use control_state::{
    Attachment, Certificate, ClientId, Command, Domain, Envelope, HostId, KeyId, NewHost,
    NewServer, NewStore, NewVolume, Pool, Reply, SecurityChange, Slice, State, Volume, apply, fsck,
};
use shardmap::device::SectorSize;
use shardmap::level::Level;
use shardmap::map::Layout;
use shardmap::units::{Nsid, ReplicaId, ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;
use trust::KeyRing;
use uuid::Uuid;

const GIB: u64 = 1 << 30;
const CLUSTER: Uuid = Uuid::from_u128(0x0073_6361_6c65);
/// The serial number of every mock daemon's certificate.
pub(super) const SERIAL: u64 = 1;

/// The number of objects of each kind in the cluster.
#[derive(Clone, Copy, Debug)]
pub(super) struct Size {
    pub(super) name: &'static str,
    pub(super) servers: u32,
    pub(super) stores: u32,
    pub(super) hosts: u32,
    pub(super) volumes: u32,
}

struct StateBuilder {
    state: State,
    sequence: u64,
    hosts: u32,
}

/// Generates the state, with every volume attached.
pub(super) fn make(size: Size) -> Result<State> {
    let mut builder = StateBuilder {
        state: State::default(),
        sequence: 0,
        hosts: size.hosts,
    };
    builder.run(Command::InitCluster {
        uuid: CLUSTER,
        name: "scale".into(),
    })?;
    for server in 1..=size.servers {
        builder.run(Command::RegisterServer(new_server(server)))?;
    }
    for store in 0..size.stores {
        builder.run(Command::RegisterStore(NewStore {
            cluster: CLUSTER,
            server: ServerId(store % size.servers + 1),
            uuid: Uuid::from_u128(0x2_0000 + u128::from(store)),
            size_bytes: 20_000 * GIB,
            address: None,
            pool: Pool::default(),
        }))?;
    }
    for host in 1..=size.hosts {
        builder.run(Command::RegisterHost(new_host(host)))?;
    }
    builder.make_volumes(size)?;
    let findings = fsck(&builder.state);
    ensure!(
        findings.is_empty(),
        "the generated state is inconsistent: {}",
        findings[0].sentence
    );
    Ok(builder.state)
}

/// Makes the cluster require TLS, with a record of each daemon's certificate.
pub(super) fn require_security(state: State, ring: &KeyRing) -> Result<State> {
    let key = KeyId(ring.newest().0);
    let observe = |(role, uuid, _)| {
        SecurityChange::Observe(Certificate {
            uuid,
            role,
            serial: SERIAL,
            key,
        })
    };
    let mut changes = vec![SecurityChange::Begin { key }];
    changes.extend(state.daemons().map(observe));
    changes.push(SecurityChange::Require { force: false });
    let mut builder = StateBuilder {
        sequence: state.applied_index,
        state,
        hosts: 0,
    };
    for change in changes {
        builder.run(Command::Security(change))?;
    }
    Ok(builder.state)
}

pub(super) fn new_server(number: u32) -> NewServer {
    let uuid = Uuid::from_u128(0x1_0000 + u128::from(number));
    let [.., high, low] = number.to_be_bytes();
    NewServer {
        cluster: Some(CLUSTER),
        uuid,
        name: format!("server{number}"),
        address: ([10, 0, high, low], 4420).into(),
        subsystem_nqn: format!("nqn.2026-01.io.ublkstor:storaged:{uuid}"),
        labels: [].into(),
    }
}

/// Returns the registration for a client host. Numbers above the cluster's size give new hosts.
pub(super) fn new_host(number: u32) -> NewHost {
    let uuid = Uuid::from_u128(0x3_0000 + u128::from(number));
    NewHost {
        uuid,
        name: format!("host{number}"),
        host_nqn: format!("nqn.2026-01.io.ublkstor:clientd:{uuid}"),
    }
}

/// Returns a volume ID. The IDs are scattered, like real random ones.
pub(super) fn volume_id(number: u32) -> VolumeId {
    let spread = (u128::from(number) + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
    VolumeId(Uuid::from_u128(spread).into_bytes())
}

impl StateBuilder {
    fn run(&mut self, command: Command) -> Result<Reply> {
        self.sequence += 1;
        let envelope = Envelope {
            level: Level::NEWEST,
            client: ClientId(CLUSTER),
            sequence: self.sequence,
            at_unix_ms: unix_ms(),
            command,
        };
        let (reply, _) = apply(&mut self.state, self.sequence, envelope);
        if let Reply::Refused(refusal) = reply {
            bail!("{refusal}");
        }
        Ok(reply)
    }

    /// Creates volumes with commands until all stores are in use, each volume on its own stride set. Placement would
    /// make further volumes share these sets, the emptiest first, so the rest are copied from the first volumes.
    fn make_volumes(&mut self, size: Size) -> Result<()> {
        let first = (size.stores / 6).min(size.volumes);
        for number in 0..first {
            self.create_volume(number)?;
        }
        for number in first..size.volumes {
            self.copy_volume(volume_id(number % first), number);
        }
        Ok(())
    }

    fn host_of(&self, number: u32) -> HostId {
        HostId(number % self.hosts + 1)
    }

    fn create_volume(&mut self, number: u32) -> Result<()> {
        let (volume, host) = (volume_id(number), self.host_of(number));
        self.run(Command::CreateVolume(NewVolume {
            id: volume,
            name: format!("volume{number}"),
            size_bytes: 100 * GIB,
            replicas: 3,
            shard_bytes: GIB,
            layout: Layout::Ring,
            stride: None,
            min_in_sync: 1,
            domain: Domain::Server,
            open_access: false,
            avoid: BTreeSet::new(),
            sector_size: SectorSize::default(),
            s3_replica: String::new(),
            keep_slow_replicas: false,
            reservation: control_state::Reservation::None,
            durable_checksums: control_state::DurableChecksums::Unset,
            allow_degraded: false,
            offline: BTreeSet::new(),
            pool: Pool::default(),
            server: String::new(),
            iops_max: 0,
            bytes_per_s_max: 0,
        }))?;
        let made = &self.state.volumes[&volume];
        let size_blocks = made.map.size_blocks;
        let slices: Vec<(Nsid, StoreId)> = made
            .slices_by_slot()
            .map(|(_, store, nsid)| (nsid, store.real_id()))
            .collect();
        for (nsid, store) in slices {
            self.run(Command::ConfirmSlice {
                store,
                nsid,
                size_blocks,
            })?;
        }
        self.run(Command::SetDesiredAttachment { volume, host })?;
        self.run(Command::Attach { volume, host })?;
        Ok(())
    }

    fn copy_volume(&mut self, other: VolumeId, number: u32) {
        let (id, host) = (volume_id(number), self.host_of(number));
        let other = self.state.volumes[&other].clone();
        let mut slices = Vec::with_capacity(other.slices.len());
        for nsid in &other.slices {
            let slice = self.state.slices[nsid].clone();
            self.state.last_ids.nsid += 1;
            let nsid = Nsid(self.state.last_ids.nsid);
            self.state.slices.insert(
                nsid,
                Slice {
                    volume: id,
                    ..slice
                },
            );
            slices.push(nsid);
        }
        let volume = Volume {
            name: format!("volume{number}"),
            slices,
            desired: Some(host),
            attachment: other.attachment.map(|held| Attachment { host, ..held }),
            ..other
        };
        self.state.volumes.insert(id, volume);
    }
}

/// Returns the volumes that have a slice on the first store.
pub(super) fn on_first_store(state: &State) -> Vec<VolumeId> {
    let slices = state.slices.values().filter(|s| s.store == ReplicaId(1));
    slices.map(|s| s.volume).collect()
}
