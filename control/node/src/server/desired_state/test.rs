//! Tests that applying incremental updates gives the full desired state, and that a small change makes a small update.

use super::*;
use crate::any_command::any_command;
use capnp::message::Builder;
use control_api::Answer;
use control_api::incremental_updates::Incremental as _;
use control_state::fixtures::{TestCluster, server, volume};
use control_state::{
    Command, KeyId, NewHost, NewVolume, SecurityChange, VolumeChange, WireMode, Woken,
};
use proptest::prelude::*;
use std::mem::take;
use ubs_capnp::wire::Message as _;
use uuid::Uuid;

/// The leader, and the desired state that each daemon has received.
#[derive(Default)]
struct World {
    lists: SentStates,
    own: BTreeMap<ServerId, u64>,
    admissions: u64,
    keys: u64,
    servers: BTreeMap<ServerId, (ServerDesiredState, u64)>,
    hosts: BTreeMap<HostId, HostDesiredState>,
}

impl World {
    fn versions(&self, server: ServerId) -> WatchVersions {
        WatchVersions {
            own: self.own.get(&server).copied().unwrap_or(0),
            admissions: self.admissions,
            keys: self.keys,
        }
    }

    fn wake(&mut self, woken: Woken) {
        for server in woken.servers {
            *self.own.entry(server).or_default() += 1;
        }
        self.admissions += u64::from(woken.admissions);
    }

    /// Simulates a new leader, to which all daemons send their tokens.
    fn elect(&mut self, state: &State) {
        self.lists.clear();
        for server in state.servers.keys() {
            let known = self.servers.get(server).map_or(0, |(has, _)| has.token);
            let versions = self.versions(*server);
            self.lists.has_slices(state, *server, known, versions);
        }
        for host in state.hosts.keys() {
            let known = self.hosts.get(host).map_or(0, |has| has.token);
            let versions = self.versions(ServerId(0));
            self.lists.has_attachments(state, *host, known, versions);
        }
    }

    /// Sends a storaged its pending update, if there is one, applies it, and returns it.
    fn update_server(&mut self, state: &State, server: ServerId) -> Option<ServerDesiredState> {
        let has = self.servers.get(&server).map(|(has, _)| has.clone());
        let has = has.unwrap_or_default();
        if state.servers[&server].desired_index <= has.index {
            return None;
        }
        let versions = self.versions(server);
        let sent = self.lists.slices(state, server, has.token, versions);
        let now = sent.clone().apply_to(Some(&has)).unwrap();
        self.servers.insert(server, (now, versions.own));
        Some(sent)
    }

    fn update_host(&mut self, state: &State, host: HostId) -> Option<HostDesiredState> {
        let has = self.hosts.get(&host).cloned().unwrap_or_default();
        if state.hosts[&host].desired_index <= has.index {
            return None;
        }
        let versions = self.versions(ServerId(0));
        let sent = self.lists.attachments(state, host, has.token, versions);
        let now = sent.clone().apply_to(Some(&has)).unwrap();
        self.hosts.insert(host, now);
        Some(sent)
    }

    /// Updates all daemons, and compares their lists with the full desired state.
    fn update_all(&mut self, state: &State) {
        for server in state.servers.keys() {
            let before = self.servers.get(server).cloned();
            let Some(sent) = self.update_server(state, *server) else {
                continue;
            };
            let (now, versions) = &self.servers[server];
            let whole = SentStates::default().slices(state, *server, 0, self.versions(*server));
            assert_eq!(
                (&now.host_nqns, &now.policy),
                (&whole.host_nqns, &whole.policy)
            );
            match before {
                Some((before, then)) if sent.changes && then == *versions => assert_eq!(
                    (&now.slices, &now.offline_resilvers),
                    (&before.slices, &before.offline_resilvers)
                ),
                _ => assert_eq!(*now, whole),
            }
        }
        for host in state.hosts.keys() {
            if self.update_host(state, *host).is_some() {
                let whole =
                    SentStates::default().attachments(state, *host, 0, self.versions(ServerId(0)));
                assert_eq!(self.hosts[host], whole);
                assert_eq!(whole.level, state.level());
                assert_eq!(whole.host_count as usize, state.hosts.len());
            }
        }
    }
}

fn any_command_or_security_change() -> impl Strategy<Value = Command> {
    let uuid = prop_oneof![1u128..4, 2001u128..2003].prop_map(Uuid::from_u128);
    let change = prop_oneof![
        4 => Just(SecurityChange::Begin { key: KeyId(1) }),
        1 => Just(SecurityChange::AddKey { key: KeyId(2) }),
        1 => Just(SecurityChange::FinishRekey { force: true }),
        1 => Just(SecurityChange::SetWire(WireMode::Encrypted)),
        1 => uuid.clone().prop_map(|uuid| SecurityChange::Claim { uuid, public_key: vec![1] }),
        1 => uuid.prop_map(|uuid| SecurityChange::Revoke { uuid }),
        1 => (0u8..8).prop_map(|i| SecurityChange::GiveToCsi { volume: VolumeId([i; 16]) }),
    ];
    prop_oneof![4 => any_command(), 1 => change.prop_map(Command::Security)]
}

