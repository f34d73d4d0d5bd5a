//! What images a bucket has, and of which clusters.

use super::core::{ImageId, directory};
use crate::frame::{self, Damage, Header, Kind};
use crate::listed::uuids;
use crate::{Bucket, Fault, Part, list_all};
use bytes::Bytes;
use std::collections::BTreeSet;
use uuid::Uuid;

pub async fn images(bucket: &impl Bucket, cluster: Uuid) -> Result<BTreeSet<ImageId>, Fault> {
    let directory = directory(cluster);
    let found = list_all(bucket, &directory).await?;
    let names = found.iter().filter_map(|f| f.name.strip_prefix(&directory));
    // Nobody else writes there; what is called otherwise is not ours to judge.
    Ok(names.filter_map(|name| name.parse().ok()).collect())
}

/// A cluster that has images.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Known {
    pub cluster: Uuid,
    /// What people call it, as the newest image says that can be read.
    pub name: String,
    /// Never empty.
    pub images: BTreeSet<ImageId>,
}

/// The clusters that have images in the bucket, of which one at least can be read. `name_in` finds the cluster's name in
/// the content of an image.
pub async fn known(
    bucket: &impl Bucket,
    name_in: impl Fn(&Bytes) -> Option<String>,
) -> Result<Vec<Known>, Fault> {
    let mut known = Vec::new();
    for cluster in uuids(bucket, "").await? {
        let images = images(bucket, cluster).await?;
        for image in images.iter().rev() {
            let content = match read(bucket, cluster, *image).await {
                Ok(content) => content.ok(),
                Err(Fault::NotThere(_)) => None, // deleted since
                Err(fault) => return Err(fault),
            };
            if let Some(name) = content.as_ref().and_then(&name_in) {
                known.push(Known {
                    cluster,
                    name,
                    images,
                });
                break;
            }
        }
    }
    Ok(known)
}

fn lineage_object(cluster: Uuid, lineage: u16) -> String {
    format!("{cluster}/lineage/{lineage:05}")
}

/// The last history of the cluster that the bucket knows of.
pub async fn last_lineage(bucket: &impl Bucket, cluster: Uuid) -> Result<u16, Fault> {
    let begun = list_all(bucket, &format!("{cluster}/lineage/")).await?;
    let begun = begun
        .iter()
        .filter_map(|f| f.name.rsplit('/').next()?.parse().ok());
    let images = images(bucket, cluster).await?;
    let shipped = images.last().map(|image| image.lineage);
    Ok(begun.chain(shipped).max().unwrap_or(0))
}

/// Notes that a history begins, so that no other one gets its number.
/// [`Fault::AlreadyThere`]: another one has it.
pub async fn record_lineage(
    bucket: &impl Bucket,
    cluster: Uuid,
    lineage: u16,
    how: &str,
) -> Result<(), Fault> {
    let name = lineage_object(cluster, lineage);
    bucket
        .put_if_absent(&name, lineage_record(cluster, how))
        .await
}

/// Makes the requests with which a restore records its lineage, on a name that is no lineage, and deletes that object.
/// A drill therefore fails where a restore would.
pub async fn rehearse_lineage(bucket: &impl Bucket, cluster: Uuid) -> Result<(), Fault> {
    last_lineage(bucket, cluster).await?;
    let name = format!("{cluster}/lineage/drill");
    match bucket
        .put_if_absent(&name, lineage_record(cluster, "drill"))
        .await
    {
        Ok(()) | Err(Fault::AlreadyThere(_)) => {}
        Err(fault) => return Err(fault),
    }
    // A restore deletes nothing, so the drill does not depend on this.
    if let Err(fault) = bucket.delete(&name).await {
        tracing::warn!("the drill leaves {name} in the bucket: {fault}");
    }
    Ok(())
}

fn lineage_record(cluster: Uuid, how: &str) -> Bytes {
    let mut object = frame::begin(&Header::plain(Kind::Lineage, cluster));
    object.extend_from_slice(how.as_bytes());
    frame::finish(object)
}

/// An image as it is sent.
pub fn seal(cluster: Uuid, content: &[u8]) -> Bytes {
    let mut object = frame::begin(&Header::plain(Kind::Image, cluster));
    object.extend_from_slice(content);
    frame::finish(object)
}

/// Reads an image; the inner error says how it is damaged.
pub async fn read(
    bucket: &impl Bucket,
    cluster: Uuid,
    image: ImageId,
) -> Result<Result<Bytes, Damage>, Fault> {
    let object = bucket.get(&image.object(cluster), Part::All).await?;
    Ok(frame::open(&object, Kind::Image, cluster).map(|(_, content)| content))
}
