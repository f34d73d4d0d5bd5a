//! The configuration file `metad.toml`: its keys, defaults and validation.
//!
//! `make reference` copies the doc comments of the fields to `docs/reference/configuration.md`.

use crate::node_id;
use control_api::MemberAddress;
use control_api::key_files::CLUSTER_KEY_FILE;
use control_node::NodeConfig;
use control_state::{check_name, limits};
use daemon::config::{Config, InvalidValue, check_metrics_listen};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The longest timeout: one year.
const TIMEOUT_MS_MAX: u64 = 365 * 86_400_000;

/// The remedy for a member of an existing cluster for which [`MetadConfig::lacks_key`] holds.
pub(crate) const MISSING_KEY: &str = "other machines can reach this address, and this member of an existing cluster \
    has no cluster key; put the cluster's key into data_dir with `ubsctl join` or from your copy, or, if the cluster \
    has no key, set allow_plaintext_network = true on a network that is dedicated to the cluster";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MetadConfig {
    /// The `id` of this member. The name of a StatefulSet's pod stands for its ordinal plus one: `"metad-0"` is 1.
    #[serde(deserialize_with = "node_id::deserialize")]
    pub(crate) node_id: u64,
    /// The directory that holds the Raft log, its snapshots and `member.toml`.
    #[serde(default = "default_data_dir")]
    pub(crate) data_dir: PathBuf,
    /// The `ip:port` for daemons, `ubsctl` and the other members.
    pub(crate) listen: SocketAddr,
    /// Allows connections without encryption or authentication if `listen` is not a loopback address. This is safe only
    /// on a network that is dedicated to the cluster. An existing cluster needs it until it requires TLS. Without it, a
    /// new cluster on such an address creates a cluster key, and is [secure](../operating/security.md) from the start.
    #[serde(default)]
    pub(crate) allow_plaintext_network: bool,
    /// The file that holds the cluster key, which must exist if this is set. Otherwise the member uses `cluster.key` in
    /// `data_dir`, as soon as that file exists.
    #[serde(default)]
    pub(crate) cluster_key: Option<PathBuf>,
    /// The name of the cluster, if this member creates it.
    #[serde(default = "default_cluster_name")]
    pub(crate) cluster_name: String,
    /// Says that the cluster has been created. A member with an empty data directory then waits for the other members
    /// or for a [restore](../operating/metadata-backups.md#restore-metad), instead of creating another cluster.
    /// `ubsctl init` and `ubsctl join` set this.
    #[serde(default)]
    pub(crate) cluster_exists: bool,
    /// The `ip:port` for [metrics, probes and the dashboard](../operating/monitoring.md), which cannot be disabled.
    /// Members on the same machine need different ports.
    #[serde(default = "default_metrics_listen")]
    pub(crate) metrics_listen: SocketAddr,
    /// Serves the dashboard to other machines although the cluster requires TLS. The dashboard has no authentication,
    /// and shows names, addresses and events.
    #[serde(default)]
    pub(crate) public_dashboard: bool,
    /// A bucket for [metadata backups](../operating/metadata-backups.md): the name of a bucket file in `buckets/`,
    /// next to the configuration file. The first bucket of `ubsctl bucket add` receives them too.
    #[serde(default)]
    pub(crate) bucket: Option<String>,
    /// The timeouts and the storage limits of Raft.
    #[serde(default)]
    pub(crate) raft: RaftConfig,
    /// The timeouts for daemons that stop reporting.
    #[serde(default)]
    pub(crate) liveness: LivenessConfig,
    /// One entry for each member, including this one. There must be 1, 3 or 5.
    pub(crate) member: Vec<MemberConfig>,
}

/// A `[[member]]` entry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct MemberConfig {
    /// A unique number from 1, below 2^48. The member with the lowest ID creates the cluster.
    pub(crate) id: u64,
    /// The `host:port` at which clients and the other members reach this member.
    pub(crate) address: String,
}

/// The `[raft]` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct RaftConfig {
    /// The leader's heartbeat interval, 10 to 60 000.
    pub(crate) heartbeat_ms: u64,
    /// The lower bound of the random election timeout, at least twice the heartbeat. The default rises with the
    /// heartbeat.
    pub(crate) election_min_ms: u64,
    /// The upper bound of the election timeout, more than the lower bound. The default rises to 4/3 of the lower bound.
    pub(crate) election_max_ms: u64,
    /// The number of log entries between Raft snapshots, at least 10.
    pub(crate) snapshot_entries: u64,
    /// The maximum size of the log, 16 to 1 048 576. Commands are refused when it is 75 % full.
    pub(crate) log_map_mib: u32,
    /// The maximum size of the Raft snapshots, 16 to 1 048 576.
    pub(crate) state_map_mib: u32,
}

