//! Builds and parses the names of a backup's objects in the bucket. No name is used twice: each backup job has a number
//! that is new to its volume, and 64 random bits.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use uuid::Uuid;

/// One run of a command that writes or deletes below a volume's prefix. Jobs are ordered by their numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub struct Job {
    /// The number of the backup, as in `data@12`.
    pub number: u32,
    /// Distinguishes jobs that have chosen the same number.
    pub random: u64,
}

impl fmt::Display for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:08x}-{:016x}", self.number, self.random)
    }
}

impl fmt::Debug for Job {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl From<Job> for String {
    fn from(job: Job) -> Self {
        job.to_string()
    }
}

impl TryFrom<String> for Job {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl FromStr for Job {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (number, random) = text.split_once('-')?;
            let job = Self {
                number: u32::from_str_radix(number, 16).ok()?,
                random: u64::from_str_radix(random, 16).ok()?,
            };
            (job.to_string() == text).then_some(job)
        };
        parse().ok_or_else(|| format!("{text:?} is not the name of a job"))
    }
}

/// An object of a job. The variants are in the order of their object names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Object {
    /// A heartbeat.
    Heartbeat(u32),
    /// Identifies the process that runs the job.
    Claim,
    /// Maps blocks to frames.
    Map(u32),
    /// Frames of blocks.
    Pack(u32),
    /// The record that commits the backup.
    Record,
    /// A hold: the reader's ID, and the number of its heartbeat.
    Hold(u64, u32),
    /// The progress of a full backup.
    Checkpoint(u32),
    /// The job has committed its backup. It shows the loss of the claim or the record.
    Uploaded,
    /// The backup has failed its verification, so retention does not count it.
    VerificationFailed,
    /// The job has failed, or its backup was deleted.
    Void,
    /// Another job considers this one dead, and makes it void unless it finds the record. The name begins with that of
    /// [`Self::Void`], so that one listing finds both.
    Voiding,
}

impl fmt::Display for Object {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Heartbeat(number) => write!(f, "b{number:08}"),
            Self::Claim => write!(f, "claim"),
            Self::Map(number) => write!(f, "m{number:08}"),
            Self::Pack(number) => write!(f, "p{number:08}"),
            Self::Record => write!(f, "point"),
            Self::Hold(reader_id, number) => write!(f, "r{reader_id:016x}-{number:08}"),
            Self::Checkpoint(number) => write!(f, "s{number:08}"),
            Self::Uploaded => write!(f, "uploaded"),
            Self::VerificationFailed => write!(f, "verification-failed"),
            Self::Void => write!(f, "void"),
            Self::Voiding => write!(f, "voiding"),
        }
    }
}

impl FromStr for Object {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let number = || text.get(1..).and_then(|digits| digits.parse().ok());
        let reader = || {
            let (reader_id, number) = text.get(1..)?.split_once('-')?;
            let reader_id = u64::from_str_radix(reader_id, 16).ok()?;
            Some(Self::Hold(reader_id, number.parse().ok()?))
        };
        let object = match (text, text.as_bytes().first()) {
            ("claim", _) => Some(Self::Claim),
            ("point", _) => Some(Self::Record),
            ("uploaded", _) => Some(Self::Uploaded),
            ("verification-failed", _) => Some(Self::VerificationFailed),
            ("void", _) => Some(Self::Void),
            ("voiding", _) => Some(Self::Voiding),
            (_, Some(b'b')) => number().map(Self::Heartbeat),
            (_, Some(b'm')) => number().map(Self::Map),
            (_, Some(b'p')) => number().map(Self::Pack),
            (_, Some(b'r')) => reader(),
            (_, Some(b's')) => number().map(Self::Checkpoint),
            _ => None,
        };
        object.filter(|object| object.to_string() == text).ok_or(())
    }
}

/// Identifies a backup in metad: `BUCKET:CLUSTER/vol/VOLUME/JOB`, where `BUCKET` is the name of the bucket
/// file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupAddress {
    /// Name of the bucket's file.
    pub bucket: String,
    /// The volume that was backed up.
    pub prefix: VolumePrefix,
    /// The job that created the backup.
    pub job: Job,
}

impl fmt::Display for BackupAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            bucket,
            prefix,
            job,
        } = self;
        write!(f, "{bucket}:{}{job}", prefix.path())
    }
}

