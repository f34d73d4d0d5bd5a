//! Tests of clusters with members of two releases, and of upgrading from one to the next.

use super::lab::{host, volume};
use control_api::client::MetadClient;
use control_api::{Answer, Filter, Question, Reporter};
use control_node::StartError;
use control_state::{ClientId, Command, NewHost, NewServer, NewVolume, RefusalCode, Subject};
use shardmap::device::SectorSize;
use shardmap::level::Level;
use shardmap::units::ServerId;
use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use testcluster::members::Cluster;
use testcluster::mock::register_server;
use testcluster::run;
use uuid::Uuid;

const FIRST_RELEASE: RangeInclusive<Level> = Level::FIRST..=Level::FIRST;
const RELEASE_0_2: RangeInclusive<Level> = Level::FIRST..=Level(12);
const THIS_RELEASE: RangeInclusive<Level> = Level::FIRST..=Level::NEWEST;
/// A future release that has dropped support for level 11.
const NEXT_RELEASE: RangeInclusive<Level> = Level(12)..=Level::NEWEST.next();

/// Starts one member for each range of supported levels.
async fn begin(levels: &[&RangeInclusive<Level>]) -> Cluster {
    let (mut it, listeners) = Cluster::prepare(levels.len() as u64);
    for (i, listener) in listeners.into_iter().enumerate() {
        it.members[i].config.levels = levels[i].clone();
        it.start(i, listener).await;
    }
    it
}

/// Restarts a member with the levels of another release.
async fn install(cluster: &mut Cluster, i: usize, levels: &RangeInclusive<Level>) {
    cluster.stop(i).await;
    cluster.members[i].config.levels = levels.clone();
    cluster.restart(i).await;
}

async fn note(client: &MetadClient, text: String) {
    let subject = Subject::Cluster;
    client
        .command(Command::Note { subject, text })
        .await
        .unwrap();
}

async fn raise(client: &MetadClient) -> Result<(), (RefusalCode, String)> {
    let raised = client.set_level(Level(12), BTreeSet::new(), BTreeSet::new());
    let raised = raised.await;
    raised.map_err(|e| (e.refusal().unwrap(), e.to_string()))
}

/// Waits until a member has applied everything that the leader has.
async fn until_caught_up(client: &MetadClient, i: usize) {
    let goal = client.cluster().await.unwrap().applied_index;
    loop {
        let status = client.member_statuses().await.swap_remove(i).1;
        if status.is_ok_and(|s| s.applied_index >= goal) {
            return;
        }
        tokio::task::yield_now().await;
    }
}

#[test]
fn a_new_cluster_starts_at_the_newest_level_that_all_members_support() {
    run(async {
        // A later release no longer supports the first level, not even for the bootstrap.
        let later = Level::NEWEST..=Level::NEWEST;
        for (two, third, level) in [
            (&THIS_RELEASE, &THIS_RELEASE, Level::NEWEST),
            (&THIS_RELEASE, &FIRST_RELEASE, Level::FIRST),
            (&THIS_RELEASE, &RELEASE_0_2, Level(12)),
            (&later, &later, Level::NEWEST),
        ] {
            let cluster = begin(&[two, two, third]).await;
            assert_eq!(cluster.client().cluster().await.unwrap().level, level);
            cluster.stop_all().await;
        }
    });
}

