//! Decides, without IO, how the backups of metad's state (also called *images*) are named, when one is uploaded, which
//! ones are retained, and which one is restored.

mod retention;
mod uploader;

pub use retention::oldest_expired;
pub use uploader::{UploadAction, UploadResult, Uploader};

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use uuid::Uuid;

/// If several lineages uploaded metadata backups within this time, the operator must choose the one to restore.
const DAY_S: u64 = 86_400;

/// Identifies a metadata backup by the fields of its object name. IDs are ordered by lineage and log index, so the last
/// one has the newest state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MetadataBackupId {
    /// The lineage of the cluster that the backup belongs to.
    pub lineage: u16,
    /// The index of the last applied log entry.
    pub index: u64,
    /// When the backup was made, by the clock of the member that made it.
    pub at_unix_s: u64,
    /// The level at which the backup is written.
    pub level: u16,
    pub member: u64,
}

pub(super) fn directory(cluster: Uuid) -> String {
    format!("{cluster}/meta/")
}

impl MetadataBackupId {
    pub fn object(&self, cluster: Uuid) -> String {
        format!("{}{self}", directory(cluster))
    }
}

impl fmt::Display for MetadataBackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            lineage,
            index,
            at_unix_s,
            level,
            member,
        } = self;
        write!(
            f,
            "{lineage:05}/{index:020}-{at_unix_s:011}-{level:05}-{member}"
        )
    }
}

/// The text is not the name of a metadata backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not the name of a metadata backup; `ubsctl meta images` lists the names")]
pub struct InvalidBackupName;

impl FromStr for MetadataBackupId {
    type Err = InvalidBackupName;

    fn from_str(text: &str) -> Result<Self, InvalidBackupName> {
        fn number<T: FromStr>(text: Option<&str>) -> Result<T, InvalidBackupName> {
            text.and_then(|text| text.parse().ok())
                .ok_or(InvalidBackupName)
        }
        let (lineage, rest) = text.split_once('/').ok_or(InvalidBackupName)?;
        let mut parts = rest.split('-');
        let id = Self {
            lineage: number(Some(lineage))?,
            index: number(parts.next())?,
            at_unix_s: number(parts.next())?,
            level: number(parts.next())?,
            member: number(parts.next())?,
        };
        // Accept only the canonical spelling. A deletion formats the name from the ID, and would miss any other
        // spelling.
        (id.to_string() == text)
            .then_some(id)
            .ok_or(InvalidBackupName)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ChoiceError {
    #[error("the bucket has no metadata backup of this cluster")]
    None,
    #[error("the bucket has no metadata backup {0}; `ubsctl meta images` lists the available ones")]
    NotFound(MetadataBackupId),
    /// Several lineages of the cluster were active at about the same time.
    #[error(
        "{} lineages of this cluster have uploaded metadata backups within a day; choose one with --image: {}",
        .0.len(), .0.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
    )]
    Ambiguous(Vec<MetadataBackupId>),
}

/// Chooses the metadata backup to restore: the requested one, or else the newest if that is unambiguous.
pub fn choose_for_restore(
    backups: &BTreeSet<MetadataBackupId>,
    requested: Option<MetadataBackupId>,
) -> Result<MetadataBackupId, ChoiceError> {
    if let Some(requested) = requested {
        let exists = backups.contains(&requested);
        return exists
            .then_some(requested)
            .ok_or(ChoiceError::NotFound(requested));
    }
    let newest = *backups.last().ok_or(ChoiceError::None)?;
    let last_of_each: BTreeMap<u16, MetadataBackupId> =
        backups.iter().map(|i| (i.lineage, *i)).collect();
    let last_of_each = last_of_each.into_values().rev();
    let recent = last_of_each.filter(|i| i.at_unix_s + DAY_S > newest.at_unix_s);
    let recent: Vec<MetadataBackupId> = recent.collect();
    match recent.len() {
        1 => Ok(newest),
        _ => Err(ChoiceError::Ambiguous(recent)),
    }
}
