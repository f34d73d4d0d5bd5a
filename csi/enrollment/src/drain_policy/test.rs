use super::*;
use control_api::Liveness;
use control_health::fixtures::{store, volume};
use control_state::AdminState;
use uuid::Uuid;

/// The nodes `s1` to `s3`. Each has the pods `metadN`, `storagedN` and `lockN`, and a replica of the only volume.
struct Case {
    pods: Vec<Pod>,
    cluster: Cluster,
    metad_answers: bool,
    policy: WithoutRedundancy,
    unix_s: u64,
}

fn server(id: u32) -> ServerView {
    ServerView {
        id: ServerId(id),
        uuid: Uuid::nil(),
        name: format!("s{id}"),
        address: ([127, 0, 0, 1], 4420).into(),
        subsystem_nqn: String::new(),
        labels: BTreeMap::new(),
        admin_state: AdminState::Active,
        liveness: Liveness::Online,
        stores: 1,
        maintenance_until_unix_ms: 0,
        boot_id: Uuid::nil(),
        list_index: 0,
        reported_list_index: 0,
    }
}

fn member(id: u64) -> MemberStatus {
    let mut status = MemberStatus {
        role: if id == 1 { "leader" } else { "follower" }.into(),
        leader: 1,
        voters: vec![1, 2, 3],
        ..MemberStatus::default()
    };
    status.info.id = id;
    status
}

fn pods_of_node(id: u64) -> [Pod; 3] {
    [
        ("metad", App::Metad(id)),
        ("storaged", App::Storaged),
        ("lock", App::Lock),
    ]
    .map(|(name, app)| Pod {
        name: format!("{name}{id}"),
        uid: String::new(),
        app,
        node: format!("s{id}"),
        is_running: true,
        is_cordoned: false,
        rollout: Rollout::Idle,
        verdicts: Verdicts::new(),
    })
}

impl Case {
    fn new(in_sync: [bool; 3]) -> Self {
        Self {
            pods: (1..=3).flat_map(pods_of_node).collect(),
            cluster: Cluster {
                members: (1..=3).map(member).collect(),
                servers: (1..=3).map(server).collect(),
                stores: vec![store(0, 0)],
                volumes: vec![volume(in_sync)],
            },
            metad_answers: true,
            policy: WithoutRedundancy::Block,
            unix_s: 0,
        }
    }

    /// Changes the pods whose name contains `part`.
    fn set(&mut self, part: &str, change: impl FnMut(&mut Pod)) {
        self.pods
            .iter_mut()
            .filter(|pod| pod.name.contains(part))
            .for_each(change);
    }

    /// Runs one round, and returns the names of the running pods that then have a permission.
    fn round(&mut self) -> String {
        let (pods, cluster) = (self.pods.clone(), self.cluster.clone());
        let cluster = self.metad_answers.then_some(&cluster).ok_or("no answer");
        for (changed, new) in changes(&pods, cluster, self.policy, self.unix_s) {
            self.set(&changed.name, |pod| pod.verdicts.clone_from(&new));
        }
        let pods = self.pods.iter();
        let permitted =
            pods.filter(|pod| pod.is_running && pod.verdicts.values().any(Result::is_ok));
        Vec::from_iter(permitted.map(|pod| pod.name.as_str())).join(" ")
    }

    #[track_caller]
    fn assert_reason(&self, name: &str, part: &str) {
        let pod = self.pods.iter().find(|pod| pod.name == name).unwrap();
        let verdicts = format!("{:?}", pod.verdicts);
        assert!(verdicts.contains(part), "{verdicts}");
    }
}

#[test]
fn a_node_may_be_drained_only_while_it_is_cordoned_and_metad_answers() {
    let mut case = Case::new([true; 3]);
    assert_eq!(case.round(), "");
    case.set("1", |pod| pod.is_cordoned = true);
    assert_eq!(case.round(), "metad1 lock1");
    case.metad_answers = false;
    assert_eq!(case.round(), "");
    case.assert_reason("lock1", "no answer");
    case.set("1", |pod| pod.is_cordoned = false);
    case.round();
    assert!(case.pods.iter().all(|pod| pod.verdicts.is_empty()));
}

#[test]
fn cordoned_nodes_alternate_until_one_is_drained() {
    let mut case = Case::new([true; 3]);
    case.set("", |pod| pod.is_cordoned = true);
    assert_eq!(case.round(), "metad1 lock1");
    case.assert_reason("lock2", "metad would lose its quorum");
    case.unix_s += ROTATION_S;
    assert_eq!(case.round(), "");
    assert_eq!(case.round(), "metad2 lock2");

    // The eviction arrives just before the permission is withdrawn.
    case.unix_s += ROTATION_S;
    assert_eq!(case.round(), "");
    case.set("lock2", |pod| pod.is_running = false);
    assert_eq!(case.round(), "metad2");
}

