//! Tests of the reactor application on a simulated machine with two disks, one of which fails.

use super::Storaged;
use crate::{CONTROL_TOKEN, Fill, Hosting, News, Order, ROOM_TARGET};
use nvmf::target::{Target, TargetConfig};
use reactor::sim::{Fault, FaultKind, NodeId, SimConfig, SimWorld};
use reactor::{Errno, FileKind, Mailbox};
use shardmap::map::Shape;
use shardmap::units::{Nsid, VolumeId};
use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use storaged_core::{Request, SliceEnd, SliceNews, StoreNews};
use store::{PrepareOptions, SliceSpec, Store, Witness};
use uuid::Uuid;

const CLUSTER: Uuid = Uuid::from_u128(1);
const DEVICE_BYTES: u64 = 64 << 20;

struct Rig {
    world: SimWorld,
    node: NodeId,
    orders: Mailbox<Order>,
    news: Rc<RefCell<Vec<News>>>,
    is_heard: Rc<Cell<bool>>,
}

fn disk(index: usize) -> PathBuf {
    PathBuf::from(format!("/disk{index}"))
}

impl Rig {
    fn new() -> Self {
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
            image
                .iter()
                .for_each(|(offset, bytes)| disk.imprint(*offset, bytes));
        }
        let listen = SocketAddr::new(world.ip(node), 4420);
        let news = Rc::new(RefCell::new(Vec::new()));
        let (told, mut orders) = (Rc::clone(&news), None);
        let is_heard = Rc::new(Cell::new(true));
        let hears = Rc::clone(&is_heard);
        world.boot(node, |io| {
            let mailbox = Mailbox::new(64, io.doorbell(CONTROL_TOKEN).unwrap());
            orders = Some(mailbox.clone());
            let server = Uuid::from_u128(2);
            let target = Target::new(TargetConfig::new(ROOM_TARGET, crate::subsystem(server)));
            let fills = Arc::from([Fill::default(), Fill::default()]);
            let tell = move |one| {
                told.borrow_mut().push(one);
                hears.get()
            };
            Storaged::new(
                (vec![disk(0), disk(1)], fills),
                (listen, target),
                Hosting::new(server),
                mailbox,
                Box::new(tell),
            )
        });
        let orders = orders.unwrap();
        Self {
            world,
            node,
            orders,
            news,
            is_heard,
        }
    }

    fn order(&self, order: Order) {
        self.orders.send(order).unwrap();
    }

    fn request(&self, request: Request) {
        self.order(Order::Request(request));
    }

    fn open(&self, store_index: usize) {
        self.request(Request::Open {
            store_index,
            cluster: CLUSTER,
            witness: Witness::default(),
        });
    }

    fn make(&self, store_index: usize, nsid: u32) {
        let shape = Shape::single(1024);
        let spec = SliceSpec {
            nsid: Nsid(nsid),
            volume: VolumeId([9; 16]),
            size_blocks: 1024,
            shape,
            position: 0,
            open_access: false,
            parent: None,
            arriving: false,
        };
        self.request(Request::Create {
            store_index,
            spec,
            confirmed: false,
        });
    }

    /// Runs the simulation until a matching event arrives, and returns it.
    fn until(&mut self, what: &str, wanted: impl Fn(&News) -> bool) -> News {
        let news = Rc::clone(&self.news);
        let found = || news.borrow().iter().position(&wanted);
        let came = self.world.run_to(60_000_000_000, |_| found().is_some());
        assert!(came, "{what}: {:?}", self.news.borrow());
        let found = found().unwrap();
        self.news.borrow_mut().remove(found)
    }

    fn until_made(&mut self, of: u32) -> SliceEnd {
        let made = |n: &News| matches!(n, News::Slice(nsid, SliceNews::Done(_)) if nsid.0 == of);
        let News::Slice(_, SliceNews::Done(end)) = self.until("an answer", made) else {
            unreachable!("as asked")
        };
        end
    }
}

