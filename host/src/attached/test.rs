//! Tests of failed attaches, with a store that never answers and a front end that records its calls.

use super::*;
use nvmf::initiator;
use reactor::App;
use reactor::sim::{NodeId, SimConfig, SimWorld};
use shardmap::device::{SectorSize, Via};
use shardmap::generations::VolumeGenerations;
use shardmap::grant::SliceAddress;
use shardmap::layer::Layer;
use shardmap::map::{Shape, VolumeMap};
use shardmap::units::{Epoch, Incarnation, MembershipSeq, Nsid, ServerId};
use std::cell::RefCell;
use std::rc::Rc;

const VOLUME: VolumeId = VolumeId([7; 16]);
const ROOM_VOLUMES: u8 = 1;

#[derive(Debug, PartialEq, Eq)]
enum Asked {
    Reserve,
    Release { is_left: bool },
}

#[derive(Debug, Default)]
struct Front {
    is_full: bool,
    asked: Vec<Asked>,
}

impl FrontEnd for Front {
    type Seen = Infallible;

    fn reserve(&mut self, _: &Granted) -> Result<Option<BTreeMap<StoreId, Incarnation>>, String> {
        if self.is_full {
            return Err("no capacity".into());
        }
        self.asked.push(Asked::Reserve);
        Ok(None)
    }

    fn open(&mut self, _: &mut dyn Driver, _: VolumeId, _: u64) -> Result<(), String> {
        panic!("its store has not answered")
    }

    fn grow(&mut self, _: VolumeId, _: u64) -> Result<(), String> {
        panic!("there is no device")
    }

    fn stop(&mut self, _: &mut dyn Driver, _: &mut Gate, _: VolumeId) -> bool {
        false
    }

    fn distrust(&mut self, _: VolumeId) {
        panic!("no store has lost anything")
    }

    fn release(&mut self, _: VolumeId, is_left: bool) {
        self.asked.push(Asked::Release { is_left });
    }

    fn on_event(&mut self, _: &mut dyn Driver, _: VolumeEvent) -> Option<Infallible> {
        None
    }

    fn on_completion(&mut self, _: &mut dyn Driver, _: &mut Gate, _: Completion) {}

    fn on_turn_end(&mut self, _: &mut dyn Driver, _: &mut Gate) {}

    fn take_news(&mut self) -> Vec<DeviceNews> {
        Vec::new()
    }
}

struct Program(AttachedVolumes<Front>);

impl App for Program {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        self.0.on_completion(io, completion);
    }

    fn on_turn_end(&mut self, io: &mut dyn Driver) {
        self.0.on_turn_end(io);
    }

    fn is_finished(&self) -> bool {
        false
    }
}

struct Scene {
    world: SimWorld,
    node: NodeId,
    program: Rc<RefCell<Program>>,
}

impl Scene {
    fn new(front: Front) -> Self {
        let mut world = SimWorld::new(SimConfig::seeded(1));
        let node = world.add_node();
        let config = VolumesConfig {
            room: ROOM_VOLUMES,
            initiator: initiator::Config::new(ROOM_VOLUMES + 1, "nqn.2026-01.test".into(), [1; 16]),
            seed: 1,
        };
        let options = VolumeOptions {
            attach_wait_ms: 1_000,
            ..VolumeOptions::default()
        };
        let attached = AttachedVolumes::new(config, options, front);
        let program = world.boot(node, |_| Program(attached));
        Self {
            world,
            node,
            program,
        }
    }

    /// Sends a request and returns the events that follow within ten seconds.
    fn ask(&mut self, request: Request) -> Vec<HostEvent> {
        let program = Rc::clone(&self.program);
        let ask = |io: &mut dyn Driver| program.borrow_mut().0.request(io, VOLUME, request);
        self.world.on(self.node, ask);
        self.world.run_for(10_000_000_000);
        let notices = self.program.borrow_mut().0.take_notices();
        let words = notices.into_iter().map(|notice| {
            let Notice::Volume(VOLUME, event) = notice else {
                panic!("{notice:?}");
            };
            event
        });
        words
            .filter(|event| !matches!(event, HostEvent::Status { .. }))
            .collect()
    }

    fn asked(&self) -> Vec<Asked> {
        std::mem::take(&mut self.program.borrow_mut().0.front.asked)
    }
}

/// Returns an attach request whose store address has no listener.
fn attach() -> Request {
    let store = StoreId(1);
    Request::Attach(Box::new(Granted {
        volume: VOLUME,
        name: "v".into(),
        map: VolumeMap {
            size_blocks: 1024,
            shape: Shape::single(1024),
            stores: vec![store],
            layers: Vec::new(),
            wanted: 0,
            widened: 0,
        },
        epoch: Epoch(1),
        seq: MembershipSeq(1),
        isr: [store].into(),
        verified: true,
        held_since: Epoch(1),
        generations: VolumeGenerations::default(),
        min_in_sync: 1,
        slices: vec![SliceAddress {
            store,
            position: 0,
            nsid: Nsid(1),
            server: ServerId(1),
            address: ([127, 0, 0, 1], 1).into(),
            subsystem_nqn: "nqn".into(),
            leaving: false,
            joining: false,
            layer: Layer::FIRST,
            replicas: 0,
            min_in_sync: 0,
        }],
        view: None,
        rollback: None,
        lives: [].into(),
        given_up: [].into(),
        via: Via::default(),
        sector_size: SectorSize::default(),
    }))
}

#[test]
fn a_volume_is_not_attached_if_the_front_end_cannot_reserve_a_device() {
    let mut scene = Scene::new(Front {
        is_full: true,
        ..Front::default()
    });
    let told = scene.ask(attach());
    assert_eq!(told, [HostEvent::AttachFailed("no capacity".into())]);
    assert_eq!(scene.program.borrow().0.volumes().list().count(), 0);
}

#[test]
fn a_failed_attach_releases_its_reservation_and_keeps_a_leftover_device() {
    let mut scene = Scene::new(Front::default());
    for _ in 0..2 {
        let told = scene.ask(attach());
        assert!(matches!(told[..], [HostEvent::AttachFailed(_)]), "{told:?}");
        let released = Asked::Release { is_left: true };
        assert_eq!(scene.asked(), [Asked::Reserve, released]);
    }
    assert_eq!(scene.ask(Request::Detach), [], "it is not attached");
}