#[test]
fn a_drained_node_counts_as_stopped_until_its_lock_runs_again() {
    let mut case = Case::new([true, true, false]);
    case.pods
        .retain(|pod| !pod.name.starts_with("metad") && pod.name != "lock1");
    case.set("1", |pod| pod.is_cordoned = true);
    case.set("2", |pod| pod.is_cordoned = true);
    assert_eq!(case.round(), "");
    case.assert_reason("lock2", "volume v would have 0 in-sync replicas");
    case.assert_reason("lock2", "maintenance mode: s1");
    case.set("1", |pod| pod.is_cordoned = false);
    assert_eq!(case.round(), "");
    case.assert_reason("lock2", "ubs-drain-lock is not running: s1");
    let [.., lock] = pods_of_node(1);
    case.pods.push(lock);
    assert_eq!(case.round(), "lock2");
    case.cluster.servers[0].maintenance_until_unix_ms = 1;
    assert_eq!(case.round(), "");
}

#[test]
fn the_last_in_sync_replica_is_kept_under_every_policy() {
    let mut case = Case::new([true, false, false]);
    case.policy = WithoutRedundancy::Allow;
    case.set("1", |pod| pod.is_cordoned = true);
    case.set("storaged", |pod| pod.rollout = Rollout::Updating);
    assert_eq!(case.round(), "storaged2 storaged3");
}

#[test]
fn missing_redundancy_blocks_a_drain_by_policy_and_never_an_update() {
    let (mut strict_volume, mut single_metad) = (Case::new([true; 3]), Case::new([true; 3]));
    strict_volume.cluster.volumes[0].min_in_sync = 3;
    single_metad.cluster.members[0].voters = vec![1];
    for mut case in [strict_volume, single_metad] {
        case.set("1", |pod| pod.is_cordoned = true);
        assert_eq!(case.round(), "");
        case.assert_reason("lock1", "withoutRedundancy=allow");
        case.set("d1", |pod| pod.rollout = Rollout::Updating);
        assert_eq!(case.round(), "metad1 storaged1");
        case.policy = WithoutRedundancy::Allow;
        assert_eq!(case.round(), "metad1 storaged1 lock1");
    }
}

#[test]
fn an_update_restarts_no_other_member_while_one_is_down() {
    let mut case = Case::new([true; 3]);
    case.set("metad", |pod| pod.rollout = Rollout::Updating);
    assert_eq!(case.round(), "metad1 metad2 metad3");
    case.cluster.members.pop();
    assert_eq!(case.round(), "metad3");
}

#[test]
fn a_drain_waits_for_a_restart_that_metad_has_not_noticed() {
    for app in ["metad", "storaged"] {
        let mut case = Case::new([true, true, false]);
        case.set(app, |pod| pod.rollout = Rollout::Updating);
        case.round();
        case.set("2", |pod| pod.is_cordoned = true);
        assert!(!case.round().contains("lock2"));
        case.set(&format!("{app}1"), |pod| pod.is_running = false);
        case.round();
        assert!(!case.round().contains("lock2"));
        case.set(app, |pod| pod.is_running = true);
        assert!(case.round().contains("lock2"));
    }
}

#[test]
fn servers_that_are_deleted_together_leave_enough_replicas() {
    for (batch, min_in_sync, expected) in [
        ("storaged", 1, "storaged1 storaged2"),
        ("storaged", 2, "storaged1"),
        ("storaged3", 2, "storaged3"),
    ] {
        let mut case = Case::new([true; 3]);
        case.cluster.volumes[0].min_in_sync = min_in_sync;
        case.set("storaged", |pod| pod.rollout = Rollout::Updating);
        case.set(batch, |pod| pod.rollout = Rollout::Batch);
        assert_eq!(case.round(), expected);
    }
}

#[test]
fn an_update_permits_only_servers_that_can_stop_together_and_each_of_them_in_time() {
    let mut case = Case::new([true; 3]);
    case.cluster.volumes[0].min_in_sync = 2;
    case.set("storaged", |pod| pod.rollout = Rollout::Updating);
    for expected in ["storaged1", "storaged2", "storaged3"] {
        assert_eq!(case.round(), expected);
        case.unix_s += ROTATION_S;
        assert_eq!(case.round(), "");
    }
}

#[test]
fn a_server_is_kept_while_an_adoption_needs_its_leftovers() {
    let mut case = Case::new([true; 3]);
    case.cluster.stores[0].pending_adoptions = 1;
    case.set("3", |pod| pod.is_cordoned = true);
    case.set("storaged3", |pod| pod.rollout = Rollout::Updating);
    assert_eq!(case.round(), "");
    case.assert_reason("lock3", "ubsctl store leftovers");
}

#[test]
fn metad_can_be_scaled_down_without_a_quorum() {
    let mut case = Case::new([true; 3]);
    case.metad_answers = false;
    case.set("metad", |pod| pod.rollout = Rollout::Updating);
    case.set("metad1", |pod| pod.rollout = Rollout::Removing);
    assert_eq!(case.round(), "metad1");
}
