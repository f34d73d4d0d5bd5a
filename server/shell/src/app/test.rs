//! Tests of the reactor application on a simulated machine with two disks, one of which fails.

use super::Storaged;
use crate::{
    CONTROL_TOKEN, OWNER_TARGET, OfflineVolumes, ReactorEvent, ReactorRequest, StoreStats,
};
use nvmf::target::{Target, TargetConfig};
use reactor::sim::{Disk, Fault, FaultKind, NodeId, SimConfig, SimWorld};
use reactor::{Errno, FileKind, Mailbox};
use shardmap::map::Shape;
use shardmap::units::{Nsid, VolumeId};
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use storaged_core::{Request, SliceOutcome, SliceUpdate, StoreUpdate};
use store::{PrepareOptions, RevertCheck, SliceSpec, Store};
use uuid::Uuid;

const CLUSTER: Uuid = Uuid::from_u128(1);
const DEVICE_BYTES: u64 = 64 << 20;

struct Rig {
    world: SimWorld,
    node: NodeId,
    requests: Mailbox<ReactorRequest>,
    events: Rc<RefCell<Vec<ReactorEvent>>>,
    control_is_alive: Rc<Cell<bool>>,
}

fn disk(index: usize) -> PathBuf {
    PathBuf::from(format!("/disk{index}"))
}

impl Rig {
    fn new() -> Self {
        Self::with_cache(true)
    }

    fn with_cache(volatile_cache: bool) -> Self {
        let mut world = SimWorld::new(SimConfig::seeded(7));
        let node = world.add_node();
        for index in 0..2 {
            let path = disk(index);
            world.add_disk(node, &path, FileKind::BlockDevice, DEVICE_BYTES);
            let options = PrepareOptions {
                journal_bytes: Some(1 << 20),
                ..PrepareOptions::new(CLUSTER, Uuid::from_u128(10 + index as u128))
            };
            let image = Store::blank(DEVICE_BYTES, &options).unwrap();
            let mut disk = world.disk(node, &path);
            *disk = Disk::new(FileKind::BlockDevice, DEVICE_BYTES, volatile_cache);
            image
                .iter()
                .for_each(|(offset, bytes)| disk.preload(*offset, bytes));
        }
        let listen = SocketAddr::new(world.ip(node), 4420);
        let events = Rc::new(RefCell::new(Vec::new()));
        let (sent, mut requests) = (Rc::clone(&events), None);
        let control_is_alive = Rc::new(Cell::new(true));
        let is_alive = Rc::clone(&control_is_alive);
        world.boot(node, |io| {
            let mailbox = Mailbox::new(64, io.doorbell(CONTROL_TOKEN).unwrap());
            requests = Some(mailbox.clone());
            let server = Uuid::from_u128(2);
            let target = Target::new(TargetConfig::new(OWNER_TARGET, crate::subsystem(server)));
            let store_stats = Arc::from([StoreStats::default(), StoreStats::default()]);
            let send = move |one| {
                sent.borrow_mut().push(one);
                is_alive.get()
            };
            Storaged::new(
                (vec![disk(0), disk(1)], store_stats),
                (listen, target),
                OfflineVolumes::new(server),
                mailbox,
                Box::new(send),
            )
            .with_checksum_caches(vec![None, Some(100 << 20)])
        });
        let requests = requests.unwrap();
        Self {
            world,
            node,
            requests,
            events,
            control_is_alive,
        }
    }

    fn send(&self, message: ReactorRequest) {
        self.requests.send(message).unwrap();
    }

    fn request(&self, request: Request) {
        self.send(ReactorRequest::Server(request));
    }

    fn open(&self, store_index: usize) {
        self.request(Request::Open {
            store_index,
            cluster: CLUSTER,
            witness: RevertCheck::default(),
        });
    }

