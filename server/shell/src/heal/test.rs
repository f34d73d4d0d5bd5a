//! Tests the healer with real stores and NVMe/TCP, on two simulated servers that each hold a replica.

use crate::app::Storaged;
use crate::restore_request::{RestoreCallback, RestoreRequest, RestoreStep};
use crate::{
    CONTROL_TOKEN, OWNER_TARGET, OfflineVolumes, ReactorEvent, ReactorRequest, StoreStats,
};
use control_state::storaged_host_nqn;
use nvmf::target::{Target, TargetConfig};
use reactor::sim::{NodeId, SimConfig, SimWorld};
use reactor::{FileKind, Mailbox};
use shardmap::dirty::BlockSet;
use shardmap::map::{Layout, Shape};
use shardmap::units::{BlockRange, Blocks, Lba, Nsid, VolumeId};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use storaged_core::Request;
use storaged_core::heal::{Replica, Replicas};
use store::{PrepareOptions, RevertCheck, ScrubPace, SliceSpec, Store};
use uuid::Uuid;

const CLUSTER: Uuid = Uuid::from_u128(1);
const DISK: &str = "/disk";
const DEVICE_BYTES: u64 = 64 << 20;
const SECOND_NS: u64 = 1_000_000_000;
const SHAPE: Shape = Shape {
    shard_blocks: 1024,
    stride: 2,
    replicas: 2,
    layout: Layout::Ring,
};

fn server_id(position: u16) -> Uuid {
    Uuid::from_u128(10 + u128::from(position))
}

struct Server {
    app: Rc<RefCell<Storaged>>,
    requests: Mailbox<ReactorRequest>,
}

impl Server {
    /// Returns the numbers of blocks that were healed, confirmed and guessed, and that are known to be bad.
    fn counts(&self) -> [u64; 4] {
        let app = self.app.borrow();
        let healing = app.healing().unwrap();
        let counters = healing.counters();
        [
            counters.healed,
            counters.confirmed,
            counters.guessed,
            healing.findings_of(0) as u64,
        ]
    }
}

struct Rig {
    world: SimWorld,
    nodes: [NodeId; 2],
}

impl Rig {
    /// Returns two stopped servers whose slices have the same 32 blocks.
    fn new() -> Self {
        let mut world = SimWorld::new(SimConfig::seeded(7));
        let nodes = [world.add_node(), world.add_node()];
        let mut rig = Self { world, nodes };
        for (position, node) in (0..).zip(nodes) {
            rig.world
                .add_disk(node, Path::new(DISK), FileKind::BlockDevice, DEVICE_BYTES);
            let options = PrepareOptions {
                journal_bytes: Some(1 << 20),
                ..PrepareOptions::new(CLUSTER, server_id(position))
            };
            for (offset, bytes) in Store::blank(DEVICE_BYTES, &options).unwrap() {
                rig.world
                    .disk(node, Path::new(DISK))
                    .preload(offset, &bytes);
            }
            let server = rig.boot(position);
            rig.fill(&server, position);
            rig.send(&server, ReactorRequest::Stop);
            assert!(
                rig.world
                    .run_to(60 * SECOND_NS, |world| !world.is_running(node))
            );
        }
        rig
    }

    fn replica(&self, position: u16) -> Replica {
        Replica {
            nsid: Nsid(1 + u32::from(position)),
            position,
            shape: SHAPE,
            s3: false,
            address: SocketAddr::new(self.world.ip(self.nodes[usize::from(position)]), 4420),
            subsystem_nqn: crate::subsystem_nqn(server_id(position)),
        }
    }

    fn send(&mut self, server: &Server, request: ReactorRequest) {
        server.requests.send(request).unwrap();
        self.world.run_for(SECOND_NS);
    }

