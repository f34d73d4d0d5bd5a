//! Determines what would survive the loss of the cluster: the volumes that have a backup, and the metadata.

use crate::findings::{Finding, Level};
use crate::members::{MemberReply, current_members};
use control_api::{BackupView, VolumeView};
use shardmap::level::Level as ClusterLevel;

/// Metadata backups are late after this time, at which the alert `UblkstorMetadBucketLag` fires too.
const METADATA_LAG_S_MAX: u64 = 180;

/// Returns the record of the bucket that has the volume's newest backup.
pub fn newest_backup(volume: &VolumeView) -> Option<&BackupView> {
    let made = volume.backups.iter().filter(|b| b.last_backup > 0);
    made.max_by_key(|b| b.last_unix_ms)
}

/// Returns the volumes that have data of their own: first those without a backup, then those with the oldest one. A
/// backup that is known to have all writes comes last, however old it is.
pub fn least_protected_first(volumes: &[VolumeView]) -> Vec<&VolumeView> {
    let mut own: Vec<&VolumeView> = volumes
        .iter()
        .filter(|v| !v.is_deleted() && v.shows.is_empty())
        .collect();
    own.sort_by_key(|v| (newest_backup(v).map(|b| (b.idle, b.last_unix_ms)), &v.name));
    own
}

/// Whether metad backs up its state. Only the leader does, so every member needs the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetadataBackups {
    /// No member answers, or one runs a release that does not report the setting.
    Unknown,
    Off,
    /// This member has no bucket, although another one has.
    Partial(u64),
    /// A change has been in no backup for this many seconds.
    Late(u64),
    On,
}

impl MetadataBackups {
    pub fn of(replies: &[MemberReply]) -> Self {
        let members = current_members(replies);
        let lag_s = members
            .iter()
            .map(|m| m.metadata_backup_lag_s)
            .max()
            .unwrap_or(0);
        if lag_s > METADATA_LAG_S_MAX {
            return Self::Late(lag_s);
        }
        if members.is_empty() || members.iter().any(|m| m.max_level < ClusterLevel(14)) {
            return Self::Unknown;
        }
        match members.iter().find(|m| !m.makes_metadata_backups) {
            None => Self::On,
            Some(member) if members.iter().any(|m| m.makes_metadata_backups) => {
                Self::Partial(member.info.id)
            }
            Some(_) => Self::Off,
        }
    }

    pub const fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Off => "off",
            Self::Partial(_) => "partial",
            Self::Late(_) => "late",
            Self::On => "on",
        }
    }

    pub fn finding(self) -> Option<Finding> {
        let enable = "set `bucket` in metad.toml on every member";
        let (level, found, remedy) = match self {
            Self::Unknown | Self::On => return None,
            Self::Off => (Level::Hint, "metadata backups are off".to_owned(), enable),
            Self::Partial(id) => (
                Level::Warning,
                format!("no metadata backups are made while member {id} leads"),
                enable,
            ),
            Self::Late(s) => (
                Level::Warning,
                format!(
                    "the changes of the last {} min are in no metadata backup",
                    s / 60
                ),
                "`ubsctl events` shows the error of the bucket",
            ),
        };
        Some(Finding::new(level, "metad backup", found, remedy))
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::fixtures::volume;
    use control_api::MemberStatus;

    #[test]
    fn metadata_backups_are_on_only_if_every_member_makes_them_in_time() {
        let of = |members: [(u16, bool, u64); 2]| {
            let replies = members.map(|(level, makes_metadata_backups, metadata_backup_lag_s)| {
                let status = MemberStatus {
                    max_level: ClusterLevel(level),
                    makes_metadata_backups,
                    metadata_backup_lag_s,
                    ..MemberStatus::default()
                };
                (String::new(), Ok(status))
            });
            MetadataBackups::of(&replies).name()
        };
        let (on, off) = ((14, true, 180), (14, false, 0));
        let found = [
            [on, on],
            [off, off],
            [on, off],
            [on, (14, true, 181)],
            [on, (13, false, 0)],
        ]
        .map(of);
        assert_eq!(found, ["on", "off", "partial", "late", "unknown"]);
    }

    #[test]
    fn a_schedule_alone_is_no_backup_and_an_idle_volume_comes_last() {
        let volumes = [
            ("idle", 1, true),
            ("new", 9, false),
            ("old", 5, false),
            ("scheduled", 0, false),
        ]
        .map(|(name, last_backup, idle)| VolumeView {
            name: name.into(),
            backups: vec![BackupView {
                bucket: "site".into(),
                every_s: 60,
                keep: 0,
                since_unix_ms: 1,
                last_backup,
                last_unix_ms: last_backup.into(),
                idle,
            }],
            ..volume([true; 3])
        });
        assert_eq!(newest_backup(&volumes[3]), None);
        let names = least_protected_first(&volumes)
            .into_iter()
            .map(|v| v.name.as_str());
        assert_eq!(Vec::from_iter(names), ["scheduled", "old", "new", "idle"]);
    }
}
