//! Reads and writes the marker file `member.toml`, which identifies a metad data directory. It records the cluster, its
//! history since the last recovery (*lineage*), and the member's *incarnation*, which changes if its data is lost.
//!
//! A directory without a marker is blank. Its member never votes until it bootstraps a cluster with the others or is
//! admitted again. This keeps a member that lost its disk from electing a leader that lacks a committed entry.

use control_api::MemberAddress;
use control_leader::members::MemberIdentity;
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;
use uuid::Uuid;

pub(super) const FILE: &str = "member.toml";
/// The format of a first incarnation, and that of a later one, which releases before level 12 do not support.
const FORMATS: [u16; 2] = [1, 2];

/// Contents of `member.toml`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Marker {
    /// Version of this file.
    pub(super) format: u16,
    pub(super) cluster: Uuid,
    /// The lineage of the cluster.
    pub(super) lineage: u16,
    /// The member's id.
    pub(super) node_id: u64,
    /// The incarnation, which increases each time the member starts again with an empty directory.
    #[serde(default, rename = "life", skip_serializing_if = "is_first")]
    pub(super) incarnation: u16,
    /// `voter` or `learner`.
    pub(super) role: String,
    /// The members at the time when the marker was written.
    pub(super) members: Vec<Peer>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Peer {
    id: u64,
    address: String,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "as serde calls it")]
const fn is_first(incarnation: &u16) -> bool {
    *incarnation == 0
}

impl Marker {
    pub(super) const fn identity(&self) -> MemberIdentity {
        MemberIdentity {
            cluster: self.cluster,
            lineage: self.lineage,
            incarnation: self.incarnation,
        }
    }

    pub(super) fn new(at: MemberIdentity, node_id: u64, members: &[MemberAddress]) -> Self {
        let MemberIdentity {
            cluster,
            lineage,
            incarnation,
        } = at;
        let members = members
            .iter()
            .map(|m| Peer {
                id: m.id,
                address: m.address.clone(),
            })
            .collect();
        Self {
            format: FORMATS[usize::from(incarnation > 0)],
            cluster,
            lineage,
            node_id,
            incarnation,
            role: "voter".into(),
            members,
        }
    }

    /// Reads the marker of a directory. Returns `None` if the directory is blank.
    pub(super) fn read(dir: &Path) -> io::Result<Option<Self>> {
        let path = dir.join(FILE);
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(e) => return Err(e),
        };
        let wrong = |reason: String| {
            io::Error::new(
                io::ErrorKind::InvalidData,
                format!("{}: {reason}", path.display()),
            )
        };
        let marker: Self = toml::from_str(&text).map_err(|e| wrong(e.to_string()))?;
        if !FORMATS.contains(&marker.format) {
            return Err(wrong(format!(
                "format {}; this program supports {FORMATS:?}: upgrade it",
                marker.format
            )));
        }
        Ok(Some(marker))
    }

    /// Writes the marker atomically, and returns when it is durable.
    pub(super) fn write(&self, dir: &Path) -> io::Result<()> {
        let text = toml::to_string(self).map_err(io::Error::other)?;
        let fresh = dir.join("member.toml.new");
        let mut file = File::create(&fresh)?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(&fresh, dir.join(FILE))?;
        File::open(dir)?.sync_all()
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_marker_round_trips_and_an_invalid_one_is_refused() {
        let dir = tempfile::TempDir::new().unwrap();
        assert_eq!(Marker::read(dir.path()).unwrap(), None);
        let members = [MemberAddress {
            id: 1,
            address: "a:1".into(),
        }];
        for incarnation in [0, 3] {
            let at = MemberIdentity {
                incarnation,
                ..MemberIdentity::first(Uuid::from_u128(5))
            };
            let marker = Marker::new(at, 1, &members);
            assert_eq!(marker.identity(), at);
            marker.write(dir.path()).unwrap();
            let text = fs::read_to_string(dir.path().join(FILE)).unwrap();
            assert_eq!(
                text.contains("life"),
                incarnation > 0,
                "as the first release reads it"
            );
            assert_eq!(Marker::read(dir.path()).unwrap(), Some(marker));
        }
        fs::write(dir.path().join(FILE), "format = 1\nsurprise = 2\n").unwrap();
        assert!(Marker::read(dir.path()).is_err());
    }
}
