//! Tests of elections, bootstrap, membership changes, recovery, clients and reports.

use super::lab::{VOLUME, confirm_all, host, volume};
use control_api::client::{ClientConfig, IsrResponse, MetadClient, MetadError};
use control_api::{
    Filter, Liveness, MemberAddress, ReportContents, Reporter, Stage, StoreReport, VolumeHealth,
    VolumeReport,
};
use control_node::{Node, NodeConfig, RecoverError, StartError, recover};
use control_state::{Command, HostId, NewHost, Phase, RefusalCode, Subject};
use shardmap::units::{ReplicaId, StoreId};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};
use testcluster::members::Cluster;
use testcluster::mock::register_server;
use testcluster::{listen, run};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use uuid::Uuid;

#[test]
fn a_volume_is_created_attached_detached_and_deleted() {
    run(async {
        let cluster = Cluster::begin(1).await;
        let client = cluster.client();
        let mut servers = Vec::new();
        for i in 1..=3 {
            servers.push(register_server(&client, i).await);
        }
        let host = host(&client).await;
        assert_eq!(client.create_volume(volume(3)).await.unwrap(), VOLUME);
        let again = client.create_volume(volume(3)).await.unwrap_err();
        assert_eq!(again.refusal(), Some(RefusalCode::NameTaken));
        for (server, _) in &servers {
            confirm_all(&client, *server).await;
        }
        client.request_attach(VOLUME, host).await.unwrap();
        let wanted = client.watch_attachments(host, 0).await.unwrap();
        assert!(wanted.volumes[0].wanted && wanted.volumes[0].ready);
        let grant = client.attach(VOLUME, host).await.unwrap();
        assert_eq!(grant.slices.len(), 3);
        let without: BTreeSet<ReplicaId> = [servers[0].1, servers[1].1]
            .map(StoreId::first_replica)
            .into();
        let set = client
            .set_isr(VOLUME, grant.epoch, grant.seq, without.clone())
            .await;
        let Ok(IsrResponse::Set(seq)) = set else {
            panic!("{set:?}")
        };
        let stale = client
            .set_isr(
                VOLUME,
                grant.epoch,
                grant.seq,
                [servers[0].1].map(StoreId::first_replica).into(),
            )
            .await;
        assert_eq!(stale.unwrap(), IsrResponse::Stale { seq, isr: without });
        assert!(client.detach(VOLUME, grant.epoch).await.unwrap());
        client.request_detach(VOLUME).await.unwrap();
        client.delete_volume(VOLUME, false).await.unwrap();
        for (server, store) in servers {
            let desire = client.watch_slices(server, 0).await.unwrap();
            assert!(desire.slices[0].remove);
            client
                .confirm_slice_gone(store, desire.slices[0].nsid)
                .await
                .unwrap();
        }
        assert_eq!(client.volumes(Filter::default()).await.unwrap().list, []);
        assert_eq!(client.fsck().await.unwrap(), Vec::<String>::new());
        let events = client.events(0, false).await.unwrap();
        assert!(
            events
                .iter()
                .any(|e| e.kind == "VolumeGone" && e.text == "volume v is gone")
        );
        cluster.stop_all().await;
    });
}

#[test]
fn a_watch_answers_when_something_changes_and_not_before() {
    run(async {
        let cluster = Cluster::begin(1).await;
        let client = cluster.client();
        let (s1, _) = register_server(&client, 1).await;
        let first = client.watch_slices(s1, 0).await.unwrap();
        let watcher = client.clone();
        let index = first.index;
        let watch =
            tokio::task::spawn_local(async move { watcher.watch_slices(s1, index).await.unwrap() });
        // An unrelated change does not answer the watch.
        client
            .command(Command::Note {
                subject: Subject::Cluster,
                text: "x".into(),
            })
            .await
            .unwrap();
        assert!(!watch.is_finished());
        client.create_volume(volume(1)).await.unwrap();
        let second = watch.await.unwrap();
        assert!(second.index > first.index);
        assert_eq!(second.slices.len(), 1);
        cluster.stop_all().await;
    });
}

