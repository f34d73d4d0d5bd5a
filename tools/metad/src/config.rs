//! `metad.toml`.

use control_api::MemberAddress;
use control_node::NodeConfig;
use control_state::{check_name, limits};
use daemon::config::{Config, Senseless, check_metrics_listen};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The longest timeout: one year.
const TIMEOUT_MS_MAX: u64 = 365 * 86_400_000;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MetadConfig {
    /// Which of the members this one is.
    pub(crate) node_id: u64,
    /// Its own directory: log, snapshots, `member.toml`.
    #[serde(default = "default_data_dir")]
    pub(crate) data_dir: PathBuf,
    /// Where it listens for daemons, `ubsctl` and the other members.
    pub(crate) listen: SocketAddr,
    /// The RPC is not encrypted and knows no users: an address that other machines reach must be
    /// allowed explicitly, on a network that only the cluster uses.
    #[serde(default)]
    pub(crate) allow_plaintext_network: bool,
    /// Name of a cluster that is begun by this member.
    #[serde(default = "default_cluster_name")]
    pub(crate) cluster_name: String,
    /// Prometheus metrics. Every member of one machine needs its own port.
    #[serde(default = "default_metrics_listen")]
    pub(crate) metrics_listen: SocketAddr,
    /// Where images of the cluster's state go: the name of a file in `buckets/`, beside this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) bucket: Option<String>,
    #[serde(default)]
    pub(crate) raft: RaftConfig,
    /// When silent daemons are noticed.
    #[serde(default)]
    pub(crate) liveness: LivenessConfig,
    /// All members, this one too; one, three or five.
    pub(crate) member: Vec<MemberConfig>,
}

/// A `[[member]]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MemberConfig {
    /// From 1; the lowest begins the cluster.
    pub(crate) id: u64,
    /// `host:port` at which the other members and clients reach it.
    pub(crate) address: String,
}

/// `[raft]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct RaftConfig {
    /// Between two heartbeats of the leader.
    pub(crate) heartbeat_ms: u64,
    /// A follower that hears nothing for a random time from this …
    pub(crate) election_min_ms: u64,
    /// … up to this stands for election.
    pub(crate) election_max_ms: u64,
    /// Entries between two snapshots.
    pub(crate) snapshot_entries: u64,
    /// Largest log, MiB; sparse. Commands are refused at three quarters.
    pub(crate) log_map_mib: u32,
    /// Largest snapshots, MiB; sparse.
    pub(crate) state_map_mib: u32,
}

impl RaftConfig {
    /// How long followers wait: as the file says, or as usual, which is longer with rare heartbeats.
    fn elections_ms(&self) -> (u64, u64) {
        let usual = Self::default();
        let min = match self.election_min_ms {
            min if min == usual.election_min_ms => min.max(2 * self.heartbeat_ms),
            min => min,
        };
        let max = match self.election_max_ms {
            max if max == usual.election_max_ms => max.max(min + min / 3),
            max => max,
        };
        (min, max)
    }
}

impl Default for RaftConfig {
    fn default() -> Self {
        Self {
            heartbeat_ms: 250,
            election_min_ms: 750,
            election_max_ms: 1_000,
            snapshot_entries: 5_000,
            log_map_mib: 2_048,
            state_map_mib: 4_096,
        }
    }
}

/// `[liveness]`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct LivenessConfig {
    /// A daemon that is silent this long is suspect and takes nothing new.
    pub(crate) suspect_after_ms: u64,
    /// A daemon that is silent this long is offline.
    pub(crate) offline_after_ms: u64,
}

impl Default for LivenessConfig {
    fn default() -> Self {
        Self {
            suspect_after_ms: 12_000,
            offline_after_ms: 30_000,
        }
    }
}

fn default_data_dir() -> PathBuf {
    "/var/lib/ublkstor/metad".into()
}

fn default_cluster_name() -> String {
    "ublkstor".into()
}

fn default_metrics_listen() -> SocketAddr {
    ([127, 0, 0, 1], 9701).into()
}

impl Config for MetadConfig {
    fn check(&self) -> Result<(), Senseless> {
        if !self.listen.ip().is_loopback() && !self.allow_plaintext_network {
            return Err(Senseless::new(
                "listen",
                self.listen,
                "other machines reach this address and the RPC is not encrypted; use a loopback \
                 address, or set allow_plaintext_network = true on a network of the cluster's own",
            ));
        }
        if let Err(refusal) = check_name("cluster", &self.cluster_name)
            && self.begins_the_cluster()
        {
            let name = format!("{:?}", self.cluster_name);
            return Err(Senseless::new("cluster_name", name, &refusal.remedy));
        }
        check_metrics_listen(self.metrics_listen, "listen", self.listen)?;
        self.check_members()?;
        self.check_timeouts_are_bounded()?;
        self.check_times()
    }
}

