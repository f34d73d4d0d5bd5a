//! Detects missing, truncated and archived backup objects. It builds an inventory of a volume's objects from one
//! listing of the bucket, and compares it with the objects that a backup needs.

use super::job_states::JobStates;
use super::listing::next_page;
use super::record::{Layer, ReferencedObjects};
use super::{Job, Object, VolumePrefix};
use crate::mechanism::{Mechanism, enabled};
use bucket::frame::TRAILER_BYTES;
use bucket::{Bucket, Fault};
use std::collections::BTreeMap;
use std::fmt;

/// An object that a backup needs and that the bucket cannot deliver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostObject {
    pub object: String,
    pub kind: LossKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossKind {
    Missing,
    Truncated,
    Archived,
    Corrupt,
}

impl fmt::Display for LostObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            LossKind::Missing => "missing",
            LossKind::Truncated => "truncated",
            LossKind::Archived => "archived",
            LossKind::Corrupt => "corrupt",
        };
        write!(f, "{} is {kind}", self.object)
    }
}

/// A listed object. Its name is not stored, to save memory: a large volume has millions of objects.
#[derive(Clone, Copy, Debug)]
pub(super) struct ListedObject {
    pub(super) object: Object,
    pub(super) bytes: u32,
    archived: bool,
}

/// The objects of a volume. Objects with unrecognized names are left out, so no job can delete them.
#[derive(Debug)]
pub(super) struct Inventory {
    prefix: VolumePrefix,
    /// The objects of each job, sorted.
    pub(super) objects: BTreeMap<Job, Vec<ListedObject>>,
    pub(super) jobs: JobStates,
}

/// The result of comparing a backup with an [`Inventory`].
#[derive(Debug, Default)]
pub(super) struct Audit {
    pub(super) lost_map: Option<LostObject>,
    /// A truncated pack does not appear here. It changes `pack_bytes`.
    pub(super) lost_pack: Option<LostObject>,
    /// The total size of the packs that the backup needs.
    pub(super) pack_bytes: u64,
}

impl Inventory {
    pub(super) async fn list(bucket: &impl Bucket, prefix: &VolumePrefix) -> Result<Self, Fault> {
        let mut objects: BTreeMap<Job, Vec<ListedObject>> = BTreeMap::new();
        let mut jobs = JobStates::default();
        let (path, mut after) = (prefix.path(), String::new());
        loop {
            let mut page = next_page(bucket, &path, &after).await?;
            for found in &page.objects {
                let Some((job, object)) = prefix.parse(&found.name) else {
                    continue;
                };
                jobs.insert(job, object);
                objects.entry(job).or_default().push(ListedObject {
                    object,
                    bytes: u32::try_from(found.bytes).unwrap_or(u32::MAX),
                    archived: found.archived && enabled(Mechanism::ArchiveCheck),
                });
            }
            match page.objects.pop() {
                Some(last) if page.has_more => after = last.name,
                Some(_) | None => break,
            }
        }
        for listed in objects.values_mut() {
            listed.sort_by_key(|listed| listed.object);
            listed.shrink_to_fit();
        }
        Ok(Self {
            prefix: *prefix,
            objects,
            jobs,
        })
    }

    /// Returns the index of an object in its job's list, and its size, if it is readable and has at least `bytes_min`.
    pub(super) fn find(
        &self,
        job: Job,
        object: Object,
        bytes_min: u64,
    ) -> Result<(usize, u32), LossKind> {
        let all = self.objects.get(&job).ok_or(LossKind::Missing)?;
        let index = all.binary_search_by_key(&object, |listed| listed.object);
        let index = index.map_err(|_| LossKind::Missing)?;
        let listed = all[index];
        if listed.archived {
            Err(LossKind::Archived)
        } else if u64::from(listed.bytes) < bytes_min && enabled(Mechanism::SizeCheck) {
            Err(LossKind::Truncated)
        } else {
            Ok((index, listed.bytes))
        }
    }

    pub(super) fn loss(&self, job: Job, object: Object, kind: LossKind) -> LostObject {
        let object = self.prefix.name(job, object);
        LostObject { object, kind }
    }

    pub(super) fn audit(&self, layers: &[Layer]) -> Audit {
        let mut audit = Audit::default();
        for map in layers.iter().flat_map(|layer| &layer.maps) {
            let object = Object::Map(map.number);
            let end = u64::from(map.directory_offset) + u64::from(map.directory_bytes);
            if let Err(kind) = self.find(map.job, object, end + TRAILER_BYTES as u64) {
                audit.lost_map = Some(self.loss(map.job, object, kind));
                break;
            }
        }
        let mut needed = ReferencedObjects::default();
        needed.add(layers);
        for (job, number) in needed.packs() {
            let object = Object::Pack(number);
            match self.find(job, object, 0) {
                Ok((_, bytes)) => audit.pack_bytes += u64::from(bytes),
                Err(kind) => {
                    let first = || self.loss(job, object, kind);
                    audit.lost_pack.get_or_insert_with(first);
                }
            }
        }
        audit
    }
}
