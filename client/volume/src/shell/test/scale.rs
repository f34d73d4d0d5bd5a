//! Tests at the scale of ordinary clusters: many disks per server, many volumes per host, and deep queues.

use super::cluster::{Cluster, SECOND_NS, STORES, VOLUME, range};
use crate::api::{HostOp, VolumeEvent};
use crate::core::HostFault;
use crate::limits::HOST_OPS_MAX;
use crate::shell::associations::Server;
use shardmap::units::{BLOCK_BYTES, Epoch, RegionIndex, VolumeId};

const FULL: u32 = 32;

impl Cluster {
    fn now_ns(&mut self) -> u64 {
        self.world.on(self.client, |io| io.now_ns())
    }

    fn run_for(&mut self, ns: u64) {
        self.world.run_to(ns, |_| false);
    }

    fn abandon(&mut self, volume: VolumeId) {
        let app = self.app.clone();
        self.world.on(self.client, |io| {
            assert!(app.borrow_mut().volumes.abandon(io, volume));
        });
        self.wait(|e| matches!(e, VolumeEvent::Detached { .. }));
    }

    fn wait_done(&mut self, count: usize) -> Vec<Result<(), HostFault>> {
        let done = |cluster: &mut Self| {
            let event = cluster.wait(|e| matches!(e, VolumeEvent::HostDone { .. }));
            let VolumeEvent::HostDone { result, .. } = event else {
                unreachable!()
            };
            result
        };
        (0..count).map(|_| done(self)).collect()
    }

    fn associations_lost(&self) -> u64 {
        self.app
            .borrow()
            .volumes
            .initiator_counters()
            .associations_lost
    }
}

#[test]
fn a_write_of_an_earlier_attachment_does_not_land_under_the_next() {
    // The other volume keeps the associations open, and stores identify sessions by association.
    let mut cluster = Cluster::with_volumes(11, 2);
    let HostOp::Write { data, fua, .. } = cluster.write_op(0, FULL, 1) else {
        unreachable!()
    };
    for n in 0..100 {
        // All writes share one buffer, and there are more of them than the stores accept at a time.
        let (range, data) = (range(n * u64::from(FULL), FULL), data.clone());
        cluster.begin(VOLUME, n, HostOp::Write { range, data, fua });
    }
    cluster.abandon(VOLUME);
    cluster.attach(VOLUME, Epoch(2));
    cluster.wait(|e| matches!(e, VolumeEvent::Attached { .. }));
    let last = 99 * u64::from(FULL);
    cluster.write(last, 1, 2);
    cluster.run_for(20 * SECOND_NS);
    for medium in cluster.media(VOLUME) {
        let medium = medium.borrow();
        assert_eq!(medium.blocks[&last][0], 2, "what was written last");
    }
    assert_eq!(cluster.associations_lost(), 0);
}

#[test]
fn reads_wait_when_all_stores_of_a_volume_are_on_the_server_that_dies() {
    let mut cluster = Cluster::new(12, 1, 2);
    cluster.attach_all();
    cluster.write(0, FULL, 7);
    for n in 0..16 {
        let client = cluster.client;
        let into = cluster
            .world
            .on(client, |io| io.arena().take(BLOCK_BYTES).unwrap());
        let range = range(n, 1);
        cluster.begin(VOLUME, n, HostOp::Read { range, into });
    }
    cluster.world.crash(cluster.servers[0]);
    cluster.run_for(SECOND_NS);
    cluster.boot_server(0);
    assert_eq!(cluster.wait_done(16), [Ok(()); 16]);
}

#[test]
fn the_queue_of_a_server_holds_the_commands_of_many_busy_volumes() {
    const VOLUMES: u8 = 22;
    let mut cluster = Cluster::new(13, 1, VOLUMES);
    cluster.attach_all();
    let volumes = cluster.volumes();
    for volume in &volumes {
        for n in 0..HOST_OPS_MAX as u64 {
            let range = range(n, 1);
            cluster.begin(*volume, n, HostOp::Discard { range });
        }
    }
    assert!(volumes.len() * HOST_OPS_MAX * STORES > 64 * 1024);
    assert_eq!(cluster.wait_done(100), [Ok(()); 100]);
}

#[test]
fn a_stuck_disk_does_not_block_the_other_disks_of_its_server() {
    let mut cluster = Cluster::new(14, 1, 2);
    cluster.attach_all();
    let other = cluster.volumes()[1];
    for medium in cluster.media(VOLUME) {
        medium.borrow_mut().is_stuck = true;
    }
    for n in 0..500 {
        let range = range(n, 1);
        cluster.begin(VOLUME, n, HostOp::Discard { range });
    }
    let began_ns = cluster.now_ns();
    for n in 0..100 {
        let op = cluster.write_op(n, 1, 1);
        cluster.begin(other, n, op);
    }
    assert!(cluster.wait_done(100).iter().all(Result::is_ok));
    let took_ns = cluster.now_ns() - began_ns;
    assert!(took_ns < SECOND_NS, "{took_ns} ns");
}

#[test]
fn queued_commands_to_a_removed_store_are_cancelled() {
    let mut cluster = Cluster::new(18, 1, 1);
    cluster.attach_all();
    cluster.media(VOLUME)[1].borrow_mut().is_stuck = true;
    for n in 0..500 {
        let range = range(n, 1);
        cluster.begin(VOLUME, n, HostOp::Discard { range });
    }
    assert_eq!(cluster.wait_done(500), [Ok(()); 500]);
    let status = cluster.app.borrow().volumes.status(VOLUME).unwrap();
    let (_, left, _) = cluster.locate(VOLUME, 1);
    assert!(!status.isr.contains(&left));
    let outstanding = status.stores[&left].outstanding;
    assert!(outstanding < 128, "{outstanding} commands");
}