impl MetadConfig {
    fn check_members(&self) -> Result<(), Senseless> {
        let count = self.member.len();
        if ![1, 3, 5].contains(&count) {
            let remedy = "list 1, 3 or 5 [[member]], the same on every member";
            return Err(Senseless::new("member", format!("{count} entries"), remedy));
        }
        let ids: BTreeSet<u64> = self.member.iter().map(|m| m.id).collect();
        if ids.len() != count || !ids.iter().all(|id| limits::MEMBER_ID_RANGE.contains(id)) {
            let found = format!("{:?}", self.member.iter().map(|m| m.id).collect::<Vec<_>>());
            return Err(Senseless::new(
                "member.id",
                found,
                "use different numbers from 1, below 2^48",
            ));
        }
        if !ids.contains(&self.node_id) {
            let remedy = "it must be the id of one [[member]]";
            return Err(Senseless::new("node_id", self.node_id, remedy));
        }
        let mut addresses = BTreeSet::new();
        for MemberConfig { address, .. } in &self.member {
            let (host, port) = address.rsplit_once(':').unwrap_or_default();
            let is_host = !host.is_empty() && !host.contains([' ', '/']);
            if !is_host || !matches!(port.parse::<u16>(), Ok(1..)) {
                let remedy = "use host:port, as other machines reach it";
                return Err(Senseless::new("member.address", address, remedy));
            }
            if !addresses.insert(address) {
                let remedy = "two members have this address; give each its own";
                return Err(Senseless::new("member.address", address, remedy));
            }
        }
        Ok(())
    }

    /// Timeouts are converted to nanoseconds and added to clocks, which must not overflow.
    fn check_timeouts_are_bounded(&self) -> Result<(), Senseless> {
        let timeouts = [
            ("raft.election_min_ms", self.raft.election_min_ms),
            ("raft.election_max_ms", self.raft.election_max_ms),
            ("liveness.offline_after_ms", self.liveness.offline_after_ms),
        ];
        match timeouts.into_iter().find(|(_, ms)| *ms > TIMEOUT_MS_MAX) {
            Some((key, ms)) => Err(Senseless::new(key, ms, "use at most one year")),
            None => Ok(()),
        }
    }

    fn check_times(&self) -> Result<(), Senseless> {
        let raft = &self.raft;
        if !(10..=60_000).contains(&raft.heartbeat_ms) {
            return Err(Senseless::new(
                "raft.heartbeat_ms",
                raft.heartbeat_ms,
                "use 10 to 60000",
            ));
        }
        let (election_min_ms, election_max_ms) = raft.elections_ms();
        if election_min_ms < 2 * raft.heartbeat_ms {
            return Err(Senseless::new(
                "raft.election_min_ms",
                election_min_ms,
                "use at least twice raft.heartbeat_ms, or followers stand up against a live leader",
            ));
        }
        if election_max_ms <= election_min_ms {
            let remedy = "use more than raft.election_min_ms";
            return Err(Senseless::new(
                "raft.election_max_ms",
                election_max_ms,
                remedy,
            ));
        }
        if raft.snapshot_entries < 10 {
            let remedy = "use at least 10";
            return Err(Senseless::new(
                "raft.snapshot_entries",
                raft.snapshot_entries,
                remedy,
            ));
        }
        for (key, mib) in [
            ("raft.log_map_mib", raft.log_map_mib),
            ("raft.state_map_mib", raft.state_map_mib),
        ] {
            if !(16..=1 << 20).contains(&mib) {
                return Err(Senseless::new(key, mib, "use 16 to 1048576"));
            }
        }
        let live = &self.liveness;
        if live.suspect_after_ms == 0 || live.suspect_after_ms >= live.offline_after_ms {
            return Err(Senseless::new(
                "liveness.suspect_after_ms",
                live.suspect_after_ms,
                "use more than 0 and less than liveness.offline_after_ms",
            ));
        }
        Ok(())
    }

    /// Whether this member would begin the cluster.
    pub(crate) fn begins_the_cluster(&self) -> bool {
        self.member.iter().all(|m| m.id >= self.node_id)
    }

