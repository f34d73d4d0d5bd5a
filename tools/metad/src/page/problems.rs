//! Summarizes the cluster's problems for the banner of the web dashboard. Each kind of problem gets one line, however
//! many objects it affects.

use control_api::health::{Health, HealthSummary, assess};
use control_api::{
    Liveness, MoveStage, MoveView, ServerView, StoreHealth, StoreReport, StoreView, VolumeView,
};
use serde::Serialize;

/// The most objects that one line names.
const NAMES_MAX: usize = 5;

/// The severity levels, which match those of `ubsctl status`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Level {
    #[default]
    Ok,
    Attention,
    Critical,
}

#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Problem {
    pub(super) level: Level,
    text: String,
    remedy: &'static str,
}

#[derive(Debug, Default)]
pub(super) struct Cluster {
    /// The addresses of the members of metad that do not answer.
    pub(super) silent_members: Vec<String>,
    pub(super) servers: Vec<ServerView>,
    pub(super) stores: Vec<StoreView>,
    pub(super) high_water_percent: u32,
    pub(super) volumes: HealthSummary,
    pub(super) moves: Vec<MoveView>,
}

/// Returns the problems, the worst first.
pub(super) fn of(cluster: &Cluster) -> Vec<Problem> {
    use Level::{Attention, Critical};
    let explain = "`ubsctl volume explain VOLUME` shows the cause.";
    let stores = |has: &dyn Fn(&StoreReport) -> bool| stores_where(cluster, has);
    let faulted = stores(&|r| r.health == StoreHealth::Faulted);
    let noted = stores(&|r| r.health != StoreHealth::Faulted && !r.note.is_empty());
    let offline = cluster
        .servers
        .iter()
        .filter(|s| s.liveness >= Liveness::Suspect);
    let offline = Affected::all(offline.map(|s| s.name.clone()));
    let members = Affected::all(cluster.silent_members.iter().cloned());
    let stuck = cluster.moves.iter().filter(|m| m.stage == MoveStage::Stuck);
    let stuck = Affected::all(stuck.map(|m| m.volume_name.clone()));
    let unavailable = Affected::volumes(&cluster.volumes, Health::Unavailable);
    let degraded = Affected::volumes(&cluster.volumes, Health::Degraded);
    let late = Affected::late(&cluster.volumes);
    let problems = [
        unavailable.are(Critical, "volume", "unavailable", explain),
        faulted.are(
            Critical,
            "store",
            "faulted",
            "If the disk is dead, run `ubsctl store replace STORE DEVICE`.",
        ),
        full_stores(cluster),
        offline.are(
            Attention,
            "server",
            "not answering",
            "Start storaged there, and check the network.",
        ),
        members.are(
            Attention,
            "metad member",
            "not answering",
            "Start metad there.",
        ),
        degraded.are(Attention, "volume", "degraded", explain),
        filling_stores(cluster),
        noted.are(
            Attention,
            "store",
            "reporting a problem",
            "`ubsctl store show STORE` has the details.",
        ),
        late.are(
            Attention,
            "volume",
            "late for a scheduled backup or snapshot",
            "`ubsctl doctor` shows the cause.",
        ),
        stuck.are(
            Attention,
            "move",
            "stuck",
            "`ubsctl moves` shows the cause.",
        ),
    ];
    let others = [slow_stores(cluster), no_servers(cluster)];
    problems.into_iter().chain(others).flatten().collect()
}

/// Returns the online stores whose report satisfies `has`.
fn stores_where(cluster: &Cluster, has: &dyn Fn(&StoreReport) -> bool) -> Affected {
    let stores = cluster.stores.iter();
    let online = stores.filter(|s| s.liveness == Liveness::Online);
    let found = online.filter(|s| s.report.as_ref().is_some_and(has));
    Affected::all(found.map(|s| format!("{} on {}", s.id, s.server_name)))
}

const SPACE_REMEDY: &str = "Run `fstrim`, delete snapshots or volumes, add a server, or grow the store. \
                            `ubsctl store show STORE` names its largest volumes.";

fn full_stores(cluster: &Cluster) -> Option<Problem> {
    let full = stores_where(cluster, &|r| {
        r.health != StoreHealth::Faulted && r.is_full()
    });
    full.are(Level::Critical, "store", "full", SPACE_REMEDY)
}