#[test]
fn the_leader_dies_and_nothing_committed_is_lost() {
    run(async {
        let mut cluster = Cluster::begin(3).await;
        let client = cluster.client();
        let mut servers = Vec::new();
        for i in 1..=3 {
            servers.push(register_server(&client, i).await);
        }
        let index = client.watch_slices(servers[0].0, 0).await.unwrap().index;
        let (watcher, s0) = (client.clone(), servers[0].0);
        let watch =
            tokio::task::spawn_local(async move { watcher.watch_slices(s0, index).await.unwrap() });
        for round in 0..3 {
            let leader = cluster.leader(&client).await;
            cluster.stop(leader).await;
            let text = format!("round {round}");
            let note = Command::Note {
                subject: Subject::Cluster,
                text,
            };
            client.command(note).await.unwrap();
            assert_ne!(cluster.leader(&client).await, leader);
            cluster.restart(leader).await;
        }
        client.create_volume(volume(3)).await.unwrap();
        assert_eq!(
            watch.await.unwrap().slices.len(),
            1,
            "the watch moved with the leader"
        );
        let told = client.events(0, false).await.unwrap();
        for round in 0..3 {
            let text = format!("round {round}");
            assert_eq!(
                told.iter().filter(|e| e.text == text).count(),
                1,
                "once, {text}"
            );
        }
        assert_eq!(
            client.servers(Filter::default()).await.unwrap().list.len(),
            3
        );
        cluster.stop_all().await;
    });
}

#[test]
fn concurrent_commands_share_entries_and_each_gets_its_own_reply() {
    const CLIENTS: u16 = 30;
    run(async {
        let cluster = Cluster::begin(3).await;
        let clients: Vec<_> = (0..CLIENTS).map(|_| cluster.client()).collect();
        // Connect first, so that the commands are sent at the same time.
        for client in &clients {
            client.cluster().await.unwrap();
        }
        let before = clients[0].cluster().await.unwrap().applied_index;
        let mut tasks = tokio::task::JoinSet::new();
        for (i, client) in (0..).zip(clients) {
            let new = NewHost {
                uuid: Uuid::from_u128(u128::from(1000 + i)),
                name: format!("h{i}"),
                host_nqn: format!("nqn.2026-01.io.ublkstor:clientd:h{i}"),
            };
            tasks.spawn_local(async move { (i, client.register_host(new).await.unwrap()) });
        }
        let minted: BTreeMap<u32, HostId> = tasks.join_all().await.into_iter().collect();
        let client = cluster.client();
        let hosts = client.hosts(Filter::default()).await.unwrap().list;
        assert_eq!(hosts.len(), usize::from(CLIENTS));
        for host in hosts {
            let i: u32 = host.name[1..].parse().unwrap();
            assert_eq!(minted[&i], host.id, "the reply of {}", host.name);
        }
        let entries = client.cluster().await.unwrap().applied_index - before;
        assert!(
            entries < u64::from(CLIENTS),
            "{entries} entries for {CLIENTS} commands"
        );
        cluster.stop_all().await;
    });
}

#[test]
fn everything_is_there_after_all_members_restart() {
    run(async {
        let mut cluster = Cluster::begin(3).await;
        let client = cluster.client();
        register_server(&client, 1).await;
        let uuid = client.cluster().await.unwrap().uuid;
        // Enough for a snapshot and a purge.
        for i in 0..120 {
            let note = Command::Note {
                subject: Subject::Cluster,
                text: format!("n{i}"),
            };
            client.command(note).await.unwrap();
        }
        let before = client.events(0, false).await.unwrap();
        for i in 0..3 {
            cluster.stop(i).await;
        }
        for i in 0..3 {
            cluster.restart(i).await;
        }
        assert_eq!(client.cluster().await.unwrap().uuid, uuid);
        assert_eq!(client.events(0, false).await.unwrap(), before);
        assert_eq!(client.fsck().await.unwrap(), Vec::<String>::new());
        cluster.stop_all().await;
    });
}

#[test]
fn a_cluster_bootstraps_only_when_every_member_is_running() {
    run(async {
        let (mut cluster, mut listeners) = Cluster::prepare(3);
        let last = listeners.pop().unwrap();
        for (i, listener) in listeners.into_iter().enumerate() {
            cluster.start(i, listener).await;
        }
        let two = cluster.client();
        loop {
            let first = two.member_statuses().await[0].1.clone().unwrap();
            assert_eq!(first.info.stage, Stage::Blank, "began without member 3");
            if first.note.contains("member 3") {
                break;
            }
            tokio::task::yield_now().await;
        }
        cluster.start(2, last).await;
        assert_eq!(two.cluster().await.unwrap().members.len(), 3);
        cluster.stop_all().await;
    });
}