impl RaftConfig {
    /// Returns the bounds of the election timeout. A bound that has its default value is raised to suit a long
    /// heartbeat interval or a high lower bound.
    fn elections_ms(&self) -> (u64, u64) {
        let defaults = Self::default();
        let min = match self.election_min_ms {
            min if min == defaults.election_min_ms => min.max(2 * self.heartbeat_ms),
            min => min,
        };
        let max = match self.election_max_ms {
            max if max == defaults.election_max_ms => max.max(min + min / 3),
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

/// The `[liveness]` section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct LivenessConfig {
    /// A daemon that is silent for this long, or whose connection has closed, is *suspect*, and receives no new work.
    pub(crate) suspect_after_ms: u64,
    /// A daemon that is silent for this long is *offline*. It must be more than `suspect_after_ms`.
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
    const PROGRAM: &'static str = "metad";

    fn check(&self) -> Result<(), InvalidValue> {
        if let Some(path) = self.cluster_key.as_ref().filter(|_| self.is_key_absent()) {
            let remedy = "the file does not exist; copy the cluster's key there, or create the key of a new cluster \
                with `ubsctl security key --new`";
            return Err(InvalidValue::new("cluster_key", path.display(), remedy));
        }
        if matches!(self.data_dir.join("member.toml").try_exists(), Ok(true)) && self.lacks_key() {
            return Err(InvalidValue::new("listen", self.listen, MISSING_KEY));
        }
        if let Err(refusal) = check_name("cluster", &self.cluster_name)
            && self.creates_the_cluster()
        {
            let name = format!("{:?}", self.cluster_name);
            return Err(InvalidValue::new("cluster_name", name, &refusal.remedy));
        }
        check_metrics_listen(self.metrics_listen, "listen", self.listen)?;
        self.check_members()?;
        self.check_timeouts_are_bounded()?;
        self.check_times()
    }

    fn unchecked(&self) -> Option<String> {
        let path = self.cluster_key_path();
        let error = path.try_exists().err()?;
        (self.cluster_key.is_some() || !self.allows_plaintext()).then(|| {
            format!(
                "cannot check that the cluster key {} exists: {error}; repeat the check as the user that runs metad",
                path.display()
            )
        })
    }
}

impl MetadConfig {
    fn check_members(&self) -> Result<(), InvalidValue> {
        let count = self.member.len();
        if ![1, 3, 5].contains(&count) {
            let remedy = "list 1, 3 or 5 [[member]], the same on every member";
            return Err(InvalidValue::new(
                "member",
                format!("{count} entries"),
                remedy,
            ));
        }
        let ids: BTreeSet<u64> = self.member.iter().map(|m| m.id).collect();
        if ids.len() != count || !ids.iter().all(|id| limits::MEMBER_ID_RANGE.contains(id)) {
            let found = format!("{:?}", self.member.iter().map(|m| m.id).collect::<Vec<_>>());
            return Err(InvalidValue::new(
                "member.id",
                found,
                "use different numbers from 1, below 2^48",
            ));
        }
        if !ids.contains(&self.node_id) {
            let remedy = "it must be the id of one [[member]]";
            return Err(InvalidValue::new("node_id", self.node_id, remedy));
        }
        let mut addresses = BTreeSet::new();
        for MemberConfig { address, .. } in &self.member {
            let (host, port) = address.rsplit_once(':').unwrap_or_default();
            let is_host = !host.is_empty() && !host.contains([' ', '/']);
            if !is_host || !matches!(port.parse::<u16>(), Ok(1..)) {
                let remedy = "use host:port, as other machines reach it";
                return Err(InvalidValue::new("member.address", address, remedy));
            }
            if !addresses.insert(address) {
                let remedy = "two members have this address; give each its own";
                return Err(InvalidValue::new("member.address", address, remedy));
            }
        }
        Ok(())
    }

    /// Timeouts are converted to nanoseconds and added to clocks, which must not overflow.
    fn check_timeouts_are_bounded(&self) -> Result<(), InvalidValue> {
        let timeouts = [
            ("raft.election_min_ms", self.raft.election_min_ms),
            ("raft.election_max_ms", self.raft.election_max_ms),
            ("liveness.offline_after_ms", self.liveness.offline_after_ms),
        ];
        match timeouts.into_iter().find(|(_, ms)| *ms > TIMEOUT_MS_MAX) {
            Some((key, ms)) => Err(InvalidValue::new(key, ms, "use at most one year")),
            None => Ok(()),
        }
    }

    fn check_times(&self) -> Result<(), InvalidValue> {
        let raft = &self.raft;
        if !(10..=60_000).contains(&raft.heartbeat_ms) {
            return Err(InvalidValue::new(
                "raft.heartbeat_ms",
                raft.heartbeat_ms,
                "use 10 to 60000",
            ));
        }
        let (election_min_ms, election_max_ms) = raft.elections_ms();
        if election_min_ms < 2 * raft.heartbeat_ms {
            return Err(InvalidValue::new(
                "raft.election_min_ms",
                election_min_ms,
                "use at least twice raft.heartbeat_ms, or followers start elections while the leader is alive",
            ));
        }
        if election_max_ms <= election_min_ms {
            let remedy = "use more than raft.election_min_ms";
            return Err(InvalidValue::new(
                "raft.election_max_ms",
                election_max_ms,
                remedy,
            ));
        }
        if raft.snapshot_entries < 10 {
            let remedy = "use at least 10";
            return Err(InvalidValue::new(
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
                return Err(InvalidValue::new(key, mib, "use 16 to 1048576"));
            }
        }
        let live = &self.liveness;
        if live.suspect_after_ms == 0 || live.suspect_after_ms >= live.offline_after_ms {
            return Err(InvalidValue::new(
                "liveness.suspect_after_ms",
                live.suspect_after_ms,
                "use more than 0 and less than liveness.offline_after_ms",
            ));
        }
        Ok(())
    }

    pub(crate) const fn allows_plaintext(&self) -> bool {
        self.listen.ip().is_loopback() || self.allow_plaintext_network
    }

    /// A file that cannot be examined does not count as absent. It is reported when it is read.
    fn is_key_absent(&self) -> bool {
        matches!(self.cluster_key_path().try_exists(), Ok(false))
    }

    /// Returns true if this member may accept only TLS, but has no cluster key. Only a new member may start like that.
    pub(crate) fn lacks_key(&self) -> bool {
        !self.allows_plaintext() && self.is_key_absent()
    }

    pub(crate) fn cluster_key_path(&self) -> PathBuf {
        let default = || self.data_dir.join(CLUSTER_KEY_FILE);
        self.cluster_key.clone().unwrap_or_else(default)
    }

    /// Returns true if this member has the lowest ID, and so is the one that creates the cluster.
    pub(crate) fn creates_the_cluster(&self) -> bool {
        self.member.iter().all(|m| m.id >= self.node_id)
    }

    /// Converts the settings into the configuration of the Raft node.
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
            bootstrap_needs_permission: self.bucket.is_some() || self.cluster_exists,
            cluster_key: self.cluster_key.clone(),
            allows_plaintext: self.allows_plaintext(),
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
    fn the_reference_describes_the_keys() {
        interface::reference::check_keys::<MetadConfig>("metad", GOOD).unwrap();
    }

    #[test]
    fn a_minimal_configuration_is_valid() {
        let config = load(GOOD).unwrap();
        assert_eq!(config.node().heartbeat_ms, 250);
        assert_eq!(config.metrics_listen, ([127, 0, 0, 1], 9701).into());
    }

    #[test]
    fn the_node_id_is_a_number_or_the_name_of_a_pod() {
        let with_id = |id: &str| load(&GOOD.replace("node_id = 1", &format!("node_id = {id}")));
        assert_eq!(with_id("\"ublkstor-2-metad-0\"").unwrap().node_id, 1);
        assert!(with_id("\"metad-1\"").unwrap_err().contains("node_id = 2"));
        for wrong in ["\"metad\"", "\"1\"", "\"-0\"", "\"metad-+0\"", "-1"] {
            let error = with_id(wrong).unwrap_err();
            assert!(error.contains("a pod name such as"), "{error}");
        }
    }

    /// Each of these settings was valid with the longer default timeouts of release 0.1, and must stay valid.
    #[test]
    fn default_timeouts_adapt_to_configured_ones() {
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
    fn only_a_new_member_may_listen_on_the_network_without_a_key() {
        let dir = tempfile::tempdir().unwrap();
        let public = GOOD.replace("listen = \"127.0.0.1", "listen = \"0.0.0.0");
        let path = dir.path().join(CLUSTER_KEY_FILE);
        let by_default = format!("data_dir = {:?}\n{public}", dir.path());
        let configured =
            format!("cluster_key = {path:?}\nallow_plaintext_network = true\n{public}");
        assert!(!load(&by_default).unwrap().node().allows_plaintext);
        std::fs::write(dir.path().join("member.toml"), "").unwrap();
        assert!(load(&by_default).unwrap_err().contains(MISSING_KEY));
        let plaintext = format!("allow_plaintext_network = true\n{by_default}");
        assert!(load(&plaintext).unwrap().node().allows_plaintext);
        assert!(load(&configured).unwrap_err().contains("cluster_key = "));
        std::fs::write(&path, "").unwrap();
        assert!(!load(&by_default).unwrap().node().allows_plaintext);
        let node = load(&configured).unwrap().node();
        assert!(node.allows_plaintext && node.cluster_key_path() == path);
    }

    /// The directory is a loop of symbolic links, because permissions would not stop root.
    #[test]
    fn the_example_is_secure_and_valid_even_if_the_data_directory_cannot_be_read() {
        let dir = tempfile::tempdir().unwrap();
        let unreadable = dir.path().join("loop");
        std::os::unix::fs::symlink(&unreadable, &unreadable).unwrap();
        let example = include_str!("../../../deploy/etc/metad.toml");
        let config = load(&format!("data_dir = {unreadable:?}\n{example}")).unwrap();
        assert!(!config.allows_plaintext());
        assert!(config.unchecked().unwrap().contains("loop/cluster.key"));
        let readable = load(&format!("data_dir = {:?}\n{example}", dir.path())).unwrap();
        assert_eq!(readable.unchecked(), None);
    }

    #[test]
    fn errors_name_the_key_and_the_remedy() {
        let cases = [
            (GOOD.replace("node_id = 1", "node_id = 2"), "node_id = 2"),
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