fn filling_stores(cluster: &Cluster) -> Option<Problem> {
    let filling = stores_where(cluster, &|r| {
        r.health != StoreHealth::Faulted && !r.is_full() && r.is_filling(cluster.high_water_percent)
    });
    filling.are(
        Level::Attention,
        "store",
        "running out of space",
        SPACE_REMEDY,
    )
}

fn slow_stores(cluster: &Cluster) -> Option<Problem> {
    let slow = cluster.stores.iter().filter(|s| s.slow.is_some());
    let slow = Affected::all(slow.map(|s| format!("{} on {}", s.id, s.server_name)));
    slow.are(
        Level::Attention,
        "store",
        "slow",
        "`ubsctl doctor` shows the remedy.",
    )
}

fn no_servers(cluster: &Cluster) -> Option<Problem> {
    cluster.servers.is_empty().then(|| Problem {
        level: Level::Attention,
        text: "No server has registered.".into(),
        remedy: "Run `ubsctl store prepare`, and start storaged.",
    })
}

/// The objects that have one kind of problem.
struct Affected {
    count: usize,
    /// The names of some or all of them.
    names: Vec<String>,
}

impl Affected {
    fn all(names: impl Iterator<Item = String>) -> Self {
        let names: Vec<String> = names.collect();
        Self {
            count: names.len(),
            names,
        }
    }

    fn volumes(summary: &HealthSummary, health: Health) -> Self {
        let has = |v: &&VolumeView| assess(v).is_some_and(|found| found.health() == health);
        Self {
            count: summary.count(health) as usize,
            names: summary
                .worst
                .iter()
                .filter(has)
                .map(|v| v.name.clone())
                .collect(),
        }
    }

    fn late(summary: &HealthSummary) -> Self {
        Self {
            count: summary.late as usize,
            names: summary.late_names.clone(),
        }
    }

    fn are(
        mut self,
        level: Level,
        noun: &str,
        state: &str,
        remedy: &'static str,
    ) -> Option<Problem> {
        let subject = match self.count {
            0 => return None,
            1 => format!("1 {noun} is {state}"),
            count => format!("{count} {noun}s are {state}"),
        };
        self.names.truncate(NAMES_MAX);
        let names = self.names.join(", ");
        let text = match self.count - self.names.len() {
            _ if names.is_empty() => format!("{subject}."),
            0 => format!("{subject}: {names}."),
            more => format!("{subject}: {names} and {more} more."),
        };
        Some(Problem {
            level,
            text,
            remedy,
        })
    }
}

#[cfg(test)]
pub(crate) mod test {
    use super::*;
    use control_state::AdminState;
    use shardmap::units::{ServerId, StoreId};
    use uuid::Uuid;

    pub(crate) fn server(id: u32, liveness: Liveness) -> ServerView {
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
        }
    }

    pub(crate) fn store(id: u32, health: StoreHealth, used_bytes: u64) -> StoreView {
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
            slow: None,
            largest: Vec::new(),
        }
    }

    #[test]
    fn each_kind_of_problem_is_one_line_and_the_worst_comes_first() {
        let mut cluster = Cluster {
            servers: vec![server(1, Liveness::Online)],
            stores: vec![store(1, StoreHealth::Online, 84)],
            high_water_percent: 85,
            ..Cluster::default()
        };
        assert_eq!(of(&cluster), []);
        cluster
            .servers
            .extend((2..9).map(|id| server(id, Liveness::Offline)));
        cluster.stores.extend([
            store(2, StoreHealth::Online, 85),
            store(3, StoreHealth::Faulted, 99),
            store(4, StoreHealth::Online, 100),
        ]);
        cluster.silent_members.push("m3:7700".into());
        cluster.volumes.unavailable = 2053;
        let found = of(&cluster);
        let found: Vec<_> = found.iter().map(|p| (p.level, p.text.as_str())).collect();
        let expected = [
            (Level::Critical, "2053 volumes are unavailable."),
            (Level::Critical, "1 store is faulted: store-3 on s1."),
            (Level::Critical, "1 store is full: store-4 on s1."),
            (
                Level::Attention,
                "7 servers are not answering: s2, s3, s4, s5, s6 and 2 more.",
            ),
            (
                Level::Attention,
                "1 metad member is not answering: m3:7700.",
            ),
            (
                Level::Attention,
                "1 store is running out of space: store-2 on s1.",
            ),
        ];
        assert_eq!(found, expected);
    }
}
