//! Tests of the server's state machine. Each test supplies the answers of metad, the reactor and the disks.

mod deletion;
mod restored_metad;

use crate::reopen::Fault;
use crate::{
    Answer, Effect, Event, Memory, Parts, Question, Registered, Request, Server, SliceEnd,
    SliceNews, StoreNews,
};
use control_state::{Command, DesiredSlice, NewServer, NewStore, Refusal, RefusalCode, Reply};
use shardmap::map::Shape;
use shardmap::units::{Incarnation, Life, Moment, Nsid, ServerId, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use store::{OpenFacts, Witness};
use uuid::Uuid;

const CLUSTER: Uuid = Uuid::from_u128(1);
const A: Uuid = Uuid::from_u128(0xa);
const B: Uuid = Uuid::from_u128(0xb);
const US: ServerId = ServerId(3);

struct Scene {
    server: Server,
    now: Moment,
}

fn path(index: usize) -> PathBuf {
    PathBuf::from(format!("/dev/{index}"))
}

fn facts(store: Uuid, life: u64) -> OpenFacts {
    OpenFacts {
        store: store.into_bytes(),
        cluster: CLUSTER.into_bytes(),
        incarnation: Incarnation(1),
        lost_at: Incarnation(0),
        clean: true,
        life: Life(life),
        set_back: false,
        superblocks_whole: 2,
        capacity_bytes: 1 << 30,
        free_bytes: 1 << 30,
        replayed: 0,
        pages: 0,
        slices: Vec::new(),
    }
}

fn introduction() -> NewServer {
    NewServer {
        cluster: Some(CLUSTER),
        uuid: Uuid::from_u128(2),
        name: "s".into(),
        address: "10.0.0.1:4420".parse().unwrap(),
        subsystem_nqn: "nqn".into(),
        labels: BTreeMap::new(),
    }
}

/// Returns the event that says that a reactor accepts connections.
fn listening(reactor: usize) -> Event {
    let mut us = introduction();
    us.address
        .set_port(us.address.port() + u16::try_from(reactor).unwrap());
    Event::Listening { reactor, us }
}

fn is_listen(effect: &Effect) -> bool {
    *effect == Effect::Request(Request::Listen)
}

fn asked(effects: &[Effect]) -> Vec<&Question> {
    let asked = effects.iter().filter_map(|effect| {
        if let Effect::Ask(question) = effect {
            Some(question)
        } else {
            None
        }
    });
    asked.collect()
}

fn opening(effects: &[Effect]) -> Option<&Witness> {
    effects.iter().find_map(|effect| {
        if let Effect::Request(Request::Open { witness, .. }) = effect {
            Some(witness)
        } else {
            None
        }
    })
}

fn lives(of: &Witness) -> Vec<(Uuid, u64)> {
    let known = of.known.iter();
    known
        .map(|(store, life)| (Uuid::from_bytes(*store), life.0))
        .collect()
}

impl Scene {
    fn begin(disks: usize, memory: Memory) -> (Self, Vec<Effect>) {
        Self::begin_on(1, disks, memory)
    }

    fn begin_on(reactors: usize, disks: usize, memory: Memory) -> (Self, Vec<Effect>) {
        let (now, mut out) = (Moment::default(), Vec::new());
        let parts = Parts {
            cluster: CLUSTER,
            paths: (0..disks).map(path).collect(),
            reactors,
        };
        let server = Server::begin(now, parts, memory, &mut out);
        (Self { server, now }, out)
    }

    /// Creates a server whose only store is open and registered. metad has recorded `life` as the store's open ID.
    fn serving(life: u64) -> Self {
        let (mut scene, _) = Self::begin(1, Memory::default());
        scene.look(0, Some(A));
        scene.open(0, A, life);
        scene.step(listening(0));
        scene.reply(Reply::Server(US));
        scene.reply(Reply::Store(StoreId(7)));
        let recalled = scene.find(Some(Life(life)));
        let recall = Request::Recall {
            store_index: 0,
            life: Life(life),
        };
        assert_eq!(recalled, [Effect::Request(recall)]);
        scene
    }

    fn step(&mut self, event: Event) -> Vec<Effect> {
        let mut out = Vec::new();
        self.server.step(self.now, event, &mut out);
        out
    }

    fn store(&mut self, index: usize, news: StoreNews) -> Vec<Effect> {
        self.step(Event::Store(index, news))
    }

    fn look(&mut self, store_index: usize, store: Option<Uuid>) -> Vec<Effect> {
        self.step(Event::Looked {
            store_index,
            store,
            random: [1, 2],
        })
    }

    fn open(&mut self, index: usize, store: Uuid, life: u64) -> Vec<Effect> {
        self.store(index, StoreNews::Opened(Box::new(facts(store, life))))
    }

    fn reply(&mut self, reply: Reply) -> Vec<Effect> {
        self.step(Event::Answer(Answer::Reply(reply)))
    }

    /// Answers the pending lookup: metad knows the store, on this server.
    fn find(&mut self, life: Option<Life>) -> Vec<Effect> {
        let (id, server) = (StoreId(7), US);
        let known = Registered { id, server, life };
        self.step(Event::Answer(Answer::Found(Some(known))))
    }

    /// Advances to the next deadline, which must be exactly `ms` away.
    fn wait(&mut self, ms: u64) -> Vec<Effect> {
        let due = self.server.next_due().expect("something is due");
        assert_eq!(due, self.now.plus_ms(ms));
        self.now = due;
        self.step(Event::Due)
    }

    fn reports(&self) -> Vec<(usize, StoreId, Option<&str>)> {
        self.server.reports().collect()
    }
}

#[test]
fn the_server_registers_before_its_stores_one_request_at_a_time() {
    let (mut scene, begun) = Scene::begin(2, Memory::default());
    let hosts = Effect::Request(Request::Hosts(Vec::new()));
    assert_eq!(begun, [hosts, Effect::Look(0), Effect::Look(1)]);
    scene.look(0, Some(A));
    scene.look(1, Some(B));
    assert!(!scene.open(0, A, 5).iter().any(is_listen));
    assert!(scene.open(1, B, 6).iter().any(is_listen));
    let us = Question::Command(Command::RegisterServer(introduction()));
    assert_eq!(asked(&scene.step(listening(0))), [&us]);
    // Only one request to metad is in flight at a time.
    assert_eq!(scene.store(1, StoreNews::Silent(true)), []);

    let of = |uuid| {
        Question::Command(Command::RegisterStore(NewStore {
            cluster: CLUSTER,
            server: US,
            uuid,
            size_bytes: 1 << 30,
            address: None,
        }))
    };
    assert_eq!(asked(&scene.reply(Reply::Server(US))), [&of(A)]);
    let found = scene.reply(Reply::Store(StoreId(7)));
    assert_eq!(asked(&found), [&Question::Find(A)]);
    assert_eq!(asked(&scene.find(Some(Life(5)))), [&of(B)]);
    let found = scene.reply(Reply::Store(StoreId(8)));
    assert_eq!(asked(&found), [&Question::Find(B)]);
    assert_eq!(asked(&scene.find(Some(Life(6)))).len(), 0);
    let silent = "the device does not answer; the store accepts no requests until it does";
    let reports = [(0, StoreId(7), None), (1, StoreId(8), Some(silent))];
    assert_eq!(scene.reports(), reports);

    // Each store's open ID is reported, but only after the previous request was answered.
    assert_eq!(
        asked(&scene.store(0, StoreNews::Recalled(Life(5)))).len(),
        1
    );
    assert_eq!(
        asked(&scene.store(1, StoreNews::Recalled(Life(6)))).len(),
        0
    );
    let witness = Command::WitnessStore {
        store: StoreId(8),
        life: Life(6),
    };
    let next = scene.reply(Reply::Done);
    assert_eq!(asked(&next), [&Question::Command(witness)]);
}

#[test]
fn hosts_are_admitted_after_a_timeout_if_a_disk_is_slow() {
    for (host, wait_ms) in [
        ("nqn.2026-01.io.ublkstor:clientd:1", 10_000),
        ("nqn.2014-08.org.nvmexpress:uuid:1", 60_000),
    ] {
        let memory = Memory {
            hosts: vec![host.to_owned()],
            ..Memory::default()
        };
        let (mut scene, _) = Scene::begin(2, memory);
        scene.look(0, Some(A));
        assert!(!scene.open(0, A, 5).iter().any(is_listen));
        assert!(scene.wait(wait_ms).iter().any(is_listen), "{host}");
        assert_eq!(scene.server.next_due(), None);
        scene.look(1, Some(B));
        assert!(!scene.open(1, B, 5).iter().any(is_listen), "once");
    }
}

#[test]
fn a_reverted_store_is_reopened_with_the_open_ids_that_others_know() {
    let mut scene = Scene::serving(5);
    let close = Effect::Request(Request::Close { store_index: 0 });
    assert_eq!(scene.store(0, StoreNews::Doubted(Life(9))), [close]);
    assert_eq!(scene.store(0, StoreNews::Doubted(Life(9))), []);
    let stopped = scene.store(0, StoreNews::Stopped(Life(6)));
    assert!(stopped.contains(&Effect::Look(0)));
    let looked = scene.look(0, Some(A));
    assert_eq!(lives(opening(&looked).unwrap()), [(A, 6), (A, 9)]);

    let failed = scene.store(0, StoreNews::Failed(Fault::SetBack, "reverted".into()));
    assert_eq!(asked(&failed), [&Question::Find(A)]);
    let ruling = Question::Command(Command::ReportSetBack { store: StoreId(7) });
    assert_eq!(asked(&scene.find(Some(Life(9)))), [&ruling]);
    let kept = BTreeSet::from([Nsid(4)]);
    assert_eq!(scene.reply(Reply::Kept(kept.clone())), [Effect::Look(0)]);
    let looked = scene.look(0, Some(A));
    assert_eq!(opening(&looked).unwrap().kept, Some(kept));
    scene.open(0, A, 10);
    assert_eq!(scene.reports(), [(0, StoreId(7), None)]);

    // The reopened store has accounted for the unknown open ID, so it is not presented again.
    scene.store(0, StoreNews::Poisoned("broken".into()));
    scene.store(0, StoreNews::Released);
    assert_eq!(scene.wait(1000), [Effect::Look(0)]);
    let looked = scene.look(0, Some(A));
    let witness = opening(&looked).unwrap();
    assert_eq!((lives(witness), &witness.kept), (vec![(A, 10)], &None));
}

#[test]
fn a_reverted_store_opens_only_if_metad_allows_it() {
    let refused = Refusal::new(RefusalCode::LastReplica, "the last copy", "");
    let refused = Answer::Refused(refused.to_string());
    let known = |life| {
        let (id, server) = (StoreId(7), US);
        Answer::Found(Some(Registered { id, server, life }))
    };
    let cases: [(&[Answer], Option<&str>); 3] = [
        (&[Answer::Found(None)], None),
        (&[known(None)], Some("finish the upgrade first")),
        (&[known(Some(Life(9))), refused], Some("the last copy")),
    ];
    for (answers, why) in cases {
        let lives = BTreeMap::from([(A, Life(9))]);
        let memory = Memory {
            lives,
            ..Memory::default()
        };
        let (mut scene, _) = Scene::begin(1, memory);
        scene.look(0, Some(A));
        scene.store(0, StoreNews::Failed(Fault::SetBack, "reverted".into()));
        let last = answers.iter().map(|a| scene.step(Event::Answer(a.clone())));
        let last = last.last().unwrap();
        let Some(why) = why else {
            assert!(last.contains(&Effect::Look(0)));
            let looked = scene.look(0, Some(A));
            assert_eq!(opening(&looked).unwrap().kept, Some(BTreeSet::new()));
            continue;
        };
        assert!(
            matches!(&last[..], [Effect::NotOpened(said)] if said.contains(why)),
            "{last:?}"
        );
        assert!(scene.wait(1000).contains(&Effect::Look(0)));
    }
}

#[test]
fn metad_is_not_asked_about_an_unidentified_store() {
    let stores = BTreeMap::from([(path(0), B)]);
    let memory = Memory {
        stores,
        ..Memory::default()
    };
    let (mut scene, _) = Scene::begin(1, memory);
    scene.look(0, None);
    let failed = scene.store(0, StoreNews::Failed(Fault::SetBack, "reverted".into()));
    assert_eq!(
        asked(&failed).len(),
        0,
        "the disk may hold another store now"
    );
    assert!(scene.wait(1000).contains(&Effect::Look(0)));
}

#[test]
fn of_a_disk_and_its_copy_the_one_that_served_last_is_served() {
    let memory = Memory {
        stores: BTreeMap::from([(path(1), A)]),
        ..Memory::default()
    };
    let (mut scene, _) = Scene::begin(2, memory.clone());
    // The copy is probed first, and waits for the probe of the original.
    assert!(opening(&scene.look(0, Some(A))).is_none());
    assert!(opening(&scene.look(1, Some(A))).is_some());
    scene.open(1, A, 5);
    assert_eq!(scene.wait(1000), [Effect::Look(0)]);
    let refused = scene.look(0, Some(A));
    assert!(
        matches!(&refused[..], [Effect::NotOpened(why)] if why.starts_with("/dev/0 has the same store as /dev/1"))
    );
    let doubt = |scene: &Scene| scene.server.doubt_about(1).map(str::to_owned);
    assert!(doubt(&scene).is_some_and(|why| why.starts_with("/dev/0 has")));
    // The reason is logged only once.
    scene.wait(2000);
    assert_eq!(scene.look(0, Some(A)), []);
    scene.wait(4000);
    scene.look(0, None);
    assert_eq!(doubt(&scene), None);

    // Without the original, the copy counts as a disk that has moved.
    let (mut scene, _) = Scene::begin(2, memory);
    scene.look(1, None);
    assert!(opening(&scene.look(0, Some(A))).is_some());
    let opened = scene.open(0, A, 5);
    let moved = BTreeMap::from([(path(0), A)]);
    assert!(opened.contains(&Effect::KeepStores(moved)));
}

#[test]
fn the_server_registers_again_with_a_restored_metad_and_must_get_the_same_id() {
    let mut scene = Scene::serving(5);
    let desired = |lineage: u64| Event::Desired {
        index: lineage << 48 | 9,
        slices: Vec::new(),
        host_nqns: vec!["h".into()],
    };
    let hosts = vec!["h".to_owned()];
    let kept = [
        Effect::KeepHosts(hosts.clone()),
        Effect::Request(Request::Hosts(hosts)),
    ];
    assert_eq!(scene.step(desired(0)), kept);
    assert_eq!(scene.server.seen(), 9);
    let again = scene.step(desired(1));
    let us = Question::Command(Command::RegisterServer(introduction()));
    assert_eq!(asked(&again), [&us]);
    let store = scene.reply(Reply::Server(US));
    assert!(matches!(
        asked(&store)[..],
        [Question::Command(Command::RegisterStore(_))]
    ));
    scene.reply(Reply::Store(StoreId(7)));
    scene.find(None);

    scene.step(desired(2));
    let other = scene.reply(Reply::Server(ServerId(4)));
    assert!(matches!(&other[0], Effect::End(why) if why.contains("server-4, and not as server-3")));
}

#[test]
fn stores_register_with_their_reactors_address_once_all_reactors_listen() {
    let (mut scene, _) = Scene::begin_on(2, 2, Memory::default());
    for (index, store) in [(0, A), (1, B)] {
        scene.look(index, Some(store));
        scene.open(index, store, 5);
    }
    assert_eq!(asked(&scene.step(listening(1))), [] as [&Question; 0]);
    let us = Question::Command(Command::RegisterServer(introduction()));
    assert_eq!(asked(&scene.step(listening(0))), [&us]);
    let address_in = |effects: &[Effect]| match asked(effects)[..] {
        [Question::Command(Command::RegisterStore(new))] => new.address,
        _ => panic!("{effects:?}"),
    };
    assert_eq!(
        address_in(&scene.reply(Reply::Server(US))),
        None,
        "the server's"
    );
    scene.reply(Reply::Store(StoreId(7)));
    let second = address_in(&scene.find(None));
    assert_eq!(second, Some("10.0.0.1:4421".parse().unwrap()));
}

#[test]
fn a_server_exits_if_metad_refuses_its_registration() {
    let (mut scene, _) = Scene::begin(1, Memory::default());
    scene.step(listening(0));
    let refused = scene.step(Event::Answer(Answer::Refused("its name is taken".into())));
    let why = "metad refused this server: its name is taken";
    assert_eq!(refused, [Effect::End(why.to_owned())]);
}

#[test]
fn a_poisoned_store_stays_out_of_service_when_its_device_responds() {
    let mut scene = Scene::serving(5);
    scene.store(0, StoreNews::Poisoned("broken".into()));
    scene.store(0, StoreNews::Silent(false));
    let why = "out of service, will be reopened: broken";
    assert_eq!(scene.reports(), [(0, StoreId(7), Some(why))]);
    assert_eq!(scene.server.next_due(), None, "its device is not released");
}

#[test]
fn a_disk_that_moves_to_another_path_keeps_its_store_id() {
    let (mut scene, _) = Scene::begin(2, Memory::default());
    scene.look(0, Some(A));
    scene.look(1, None);
    scene.open(0, A, 5);
    scene.store(1, StoreNews::Failed(Fault::Absent, "absent".into()));
    scene.step(listening(0));
    scene.reply(Reply::Server(US));
    scene.reply(Reply::Store(StoreId(7)));
    scene.find(None);
    scene.store(0, StoreNews::Poisoned("pulled".into()));
    scene.store(0, StoreNews::Released);
    scene.wait(1000);
    scene.look(0, None);
    scene.store(0, StoreNews::Failed(Fault::Absent, "absent".into()));
    assert_eq!(scene.reports().len(), 1, "it is faulted, and not forgotten");
    scene.look(1, Some(A));
    scene.open(1, A, 6);
    scene.reply(Reply::Store(StoreId(7)));
    scene.find(None);
    assert_eq!(scene.reports(), [(1, StoreId(7), None)]);
}

#[test]
fn a_blank_disk_is_to_be_replaced_if_a_store_was_at_its_path_and_prepared_otherwise() {
    let (mut scene, _) = Scene::begin(2, Memory::default());
    scene.look(0, Some(A));
    scene.look(1, None);
    scene.open(0, A, 5);
    let blank = || {
        let why = store::OpenFault::NotAStore { path: "/d".into() };
        StoreNews::Failed(Fault::Medium, why.to_string())
    };
    let new = format!("{:?}", scene.store(1, blank()));
    assert!(new.contains("`ubsctl store prepare /d`"), "{new}");
    scene.store(0, StoreNews::Poisoned("pulled".into()));
    scene.store(0, StoreNews::Released);
    scene.wait(1000);
    scene.look(0, None);
    let known = format!("{:?}", scene.store(0, blank()));
    assert!(
        known.contains(&format!("`ubsctl store replace {A} /d`")),
        "{known}"
    );
}

#[test]
fn a_slice_is_created_on_the_assigned_store_and_confirmed() {
    let mut scene = Scene::serving(5);
    let slice = DesiredSlice {
        store: StoreId(7),
        store_uuid: A,
        nsid: Nsid(4),
        volume: VolumeId([3; 16]),
        size_blocks: 4096,
        has_blocks: 0,
        shape: Shape::single(1024),
        position: 0,
        open_access: false,
        parent: None,
        confirmed: false,
        remove: false,
        generations: None,
        backup: String::new(),
    };
    let wanted = scene.step(Event::Desired {
        index: 9,
        slices: vec![slice],
        host_nqns: Vec::new(),
    });
    let made = |e: &Effect| matches!(e, Effect::Request(Request::Create { store_index: 0, .. }));
    assert!(wanted.iter().any(made), "{wanted:?}");
    let end = SliceEnd::Made {
        incomplete: false,
        arriving: false,
        size_blocks: 4096,
    };
    let done = scene.step(Event::Slice(Nsid(4), SliceNews::Done(end)));
    let confirm = Command::ConfirmSlice {
        store: StoreId(7),
        nsid: Nsid(4),
        size_blocks: 4096,
    };
    assert_eq!(asked(&done), [&Question::Command(confirm)]);
}

#[test]
fn a_refused_store_registration_is_retried() {
    let (mut scene, _) = Scene::begin(1, Memory::default());
    scene.look(0, Some(A));
    scene.open(0, A, 5);
    scene.step(listening(0));
    scene.reply(Reply::Server(US));
    let served = "store-7 is served by s2";
    let refused = scene.step(Event::Answer(Answer::Refused(served.into())));
    assert_eq!(refused, []);
    let again = scene.wait(30_000);
    assert!(matches!(
        asked(&again)[..],
        [Question::Command(Command::RegisterStore(_))]
    ));
}