#[test]
fn a_member_that_lost_its_data_neither_votes_nor_bootstraps_a_new_cluster() {
    run(async {
        let mut cluster = Cluster::begin(3).await;
        let client = cluster.client();
        let uuid = client.cluster().await.unwrap().uuid;
        for victim in [0, 2] {
            cluster.stop(victim).await;
            std::fs::remove_dir_all(&cluster.members[victim].config.data_dir).unwrap();
            cluster.restart(victim).await;
            loop {
                let status = client
                    .member_statuses()
                    .await
                    .swap_remove(victim)
                    .1
                    .unwrap();
                assert_eq!(status.info.stage, Stage::Blank);
                assert_eq!(status.term, 0, "it voted");
                if status.note.contains("must not vote") {
                    break;
                }
                tokio::task::yield_now().await;
            }
            if victim == 0 {
                // The other two keep serving.
                assert_eq!(client.cluster().await.unwrap().uuid, uuid);
            }
        }
        // One of three members is left. That is no quorum, and the blank members do not form one.
        let hasty = MetadClient::new(ClientConfig {
            answer_timeout_ms: 200,
            deadline_ms: 1_500,
            ..ClientConfig::new(cluster.addresses.clone(), "test")
        });
        let none = hasty.cluster().await.unwrap_err();
        assert!(matches!(none, MetadError::Unreachable { .. }), "{none}");
        cluster.stop_all().await;
    });
}

/// Starts three members with a short delay before an emptied member is admitted.
pub(super) async fn begin_with_short_rejoin() -> (Cluster, MetadClient, Uuid) {
    let (mut cluster, listeners) = Cluster::prepare(3);
    for (i, listener) in listeners.into_iter().enumerate() {
        cluster.members[i].config.rejoin_after_ms = 600;
        cluster.start(i, listener).await;
    }
    let client = cluster.client();
    let uuid = client.cluster().await.unwrap().uuid;
    (cluster, client, uuid)
}

#[test]
fn a_member_that_lost_its_data_is_admitted_again_and_its_vote_counts() {
    run(async {
        let (mut cluster, client, uuid) = begin_with_short_rejoin().await;
        let old = cluster.members[2].config.data_dir.with_extension("old");
        for (victim, incarnation) in [(2, 1), (0, 2), (2, 3)] {
            cluster.stop(victim).await;
            let dir = cluster.members[victim].config.data_dir.clone();
            if incarnation == 1 && victim == 2 {
                std::fs::rename(dir, &old).unwrap();
            } else {
                std::fs::remove_dir_all(dir).unwrap();
            }
            cluster.restart(victim).await;
            until_it_votes(&client, victim, incarnation).await;
            assert_eq!(client.cluster().await.unwrap().members.len(), 3);
        }
        // Without the member that was never emptied, the other two are a quorum and have all data.
        cluster.stop(1).await;
        assert_eq!(client.cluster().await.unwrap().uuid, uuid);
        register_server(&client, 9).await;
        cluster.restart(1).await;

        // The old directory of an incarnation that no longer votes is restored.
        cluster.stop(2).await;
        let dir = cluster.members[2].config.data_dir.clone();
        std::fs::remove_dir_all(&dir).unwrap();
        std::fs::rename(&old, &dir).unwrap();
        cluster.restart(2).await;
        loop {
            let seen = client.member_statuses().await.swap_remove(2).1.unwrap();
            if seen.note.contains("is an old one") {
                break;
            }
            tokio::task::yield_now().await;
        }
        assert_eq!(client.cluster().await.unwrap().uuid, uuid);
        cluster.stop_all().await;
    });
}