#[test]
fn members_are_upgraded_downgraded_and_upgraded_again() {
    run(async {
        let mut cluster = begin(&[&FIRST_RELEASE; 3]).await;
        let client = cluster.client();
        register_server(&client, 1).await;
        let mut noted = Vec::new();
        for levels in [THIS_RELEASE, FIRST_RELEASE, THIS_RELEASE] {
            for i in 0..3 {
                cluster.stop(i).await;
                // For the first member, write more entries than the log keeps, so that it needs a snapshot from the
                // leader.
                for n in 0..if i == 0 { 110 } else { 5 } {
                    noted.push(format!("{} {i} {n}", levels.end()));
                    note(&client, noted.last().unwrap().clone()).await;
                }
                cluster.members[i].config.levels = levels.clone();
                cluster.restart(i).await;
                until_caught_up(&client, i).await;
            }
        }
        assert_eq!(client.cluster().await.unwrap().level, Level::FIRST);
        let events = client.events(0, false).await.unwrap();
        let told = events.iter().filter(|e| e.kind == "Noted");
        let told: Vec<_> = told.map(|e| e.text.clone()).collect();
        assert_eq!(told, noted);
        assert_eq!(client.fsck().await.unwrap(), Vec::<String>::new());
        cluster.stop_all().await;
    });
}

#[test]
fn the_level_is_raised_only_when_every_daemon_supports_it() {
    run(async {
        let mut cluster = begin(&[&THIS_RELEASE, &FIRST_RELEASE, &THIS_RELEASE]).await;
        let client = cluster.client();
        let (s1, _) = register_server(&client, 1).await;
        let (s2, _) = register_server(&client, 2).await;
        let h = host(&client).await;
        let old_storaged = cluster.client_of(Level::FIRST);
        let old_reports = old_storaged.reporter(Reporter::Server(s1));
        while cluster.leader(&client).await == 1 {
            install(&mut cluster, 1, &FIRST_RELEASE).await;
        }
        let (code, reason) = loop {
            let refused = raise(&client).await.unwrap_err();
            if refused.1.contains("server s1 (test) supports level 11") {
                break refused;
            }
            tokio::task::yield_now().await;
        };
        assert_eq!(code, RefusalCode::Schema);
        for missing in [
            "member 2 of metad",
            "server s2 has not reported",
            "host h has not reported",
        ] {
            assert!(reason.contains(missing), "{missing} in {reason}");
        }
        install(&mut cluster, 1, &THIS_RELEASE).await;
        drop((old_reports, old_storaged));
        let reports = [Reporter::Server(s1), Reporter::Host(h)].map(|of| client.reporter(of));
        while raise(&client).await.unwrap_err().1.contains("host h") {
            tokio::task::yield_now().await;
        }
        // s2 is offline and can be left out. s1 is online and cannot.
        let without = |id| client.set_level(Level(12), [id].into(), BTreeSet::new());
        let refused = without(s1).await.unwrap_err().to_string();
        assert!(
            refused.contains("server s1 (test) supports level 15 and is online"),
            "{refused}"
        );
        without(s2).await.unwrap();
        assert_eq!(client.cluster().await.unwrap().level, Level(12));
        old_daemons_are_refused(&cluster, s2).await;
        drop(reports);
        cluster.stop_all().await;
    });
}

/// Asserts that a daemon of the previous release can neither register nor watch, while tools can still query.
async fn old_daemons_are_refused(cluster: &Cluster, s2: ServerId) {
    let old = cluster.client_of(Level::FIRST);
    let new = NewServer {
        cluster: None,
        uuid: Uuid::from_u128(2),
        name: "s2".into(),
        address: testcluster::mock::server_address(2),
        subsystem_nqn: "nqn.2026-01.io.ublkstor:storaged:2".into(),
        labels: [].into(),
    };
    let refused = old.register_server(new.clone()).await.unwrap_err();
    assert_eq!(refused.refusal(), Some(RefusalCode::Schema), "{refused}");
    assert!(
        refused.to_string().contains("install the release"),
        "{refused}"
    );
    assert!(old.watch_slices(s2, 0).await.is_err());
    let host = NewHost {
        uuid: Uuid::from_u128(7),
        name: "late".into(),
        host_nqn: "nqn.2026-01.io.ublkstor:clientd:late".into(),
    };
    assert!(old.register_host(host).await.is_err());
    assert_eq!(old.fsck().await.unwrap(), Vec::<String>::new());
    assert_eq!(cluster.client().register_server(new).await.unwrap(), s2);
}

