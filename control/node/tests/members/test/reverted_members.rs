//! Tests of a member whose directory is reverted to an old image, as when a VM snapshot is restored.

use super::members::{begin_with_short_rejoin, copy_all, until_it_votes};
use control_api::Filter;
use control_api::client::MetadClient;
use control_node::recover;
use shardmap::units::ServerId;
use std::path::{Path, PathBuf};
use testcluster::members::Cluster;
use testcluster::mock::register_server;
use testcluster::run;
use uuid::Uuid;

/// Three members, and an old copy of the directory of one of them (the victim).
struct Copied {
    cluster: Cluster,
    client: MetadClient,
    uuid: Uuid,
    leader: usize,
    victim: usize,
    /// The member that is neither the leader nor the victim.
    third: usize,
    copy: PathBuf,
}

impl Copied {
    async fn begin() -> Self {
        let (mut cluster, client, uuid) = begin_with_short_rejoin().await;
        let leader = cluster.leader(&client).await;
        let (victim, third) = ((leader + 1) % 3, (leader + 2) % 3);
        let dir = cluster.members[victim].config.data_dir.clone();
        let copy = dir.with_extension("copy");
        cluster.stop(victim).await;
        copy_all(&dir, &copy);
        cluster.restart(victim).await;
        Self {
            cluster,
            client,
            uuid,
            leader,
            victim,
            third,
            copy,
        }
    }

    /// Commits an entry that the victim has and its old copy lacks.
    async fn commit(&self) -> ServerId {
        let (known, _) = register_server(&self.client, 1).await;
        until_caught_up(&self.cluster, &self.client, self.victim).await;
        known
    }

    /// Stops the victim, and reverts its directory to the old copy.
    async fn revert(&mut self) {
        self.cluster.stop(self.victim).await;
        set_back(&self.cluster, self.victim, &self.copy);
    }

    /// Asserts that the current leader still has the server, and stops the cluster.
    async fn end(self, known: ServerId) {
        let servers = self.client.servers(Filter::default()).await.unwrap().list;
        assert_eq!(servers[0].id, known);
        self.cluster.stop_all().await;
    }
}

/// Reverts the directory of a stopped member to a copy.
fn set_back(cluster: &Cluster, member: usize, copy: &Path) {
    let dir = &cluster.members[member].config.data_dir;
    std::fs::remove_dir_all(dir).unwrap();
    copy_all(copy, dir);
}

/// Waits until this member has applied all committed entries.
async fn until_caught_up(cluster: &Cluster, client: &MetadClient, member: usize) {
    let last = client.cluster().await.unwrap().applied_index;
    cluster.node(member).applied_after(last - 1).await;
}

#[test]
fn a_reverted_member_rejoins_as_a_new_incarnation_and_the_leader_stays() {
    run(async {
        let mut it = Copied::begin().await;
        let known = it.commit().await;
        it.revert().await;
        it.cluster.restart(it.victim).await;
        until_it_votes(&it.client, it.victim, 1).await;
        assert_eq!(it.cluster.leader(&it.client).await, it.leader);
        assert_eq!(it.client.cluster().await.unwrap().uuid, it.uuid);
        loop {
            let events = it.client.events(0, false).await.unwrap();
            if events.iter().any(|e| e.text.contains("was reverted")) {
                break;
            }
            tokio::task::yield_now().await;
        }
        let dir = &it.cluster.members[it.victim].config.data_dir;
        assert!(dir.join("set-back-1/member.toml").exists(), "kept");
        it.end(known).await;
    });
}

/// The committed entry was only on the leader and the reverted member, because the third one was offline.
#[test]
fn two_members_that_lack_an_entry_do_not_continue_without_the_one_that_has_it() {
    run(async {
        let mut it = Copied::begin().await;
        it.cluster.stop(it.third).await;
        let known = it.commit().await;
        it.revert().await;
        it.cluster.restart(it.victim).await;
        it.cluster.restart(it.third).await;
        until_it_votes(&it.client, it.victim, 1).await;
        it.end(known).await;
    });
}

/// All members have restarted since, so none remembers what the reverted member had acknowledged.
#[test]
fn a_candidate_that_lacks_an_entry_known_to_be_committed_is_not_elected() {
    run(async {
        let mut it = Copied::begin().await;
        it.cluster.stop(it.third).await;
        let known = it.commit().await;
        it.revert().await;
        it.cluster.stop(it.leader).await;
        for member in [it.leader, it.victim, it.third] {
            // Members wait for each other for a part of the election timeout, and other tests compete for the CPU.
            let config = &mut it.cluster.members[member].config;
            (config.election_min_ms, config.election_max_ms) = (1_600, 2_000);
            it.cluster.restart(member).await;
        }
        it.end(known).await;
    });
}

