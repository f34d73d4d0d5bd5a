//! Exports Prometheus metrics for the health of servers, stores, volumes and replica moves. Only the leader exports
//! them.

use control_api::{
    FreeSpace, Liveness, MoveStage, PoolView, ServerView, SlowStoreView, StoreHealth, StoreView,
};
use control_health::assessment::Health;
use control_health::pools::OnlineSpace;
use control_node::ClusterHealth;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

pub(super) type Labels = Vec<(&'static str, String)>;

pub(super) fn add(
    registry: &mut Registry,
    name: &str,
    help: &str,
    series: impl Iterator<Item = (Labels, usize)>,
) {
    let family = Family::<Labels, Gauge>::default();
    for (labels, value) in series {
        family
            .get_or_create(&labels)
            .set(i64::try_from(value).unwrap_or(i64::MAX));
    }
    registry.register(name, help, family);
}

pub(super) fn register(registry: &mut Registry, cluster: &ClusterHealth) {
    let servers = |is: fn(&ServerView) -> bool| {
        let servers = cluster.servers.iter();
        servers.map(move |s| (vec![("server", s.name.clone())], usize::from(is(s))))
    };
    let help = "Whether the server reports to the leader";
    add(
        registry,
        "server_online",
        help,
        servers(|s| s.liveness == Liveness::Online),
    );
    let help = "Whether the server is in maintenance mode";
    add(
        registry,
        "server_maintenance",
        help,
        servers(|s| s.maintenance_until_unix_ms > 0),
    );

    let store = |s: &StoreView| {
        let is_faulted = s
            .report
            .as_ref()
            .is_some_and(|r| r.health == StoreHealth::Faulted);
        (store_labels(s), usize::from(is_faulted))
    };
    let help = "Whether the store's server cannot use its disk";
    add(
        registry,
        "store_faulted",
        help,
        cluster.stores.iter().map(store),
    );

    let stages = [
        ("running", MoveStage::Running),
        ("next", MoveStage::Next),
        ("waits", MoveStage::Waits),
        ("stuck", MoveStage::Stuck),
    ];
    let moves = stages.into_iter().map(|(kind, stage)| {
        let count = cluster.moves.iter().filter(|m| m.stage == stage).count();
        (vec![("kind", kind.to_owned())], count)
    });
    add(
        registry,
        "moves",
        "Moves of replicas to other stores",
        moves,
    );
    register_slow_stores(registry, &cluster.stores);
    register_space(registry, &cluster.stores);
    register_pools(registry, &cluster.stores);
    register_volumes(registry, cluster);
}

fn store_labels(store: &StoreView) -> Labels {
    vec![
        ("store", store.id.to_string()),
        ("server", store.server_name.clone()),
    ]
}

fn register_slow_stores(registry: &mut Registry, stores: &[StoreView]) {
    let series = |value: fn(&SlowStoreView) -> usize| {
        stores
            .iter()
            .map(move |s| (store_labels(s), s.slow.as_ref().map_or(0, value)))
    };
    let help = "The number of hosts that report the store as slow";
    add(
        registry,
        "store_slow_hosts",
        help,
        series(|slow| slow.host_count as usize),
    );
    let help = "Whether metad has set the store to draining because it was slow";
    add(
        registry,
        "store_slow_evacuated",
        help,
        series(|slow| slow.evacuated.into()),
    );
}

fn register_space(registry: &mut Registry, stores: &[StoreView]) {
    let bytes = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
    let reports = || {
        stores
            .iter()
            .filter_map(|s| Some((store_labels(s), s.report.as_ref()?)))
    };
    let space = reports().map(|(labels, report)| match report.free_space() {
        FreeSpace::Unreported | FreeSpace::Ample => (labels, 0),
        FreeSpace::Low => (labels, 1),
        FreeSpace::Full => (labels, 2),
    });
    let help = "0 is ample space, 1 is no space for resilvers, 2 is no space for writes";
    add(registry, "store_space", help, space);
    let reserved = reports().map(|(labels, report)| (labels, bytes(report.reserved_free_bytes)));
    let help = "The space that volumes have reserved on the store and not allocated";
    add(registry, "store_reserved_free_bytes", help, reserved);
    let largest = stores.iter().flat_map(|s| {
        let live = s.largest.iter().filter(|volume| !volume.deleted); // the names of deleted volumes are not unique
        live.map(move |volume| {
            let mut labels = store_labels(s);
            labels.push(("volume", volume.name.clone()));
            (labels, bytes(volume.bytes))
        })
    });
    let help = "The space that one of the store's largest volumes has allocated or reserved, with its snapshots";
    add(registry, "store_volume_bytes", help, largest);
}

fn register_pools(registry: &mut Registry, stores: &[StoreView]) {
    let series = PoolView::list(stores).into_iter().flat_map(|view| {
        let online = OnlineSpace::of(&view.pool, stores);
        let kinds = [
            ("capacity", view.size_bytes),
            ("used", view.used_bytes),
            ("provisioned", view.provisioned_bytes),
            ("online", online.size_bytes),
            ("free", online.size_bytes - online.taken_bytes),
        ];
        kinds.map(|(kind, bytes)| {
            let labels = vec![("pool", view.pool.to_string()), ("kind", kind.to_owned())];
            (labels, usize::try_from(bytes).unwrap_or(usize::MAX))
        })
    });
    let help = "The space of the pool's stores; online and free count only those that are online";
    add(registry, "pool_bytes", help, series);
}

fn register_volumes(registry: &mut Registry, cluster: &ClusterHealth) {
    let counts = Health::ALL.into_iter().map(|health| {
        let volumes = cluster
            .volumes
            .iter()
            .filter(|(.., found)| found.health() == health);
        (vec![("kind", health.name().to_owned())], volumes.count())
    });
    add(
        registry,
        "volumes",
        "Volumes that are not deleted, by health",
        counts,
    );

    let health = cluster.volumes.iter().map(|(id, name, found)| {
        let value = match found.health() {
            Health::Healthy => 0,
            Health::Degraded => 1,
            Health::Unavailable => 2,
        };
        (
            vec![("volume", name.clone()), ("uuid", id.to_string())],
            value,
        )
    });
    add(
        registry,
        "volume_health",
        "0 is healthy, 1 is degraded, 2 is unavailable",
        health,
    );

    let replicas = cluster.volumes.iter().flat_map(|(_, name, found)| {
        [("available", found.available), ("wanted", found.wanted)].map(|(kind, count)| {
            (
                vec![("volume", name.clone()), ("kind", kind.to_owned())],
                usize::from(count),
            )
        })
    });
    add(
        registry,
        "volume_replicas",
        "Replicas of the shard that has the fewest",
        replicas,
    );

    let guessed = cluster.guessed_bytes.iter().map(|(name, bytes)| {
        let bytes = usize::try_from(*bytes).unwrap_or(usize::MAX);
        (vec![("volume", name.clone())], bytes)
    });
    let help = "The size of the ranges with guessed blocks that the operator has not cleared";
    add(registry, "volume_guessed_bytes", help, guessed);
}

#[cfg(test)]
mod test {
    use super::*;
    use control_api::StoreReport;
    use control_health::assessment::{Assessment, Cause};
    use control_state::AdminState;
    use shardmap::units::{ServerId, StoreId, VolumeId};
    use uuid::Uuid;

    fn server(id: u32, liveness: Liveness) -> ServerView {
        ServerView {
            id: ServerId(id),
            uuid: Uuid::nil(),
            name: format!("s{id}"),
            address: ([127, 0, 0, 1], 4420).into(),
            subsystem_nqn: String::new(),
            labels: [].into(),
            admin_state: AdminState::Active,
            liveness,
            stores: 1,
            maintenance_until_unix_ms: 0,
            boot_id: uuid::Uuid::nil(),
            list_index: 0,
            reported_list_index: 0,
        }
    }

    fn store(id: u32, health: StoreHealth, used_bytes: u64) -> StoreView {
        StoreView {
            id: StoreId(id),
            uuid: Uuid::nil(),
            server: ServerId(1),
            server_name: "s1".into(),
            size_bytes: 100,
            provisioned_bytes: 0,
            slices: 1,
            liveness: Liveness::Online,
            report: Some(StoreReport {
                health,
                used_bytes,
                size_bytes: 100,
                ..StoreReport::default()
            }),
            open_id: None,
            admin_state: AdminState::Active,
            address: None,
            replaced_in_s: None,
            pending_adoptions: 0,
            slow: None,
            pool: "hdd".parse().unwrap(),
            largest: Vec::new(),
        }
    }

    #[test]
    fn the_interface_keeps_metrics_of_the_cluster() {
        let lost = Assessment {
            available: 0,
            wanted: 3,
            cause: Some(Cause::NoReplica),
        };
        let mut slow = store(2, StoreHealth::Online, 100);
        slow.largest = vec![control_api::VolumeOnStore {
            name: "data".into(),
            bytes: 90,
            snapshots: 0,
            deleted: false,
        }];
        slow.slow.get_or_insert_default().host_count = 3;
        let cluster = ClusterHealth {
            servers: vec![server(1, Liveness::Online), server(2, Liveness::Suspect)],
            stores: vec![store(1, StoreHealth::Faulted, 0), slow],
            volumes: vec![(VolumeId([0; 16]), "data".into(), lost)],
            with_s3_replica: Vec::new(),
            guessed_bytes: vec![("data".into(), 8192)],
            moves: Vec::new(),
        };
        let mut registry = Registry::with_prefix("ubs_metad");
        register(&mut registry, &cluster);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        for sample in [
            r#"ubs_metad_server_online{server="s1"} 1"#,
            r#"ubs_metad_server_online{server="s2"} 0"#,
            r#"ubs_metad_store_faulted{store="store-1",server="s1"} 1"#,
            r#"ubs_metad_store_slow_hosts{store="store-1",server="s1"} 0"#,
            r#"ubs_metad_store_slow_hosts{store="store-2",server="s1"} 3"#,
            r#"ubs_metad_store_space{store="store-1",server="s1"} 0"#,
            r#"ubs_metad_store_space{store="store-2",server="s1"} 2"#,
            r#"ubs_metad_store_volume_bytes{store="store-2",server="s1",volume="data"} 90"#,
            r#"ubs_metad_pool_bytes{pool="hdd",kind="capacity"} 200"#,
            r#"ubs_metad_pool_bytes{pool="hdd",kind="online"} 100"#,
            r#"ubs_metad_pool_bytes{pool="hdd",kind="free"} 0"#,
            r#"ubs_metad_volumes{kind="unavailable"} 1"#,
            r#"ubs_metad_volume_health{volume="data",uuid="00000000-0000-0000-0000-000000000000"} 2"#,
            r#"ubs_metad_volume_replicas{volume="data",kind="wanted"} 3"#,
            r#"ubs_metad_volume_guessed_bytes{volume="data"} 8192"#,
        ] {
            assert!(text.contains(sample), "{sample} in {text}");
        }
        interface::assert_compatible("metrics-cluster.txt", &interface::metrics("metad", &text));
    }
}
