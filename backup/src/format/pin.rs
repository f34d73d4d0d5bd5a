//! Pins protect the backups that an S3 replica reads. A *pin* is a hold that never expires and needs no heartbeats.
//!
//! Release 0.2 does not know pins, but treats them as holds: it may mark a pinned backup as deleted, and then keeps the
//! backup's record and data. This release also refuses to delete a pinned backup.
//!
//! A gateway writes a *tentative* pin, checks that no sweep can be deleting the backup, and then writes a *confirmed*
//! pin. A sweep respects both kinds. A confirmed pin therefore proves that the backup is complete, even if it has been
//! marked as deleted since.

use super::hold::hold_object;
use super::job_states::JobStates;
use super::lease::{delete_if_allowed, is_valid_job};
use super::listing::exists;
use super::pin_name::{PIN_UNTIL_UNIX_MS, PinObject, reader_id};
use super::{BackupError, Claim, Job, Lease, Object, VolumePrefix};
use bucket::{Bucket, Fault, list_all};
use shardmap::units::Nsid;
use std::collections::BTreeSet;

pub use super::pin_name::Pin;

/// Returns the pin objects of a backup, each with its name.
async fn pin_objects(
    bucket: &impl Bucket,
    prefix: &VolumePrefix,
    job: Job,
) -> Result<Vec<(String, PinObject)>, Fault> {
    let holds = list_all(bucket, &prefix.holds_path(job)).await?;
    let pins = holds.into_iter().filter_map(|found| {
        let pin = PinObject::parse(prefix.parse(&found.name)?.1)?;
        Some((found.name, pin))
    });
    Ok(pins.collect())
}

/// Returns whether no sweep can be deleting the backup: it exists, or it has a confirmed pin.
async fn is_retained(bucket: &impl Bucket, prefix: &VolumePrefix, job: Job) -> Result<bool, Fault> {
    if is_valid_job(bucket, prefix, job).await? {
        return Ok(true);
    }
    let pins = pin_objects(bucket, prefix, job).await?;
    Ok(pins.iter().any(|(_, pin)| pin.is_confirmed))
}

/// Pins a backup for an S3 slice. When this returns `Ok`, the backup stays readable until [`unpin`]. If the slice has
/// pinned the backup before, the call only lists. `gateway` names the process in the messages of other jobs.
///
/// # Errors
/// [`BackupError::Deleted`] if the backup was deleted and no slice has pinned it. After another error a tentative pin
/// may remain, which [`pins_of`] lists.
pub async fn pin(
    bucket: &impl Bucket,
    prefix: &VolumePrefix,
    job: Job,
    nsid: Nsid,
    gateway: &Claim,
) -> Result<(), BackupError> {
    let mut own = pin_objects(bucket, prefix, job).await?;
    own.retain(|(_, pin)| pin.nsid == nsid);
    let has_record = async || exists(bucket, &prefix.name(job, Object::Record)).await;
    if own.iter().any(|(_, pin)| pin.is_confirmed) && has_record().await? {
        return Ok(());
    }
    // The names are random, so that a delayed deletion of an earlier pin cannot delete this one.
    let number = 2 * fastrand::u32(..50_000_000);
    let name = |number| prefix.name(job, Object::Hold(reader_id(nsid), number));
    let put = async |name: String| {
        let object = hold_object(prefix, &name, gateway, PIN_UNTIL_UNIX_MS);
        bucket.put(&name, object).await
    };
    // An instant restore trusts any durable hold, so none is written on a backup that is known to be deleted.
    if is_retained(bucket, prefix, job).await? {
        put(name(number)).await?;
        if is_retained(bucket, prefix, job).await? && has_record().await? {
            put(name(number + 1)).await?;
            let tentative = own.into_iter().map(|(name, _)| name);
            for obsolete in tentative.chain([name(number)]) {
                delete_if_allowed(bucket, &obsolete).await?;
            }
            return Ok(());
        }
    }
    unpin(bucket, prefix, job, nsid).await?;
    Err(BackupError::Deleted)
}

/// Removes the pin of an S3 slice from a backup, if there is one.
pub async fn unpin(
    bucket: &impl Bucket,
    prefix: &VolumePrefix,
    job: Job,
    nsid: Nsid,
) -> Result<(), BackupError> {
    let mut own = pin_objects(bucket, prefix, job).await?;
    own.retain(|(_, pin)| pin.nsid == nsid);
    for (name, _) in own {
        bucket.delete(&name).await?;
    }
    Ok(())
}

/// Returns all pins on a volume's backups, including tentative pins and those on deleted backups.
pub async fn list_pins(
    bucket: &impl Bucket,
    prefix: &VolumePrefix,
) -> Result<BTreeSet<Pin>, BackupError> {
    Ok(JobStates::list(bucket, prefix).await?.pins)
}

/// Returns the backups on which an S3 slice has a pin. The pin may be tentative: only [`pin`] proves that the backup is
/// protected.
pub async fn pins_of(
    bucket: &impl Bucket,
    prefix: &VolumePrefix,
    nsid: Nsid,
) -> Result<BTreeSet<Job>, BackupError> {
    let all = list_pins(bucket, prefix).await?.into_iter();
    let own = all.filter(|pin| pin.nsid == nsid);
    Ok(own.map(|pin| pin.job).collect())
}

impl<B: Bucket> Lease<'_, B> {
    /// Returns the pins that existed when the lease was taken.
    pub const fn pins(&self) -> &BTreeSet<Pin> {
        &self.jobs.pins
    }
}