    fn create(&self, store_index: usize, nsid: u32) {
        let shape = Shape::single(1024);
        let spec = SliceSpec {
            nsid: Nsid(nsid),
            volume: VolumeId([9; 16]),
            size_blocks: 1024,
            shape,
            position: 0,
            open_access: false,
            parent: None,
            restoring: false,
            s3: false,
            durable_checksums: false,
        };
        self.request(Request::Create {
            store_index,
            spec,
            confirmed: false,
        });
    }

    /// Runs the simulation until a matching event arrives, and returns it.
    fn until(&mut self, what: &str, wanted: impl Fn(&ReactorEvent) -> bool) -> ReactorEvent {
        let events = Rc::clone(&self.events);
        let found = || events.borrow().iter().position(&wanted);
        let came = self.world.run_to(60_000_000_000, |_| found().is_some());
        assert!(came, "{what}: {:?}", self.events.borrow());
        let found = found().unwrap();
        self.events.borrow_mut().remove(found)
    }

    fn until_created(&mut self, of: u32) -> SliceOutcome {
        let made = |n: &ReactorEvent| matches!(n, ReactorEvent::Slice(nsid, SliceUpdate::Done(_)) if nsid.0 == of);
        let ReactorEvent::Slice(_, SliceUpdate::Done(end)) = self.until("an answer", made) else {
            unreachable!("as asked")
        };
        end
    }
}

const COMPLETE: SliceOutcome = SliceOutcome::Created {
    incomplete: false,
    restoring: false,
    has_parent: false,
    lost_bytes: 0,
    size_blocks: 1024,
};

#[test]
fn a_failed_store_does_not_affect_others_and_reopens_as_a_new_incarnation() {
    let mut rig = Rig::new();
    let opened = |index| move |n: &ReactorEvent| matches!(n, ReactorEvent::Store(at, StoreUpdate::Opened(_)) if *at == index);
    rig.open(0);
    rig.open(1);
    rig.until("the second opens", opened(1));
    let ReactorEvent::Store(_, StoreUpdate::Opened(before)) =
        rig.until("the first opens", opened(0))
    else {
        unreachable!("as asked")
    };
    rig.request(Request::Listen);
    rig.until("the target listens", |n| {
        matches!(n, ReactorEvent::Listening { .. })
    });
    rig.create(0, 1);
    assert_eq!(rig.until_created(1), COMPLETE);

    // The journal write fails, as it would if the storage under the store were full.
    rig.world.disk(rig.node, &disk(0)).inject(Fault {
        kind: FaultKind::Write,
        range_bytes: 0..DEVICE_BYTES,
        errno: Errno::NO_SPACE,
        times: 1,
    });
    rig.create(0, 2);
    assert!(matches!(rig.until_created(2), SliceOutcome::Refused(_)));
    let poisoned = |n: &ReactorEvent| matches!(n, ReactorEvent::Store(0, StoreUpdate::Poisoned(_)));
    let ReactorEvent::Store(_, StoreUpdate::Poisoned(reason)) =
        rig.until("it is out of service", poisoned)
    else {
        unreachable!("as asked")
    };
    assert!(reason.contains("No space left on device"), "{reason}");
    rig.create(1, 3);
    assert_eq!(rig.until_created(3), COMPLETE, "the other one serves");
    let released = |n: &ReactorEvent| matches!(n, ReactorEvent::Store(0, StoreUpdate::Released));
    rig.until("its device is released", released);
    rig.create(0, 2);
    assert!(matches!(rig.until_created(2), SliceOutcome::Refused(_)));

    rig.open(0);
    let ReactorEvent::Store(_, StoreUpdate::Opened(after)) = rig.until("it opens again", opened(0))
    else {
        unreachable!("as asked")
    };
    assert!(after.incarnation > before.incarnation && !after.clean);
    assert_eq!(after.slices.len(), 1, "what was durable is there");
    rig.create(0, 2);
    assert_eq!(rig.until_created(2), COMPLETE);
    rig.send(ReactorRequest::Stop);
    let node = rig.node;
    assert!(rig.world.run_to(60_000_000_000, |w| !w.is_running(node)));
}

