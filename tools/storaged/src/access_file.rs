//! Saves the access rules in the data directory, so that a storaged that starts while metad is down admits and refuses
//! the same hosts as before.
//!
//! The file has a header line with the format, the cluster and a CRC-32C, followed by one JSON object. It holds the
//! secrets of standard hosts, so only its owner may read it.

use control_api::key_files;
use control_state::{DataPathPolicy, RevokedCertificate, SecurityMode, SliceAccess, WireMode};
use serde::{Deserialize, Serialize};
use shardmap::units::{Epoch, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use storaged_core::access::{AccessRules, VolumeAccess};
use trust::HostSecret;
use uuid::Uuid;

const FILE: &str = "access-rules";
const FORMAT: &str = "ublkstor-access-rules 1";

#[derive(Serialize, Deserialize)]
struct Contents {
    mode: SecurityMode,
    wire: WireMode,
    /// The highest revoked serial number of each UUID.
    revoked: BTreeMap<Uuid, u64>,
    revocations_requested: bool,
    hosts: BTreeMap<String, u64>,
    volumes: BTreeMap<Uuid, Volume>,
    host_secrets: Vec<Secret>,
}

#[derive(Serialize, Deserialize)]
struct Volume {
    lineage: u64,
    lowest_epoch: u64,
    lowest_read: u64,
    open_reads: BTreeSet<u64>,
    csi: bool,
    peers: BTreeSet<Uuid>,
}

#[derive(Serialize, Deserialize)]
struct Secret {
    host_nqn: String,
    host: [u8; 32],
    controller: [u8; 32],
}

impl Contents {
    fn of(rules: &AccessRules) -> Self {
        let volume = |(id, known): (&VolumeId, &VolumeAccess)| {
            let volume = Volume {
                lineage: known.lineage,
                lowest_epoch: known.access.lowest_epoch.0,
                lowest_read: known.access.lowest_read,
                open_reads: known.access.open_reads.clone(),
                csi: known.access.csi,
                peers: known.access.peers.clone(),
            };
            (Uuid::from_bytes(id.0), volume)
        };
        let secret = |(host_nqn, secret): (&str, &HostSecret)| Secret {
            host_nqn: host_nqn.to_owned(),
            host: secret.host,
            controller: secret.controller,
        };
        let revoked = rules.policy.revoked.iter();
        Self {
            mode: rules.policy.mode,
            wire: rules.policy.wire,
            revoked: revoked.map(|one| (one.uuid, one.up_to_serial)).collect(),
            revocations_requested: rules.policy.incomplete,
            hosts: rules.hosts.clone(),
            volumes: rules.volumes.iter().map(volume).collect(),
            host_secrets: rules.host_secrets.iter().map(secret).collect(),
        }
    }

    fn into_rules(self) -> AccessRules {
        let revoked = |(uuid, up_to_serial)| RevokedCertificate { uuid, up_to_serial };
        let volume = |(id, volume): (Uuid, Volume)| {
            let access = SliceAccess {
                lowest_epoch: Epoch(volume.lowest_epoch),
                lowest_read: volume.lowest_read,
                open_reads: volume.open_reads,
                csi: volume.csi,
                peers: volume.peers,
            };
            let lineage = volume.lineage;
            (VolumeId(id.into_bytes()), VolumeAccess { lineage, access })
        };
        let secret = |saved: Secret| {
            let (host, controller) = (saved.host, saved.controller);
            (saved.host_nqn, HostSecret { host, controller })
        };
        AccessRules {
            policy: DataPathPolicy {
                mode: self.mode,
                wire: self.wire,
                revoked: self.revoked.into_iter().map(revoked).collect(),
                incomplete: self.revocations_requested,
            },
            hosts: self.hosts,
            volumes: self.volumes.into_iter().map(volume).collect(),
            host_secrets: self.host_secrets.into_iter().map(secret).collect(),
        }
    }
}

fn header(cluster: Uuid, body: &str) -> String {
    format!(
        "{FORMAT} {cluster} {:08x}",
        crc_fast::crc32_iscsi(body.as_bytes())
    )
}

fn encode(cluster: Uuid, rules: &AccessRules) -> String {
    let body = serde_json::to_string(&Contents::of(rules)).expect("all keys are strings") + "\n";
    format!("{}\n{body}", header(cluster, &body))
}

/// Returns no details of a failure, because the parser's errors can quote a secret.
fn decode(cluster: Uuid, text: &str) -> Option<AccessRules> {
    let (first, body) = text.split_once('\n')?;
    let body = Some(body).filter(|body| first == header(cluster, body))?;
    serde_json::from_str(body).ok().map(Contents::into_rules)
}

/// Loads the saved rules. Returns `None` if there are none that can be trusted.
pub(crate) fn load(data_dir: &Path, cluster: Uuid) -> Option<Arc<AccessRules>> {
    let path = data_dir.join(FILE);
    let problem = match std::fs::read_to_string(&path).map(|text| decode(cluster, &text)) {
        Ok(Some(rules)) => return Some(Arc::new(rules)),
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        Ok(None) => "the file is corrupt or belongs to another cluster".to_owned(),
        Err(error) => error.to_string(),
    };
    tracing::error!(path = %path.display(), why = problem,
        "cannot load the access rules; they will be fetched from metad again");
    None
}

/// Replaces the file atomically and durably. A failure is only logged, because a full system disk must not stop the
/// server or delay a revocation.
pub(crate) async fn save(data_dir: &Path, cluster: Uuid, rules: Arc<AccessRules>) {
    let path: PathBuf = data_dir.join(FILE);
    let write = move || replace(&path, &encode(cluster, &rules));
    let written = tokio::task::spawn_blocking(write).await;
    written.expect("file IO does not panic");
}

fn replace(path: &Path, text: &str) {
    let Err(error) = key_files::write_secret(path, text) else {
        return;
    };
    tracing::error!(%error, "cannot save the access rules; after a restart, this server will refuse all hosts \
        until it reaches metad");
    // The old rules would admit hosts that the new ones refuse.
    if let Err(error) = std::fs::remove_file(path)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::error!(path = %path.display(), %error,
            "cannot delete the outdated access rules; delete the file before storaged is restarted");
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    const CLUSTER: Uuid = Uuid::from_u128(1);

    /// The body of a file of format 1, which later releases must still read.
    fn body() -> String {
        let key = |byte: &str| [byte; 32].join(",");
        let uuid = "00000000-0000-0000-0000-00000000000";
        format!(
            "{{\"mode\":\"Required\",\"wire\":\"Encrypted\",\"revoked\":{{\"{uuid}2\":7}},\
             \"revocations_requested\":true,\"hosts\":{{\"nqn.a\":1}},\"volumes\":{{\"{uuid}3\":{{\"lineage\":1,\
             \"lowest_epoch\":5,\"lowest_read\":9,\"open_reads\":[4],\"csi\":true,\"peers\":[\"{uuid}4\"]}}}},\
             \"host_secrets\":[{{\"host_nqn\":\"nqn.a\",\"host\":[{}],\"controller\":[{}]}}]}}\n",
            key("1"),
            key("2")
        )
    }

    fn text() -> String {
        format!("{}\n{}", header(CLUSTER, &body()), body())
    }

    #[tokio::test]
    async fn saved_rules_are_loaded_again_and_only_the_owner_can_read_them() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(load(dir.path(), CLUSTER), None);
        let rules = Arc::new(decode(CLUSTER, &text()).unwrap());
        assert!(rules.policy.is_revoked(Uuid::from_u128(2), 7));
        assert_eq!(rules.host_secrets.of("nqn.a")[0].controller, [2; 32]);
        save(dir.path(), CLUSTER, Arc::clone(&rules)).await;
        let path = dir.path().join(FILE);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), text());
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(load(dir.path(), CLUSTER), Some(rules));
        assert_eq!(load(dir.path(), Uuid::from_u128(9)), None);
    }

    #[test]
    fn a_truncated_or_altered_file_is_not_used() {
        let text = text();
        for at in 0..text.len() {
            assert_eq!(decode(CLUSTER, &text[..at]), None, "{at}");
            let mut altered = text.clone().into_bytes();
            altered[at] ^= 1;
            let altered = String::from_utf8(altered).unwrap();
            assert_eq!(decode(CLUSTER, &altered), None, "{at}");
        }
    }
}