    fn boot(&mut self, position: u16) -> Server {
        let replicas = Replicas {
            shape: SHAPE,
            lineage: Some(0),
            slices: vec![self.replica(0), self.replica(1)],
        };
        let (id, listen, mut requests) =
            (server_id(position), self.replica(position).address, None);
        let app = self.world.boot(self.nodes[usize::from(position)], |io| {
            let mailbox = Mailbox::new(64, io.doorbell(CONTROL_TOKEN).unwrap());
            let answers = requests.insert(mailbox.clone()).clone();
            let control = move |event| {
                if let ReactorEvent::FindReplicas(volume) = event {
                    answers
                        .send(ReactorRequest::Replicas(volume, Some(replicas.clone())))
                        .unwrap();
                }
                true
            };
            let target = Target::new(TargetConfig::new(OWNER_TARGET, crate::subsystem(id)));
            let stores = (vec![DISK.into()], Arc::from([StoreStats::default()]));
            let pace = ScrubPace {
                period: Duration::from_secs(10),
                bytes_per_s_max: None,
            };
            Storaged::new(
                stores,
                (listen, target),
                OfflineVolumes::new(id),
                mailbox,
                Box::new(control),
            )
            .with_scrub(Some(pace))
            .with_healing(id)
        });
        let server = Server {
            app,
            requests: requests.unwrap(),
        };
        for request in [
            Request::Open {
                store_index: 0,
                cluster: CLUSTER,
                witness: RevertCheck::default(),
            },
            Request::Hosts(vec![storaged_host_nqn(server_id(1 - position))]),
            Request::Listen,
            Request::EnableChecksumJournal,
        ] {
            self.send(&server, ReactorRequest::Server(request));
        }
        server
    }

    /// Restores a slice that ends in the middle of the healer's window. Block n consists of the byte 100 + n.
    fn fill(&mut self, server: &Server, position: u16) {
        let (store_index, nsid) = (0, self.replica(position).nsid);
        let spec = SliceSpec {
            durable_checksums: false,
            nsid,
            volume: VolumeId([9; 16]),
            size_blocks: 64,
            shape: SHAPE,
            position,
            open_access: false,
            parent: None,
            restoring: true,
            s3: false,
        };
        self.send(
            server,
            ReactorRequest::Server(Request::Create {
                store_index,
                spec,
                confirmed: false,
            }),
        );
        let (range, mut blocks) = (
            BlockRange::new(Lba(0), Blocks(32)).unwrap(),
            BlockSet::new(),
        );
        blocks.insert(range);
        let data = (100..132).flat_map(|byte| [byte; 4096]).collect();
        for step in [
            RestoreStep::Declare {
                range: Lba(0)..Lba(64),
                blocks,
            },
            RestoreStep::Write { range, data },
            RestoreStep::Finish,
        ] {
            let callback = RestoreCallback(Box::new(|result| drop(result.unwrap())));
            self.send(
                server,
                ReactorRequest::Restore(RestoreRequest {
                    store_index,
                    nsid,
                    step,
                    callback,
                }),
            );
        }
    }

    /// Flips a bit in each sector of a disk that matches, and returns their number.
    fn corrupt(&self, position: usize, matches: fn(&[u8; 4096]) -> bool) -> usize {
        let mut disk = self.world.disk(self.nodes[position], Path::new(DISK));
        let (mut sector, mut count) = ([0; 4096], 0);
        for offset in (0..DEVICE_BYTES).step_by(4096) {
            disk.peek(offset, &mut sector);
            if matches(&sector) {
                disk.flip_bit(offset + 100);
                count += 1;
            }
        }
        count
    }
}

fn is_checksum_block(sector: &[u8; 4096]) -> bool {
    sector[4..8] == *b"UBSC"
}

fn is_block_7(sector: &[u8; 4096]) -> bool {
    *sector == [107; 4096]
}

#[test]
fn a_lost_checksum_block_and_the_corruption_that_it_hides_are_repaired_when_the_replica_returns() {
    let mut rig = Rig::new();
    assert_eq!(
        [
            rig.corrupt(0, is_checksum_block),
            rig.corrupt(0, is_block_7)
        ],
        [1, 1]
    );
    let server = rig.boot(0);
    rig.world.run_for(100 * SECOND_NS);
    assert_eq!(server.counts(), [0, 0, 0, 1]);
    rig.boot(1);
    rig.world.run_for(200 * SECOND_NS);
    assert_eq!(server.counts(), [1, 31, 0, 0]);
    // The block has its content again, and a checksum that detects the next error.
    assert_eq!(rig.corrupt(0, is_block_7), 1);
    rig.world.run_for(100 * SECOND_NS);
    assert_eq!(server.counts(), [2, 31, 0, 0]);
}

#[test]
fn replicas_that_have_both_lost_their_checksums_guess_only_where_they_differ() {
    let mut rig = Rig::new();
    assert_eq!([0, 1].map(|at| rig.corrupt(at, is_checksum_block)), [1, 1]);
    assert_eq!(rig.corrupt(0, is_block_7), 1);
    let servers = [rig.boot(0), rig.boot(1)];
    rig.world.run_for(200 * SECOND_NS);
    let mut counts = servers.map(|server| server.counts());
    counts.sort_unstable();
    assert_eq!(counts, [[0, 32, 1, 0], [1, 31, 0, 0]]);
}
