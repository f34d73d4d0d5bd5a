//! Tests of a volume whose stores change their network address while it is attached.

use super::cluster::{Cluster, SERVER_NQN, VOLUME};
use crate::api::{HostOp, VolumeEvent};
use crate::core::StoreState;
use reactor::Driver;
use shardmap::grant::SliceAddress;
use shardmap::replica_set::ReplicaSet;
use shardmap::units::{Nsid, ServerId, VolumeId};
use std::net::SocketAddr;

const MOVED: usize = 1;
const PORT: u16 = 4420;

impl Cluster {
    /// Sends the client the current address of the moved slice.
    fn send_address(&mut self, volume: VolumeId) {
        let slices = self.slices(volume);
        self.send_slices(volume, slices);
    }

    pub(super) fn slices(&self, volume: VolumeId) -> Vec<SliceAddress> {
        let slice = |position| {
            let (server, store, nsid) = self.locate(volume, usize::from(position));
            SliceAddress {
                store,
                position,
                nsid,
                server: ServerId(1),
                address: if server == MOVED {
                    self.address(server)
                } else {
                    SocketAddr::new(self.address(server).ip(), PORT)
                },
                subsystem_nqn: SERVER_NQN.into(),
                leaving: false,
                joining: false,
                replica_set: ReplicaSet::FIRST,
                replicas: 0,
                min_in_sync: 0,
                strides_apart: false,
            }
        };
        (0..3).map(slice).collect()
    }

    fn send_slices(&mut self, volume: VolumeId, slices: Vec<SliceAddress>) {
        let app = self.app.clone();
        let known = self.world.on(self.client, |io| {
            let volumes = &mut app.borrow_mut().volumes;
            volumes.set_slices(io, volume, slices)
        });
        assert!(known);
    }

    fn is_in_sync(&self, volume: VolumeId) -> bool {
        let status = self.app.borrow().volumes.status(volume).unwrap();
        let (_, store, _) = self.locate(volume, MOVED);
        status.stores[&store].state == StoreState::InSync
    }

    fn wait_until_in_sync(&mut self, volume: VolumeId) {
        while !self.is_in_sync(volume) {
            self.wait(|_| true);
        }
    }
}

#[test]
fn a_store_that_returns_at_another_address_is_resilvered() {
    for is_sent_early in [false, true] {
        let mut cluster = Cluster::attached(7);
        cluster.write(0, 16, 1);
        cluster.world.crash(cluster.servers[MOVED]);
        cluster.write(0, 16, 2);
        cluster.port = 4421;
        if is_sent_early {
            cluster.send_address(VOLUME);
            cluster.write(0, 16, 3);
            cluster.boot_server(MOVED);
        } else {
            cluster.boot_server(MOVED);
            cluster.write(0, 16, 3);
            cluster.send_address(VOLUME);
        }
        cluster.wait(|e| matches!(e, VolumeEvent::Resilvered { .. }));
        cluster.wait_until_in_sync(VOLUME);
        let held = cluster.media(VOLUME)[MOVED].borrow().blocks[&0].clone();
        assert!(held.iter().all(|b| *b == 3));
    }
}

/// The host missed the updates in between, and the store's old slice is gone.
#[test]
fn a_store_that_left_and_is_added_again_starts_empty() {
    let mut cluster = Cluster::attached(7);
    cluster.world.crash(cluster.servers[MOVED]);
    cluster.write(0, 16, 2);
    let mut slices = cluster.slices(VOLUME);
    let (replica_slot, nsid) = (4, Nsid(9));
    let store = slices[MOVED].store;
    slices[MOVED] = SliceAddress {
        position: replica_slot,
        nsid,
        ..slices[MOVED].clone()
    };
    cluster.send_slices(VOLUME, slices);
    let app = cluster.app.borrow();
    let entry = app.volumes.slots[0].entry.as_ref().unwrap();
    assert_eq!(entry.map.slot_of(store), Some(replica_slot));
    assert_eq!(entry.paths[usize::from(replica_slot)].nsid, nsid);
    assert!(entry.unassigned.is_empty());
}