/// Makes a member start an election without a pre-vote, as the election timer of releases 0.1 and 0.2 does.
async fn stand_for_election(address: &str, cluster: uuid::Uuid) {
    use ubs_capnp::wire::{Wire as _, Written as _};
    let link = control_api::link::Link::connect(address, None, std::time::Duration::from_secs(30));
    let link = link.await.unwrap();
    let mut enter = link.entrance().member_request();
    enter.get().set_protocol(ubs_capnp::PROTOCOL);
    let mut lead = enter.send().pipeline.get_member().lead_request();
    lead.get().set_cluster(cluster.put()).done();
    lead.send().promise.await.unwrap();
}

#[test]
fn after_the_raise_the_previous_release_cannot_start_or_disrupt_the_cluster() {
    run(async {
        let mut cluster = begin(&[&FIRST_RELEASE; 3]).await;
        let client = cluster.client();
        client.cluster().await.unwrap();
        for i in 0..3 {
            install(&mut cluster, i, &THIS_RELEASE).await;
        }
        // An old member could not decode this command, so it must not enter the log below its level.
        let refused = client.set_level(Level::FIRST, BTreeSet::new(), BTreeSet::new());
        let refused = refused.await.unwrap_err();
        assert_eq!(refused.refusal(), Some(RefusalCode::Schema), "{refused}");
        // Member 3 is offline during the raise, and returns with the old program.
        cluster.stop(2).await;
        let refused = raise(&client).await.unwrap_err().1;
        assert!(
            refused.contains("member 3 of metad does not answer"),
            "{refused}"
        );
        let raised = client.set_level(Level(12), BTreeSet::new(), [3].into());
        raised.await.unwrap();
        cluster.members[2].config.levels = FIRST_RELEASE;
        cluster.restart(2).await;
        // It hears no leader, so a release without pre-vote stands for election again and again. The others keep
        // serving.
        let before = client.member_statuses().await.swap_remove(2).1.unwrap();
        let old = loop {
            stand_for_election(&cluster.addresses[2], before.info.cluster).await;
            note(&client, "without it".into()).await;
            let old = client.member_statuses().await.swap_remove(2).1.unwrap();
            if old.leader == 0 && old.term > before.term + 1 {
                break old;
            }
        };
        assert_eq!(old.max_level, Level::FIRST);
        assert!(old.applied_index < client.cluster().await.unwrap().applied_index);
        // Its data is intact.
        install(&mut cluster, 2, &THIS_RELEASE).await;
        until_caught_up(&client, 2).await;
        cluster.stop(2).await;
        cluster.members[2].config.levels = FIRST_RELEASE;
        let refused = cluster.try_restart(2).await.unwrap_err();
        assert!(matches!(refused, StartError::Level { found, .. } if found == Level(12)));
        assert!(
            refused.to_string().contains("that the other members have"),
            "{refused}"
        );
        cluster.members[2].config.levels = THIS_RELEASE;
        cluster.restart(2).await;
        until_caught_up(&client, 2).await;
        cluster.stop_all().await;
    });
}

#[test]
fn skipping_a_release_is_refused_with_the_one_to_install_first() {
    run(async {
        let mut cluster = begin(&[&FIRST_RELEASE]).await;
        let client = cluster.client();
        note(&client, "before".into()).await;
        cluster.stop(0).await;
        cluster.members[0].config.levels = NEXT_RELEASE;
        let refused = cluster.try_restart(0).await.unwrap_err().to_string();
        assert!(
            refused.contains("supports level 11 and level 12"),
            "{refused}"
        );
        cluster.members[0].config.levels = THIS_RELEASE;
        cluster.restart(0).await;
        raise(&client).await.unwrap();
        // The next release starts as soon as there is a snapshot at the new level.
        cluster.stop(0).await;
        for _ in 0..100 {
            cluster.members[0].config.levels = NEXT_RELEASE;
            if cluster.try_restart(0).await.is_ok() {
                break;
            }
            cluster.members[0].config.levels = THIS_RELEASE;
            cluster.restart(0).await;
            client.cluster().await.unwrap();
            // The snapshot starts as soon as the member leads, and takes about as long as committing an entry.
            note(&client, "meanwhile".into()).await;
            cluster.stop(0).await;
        }
        let events = client.events(0, false).await.unwrap();
        assert!(events.iter().any(|e| e.text == "before"));
        cluster.stop_all().await;
    });
}

