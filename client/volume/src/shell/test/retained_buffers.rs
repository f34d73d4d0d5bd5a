//! Tests of the buffers that volumes retain for unflushed writes (rules L4 and L5).

use super::cluster::{Cluster, SECOND_NS, VOLUME};
use crate::api::VolumeEvent;
use crate::limits::{IO_BLOCKS_MAX, RESEND_BYTES_DEFAULT};

fn retaining(volumes: u8) -> Cluster {
    let mut cluster = Cluster::new(1, 3, volumes);
    cluster.resend_bytes_max = RESEND_BYTES_DEFAULT;
    cluster.attach_all();
    cluster
}

fn in_use_bytes(cluster: &mut Cluster) -> u64 {
    let client = cluster.client;
    cluster.world.on(client, |io| io.arena().in_use_bytes())
}

#[test]
fn a_write_keeps_its_own_buffer_until_the_volume_is_idle() {
    let mut cluster = retaining(1);
    cluster.write(0, 1, 1);
    cluster.world.run_for(5 * SECOND_NS);
    let idle_bytes = in_use_bytes(&mut cluster);
    cluster.write(0, IO_BLOCKS_MAX, 2);
    assert_eq!(in_use_bytes(&mut cluster), idle_bytes + (128 << 10));
    let status = cluster.app.borrow().volumes.status(VOLUME).unwrap();
    assert_eq!(status.counters.retained_bytes, 128 << 10);
    cluster.world.run_for(5 * SECOND_NS);
    assert_eq!(in_use_bytes(&mut cluster), idle_bytes);
}

#[test]
fn volumes_that_have_used_up_the_pool_delay_no_other_and_return_their_share() {
    let mut cluster = retaining(12);
    let began_ns = cluster.world.now_ns();
    for round in 0..16 {
        for volume in cluster.volumes() {
            let op = cluster.write_op(0, IO_BLOCKS_MAX, 1);
            cluster.begin(volume, round, op);
            cluster.wait(|e| matches!(e, VolumeEvent::HostDone { result: Ok(()), .. }));
        }
    }
    assert!(
        cluster.world.now_ns() - began_ns < SECOND_NS,
        "no write waits for a timer"
    );
    let (app, client) = (cluster.app.clone(), cluster.client);
    for volume in cluster.volumes() {
        cluster
            .world
            .on(client, |io| app.borrow_mut().volumes.abandon(io, volume));
        cluster.wait(|e| matches!(e, VolumeEvent::Detached { .. }));
    }
    assert_eq!(app.borrow().volumes.retention.bytes(), 0);
}