#[test]
fn the_last_member_recovers_alone_and_admits_the_others_again() {
    run(async {
        let (mut cluster, client, uuid) = begin_with_short_rejoin().await;
        let (server, _) = register_server(&client, 1).await;
        let config = cluster.members[1].config.clone();
        cluster.stop(1).await;
        let refused = recover(&config, "ublkstor", false).await.unwrap_err();
        assert!(
            matches!(
                refused,
                RecoverError::Majority {
                    answering: 3,
                    voters: 3
                }
            ),
            "{refused}"
        );
        for lost in [0, 2] {
            cluster.stop(lost).await;
            std::fs::remove_dir_all(&cluster.members[lost].config.data_dir).unwrap();
        }
        assert!(
            refused
                .to_string()
                .ends_with("let them admit the others again"),
            "{refused}"
        );
        let refused = recover(&config, "other", false).await.unwrap_err();
        assert!(
            refused.to_string().contains("ublkstor, not of other"),
            "{refused}"
        );
        let old = recover(&config, "ublkstor", false).await.unwrap().old_data;
        assert!(old.join("member.toml").exists(), "kept");

        cluster.restart(1).await;
        let alone = client.cluster().await.unwrap();
        assert_eq!(
            (alone.uuid, alone.lineage, alone.members.len()),
            (uuid, 9, 1)
        );
        let known = client.servers(Filter::default()).await.unwrap().list;
        assert_eq!(known[0].id, server);
        assert_eq!(client.fsck().await.unwrap(), Vec::<String>::new());
        for (lost, members) in [(0, 2), (2, 3)] {
            cluster.restart(lost).await;
            while client.cluster().await.unwrap().members.len() < members {
                tokio::task::yield_now().await;
            }
        }
        until_it_votes(&client, 0, 2).await;
        cluster.stop(1).await;
        assert_eq!(
            client.cluster().await.unwrap().uuid,
            uuid,
            "two of three are a quorum"
        );
        cluster.stop_all().await;
    });
}

/// Its log has the others' old addresses, and its configuration has the new ones.
#[test]
fn a_recovery_finds_the_other_members_at_their_new_addresses() {
    run(async {
        let mut cluster = Cluster::begin(3).await;
        let last = cluster.client().cluster().await.unwrap().applied_index;
        cluster.node(2).applied_after(last - 1).await;
        for member in 0..3 {
            cluster.stop(member).await;
        }
        let mut config = cluster.members[2].config.clone();
        let mut moved = Vec::new();
        for (member, there) in cluster.members.iter().zip(&mut config.members).take(2) {
            let data_dir = &member.config.data_dir;
            let (node, address) = start_elsewhere(&member.config, data_dir).await;
            there.address = address;
            moved.push(node);
        }
        let refused = recover(&config, "ublkstor", false).await.unwrap_err();
        assert!(
            matches!(refused, RecoverError::Majority { .. }),
            "{refused}"
        );
        for node in moved {
            node.stop().await;
        }
        cluster.stop_all().await;
    });
}

/// Member 4 was removed, and the others may have moved since.
#[test]
fn a_removed_member_does_not_start_a_second_cluster() {
    run(async {
        let mut cluster = Cluster::begin(4).await;
        let client = cluster.client();
        client.set_member(4, String::new()).await.unwrap();
        while client.cluster().await.unwrap().members.len() > 3 {
            tokio::task::yield_now().await;
        }
        let config = cluster.members[3].config.clone();
        cluster.stop(3).await;
        let refused = recover(&config, "ublkstor", true).await.unwrap_err();
        assert!(
            refused.to_string().contains("continues without member 4"),
            "{refused}"
        );
        for other in 0..3 {
            cluster.stop(other).await;
        }
        let refused = recover(&config, "ublkstor", false).await.unwrap_err();
        assert!(matches!(refused, RecoverError::Removed(4)), "{refused}");
        recover(&config, "ublkstor", true).await.unwrap();
    });
}

