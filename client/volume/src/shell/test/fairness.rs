//! Tests how busy and quiet volumes share the connections to distant servers.

use super::cluster::{Cluster, SECOND_NS, STORES, VOLUME, range};
use crate::api::{HostOp, VolumeEvent};
use reactor::ArenaConfig;

const ROUND_TRIP_NS: u64 = 40_000_000;

/// Discards have no payload, so neither the arena nor the TCP window limits them.
fn discard(block: u64) -> HostOp {
    HostOp::Discard {
        range: range(block, 1),
    }
}

/// Repeats each request that completes, and returns the numbers of those of [`VOLUME`] and of the other volumes.
fn run(cluster: &mut Cluster, round_trips: u64) -> [u64; 2] {
    let end_ns = cluster.world.now_ns() + round_trips * ROUND_TRIP_NS;
    let mut counts = [0; 2];
    while cluster.world.now_ns() < end_ns {
        if let VolumeEvent::HostDone {
            volume, id, result, ..
        } = cluster.wait(|_| true)
        {
            assert_eq!(result, Ok(()));
            counts[usize::from(volume != VOLUME)] += 1;
            cluster.begin(volume, id, discard(id));
        }
    }
    counts
}

fn connections(cluster: &Cluster) -> usize {
    cluster.server_apps[&0]
        .borrow()
        .target
        .connection_and_association_counts()
        .0
}

#[test]
fn a_quiet_volume_keeps_its_speed_while_busy_ones_get_more_connections() {
    let mut cluster = Cluster::new(1, STORES, 5);
    // A server admits four IO queues only if it has the buffers for them.
    for (server, node) in cluster.servers.clone().into_iter().enumerate() {
        cluster.world.crash(node);
        cluster
            .world
            .set_arena(node, ArenaConfig::of([1024, 128, 48]));
        cluster.boot_server(server);
    }
    cluster.attach_all();
    cluster
        .world
        .set_net_delay((ROUND_TRIP_NS / 2, ROUND_TRIP_NS / 2 + 1000));
    cluster.begin(VOLUME, 0, discard(0));
    run(&mut cluster, 10);
    assert_eq!(connections(&cluster), 2);

    for volume in &cluster.volumes()[1..] {
        (0..128).for_each(|id| cluster.begin(*volume, id, discard(id)));
    }
    let [quiet, _] = run(&mut cluster, 25);
    assert!(quiet >= 20, "{quiet} requests while the connections open");
    let [quiet, busy] = run(&mut cluster, 10);
    assert!(
        quiet >= 8 && busy >= 10 * 3 * 127,
        "{quiet} and {busy} requests"
    );
    assert_eq!(connections(&cluster), 5);

    cluster.world.run_for(6 * SECOND_NS);
    assert_eq!(connections(&cluster), 2);
    assert!(cluster.breaks.is_empty());
}