const WHOLE: SliceEnd = SliceEnd::Made {
    incomplete: false,
    arriving: false,
    size_blocks: 1024,
};

#[test]
fn a_failed_store_does_not_affect_others_and_reopens_as_a_new_incarnation() {
    let mut rig = Rig::new();
    let opened =
        |index| move |n: &News| matches!(n, News::Store(at, StoreNews::Opened(_)) if *at == index);
    rig.open(0);
    rig.open(1);
    rig.until("the second opens", opened(1));
    let News::Store(_, StoreNews::Opened(before)) = rig.until("the first opens", opened(0)) else {
        unreachable!("as asked")
    };
    rig.request(Request::Listen);
    rig.until("the target listens", |n| {
        matches!(n, News::Listening { .. })
    });
    rig.make(0, 1);
    assert_eq!(rig.until_made(1), WHOLE);

    // The journal write fails, as it would if the storage under the store were full.
    rig.world.disk(rig.node, &disk(0)).inject(Fault {
        kind: FaultKind::Write,
        range_bytes: 0..DEVICE_BYTES,
        errno: Errno::NO_SPACE,
        times: 1,
    });
    rig.make(0, 2);
    assert!(matches!(rig.until_made(2), SliceEnd::Refused(_)));
    let poisoned = |n: &News| matches!(n, News::Store(0, StoreNews::Poisoned(_)));
    let News::Store(_, StoreNews::Poisoned(why)) = rig.until("it is out of service", poisoned)
    else {
        unreachable!("as asked")
    };
    assert!(why.contains("No space left on device"), "{why}");
    rig.make(1, 3);
    assert_eq!(rig.until_made(3), WHOLE, "the other one serves");
    let released = |n: &News| matches!(n, News::Store(0, StoreNews::Released));
    rig.until("its device is released", released);
    rig.make(0, 2);
    assert!(matches!(rig.until_made(2), SliceEnd::Refused(_)));

    rig.open(0);
    let News::Store(_, StoreNews::Opened(after)) = rig.until("it opens again", opened(0)) else {
        unreachable!("as asked")
    };
    assert!(after.incarnation > before.incarnation && !after.clean);
    assert_eq!(after.slices.len(), 1, "what was durable is there");
    rig.make(0, 2);
    assert_eq!(rig.until_made(2), WHOLE);
    rig.order(Order::Stop);
    let node = rig.node;
    assert!(rig.world.run_to(60_000_000_000, |w| !w.is_running(node)));
}

#[test]
fn stores_close_cleanly_when_the_control_thread_has_ended() {
    let mut rig = Rig::new();
    rig.open(0);
    rig.open(1);
    let opened = |n: &News| matches!(n, News::Store(_, StoreNews::Opened(_)));
    rig.until("one opens", opened);
    rig.until("the other opens", opened);
    rig.is_heard.set(false);
    rig.make(0, 1);
    for index in 0..2 {
        let stopped =
            |n: &News| matches!(n, News::Store(at, StoreNews::Stopped(_)) if *at == index);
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
    let opened = |n: &News| matches!(n, News::Store(_, StoreNews::Opened(_)));
    rig.until("one opens", opened);
    rig.until("the other opens", opened);
    rig.world.disk(rig.node, &disk(0)).inject(Fault {
        kind: FaultKind::Write,
        range_bytes: 0..DEVICE_BYTES,
        errno: Errno::NO_SPACE,
        times: 100,
    });
    rig.make(0, 1);
    rig.until("it is out of service", |n| {
        matches!(n, News::Store(_, StoreNews::Poisoned(_)))
    });
    rig.world.set_stuck(rig.node, &disk(0), true);
    rig.order(Order::Stop);
    let stopped = |n: &News| matches!(n, News::Store(1, StoreNews::Stopped(_)));
    rig.until("the other one stops", stopped);
    // The process exits only when the outstanding IO on the disk has completed.
    rig.world.set_stuck(rig.node, &disk(0), false);
    let node = rig.node;
    assert!(rig.world.run_to(60_000_000_000, |w| !w.is_running(node)));
}