/// A client that has the address of a removed member is redirected to the others, or told their last known addresses.
#[test]
fn a_member_that_was_removed_says_where_the_cluster_is() {
    run(async {
        let mut cluster = Cluster::begin(4).await;
        let client = cluster.client();
        client.set_member(4, String::new()).await.unwrap();
        while client.cluster().await.unwrap().members.len() > 3 {
            tokio::task::yield_now().await;
        }
        let named = |address: &String| ClientConfig {
            first_contact_timeout_ms: Some(3_000),
            ..ClientConfig::new(vec![address.clone()], "test")
        };
        cluster.stop(3).await;
        cluster.restart(3).await;
        let began = Instant::now();
        while !cluster.node(3).status().note.contains("was removed") {
            let status = cluster.node(3).status();
            assert!(began.elapsed() < testcluster::TIMEOUT, "{status:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let late = MetadClient::new(named(&cluster.addresses[3]));
        assert_eq!(late.cluster().await.unwrap().members.len(), 3);
        let said = late.wait_for_removed_member().await;
        assert!(
            said.contains(&cluster.addresses[3]) && said.contains(&cluster.addresses[0]),
            "{said}"
        );

        for other in 0..3 {
            cluster.stop(other).await;
        }
        let later = MetadClient::new(named(&cluster.addresses[3]));
        let began = Instant::now();
        let error = later.cluster().await.unwrap_err().to_string();
        assert!(began.elapsed().as_secs() < 10, "{error}");
        assert!(
            error.contains("is no longer a member of the cluster; the current members are at")
                && error.contains(&cluster.addresses[1]),
            "{error}"
        );
        cluster.stop_all().await;
    });
}

pub(super) fn copy_all(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let (from, to) = {
            let entry = entry.unwrap();
            (entry.path(), to.join(entry.file_name()))
        };
        if from.is_dir() {
            copy_all(&from, &to);
        } else {
            std::fs::copy(from, to).unwrap();
        }
    }
}

/// Starts the member with this directory on a new port.
async fn start_elsewhere(config: &NodeConfig, data_dir: &Path) -> (Rc<Node>, String) {
    let listener = listen();
    let address = listener.local_addr().unwrap().to_string();
    let mut config = config.clone();
    config.data_dir = data_dir.into();
    let mut members = config.members.iter_mut();
    let us = members.find(|m| m.id == config.id).unwrap();
    us.address.clone_from(&address);
    (Node::start(config, listener).await.unwrap(), address)
}

#[test]
fn a_member_moves_with_its_directory_and_not_with_a_copy() {
    run(async {
        let (mut cluster, client, uuid) = begin_with_short_rejoin().await;
        let leader = cluster.leader(&client).await;
        let moving = (leader + 1) % 3;
        let id = u64::try_from(moving).unwrap() + 1;
        let config = cluster.members[moving].config.clone();
        let copy = config.data_dir.with_extension("copy");
        cluster.stop(moving).await;
        copy_all(&config.data_dir, &copy);
        cluster.restart(moving).await;
        host(&client).await;
        let last = client.cluster().await.unwrap().applied_index;
        cluster.node(moving).applied_after(last - 1).await;

        let (node, address) = start_elsewhere(&config, &copy).await;
        let refused = client.set_member(id, address.clone()).await.unwrap_err();
        assert!(refused.to_string().contains("also runs at"), "{refused}");
        cluster.stop(moving).await;
        let refused = client.set_member(id, address).await.unwrap_err();
        assert!(refused.to_string().contains("old copy"), "{refused}");
        node.stop().await;

        let (node, address) = start_elsewhere(&config, &config.data_dir).await;
        client.set_member(id, address.clone()).await.unwrap();
        let is_there = |m: &MemberAddress| m.id == id && m.address == address;
        while !client.cluster().await.unwrap().members.iter().any(is_there) {
            tokio::task::yield_now().await;
        }
        // Its vote counts at the new address.
        cluster.stop(leader).await;
        assert_eq!(client.cluster().await.unwrap().uuid, uuid);
        node.stop().await;
        cluster.stop_all().await;
    });
}

pub(super) async fn until_it_votes(client: &MetadClient, member: usize, incarnation: u16) {
    loop {
        let seen = client
            .member_statuses()
            .await
            .swap_remove(member)
            .1
            .unwrap();
        let is_in = seen.info.incarnation == incarnation && seen.role == "follower";
        if is_in && seen.voters == [1, 2, 3] && seen.members.len() == 3 {
            return;
        }
        tokio::task::yield_now().await;
    }
}

#[test]
fn a_directory_of_another_member_is_refused() {
    run(async {
        let mut cluster = Cluster::begin(1).await;
        cluster.client().cluster().await.unwrap();
        cluster.stop(0).await;
        let mut config = cluster.members[0].config.clone();
        config.id = 2;
        let listener = listen();
        let refused = Node::start(config, listener).await.unwrap_err();
        assert!(matches!(
            refused,
            StartError::OtherMember {
                theirs: 1,
                ours: 2,
                ..
            }
        ));
    });
}

#[test]
fn reports_are_seen_and_a_new_leader_asks_for_them_again() {
    run(async {
        let mut cluster = Cluster::begin(3).await;
        let client = cluster.client();
        let (s1, store) = register_server(&client, 1).await;
        let h = host(&client).await;
        let storaged = cluster.client();
        let clientd = cluster.client();
        let stores = storaged.reporter(Reporter::Server(s1));
        let volumes = clientd.reporter(Reporter::Host(h));
        client.create_volume(volume(1)).await.unwrap();
        confirm_all(&client, s1).await;
        client.request_attach(VOLUME, h).await.unwrap();
        client.attach(VOLUME, h).await.unwrap();
        stores.update(ReportContents {
            stores: vec![StoreReport {
                store,
                used_bytes: 42,
                ..StoreReport::default()
            }],
            ..ReportContents::default()
        });
        volumes.change(|c| {
            c.volumes = vec![VolumeReport {
                volume: VOLUME,
                health: VolumeHealth::Online,
                device: "/dev/ublkb0".into(),
                note: String::new(),
                full_stores: [].into(),
                rates: None,
                standby: false,
                clients: Vec::new(),
            }];
        });
        let seen = async |client: &MetadClient| {
            let mut version = 0;
            loop {
                let filter = Filter {
                    name: String::new(),
                    version,
                };
                let stores = client.stores(filter.clone()).await.unwrap();
                let volumes = client.volumes(Filter::default()).await.unwrap();
                let used = stores.list[0].report.as_ref().map(|r| r.used_bytes);
                let device = volumes.list[0].report.as_ref().map(|r| r.device.clone());
                if used == Some(42) && device.as_deref() == Some("/dev/ublkb0") {
                    break;
                }
                version = stores.version;
            }
        };
        seen(&client).await;
        let leader = cluster.leader(&client).await;
        cluster.stop(leader).await;
        seen(&client).await;
        cluster.stop_all().await;
    });
}

#[test]
fn a_server_that_stops_reporting_is_detected_and_gets_no_new_slices() {
    run(async {
        let cluster = Cluster::begin(1).await;
        let client = cluster.client();
        let (s1, _) = register_server(&client, 1).await;
        let storaged = cluster.client();
        let reports = storaged.reporter(Reporter::Server(s1));
        until_server_is(&client, Liveness::Online).await;
        client.plan_volume(volume(1)).await.unwrap();
        drop((reports, storaged));
        until_server_is(&client, Liveness::Offline).await;
        let events = client.events(0, false).await.unwrap();
        let told = |text: &str| events.iter().any(|e| e.text == text);
        assert!(
            told("server s1 is suspect: its reports have stopped"),
            "{events:#?}"
        );
        let refused = client.plan_volume(volume(1)).await.unwrap_err();
        assert_eq!(refused.refusal(), Some(RefusalCode::TooFewServers));
        cluster.stop_all().await;
    });
}

async fn until_server_is(client: &MetadClient, liveness: Liveness) {
    let mut version = 0;
    loop {
        let filter = Filter {
            name: "s1".into(),
            version,
        };
        let servers = client.servers(filter).await.unwrap();
        if servers.list[0].liveness == liveness {
            return;
        }
        version = servers.version;
    }
}

#[test]
fn a_copy_of_a_machine_waits_until_the_original_is_gone() {
    run(async {
        let cluster = Cluster::begin(1).await;
        let (watcher, original, copy) = (cluster.client(), cluster.client(), cluster.client());
        let h = host(&original).await;
        let (s1, _) = register_server(&original, 1).await;
        let reports = [Reporter::Host(h), Reporter::Server(s1)].map(|r| original.reporter(r));
        until_server_is(&watcher, Liveness::Online).await;
        let soon = Duration::from_millis(500);
        assert!(tokio::time::timeout(soon, host(&copy)).await.is_err());
        assert!(
            tokio::time::timeout(soon, register_server(&copy, 1))
                .await
                .is_err()
        );
        assert_eq!(
            host(&original).await,
            h,
            "a daemon may update its own registration"
        );
        let events = watcher.events(0, false).await.unwrap();
        for who in ["host h", "server s1"] {
            let said = format!("{who}: a second process with its identity was refused");
            let told = events.iter().filter(|e| e.text.starts_with(&said));
            assert_eq!(told.count(), 1, "{events:#?}");
        }
        drop((reports, original));
        assert_eq!(host(&copy).await, h);
        cluster.stop_all().await;
    });
}

#[test]
fn a_malformed_message_closes_only_its_own_connection() {
    run(async {
        let cluster = Cluster::begin(1).await;
        let client = cluster.client();
        client.cluster().await.unwrap();
        let watcher = client.clone();
        let watch = tokio::task::spawn_local(async move { watcher.events(1, true).await });
        let nonsense: [&[u8]; 4] = [
            b"GET / HTTP/1.1\r\n\r\nxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx",
            &[0xff; 64],
            // One segment of 2^32 - 1 words.
            &[0, 0, 0, 0, 0xff, 0xff, 0xff, 0xff],
            // A valid frame header, followed by an invalid message.
            &[
                0, 0, 0, 0, 1, 0, 0, 0, 0xff, 0xff, 0xff, 0x7f, 0xff, 0xff, 0xff, 0xff,
            ],
        ];
        for bytes in nonsense {
            let mut stream = TcpStream::connect(&cluster.addresses[0]).await.unwrap();
            stream.write_all(bytes).await.unwrap();
            let mut rest = Vec::new();
            // The member may send an abort first, and then closes the connection. A reset is acceptable too.
            drop(stream.read_to_end(&mut rest).await);
        }
        // A message cut short by the end of the stream.
        let mut stream = TcpStream::connect(&cluster.addresses[0]).await.unwrap();
        stream
            .write_all(&[0, 0, 0, 0, 9, 0, 0, 0, 1, 2, 3])
            .await
            .unwrap();
        stream.shutdown().await.unwrap();
        drop(stream.read_to_end(&mut Vec::new()).await);
        assert!(!watch.is_finished(), "the other connection lives");
        register_server(&client, 1).await;
        assert!(!watch.await.unwrap().unwrap().is_empty());
        cluster.stop_all().await;
    });
}

#[test]
fn a_member_that_closes_connections_is_retried_after_a_delay() {
    run(async {
        let mut cluster = Cluster::begin(3).await;
        let client = cluster.client();
        client.cluster().await.unwrap();
        cluster.stop(2).await;
        let listener = TcpListener::bind(&cluster.addresses[2]).await.unwrap();
        let (tried, mut tries) = mpsc::unbounded_channel();
        tokio::task::spawn_local(async move {
            loop {
                drop(listener.accept().await.unwrap());
                if tried.send(()).is_err() {
                    return;
                }
            }
        });
        // Elect a leader that has not found the member unreachable yet, and has entries that it lacks.
        cluster.stop(0).await;
        cluster.stop(1).await;
        cluster.restart(0).await;
        cluster.restart(1).await;
        client.cluster().await.unwrap();
        while tries.try_recv().is_ok() {}
        let began = Instant::now();
        // Two members probe it, at first once per heartbeat, and the leader tries to send entries.
        for _ in 0..45 {
            tries.recv().await.unwrap();
        }
        let took = began.elapsed();
        assert!(took > Duration::from_secs(1), "45 times in {took:?}");
        cluster.stop_all().await;
    });
}

#[test]
fn a_client_that_reaches_no_member_lists_the_addresses_it_tried() {
    run(async {
        let listener = listen();
        let address = listener.local_addr().unwrap().to_string();
        drop(listener);
        let client = MetadClient::new(ClientConfig {
            deadline_ms: 300,
            ..ClientConfig::new(vec![address.clone()], "test")
        });
        let error = client.cluster().await.unwrap_err();
        assert!(error.to_string().contains(&address), "{error}");
        assert_eq!(error.code(), "Unreachable");
        assert!(!error.remedy().is_empty());
    });
}

#[test]
fn a_daemon_that_starts_before_the_bootstrap_is_served_afterwards() {
    run(async {
        let (mut cluster, listeners) = Cluster::prepare(1);
        let client = cluster.client();
        let early = tokio::task::spawn_local(async move { host(&client).await });
        for listener in listeners {
            cluster.start(0, listener).await;
        }
        assert_eq!(early.await.unwrap(), HostId(1));
        cluster.stop_all().await;
    });
}

#[test]
fn a_watch_of_a_volume_reports_that_it_is_ready() {
    run(async {
        let cluster = Cluster::begin(1).await;
        let client = cluster.client();
        let (s1, _) = register_server(&client, 1).await;
        client.create_volume(volume(1)).await.unwrap();
        let creating = client.volumes(Filter::default()).await.unwrap();
        assert_eq!(creating.list[0].phase, Phase::Creating);
        confirm_all(&client, s1).await;
        let filter = Filter {
            name: "v".into(),
            version: creating.version,
        };
        let ready = client.volumes(filter).await.unwrap();
        assert_eq!(ready.list[0].phase, Phase::Ready);
        cluster.stop_all().await;
    });
}