proptest! {
    #[test]
    fn incremental_updates_add_up_to_the_full_list(
        history in prop::collection::vec((any_command_or_security_change(), 0..8u8), 1..80),
    ) {
        let mut it = TestCluster::with_servers(3);
        it.ready_volume();
        let mut world = World::default();
        for (command, luck) in history {
            it.run(command);
            world.wake(take(&mut it.woken));
            world.keys = it.state.security().keys.len() as u64;
            match luck {
                0 => world.elect(&it.state),
                1..=3 => {} // daemons are busy
                _ => world.update_all(&it.state),
            }
        }
        world.update_all(&it.state);
    }
}

fn bytes_of(answer: Answer) -> usize {
    let mut message = Builder::new_default();
    answer.write(message.init_root());
    let segments = message.get_segments_for_output();
    segments.iter().map(|segment| segment.len()).sum()
}

#[test]
fn a_small_change_makes_a_small_update() {
    let mut it = TestCluster::with_servers(3);
    for i in 1..=100 {
        let id = VolumeId([i; 16]);
        it.run(Command::CreateVolume(NewVolume {
            id,
            size_bytes: 64 << 20,
            ..volume(&format!("v{i}"))
        }));
    }
    it.confirm_all();
    let (first, mut world) = (ServerId(1), World::default());
    world.wake(take(&mut it.woken));
    let whole = world.update_server(&it.state, first).unwrap();
    assert!(!whole.changes && whole.slices.len() == 100);

    let volume = VolumeId([7; 16]);
    let size_bytes = 128 << 20;
    it.run(Command::GrowVolume { volume, size_bytes });
    world.wake(take(&mut it.woken));
    let sent = world.update_server(&it.state, first).unwrap();
    assert!(sent.changes && sent.slices.len() == 1 && sent.host_nqns.is_empty());
    let bytes = bytes_of(Answer::Slices(sent));
    assert!(bytes <= 1024, "{bytes} bytes for a slice");

    let uuid = Uuid::from_u128(77);
    let host_nqn = format!("nqn.2026-01.io.ublkstor:clientd:{uuid}");
    it.run(Command::RegisterHost(NewHost {
        uuid,
        name: "another".into(),
        host_nqn: host_nqn.clone(),
    }));
    world.wake(take(&mut it.woken));
    let sent = world.update_server(&it.state, first).unwrap();
    assert_eq!((&sent.host_nqns, &*sent.slices), (&vec![host_nqn], &[][..]));
    let bytes = bytes_of(Answer::Slices(sent));
    assert!(bytes <= 272, "{bytes} bytes for a host");

    // A change that concerns no daemon wakes none.
    let labels = [("a".to_owned(), "b".to_owned())].into();
    let change = VolumeChange::Label(labels);
    it.run(Command::ChangeVolume { volume, change });
    assert_eq!(take(&mut it.woken), Woken::default());
    it.run(server(4));
    assert!(it.woken.admissions && it.woken.hosts.is_empty());
}

#[test]
fn a_new_volume_makes_the_leader_examine_only_its_own_slices() {
    let mut it = TestCluster::with_servers(3);
    let mut create = |i: u8| {
        it.run(Command::CreateVolume(NewVolume {
            id: VolumeId([i; 16]),
            size_bytes: 64 << 20,
            ..volume(&format!("v{i}"))
        }))
    };
    (1..=20).for_each(|i| drop(create(i)));
    let changed = slices_changed_after(&it.state, it.state.applied_index - 1, FEW_CHANGES);
    let own = &it.state.volumes[&VolumeId([20; 16])].slices;
    assert_eq!(changed, Some(own.iter().copied().collect()));
}

#[test]
fn only_changed_volumes_are_signed_again_unless_the_keys_change() {
    let (mut it, mut world, host) = (TestCluster::with_servers(3), World::default(), HostId(1));
    it.run(Command::Security(SecurityChange::Begin { key: KeyId(1) }));
    it.ready_volume();
    let second = it.second_volume();
    it.attach(1);
    assert!(!is_signed(
        world.update_host(&it.state, host).unwrap().token
    ));

    world.keys = 1;
    it.attach_volume(second, 1);
    let sent = world.update_host(&it.state, host).unwrap();
    assert!(is_signed(sent.token) && sent.volumes.len() == 2);
    assert!(!world.lists.has_confirmed(host, 1));
    world.elect(&it.state);
    assert!(world.lists.has_confirmed(host, 1));
    it.attach_volume(second, 1);
    let sent = world.update_host(&it.state, host).unwrap();
    assert!(sent.same_policy && sent.volumes.len() == 1);
}