/// This happens when a disk is moved while its old server still serves other volumes.
#[test]
fn a_slice_that_moves_under_io_does_not_fail_other_volumes() {
    let mut cluster = Cluster::with_volumes(8, 2);
    let other = cluster.volumes()[1];
    let old = cluster.servers[MOVED];
    cluster.servers[MOVED] = cluster.world.add_node();
    cluster.boot_server(MOVED);
    for id in 0..8_u8 {
        let volume = cluster.volumes()[usize::from(id >= 4)];
        let op = cluster.write_op(u64::from(id) * 8, 8, 5);
        cluster.begin(volume, id.into(), op);
    }
    cluster.send_address(VOLUME);
    for _ in 0_u8..8 {
        let done = cluster.wait(|e| matches!(e, VolumeEvent::HostDone { .. }));
        assert!(matches!(done, VolumeEvent::HostDone { result: Ok(()), .. }));
    }
    cluster.wait_until_in_sync(VOLUME);
    cluster.wait_until_in_sync(other);
    cluster.world.crash(old);
    cluster.write(0, 8, 6);
    assert!(cluster.is_in_sync(VOLUME), "it has moved");
    let held = cluster.media(VOLUME)[MOVED].borrow().blocks[&0].clone();
    assert!(held.iter().all(|b| *b == 6));
}

#[test]
fn a_server_that_changes_its_address_at_each_restart_does_not_grow_the_server_list() {
    let mut cluster = Cluster::attached(9);
    for restart in 0..20 {
        cluster.world.crash(cluster.servers[MOVED]);
        cluster.port += 1;
        cluster.write(0, 1, restart);
        cluster.boot_server(MOVED);
        cluster.send_address(VOLUME);
        cluster.wait_until_in_sync(VOLUME);
    }
    let known = cluster.app.borrow().volumes.servers.len();
    assert!(known <= 4, "{known} servers");
}

#[test]
fn the_connection_error_of_a_store_is_known_until_the_store_returns() {
    let mut cluster = Cluster::attached(7);
    let app = cluster.app.clone();
    let [healthy, lost] = [0, MOVED].map(|position| cluster.locate(VOLUME, position).1);
    let failing = |store| Some(app.borrow().volumes.connection_error(VOLUME, store)?.0);
    let has_changed = || app.borrow_mut().volumes.take_connection_errors_changed();
    cluster.world.crash(cluster.servers[MOVED]);
    cluster.write(0, 16, 2);
    for is_new in [true, false] {
        cluster.world.run_for(60_000_000_000);
        assert_eq!(has_changed(), is_new);
        assert_eq!(
            [healthy, lost].map(failing),
            [None, Some(cluster.address(MOVED))]
        );
    }
    cluster.boot_server(MOVED);
    cluster.wait_until_in_sync(VOLUME);
    assert_eq!((has_changed(), failing(lost)), (true, None));
}

#[test]
fn new_addresses_may_end_a_detach() {
    let mut cluster = Cluster::attached(7);
    cluster.world.crash(cluster.servers[2]);
    cluster.write(0, 16, 1);
    cluster.submit(99, HostOp::Flush);
    cluster.world.run_for(30_000_000_000);
    // The detach waits for the answer of this server to its last command.
    cluster.world.suspend(cluster.servers[MOVED]);
    let app = cluster.app.clone();
    let detach = |io: &mut dyn Driver| app.borrow_mut().volumes.detach(io, VOLUME);
    assert!(cluster.world.on(cluster.client, detach));
    cluster.world.run_for(10_000_000);
    let mut slices = cluster.slices(VOLUME);
    slices.rotate_left(MOVED);
    slices[..2]
        .iter_mut()
        .for_each(|it| it.address.set_port(PORT + 1));
    cluster.send_slices(VOLUME, slices);
    cluster.wait(|e| matches!(e, VolumeEvent::Detached { .. }));
}