#[test]
fn stores_close_cleanly_when_the_control_thread_has_ended() {
    let mut rig = Rig::new();
    rig.open(0);
    rig.open(1);
    let opened = |n: &ReactorEvent| matches!(n, ReactorEvent::Store(_, StoreUpdate::Opened(_)));
    rig.until("one opens", opened);
    rig.until("the other opens", opened);
    rig.control_is_alive.set(false);
    rig.create(0, 1);
    for index in 0..2 {
        let stopped = |n: &ReactorEvent| matches!(n, ReactorEvent::Store(at, StoreUpdate::Stopped(_)) if *at == index);
        rig.until("it is closed", stopped);
    }
    let node = rig.node;
    assert!(rig.world.run_to(60_000_000_000, |w| !w.is_running(node)));
}

#[test]
fn a_poisoned_store_whose_disk_is_stuck_does_not_keep_the_others_from_stopping() {
    let mut rig = Rig::new();
    rig.open(0);
    rig.open(1);
    let opened = |n: &ReactorEvent| matches!(n, ReactorEvent::Store(_, StoreUpdate::Opened(_)));
    rig.until("one opens", opened);
    rig.until("the other opens", opened);
    rig.world.disk(rig.node, &disk(0)).inject(Fault {
        kind: FaultKind::Write,
        range_bytes: 0..DEVICE_BYTES,
        errno: Errno::NO_SPACE,
        times: 100,
    });
    rig.create(0, 1);
    rig.until("it is out of service", |n| {
        matches!(n, ReactorEvent::Store(_, StoreUpdate::Poisoned(_)))
    });
    rig.world.set_stuck(rig.node, &disk(0), true);
    rig.send(ReactorRequest::Stop);
    let stopped = |n: &ReactorEvent| matches!(n, ReactorEvent::Store(1, StoreUpdate::Stopped(_)));
    rig.until("the other one stops", stopped);
    // The process exits only when the outstanding IO on the disk has completed.
    rig.world.set_stuck(rig.node, &disk(0), false);
    let node = rig.node;
    assert!(rig.world.run_to(60_000_000_000, |w| !w.is_running(node)));
}

#[test]
fn a_store_flushes_its_device_when_told_that_the_cache_is_enabled() {
    let mut rig = Rig::with_cache(false);
    rig.open(0);
    rig.until("it opens", |n| {
        matches!(n, ReactorEvent::Store(0, StoreUpdate::Opened(_)))
    });
    // A failing flush reveals the first flush that the store sends.
    rig.world.disk(rig.node, &disk(0)).inject(Fault {
        kind: FaultKind::Flush,
        range_bytes: 0..DEVICE_BYTES,
        errno: Errno::IO,
        times: 1,
    });
    rig.create(0, 1);
    assert_eq!(rig.until_created(1), COMPLETE);
    rig.send(ReactorRequest::CacheEnabled(1)); // that store is not open
    rig.send(ReactorRequest::CacheEnabled(0));
    rig.until("the flush fails", |n| {
        matches!(n, ReactorEvent::Store(0, StoreUpdate::Poisoned(_)))
    });
}

#[test]
fn each_store_has_its_own_checksum_budget() {
    let mut rig = Rig::new();
    for index in 0..2 {
        rig.open(index);
        rig.until("it opens", |n| {
            matches!(n, ReactorEvent::Store(_, StoreUpdate::Opened(_)))
        });
    }
    let (send, received) = std::sync::mpsc::channel();
    rig.send(ReactorRequest::Inspect(crate::Inspect(Box::new(
        move |state| {
            let stores = state.slices.stores();
            let budgets =
                stores.map(|(_, store)| (store.checksum_cache_bytes().1 + (1 << 19)) >> 20);
            send.send(budgets.collect::<Vec<_>>()).unwrap();
        },
    ))));
    rig.create(0, 1);
    rig.until_created(1);
    assert_eq!(received.try_recv(), Ok(vec![16, 100]));
}