#[test]
fn a_stuck_disk_breaks_the_shared_association_only_once() {
    let mut cluster = Cluster::new(15, 1, 2);
    cluster.attach_all();
    let other = cluster.volumes()[1];
    cluster.media(VOLUME)[1].borrow_mut().is_stuck = true;
    for second in 0..90 {
        for (volume, id) in [(VOLUME, 1), (other, 2)] {
            let op = cluster.write_op(second * 8, 8, 1);
            cluster.begin(volume, id, op);
        }
        assert_eq!(cluster.wait_done(2), [Ok(()); 2]);
        cluster.run_for(SECOND_NS);
    }
    let lost = cluster.associations_lost();
    assert!(lost > 2, "the stuck one is tried again: {lost}");
    assert_eq!(cluster.breaks[&other], STORES, "once each");
}

#[test]
fn a_stuck_disk_is_isolated_for_a_volume_that_knows_it_by_an_alias() {
    let mut cluster = Cluster::new(15, 1, 2);
    let other = cluster.volumes()[1];
    let (_, stuck, _) = cluster.locate(VOLUME, 1);
    let alias = stuck.real_id().replica_ids().nth(1).unwrap();
    let mut grant = cluster.grant(other);
    let replaced = std::mem::replace(&mut grant.map.stores[1], alias);
    let slice = grant.slices.remove(&replaced).unwrap();
    grant.slices.insert(alias, slice);
    grant.isr = grant.map.stores.iter().copied().collect();
    let app = cluster.app.clone();
    for grant in [cluster.grant(VOLUME), grant] {
        cluster.world.on(cluster.client, |io| {
            app.borrow_mut().volumes.attach(io, &grant).unwrap()
        });
        cluster.wait(|e| matches!(e, VolumeEvent::Attached { .. }));
    }

    cluster.media(VOLUME)[1].borrow_mut().is_stuck = true;
    for second in 0..90 {
        cluster.write(second * 8, 8, 1);
        cluster.run_for(SECOND_NS);
    }
    let volumes = &app.borrow().volumes;
    let entry = volumes.slots[volumes.by_id[&other] as usize].entry.as_ref();
    let paths = entry.unwrap().paths.iter();
    let isolated: Vec<_> = paths.map(|p| volumes.servers[p.server].isolated).collect();
    assert_eq!(isolated, [None, Some(stuck.real_id()), None]);
}

#[test]
fn waiting_requests_leave_buffers_for_reconciliation() {
    check_reconciles_with_a_full_arena(Cluster::new(16, STORES, 1));
}

#[test]
fn copy_buffers_outside_the_arena_serve_more_volumes_than_it_has_buffers() {
    let cluster = Cluster::new(16, STORES, 60);
    let reserved = cluster.app.borrow_mut().volumes.reserve_copy_buffers(60);
    reserved.unwrap();
    check_reconciles_with_a_full_arena(cluster);
}

fn check_reconciles_with_a_full_arena(mut cluster: Cluster) {
    for (n, medium) in (1..).zip(cluster.media(VOLUME)) {
        let mut medium = medium.borrow_mut();
        medium.marks = (0..4).map(RegionIndex).collect();
        medium.blocks.insert(3000, vec![n; BLOCK_BYTES as usize]);
    }
    cluster.attach_all();
    let client = cluster.client;
    let mut count = 0;
    loop {
        let data = cluster
            .world
            .on(client, |io| io.arena().take_unreserved(FULL * BLOCK_BYTES));
        let Some(data) = data else { break };
        let op = HostOp::Write {
            range: range(2900 + count, FULL),
            data: data.freeze(),
            fua: false,
        };
        cluster.begin(VOLUME, count, op);
        count += 1;
    }
    assert!(count > 20, "{count} requests");
    let done = cluster.wait_done(usize::try_from(count).unwrap());
    assert!(done.iter().all(Result::is_ok));
}

#[test]
fn a_volume_for_which_there_is_no_buffer_is_refused() {
    let mut cluster = Cluster::new(17, STORES, 60);
    let mut refused = None;
    for volume in cluster.volumes() {
        let grant = cluster.grant(volume);
        let app = cluster.app.clone();
        let attached = cluster.world.on(cluster.client, |io| {
            app.borrow_mut().volumes.attach(io, &grant)
        });
        if let Err(fault) = attached {
            refused = Some(fault.to_string());
            break;
        }
        cluster.wait(|e| matches!(e, VolumeEvent::Attached { .. }));
    }
    let refused = refused.unwrap();
    assert!(
        refused.contains("at least 49 slots of 128 KiB"),
        "{refused}"
    );
}

/// The list of servers never shrinks. The arena has too few buffers for 64 associations.
#[test]
fn no_buffers_are_reserved_for_servers_that_are_no_longer_used() {
    let mut cluster = Cluster::new(1, STORES, 1);
    let address = cluster.address(0);
    let unused = (0..64).map(|n| Server::new(address, format!("nqn.test:old-{n}"), None));
    cluster.app.borrow_mut().volumes.servers.extend(unused);
    assert!(cluster.grant(VOLUME).options.may_shrink);
    cluster.attach(VOLUME, Epoch(1));
    cluster.wait(|e| matches!(e, VolumeEvent::Attached { .. }));
}
