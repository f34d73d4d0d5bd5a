//! Small clusters for the tests of the control crates.
//!
//! This module is always compiled: a cargo feature would make `cargo test` build every dependent crate a second time.

pub mod move_targets;
pub mod requests;
pub mod s3_replica;

use crate::*;
use shardmap::grant::StoreFindings;
use shardmap::level::Level;
use shardmap::units::{MembershipSeq, Nsid, ReplicaId, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use uuid::Uuid;

/// A state with one client that numbers its commands.
#[derive(Clone, Debug)]
pub struct TestCluster {
    pub state: State,
    /// The level at which commands are proposed.
    pub level: Level,
    /// The daemons that the commands have woken so far.
    pub woken: Woken,
    /// The sequence number of the last command.
    pub sequence: u64,
}

impl Default for TestCluster {
    fn default() -> Self {
        Self {
            state: State::default(),
            level: Level::NEWEST,
            woken: Woken::default(),
            sequence: 0,
        }
    }
}

fn desired_slices(state: &State) -> BTreeMap<Nsid, DesiredSlice> {
    let servers = state.servers.keys();
    let slices = servers.flat_map(|server| desired_state::slices_of_server(state, *server));
    slices.map(|slice| (slice.nsid, slice)).collect()
}

/// The leader sends only the slices that the journal names, so the journal must name every slice that a command
/// changed.
fn check_changed_slices(before: &BTreeMap<Nsid, DesiredSlice>, state: &State) {
    let Some(named) =
        desired_state::slices_changed_after(state, state.applied_index - 1, usize::MAX)
    else {
        return;
    };
    let after = desired_slices(state);
    for nsid in before.keys().chain(after.keys()) {
        let is_same = before.get(nsid) == after.get(nsid);
        assert!(is_same || named.contains(nsid), "the journal lacks {nsid}");
    }
}

/// A storaged learns of a ticket's end only if it is woken, so a command that changes the access to a slice must wake
/// its server.
fn check_woken_for_access(before: &BTreeMap<Nsid, DesiredSlice>, state: &State, woken: &Woken) {
    for (nsid, slice) in desired_slices(state) {
        let is_same = before
            .get(&nsid)
            .is_none_or(|old| old.access == slice.access);
        let is_woken = woken.servers.contains(&state.stores[&slice.store].server);
        assert!(
            is_same || slice.remove || is_woken,
            "the server of {nsid} was not woken"
        );
    }
}

pub const CLUSTER: Uuid = Uuid::from_u128(0xc1);
pub const VOL: VolumeId = VolumeId([7; 16]);

impl TestCluster {
    /// Builds a cluster of two hosts and `n` servers, each with one 64 GiB store.
    pub fn with_servers(n: u32) -> Self {
        Self::at_level(Level::NEWEST, n)
    }

    pub fn at_level(level: Level, n: u32) -> Self {
        let mut it = Self {
            level,
            ..Self::default()
        };
        it.run(Command::InitCluster {
            uuid: CLUSTER,
            name: "lab".into(),
        });
        for i in 1..=n {
            it.run(server(i));
            it.run(store(i, i));
        }
        it.run(host(1));
        it.run(host(2));
        it
    }

    pub fn run(&mut self, command: Command) -> Reply {
        self.sequence += 1;
        self.run_as(1, self.sequence, command)
    }

    pub fn run_as(&mut self, client: u128, sequence: u64, command: Command) -> Reply {
        let envelope = Envelope {
            level: self.level,
            client: ClientId(Uuid::from_u128(client)),
            sequence,
            at_unix_ms: 1,
            command,
        };
        let index = self.state.applied_index + 1;
        let before = desired_slices(&self.state);
        let earlier = std::mem::take(&mut self.woken.servers);
        let (reply, _) = apply_and_wake(&mut self.state, index, envelope, &mut self.woken);
        check_woken_for_access(&before, &self.state, &self.woken);
        self.woken.servers.extend(earlier);
        assert_eq!(fsck(&self.state), []);
        check_changed_slices(&before, &self.state);
        reply
    }

    /// Treats the state as a backup, and restores metad from it.
    pub fn restore(&mut self, lineage: u16) {
        let begin = Envelope {
            level: self.level,
            client: ClientId(Uuid::nil()),
            sequence: lineage.into(),
            at_unix_ms: 1,
            command: Command::BeginLineage { lineage },
        };
        let index = self.state.applied_index + 1;
        assert_eq!(apply_restore(&mut self.state, index, begin).0, Reply::Done);
    }

    pub fn refused(&mut self, command: Command) -> RefusalCode {
        let before = self.state.clone();
        let reply = self.run(command);
        let Reply::Refused(refusal) = reply else {
            panic!("not refused: {reply:?}")
        };

        let mut after = self.state.clone();
        after.applied_index = before.applied_index;
        after.clients = before.clients.clone();
        assert_eq!(after, before, "a refusal changes nothing");
        assert!(!refusal.sentence.is_empty() && !refusal.remedy.is_empty());
        refusal.code
    }

    /// Creates a ready volume in addition to [`VOL`].
    pub fn second_volume(&mut self) -> VolumeId {
        let mut second = volume("w");
        second.id = VolumeId([8; 16]);
        self.run(Command::CreateVolume(second));
        self.confirm_all();
        VolumeId([8; 16])
    }

    /// Registers a store again, in this pool.
    pub fn set_store_pool(&mut self, store: u32, pool: &str) {
        let known = &self.state.stores[&StoreId(store)];
        let new = NewStore {
            cluster: CLUSTER,
            server: known.server,
            uuid: known.uuid,
            size_bytes: known.size_bytes,
            address: known.address,
            pool: pool.parse().expect("a valid pool name"),
        };
        assert_eq!(
            self.run(Command::RegisterStore(new)),
            Reply::Store(StoreId(store))
        );
    }

    pub fn confirm_all(&mut self) {
        let slices: Vec<_> = self.state.slices.keys().copied().collect();
        for nsid in slices {
            self.confirm(nsid);
        }
    }

    /// Confirms a slice, as its storaged would.
    pub fn confirm(&mut self, nsid: Nsid) {
        let slice = &self.state.slices[&nsid];
        let size_blocks = self.state.volumes[&slice.volume].map.size_blocks;
        let store = slice.store;
        self.run(Command::ConfirmSlice {
            store: store.real_id(),
            nsid,
            size_blocks,
        });
    }

    /// Deletes the volume and confirms the removal of its slices, as the storageds would.
    pub fn delete(&mut self, volume: VolumeId) {
        self.run(requests::delete(volume, false));
        let slices = self.state.slices.iter();
        let its = slices.filter(|(_, s)| s.volume == volume);
        let its: Vec<_> = its.map(|(nsid, s)| (*nsid, s.store)).collect();
        for (nsid, store) in its {
            self.run(Command::ConfirmSliceGone {
                store: store.real_id(),
                nsid,
            });
        }
    }

    /// Creates a ready volume on three stores.
    pub fn ready_volume(&mut self) {
        assert_eq!(
            self.run(Command::CreateVolume(volume("v"))),
            Reply::Volume(VOL)
        );
        self.confirm_all();
    }

    /// Runs an offline resilver of a detached volume, which applies `change` to its in-sync set.
    pub fn run_offline_resilver<T>(
        &mut self,
        volume: VolumeId,
        change: impl FnOnce(&mut BTreeSet<ReplicaId>) -> T,
    ) {
        let wanted = self.state.volumes[&volume].offline_resilver;
        let server = wanted.expect("the volume needs an offline resilver").server;
        let without = BTreeSet::new();
        self.run(Command::BeginOfflineResilver {
            volume,
            server,
            without,
        });
        let Volume {
            epoch,
            seq,
            isr: mut new_isr,
            ..
        } = self.state.volumes[&volume].clone();
        change(&mut new_isr);
        self.run(requests::set_isr(volume, epoch, seq.0, new_isr));
        self.run(Command::Detach { volume, epoch });
    }

    pub fn attach(&mut self, host: u32) -> AttachGrant {
        self.attach_volume(VOL, host)
    }

    pub fn attach_volume(&mut self, volume: VolumeId, host: u32) -> AttachGrant {
        self.run(requests::request_attach(volume, host));
        self.granted(requests::attach(volume, host))
    }

    /// Verifies a restored volume, with stores that report this in-sync set.
    pub fn verify(&mut self, volume: VolumeId, isr: &[u32]) {
        let reply = self.request_verification(volume, isr);
        assert!(matches!(reply, Reply::IsrSet(_)), "{reply:?}");
    }

    /// Like [`Self::verify`], but returns the reply instead of checking it.
    pub fn request_verification(&mut self, volume: VolumeId, isr: &[u32]) -> Reply {
        let epoch = self.attach_volume(volume, 1).epoch;
        let record = &self.state.volumes[&volume];
        let (seq, isr) = (record.seq, replicas(isr));
        let found = StoreFindings {
            seq: MembershipSeq(seq.0 + 1),
            generations: record.generations(),
            size_blocks: 0,
            unfinished: record.unfinished,
        };
        self.run(Command::VerifyMembership {
            volume,
            epoch,
            seq,
            found,
            isr,
        })
    }

    pub fn granted(&mut self, command: Command) -> AttachGrant {
        let reply = self.run(command);
        let Reply::Granted(grant) = reply else {
            panic!("not granted: {reply:?}")
        };
        *grant
    }
}

pub fn server(i: u32) -> Command {
    Command::RegisterServer(NewServer {
        cluster: None,
        uuid: Uuid::from_u128(u128::from(i)),
        name: format!("s{i}"),
        address: ([127, 0, 0, 1], 4420 + u16::try_from(i).unwrap()).into(),
        subsystem_nqn: format!("nqn.2026-01.io.ublkstor:storaged:{i}"),
        labels: [("rack".to_owned(), format!("r{}", i % 2))].into(),
    })
}

pub fn store(i: u32, server: u32) -> Command {
    Command::RegisterStore(NewStore {
        cluster: CLUSTER,
        server: ServerId(server),
        uuid: Uuid::from_u128(1000 + u128::from(i)),
        size_bytes: 64 << 30,
        address: None,
        pool: Pool::default(),
    })
}

pub fn host(i: u32) -> Command {
    Command::RegisterHost(NewHost {
        uuid: Uuid::from_u128(2000 + u128::from(i)),
        name: format!("h{i}"),
        host_nqn: format!("nqn.2026-01.io.ublkstor:clientd:{i}"),
    })
}

pub fn standard_host(i: u32) -> Command {
    Command::AddHost(NewHost {
        uuid: Uuid::from_u128(3000 + u128::from(i)),
        name: format!("standard{i}"),
        host_nqn: format!("nqn.2014-08.org.nvmexpress:uuid:{i}"),
    })
}

pub fn volume(name: &str) -> NewVolume {
    NewVolume::new(VOL, name, 1 << 30)
}

pub fn replicas(ids: &[u32]) -> BTreeSet<ReplicaId> {
    ids.iter().map(|i| ReplicaId(*i)).collect()
}

pub fn stores(ids: &[u32]) -> BTreeSet<StoreId> {
    ids.iter().map(|i| StoreId(*i)).collect()
}