    /// For the member itself.
    pub(crate) fn node(&self) -> NodeConfig {
        let members = self.member.iter();
        let members = members
            .map(|m| MemberAddress {
                id: m.id,
                address: m.address.clone(),
            })
            .collect();
        let bytes = |mib: u32| {
            usize::try_from(mib)
                .unwrap_or(usize::MAX)
                .saturating_mul(1 << 20)
        };
        let (election_min_ms, election_max_ms) = self.raft.elections_ms();
        NodeConfig {
            cluster_name: self.cluster_name.clone(),
            heartbeat_ms: self.raft.heartbeat_ms,
            election_min_ms,
            election_max_ms,
            snapshot_entries: self.raft.snapshot_entries,
            log_map_bytes: bytes(self.raft.log_map_mib),
            state_map_bytes: bytes(self.raft.state_map_mib),
            suspect_after_ms: self.liveness.suspect_after_ms,
            offline_after_ms: self.liveness.offline_after_ms,
            asks_before_it_begins: self.bucket.is_some(),
            ..NodeConfig::new(self.node_id, &self.data_dir, members)
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn load(text: &str) -> Result<MetadConfig, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("metad.toml");
        std::fs::write(&path, text).unwrap();
        daemon::config::load(&path).map_err(|e| e.to_string())
    }

    const GOOD: &str = "node_id = 1\nlisten = \"127.0.0.1:7700\"\n\
        [[member]]\nid = 1\naddress = \"127.0.0.1:7700\"\n";

    #[test]
    fn the_shortest_configuration_is_good() {
        let config = load(GOOD).unwrap();
        assert_eq!(config.node().heartbeat_ms, 250);
        assert_eq!(config.metrics_listen, ([127, 0, 0, 1], 9701).into());
    }

    /// Each key alone was good with the usual times of 0.1, which were longer.
    #[test]
    fn usual_times_follow_those_that_are_given() {
        for (given, expected) in [
            ("", (750, 1_000)),
            ("heartbeat_ms = 750", (1_500, 2_000)),
            ("election_min_ms = 2900", (2_900, 3_866)),
            ("election_max_ms = 1501", (750, 1_501)),
            ("heartbeat_ms = 750\nelection_max_ms = 1501", (1_500, 1_501)),
        ] {
            let node = load(&format!("{GOOD}[raft]\n{given}\n")).unwrap().node();
            let found = (node.election_min_ms, node.election_max_ms);
            assert_eq!(found, expected, "{given}");
        }
    }

    #[test]
    fn mistakes_name_key_and_remedy() {
        let cases = [
            (GOOD.replace("node_id = 1", "node_id = 2"), "node_id = 2"),
            (
                GOOD.replace("127.0.0.1:7700\"\n[[", "0.0.0.0:7700\"\n[["),
                "allow_plaintext_network",
            ),
            (
                format!("{GOOD}[[member]]\nid = 2\naddress = \"a:1\"\n"),
                "1, 3 or 5",
            ),
            (
                GOOD.replace("address = \"127.0.0.1:7700\"", "address = \"here\""),
                "host:port",
            ),
            (
                format!("{GOOD}[raft]\nheartbeat_ms = 2000\nelection_min_ms = 3000\n"),
                "raft.election_min_ms",
            ),
            (format!("{GOOD}[raft]\nheartbeat = 2000\n"), "heartbeat"),
            (
                format!("{GOOD}[liveness]\nsuspect_after_ms = 40000\n"),
                "liveness.suspect_after_ms",
            ),
        ];
        for (text, part) in cases {
            let error = load(&text).unwrap_err();
            assert!(error.contains(part), "{error}");
        }
    }

    #[test]
    fn the_check_refuses_what_metad_could_not_run_with() {
        let parse = |keys: &str, members: [(u64, &str); 3]| {
            let members =
                members.map(|(id, at)| format!("[[member]]\nid = {id}\naddress = \"{at}\"\n"));
            let text = format!(
                "node_id = 1\nlisten = \"127.0.0.1:7700\"\n{keys}\n{}",
                members.concat()
            );
            load(&text)
        };
        let good = [(1, "a:1"), (2, "b:1"), (3, "c:1")];
        parse("", good).unwrap();
        for (keys, third, key) in [
            ("cluster_name = \"my cluster\"", good[2], "cluster_name"),
            (
                "metrics_listen = \"0.0.0.0:7700\"",
                good[2],
                "metrics_listen",
            ),
            (
                "liveness.offline_after_ms = 9000000000000000000",
                good[2],
                "liveness.offline_after_ms",
            ),
            ("", (1 << 48, "c:1"), "member.id"),
            ("", (3, "b:1"), "member.address"),
            ("", (3, ":1"), "member.address"),
            ("", (3, "tcp://c:1"), "member.address"),
        ] {
            let refused = parse(keys, [good[0], good[1], third]).unwrap_err();
            assert!(refused.contains(&format!("{key} = ")), "{refused}");
        }
    }
}