impl FromStr for BackupAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (bucket, path) = text.split_once(':')?;
            let [cluster, "vol", volume, job] = path.split('/').collect::<Vec<_>>()[..] else {
                return None;
            };
            let prefix = VolumePrefix {
                cluster: cluster.parse().ok()?,
                volume: volume.parse().ok()?,
            };
            Some(Self {
                bucket: bucket.to_owned(),
                prefix,
                job: job.parse().ok()?,
            })
        };
        parse().ok_or_else(|| format!("{text:?} is not the address of a backup"))
    }
}

/// The prefix of one volume's backups.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct VolumePrefix {
    /// The cluster that had the volume.
    pub cluster: Uuid,
    pub volume: Uuid,
}

impl VolumePrefix {
    /// Returns the prefix of the volume's objects.
    pub fn path(&self) -> String {
        format!("{}/vol/{}/", self.cluster, self.volume)
    }

    /// Returns the prefix of a job's objects.
    pub fn job_path(&self, job: Job) -> String {
        format!("{}{job}/", self.path())
    }

    pub fn name(&self, job: Job, object: Object) -> String {
        format!("{}{object}", self.job_path(job))
    }

    /// Parses an object name; the inverse of [`Self::name`]. Returns `None` for a name that is not part of this
    /// volume's backups.
    pub fn parse(&self, name: &str) -> Option<(Job, Object)> {
        let (job, object) = name.strip_prefix(&self.path())?.split_once('/')?;
        Some((job.parse().ok()?, object.parse().ok()?))
    }

    /// Returns the prefix of a job's [`Object::Hold`] objects.
    pub(super) fn holds_path(&self, job: Job) -> String {
        format!("{}r", self.job_path(job))
    }

    /// Returns the prefix of a job's checkpoints.
    pub(super) fn checkpoints_path(&self, job: Job) -> String {
        format!("{}s", self.job_path(job))
    }

    /// Returns a name that sorts after all maps and packs of a job, and before its record.
    pub(super) fn after_packs(&self, job: Job) -> String {
        format!("{}p:", self.job_path(job))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn names_sort_in_object_order_and_parse_back() {
        let prefix = VolumePrefix {
            cluster: Uuid::from_u128(1),
            volume: Uuid::from_u128(2),
        };
        let objects = [
            Object::Heartbeat(3),
            Object::Claim,
            Object::Map(0),
            Object::Pack(9),
            Object::Pack(10),
            Object::Record,
            Object::Hold(7, 9),
            Object::Hold(7, 10),
            Object::Hold(u64::MAX, 0),
            Object::Checkpoint(2),
            Object::Uploaded,
            Object::VerificationFailed,
            Object::Void,
            Object::Voiding,
        ];
        let jobs = [(1, u64::MAX), (2, 0), (16, 7), (u32::MAX, 1)];
        let jobs = jobs.map(|(number, random)| Job { number, random });
        let all: Vec<_> = jobs
            .into_iter()
            .flat_map(|job| objects.map(|object| (job, object)))
            .collect();
        let names: Vec<_> = all.iter().map(|(job, o)| prefix.name(*job, *o)).collect();
        assert!(names.is_sorted());
        let back: Vec<_> = names
            .iter()
            .map(|name| prefix.parse(name).unwrap())
            .collect();
        assert_eq!(back, all);
        for job in jobs {
            let hop = prefix.after_packs(job);
            assert!(prefix.name(job, Object::Pack(u32::MAX)) < hop);
            assert!(hop < prefix.name(job, Object::Record));
        }
    }

    #[test]
    fn foreign_names_are_not_parsed() {
        let prefix = VolumePrefix {
            cluster: Uuid::nil(),
            volume: Uuid::nil(),
        };
        let good = prefix.name(
            Job {
                number: 1,
                random: 2,
            },
            Object::Pack(3),
        );
        assert!(prefix.parse(&good).is_some());
        let foreign = [
            good.replace("p00000003", "p3"),
            good.replace("p00000003", "p+0000003"),
            good.replace("p00000003", "q00000003"),
            good.replace("p00000003", ""),
            good.replace("p00000003", "r0000000000000007"),
            good.replace("p00000003", "r7-00000001"),
            good.replace("00000001-", "1-"),
            good.replace("/vol/", "/vole/"),
            format!("{good}/x"),
        ];
        for name in foreign {
            assert_eq!(prefix.parse(&name), None, "{name}");
        }
    }
}
