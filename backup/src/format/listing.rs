//! Listings and reads that reliably determine whether an object exists.
//!
//! Only a complete listing proves that an object is absent. A GET cannot: a proxy may answer 404 for an object that
//! exists, and an access key that is limited to a prefix gets 403 for one that does not.

use super::BackupError;
use crate::mechanism::{Mechanism, enabled};
use bucket::{Bucket, Fault, Page, Part};
use bytes::Bytes;
use crc_fast::{CrcAlgorithm, Digest};

/// The maximum number of requests for a page of a listing that is empty but is not the last page.
const EMPTY_PAGES_MAX: u32 = 32;
/// The maximum number of attempts to read an object that is listed but reported as not found.
const GETS_MAX: u32 = 4;

/// Returns a page that is empty only at the end of the listing.
pub(super) async fn next_page(
    bucket: &impl Bucket,
    prefix: &str,
    after: &str,
) -> Result<Page, Fault> {
    for _ in 0..EMPTY_PAGES_MAX {
        let page = bucket.list(prefix, after).await?;
        if !page.has_more || !page.objects.is_empty() || !enabled(Mechanism::CompleteListing) {
            return Ok(page);
        }
    }
    Err(Fault::Unreachable(format!(
        "the listing of {prefix} does not continue after {after:?}"
    )))
}

pub(super) async fn exists(bucket: &impl Bucket, name: &str) -> Result<bool, Fault> {
    // A name sorts before all longer names that begin with it, so the first page decides.
    let page = next_page(bucket, name, "").await?;
    Ok(page.objects.iter().any(|found| found.name == name))
}

/// Returns a checksum of the names below a prefix.
pub(super) async fn fingerprint(bucket: &impl Bucket, prefix: &str) -> Result<u32, Fault> {
    let mut checksum = Digest::new(CrcAlgorithm::Crc32Iscsi);
    let mut after = String::new();
    loop {
        let page = next_page(bucket, prefix, &after).await?;
        let is_last = !page.has_more || page.objects.is_empty();
        for found in page.objects {
            checksum.update(found.name.as_bytes());
            after = found.name;
        }
        if is_last {
            return Ok(u32::try_from(checksum.finalize()).expect("the CRC has 32 bits"));
        }
    }
}

/// Reads an object that an earlier listing showed. Returns `None` if it has been deleted since.
pub(super) async fn get_listed(
    bucket: &impl Bucket,
    name: &str,
) -> Result<Option<Bytes>, BackupError> {
    match ConfirmingBucket(bucket).get(name, Part::All).await {
        Err(Fault::NotFound(_))
            if enabled(Mechanism::ConfirmNotFound) && exists(bucket, name).await? =>
        {
            let what = "it is listed, but reading it returns \"not found\"";
            Err(BackupError::corrupt(name, what))
        }
        Err(Fault::NotFound(_)) => Ok(None),
        result => Ok(Some(result?)),
    }
}

/// A bucket that checks a failed GET against a listing. It repeats the request if the object is listed, and reports a
/// refusal as [`Fault::NotFound`] if it is not.
#[derive(Debug)]
pub(super) struct ConfirmingBucket<'a, B>(pub(super) &'a B);

impl<B: Bucket> Bucket for ConfirmingBucket<'_, B> {
    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        for _ in 0..GETS_MAX {
            let fault = match self.0.get(name, part.clone()).await {
                Err(fault @ (Fault::NotFound(_) | Fault::Refused { .. })) => fault,
                result => return result,
            };
            if !enabled(Mechanism::ConfirmNotFound) || !exists(self.0, name).await? {
                break;
            }
            if !matches!(fault, Fault::NotFound(_)) {
                return Err(fault);
            }
        }
        Err(Fault::NotFound(name.to_owned()))
    }

    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.0.put(name, content).await
    }

    async fn put_if_absent(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.0.put_if_absent(name, content).await
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        self.0.list(prefix, after).await
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        self.0.delete(name).await
    }
}