/// All members were stopped, and the former leader restarts with an older directory than the others.
#[test]
fn a_reverted_leader_does_not_resume_leading_without_an_election() {
    run(async {
        let (mut cluster, client, _) = begin_with_short_rejoin().await;
        let leader = cluster.leader(&client).await;
        let all = [leader, (leader + 1) % 3, (leader + 2) % 3];
        for member in all {
            cluster.stop(member).await;
        }
        let dir = &cluster.members[leader].config.data_dir;
        let copy = dir.with_extension("copy");
        copy_all(dir, &copy);
        for member in all {
            cluster.restart(member).await;
        }
        let (known, _) = register_server(&client, 1).await;
        for member in all {
            until_caught_up(&cluster, &client, member).await;
        }
        for member in all {
            cluster.stop(member).await;
        }
        set_back(&cluster, leader, &copy);
        for member in all {
            cluster.restart(member).await;
        }
        let servers = client.servers(Filter::default()).await.unwrap().list;
        assert_eq!(servers[0].id, known);
        cluster.stop_all().await;
    });
}

/// The member could not check at startup, so the revert is detected only with the leader's first message.
#[test]
fn a_running_member_stops_when_it_learns_that_it_was_reverted() {
    run(async {
        let mut it = Copied::begin().await;
        let known = it.commit().await;
        it.revert().await;
        let victim = it.victim;
        let usual = it.cluster.members[victim].config.clone();
        let ours = &mut it.cluster.members[victim].config.members[victim].address;
        // Another name for the same address: the resolver accepts an IP address as a single number.
        let address: std::net::SocketAddrV4 = ours.parse().unwrap();
        *ours = format!("{}:{}", address.ip().to_bits(), address.port());
        it.cluster.restart(victim).await;
        let reason = it.cluster.node(victim).failed().await;
        assert!(reason.contains("is an older copy"), "{reason}");
        it.cluster.stop(victim).await;
        it.cluster.members[victim].config = usual;
        it.cluster.restart(victim).await;
        until_it_votes(&it.client, victim, 1).await;
        it.end(known).await;
    });
}

/// The member with the entries was offline while a majority was reverted. It reports that, and `--recover` keeps them.
#[test]
fn a_diverged_member_reports_its_lost_entries_and_can_recover_alone() {
    run(async {
        let mut it = Copied::begin().await;
        it.cluster.stop(it.third).await;
        let known = it.commit().await;
        it.revert().await;
        it.cluster.stop(it.leader).await;
        it.cluster.restart(it.victim).await;
        it.cluster.restart(it.third).await;
        let servers = it.client.servers(Filter::default()).await.unwrap();
        assert_eq!(servers.list, []);

        for _ in 0..2 {
            it.cluster.restart(it.leader).await;
            loop {
                let statuses = it.client.member_statuses().await;
                let note = &statuses[it.leader].1.as_ref().unwrap().note;
                if note.contains("has committed entries") && note.contains("--recover") {
                    break;
                }
                tokio::task::yield_now().await;
            }
            let uuid = it.client.cluster().await.unwrap().uuid;
            assert_eq!(uuid, it.uuid, "the other members continue");
            it.cluster.stop(it.leader).await;
        }
        let config = it.cluster.members[it.leader].config.clone();
        let refused = recover(&config, "ublkstor", false).await.unwrap_err();
        assert!(refused.to_string().contains("stop them first"), "{refused}");
        it.cluster.stop(it.victim).await;
        it.cluster.stop(it.third).await;
        recover(&config, "ublkstor", false).await.unwrap();
        it.cluster.restart(it.leader).await;
        it.end(known).await;
    });
}

/// The others may have elected a leader that sent the later list.
#[test]
fn a_leader_without_a_majority_does_not_conclude_that_metad_was_reverted() {
    run(async {
        let (mut cluster, client, _) = begin_with_short_rejoin().await;
        let (server, _) = register_server(&client, 1).await;
        let seen = client.watch_slices(server, 0).await.unwrap().index;
        let leader = cluster.leader(&client).await;
        for other in [(leader + 1) % 3, (leader + 2) % 3] {
            cluster.stop(other).await;
        }
        tokio::select! {
            answer = client.watch_slices(server, seen + 1) => panic!("{answer:?}"),
            () = async {
                while !client.is_retrying() {
                    tokio::task::yield_now().await;
                }
            } => {}
        }
        let note = cluster.node(leader).status().note;
        assert!(!note.contains("reverted"), "{note}");
        cluster.stop_all().await;
    });
}