/// Otherwise the operator would be told to install the newer release on all of them.
#[test]
fn a_new_leader_waits_for_reports_before_it_lists_the_levels_of_daemons() {
    run(async {
        let mut cluster = Cluster::begin(3).await;
        let client = cluster.client();
        let (s1, _) = register_server(&client, 1).await;
        let reports = client.reporter(Reporter::Server(s1));
        for _ in 0..3 {
            let leader = cluster.leader(&client).await;
            cluster.stop(leader).await;
            cluster.restart(leader).await;
            let view = client.upgrade().await.unwrap();
            let known = view.programs.iter().find(|p| p.name == "s1");
            assert_eq!(known.and_then(|p| p.max_level), Some(Level::NEWEST));
        }
        drop(reports);
        cluster.stop_all().await;
    });
}

fn small_sectors() -> NewVolume {
    NewVolume {
        sector_size: SectorSize::Bytes512,
        ..volume(1)
    }
}

#[test]
fn level_13_is_refused_until_no_member_is_of_release_0_2() {
    run(async {
        let mut cluster = begin(&[&THIS_RELEASE, &THIS_RELEASE, &RELEASE_0_2]).await;
        let client = cluster.client();
        let (s1, _) = register_server(&client, 1).await;
        let reports = client.reporter(Reporter::Server(s1));
        let raise = || client.set_level(Level(13), BTreeSet::new(), BTreeSet::new());
        let refused = raise().await.unwrap_err().to_string();
        assert!(refused.contains("supports level 12"), "{refused}");
        let refused = client.create_volume(small_sectors()).await.unwrap_err();
        assert!(
            refused.to_string().contains("`ubsctl upgrade finish`"),
            "{refused}"
        );
        // The leader refuses it too, if a client does not check.
        let unchecked = Question::Command {
            client: ClientId(Uuid::from_u128(1)),
            sequence: 1,
            command: Command::CreateVolume(small_sectors()),
        };
        let by_leader = match client.ask(&unchecked).await {
            Ok(Answer::Refused(refusal)) => refusal.to_string(),
            Ok(answer) => panic!("{answer:?}"),
            Err(error) => error.to_string(),
        };
        assert_eq!(by_leader, refused.to_string());
        install(&mut cluster, 2, &THIS_RELEASE).await;
        raise().await.unwrap();
        let id = client.create_volume(small_sectors()).await.unwrap();
        for i in 0..3 {
            install(&mut cluster, i, &THIS_RELEASE).await;
        }
        let volumes = client.volumes(Filter::default()).await.unwrap().list;
        assert_eq!(
            (volumes[0].id, volumes[0].sector_size),
            (id, SectorSize::Bytes512)
        );
        drop(reports);
        cluster.stop_all().await;
    });
}

/// It would ignore the front end and the sector size in the grant.
#[test]
fn a_clientd_of_release_0_2_gets_no_grant_at_level_13() {
    run(async {
        let cluster = begin(&[&THIS_RELEASE]).await;
        let client = cluster.client();
        register_server(&client, 1).await;
        let h = host(&client).await;
        let id = client.create_volume(small_sectors()).await.unwrap();
        client.request_attach(id, h).await.unwrap();
        let refused = cluster
            .client_of(Level(12))
            .attach(id, h)
            .await
            .unwrap_err();
        assert_eq!(refused.refusal(), Some(RefusalCode::Schema), "{refused}");
        cluster.stop_all().await;
    });
}
