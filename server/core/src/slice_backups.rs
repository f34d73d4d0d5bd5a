//! Remembers the backup that each S3 slice and each unfinished instant restore reads from. Otherwise only metad knows
//! it, and a restored or rebuilt metad could not use these slices (rule T27).

use control_state::inventory::Slice;
use control_state::limits::BACKUP_BYTES_MAX;
use control_state::{DesiredSlice, S3Backup};
use shardmap::generations::FIRST_GENERATION;
use shardmap::units::{Generation, Nsid, VolumeId};
use std::collections::BTreeMap;
use std::fmt;
use uuid::Uuid;

/// The backup that metad last named for each slice. The key has the volume, because a restored metad may reuse an NSID.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SliceBackups(BTreeMap<(Nsid, VolumeId), S3Backup>);

impl SliceBackups {
    /// The file in the data directory. Each line has an NSID, a volume, a generation and an address.
    pub const FILE: &str = "slice-backups";

    /// Reads the contents of the file, and skips the lines that are truncated or invalid.
    pub fn parse(text: &str) -> Self {
        let entry = |line: &str| {
            let mut fields = line.strip_suffix('\n')?.splitn(4, ' ');
            let nsid = Nsid(fields.next()?.parse().ok()?);
            let volume = VolumeId(fields.next()?.parse::<Uuid>().ok()?.into_bytes());
            let generation = Generation(fields.next()?.parse().ok()?);
            let address = fields.next()?.to_owned();
            let is_valid = (1..=BACKUP_BYTES_MAX).contains(&address.len());
            is_valid.then_some((
                (nsid, volume),
                S3Backup {
                    address,
                    generation,
                },
            ))
        };
        Self(text.split_inclusive('\n').filter_map(entry).collect())
    }

    /// Names the backups in the entries of an inventory.
    pub fn add_to(&self, slices: &mut [Slice]) {
        for slice in slices.iter_mut().filter(|it| it.s3 || it.restoring) {
            let key = (slice.nsid, VolumeId(slice.volume.into_bytes()));
            slice.backup = self.0.get(&key).cloned();
        }
    }

    /// Follows a desired state, and returns whether anything has changed. A slice that metad does not list keeps its
    /// entry while it may exist.
    pub(crate) fn update(
        &mut self,
        desired: &[DesiredSlice],
        may_exist: impl Fn(Nsid) -> bool,
    ) -> bool {
        let before = self.0.clone();
        self.0.retain(|(nsid, _), _| may_exist(*nsid));
        for slice in desired {
            let key = (slice.nsid, slice.volume);
            let of_restore = (!slice.backup.is_empty()).then(|| S3Backup {
                address: slice.backup.clone(),
                generation: FIRST_GENERATION,
            });
            match slice.s3.clone().or(of_restore).filter(|_| !slice.remove) {
                Some(backup) => self.0.insert(key, backup),
                None => self.0.remove(&key),
            };
        }
        self.0 != before
    }
}

impl fmt::Display for SliceBackups {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|((nsid, volume), backup)| {
            let (volume, generation) = (Uuid::from_bytes(volume.0), backup.generation.0);
            writeln!(f, "{} {volume} {generation} {}", nsid.0, backup.address)
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const TEXT: &str = "3 07070707-0707-0707-0707-070707070707 9 site:job\n";

    #[test]
    fn a_truncated_line_is_skipped() {
        assert_eq!(SliceBackups::parse(TEXT).to_string(), TEXT);
        for length in 0..TEXT.len() {
            assert_eq!(
                SliceBackups::parse(&TEXT[..length]),
                SliceBackups::default()
            );
        }
    }

    #[test]
    fn an_unlisted_slice_keeps_its_backup_while_it_may_exist() {
        let mut backups = SliceBackups::parse(TEXT);
        assert!(!backups.update(&[], |_| true));
        assert!(backups.update(&[], |_| false));
        assert_eq!(backups, SliceBackups::default());
    }
}
