//! Creates a volume from a raw disk image.

mod format;
mod length;
mod sectors;
mod source;

pub use sectors::Detected;

use crate::cluster::Cluster;
use crate::file_io::{QUEUE_LENGTH, in_thread};
use crate::observer::Progress;
use crate::staging::{Purpose, Staging};
use backup::jobs::JobError;
use backup::restore::VolumeWriter;
use bytes::Bytes;
use control_state::NewVolume;
use futures::stream::{StreamExt as _, TryStreamExt as _, poll_fn};
use length::RecordedLength;
use shardmap::device::SectorSize;
use shardmap::level::Level;
use shardmap::units::BlockRange;
use source::{Sink, Source};
use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use tokio::sync::mpsc;

/// The maximum number of writes to the volume that are in flight.
const WRITES_MAX: usize = 16;

/// The amounts that an import has copied, in bytes.
#[derive(Debug)]
pub struct Copied {
    pub image_bytes: u64,
    pub data_bytes: u64,
}

#[derive(Clone, Copy, Debug)]
pub struct ImageOptions {
    /// The exact length of a pipe, or the maximum length of a file or device, in bytes.
    pub size: Option<u64>,
    /// Accepts a pipe that ends before `size`.
    pub allow_short_input: bool,
    /// Accepts input that looks like a truncated image or like another kind of file.
    pub raw: bool,
}

/// An image that is open for importing.
#[derive(Debug)]
pub struct Image {
    source: Source,
    raw: bool,
}

impl Image {
    /// Opens and checks a file, a block device, a pipe, or `-` for standard input. `volume` is used in messages.
    pub fn open(from: &Path, volume: &str, options: ImageOptions) -> Result<Self, JobError> {
        let source = Source::open(from, options.size, options.allow_short_input)?;
        let raw = options.raw;
        if !raw {
            if let Some(found) = format::detect(source.head()) {
                let advice = format::advice(found, source.seekable_path(), volume);
                return Err(JobError::Usage(advice));
            }
            if let Some(recorded) = RecordedLength::detect(source.head()) {
                recorded.check(&source.length_origin(), source.length())?;
            }
        }
        Ok(Self { source, raw })
    }

    /// Returns the length in bytes. For a pipe, that is the announced length.
    pub const fn length(&self) -> u64 {
        self.source.length()
    }

    /// Checks that the cluster can import the image. Unless a sector size was `chosen`, returns the one that the
    /// content of the image needs, if any.
    pub async fn plan(
        &self,
        cluster: Cluster<'_>,
        chosen: Option<SectorSize>,
    ) -> Result<Option<Detected>, JobError> {
        let level = cluster.client.cluster().await?.level;
        if level < Level(12) {
            return Err(JobError::Unsafe(
            "importing needs cluster level 12; finish the upgrade first (`ubsctl upgrade check`)"
                .into(),
        ));
        }
        let detected = sectors::detect(self.source.head()).filter(|_| chosen.is_none());
        if let Some(detected) = detected {
            check_supported(detected, level)?;
        }
        Ok(detected)
    }

    /// Creates the volume and copies the image to it. Call [`Self::plan`] first. The volume gets its name and its
    /// labels only when it is complete.
    pub async fn import(
        self,
        cluster: Cluster<'_>,
        new: &NewVolume,
        labels: BTreeMap<String, String>,
    ) -> Result<Copied, JobError> {
        let Self { source, raw } = self;
        let name = &new.name;
        let staging = Staging::new(Purpose::Import, name);
        staging.remove_leftovers(cluster).await?;
        // Reports bad options and a lack of capacity under the name that the operator chose.
        cluster.client.plan_volume(new.clone()).await?;
        let has_gpt = sectors::has_gpt(source.head());
        let recorded = RecordedLength::detect(source.head());
        let fill = async |writer: &VolumeWriter| {
            let bar = cluster.observer.begin(name.clone(), source.length());
            let copied = copy(cluster, writer, source, bar).await?;
            // With --allow-short-input, the length of a pipe is known only now.
            if let Some(recorded) = recorded.filter(|_| !raw) {
                recorded.check("the input", copied.image_bytes)?;
            }
            Ok(copied)
        };
        let copied = staging.run(cluster, new, labels, fill).await?;
        if let Some(notice) = length_notice(recorded, has_gpt, copied.image_bytes, new.size_bytes) {
            cluster.observer.notice(&format!("volume {name} {notice}"));
        }
        Ok(copied)
    }
}

/// Returns what the operator should know about the length of an imported image. It completes "volume NAME".
fn length_notice(
    recorded: Option<RecordedLength>,
    has_gpt: bool,
    image_bytes: u64,
    volume_bytes: u64,
) -> Option<String> {
    match recorded {
        Some(recorded) if image_bytes < recorded.bytes => Some(format!(
            "holds a truncated image: {image_bytes} of {} bytes", recorded.bytes
        )),
        _ if has_gpt && image_bytes < volume_bytes => Some(
            "is larger than the image, so the backup GPT is no longer at the end; to move it, attach the volume as a \
             block device and run `sgdisk -e DEVICE`".to_owned()
        ),
        None if !image_bytes.is_multiple_of(512) => Some(format!(
            "may not hold a complete disk image: the input has no known partition table or file system, and its \
             {image_bytes} bytes are not a multiple of 512; check the volume before you delete the source"
        )),
        Some(_) | None => None,
    }
}

/// Fails unless a cluster at this level supports the detected sector size.
fn check_supported(detected: Detected, level: Level) -> Result<(), JobError> {
    if detected.sector_size == SectorSize::Bytes512 && level < Level(13) {
        return Err(JobError::Unsafe(format!(
            "the image contains {} and needs 512-byte sectors, which need cluster level 13; finish \
             the upgrade (`ubsctl upgrade check`), or add --sector-size 4096 to import it anyway",
            detected.evidence
        )));
    }
    Ok(())
}

/// Copies the image to the volume durably.
async fn copy(
    cluster: Cluster<'_>,
    writer: &VolumeWriter,
    source: Source,
    bar: Arc<dyn Progress>,
) -> Result<Copied, JobError> {
    let _clear = ClearOnDrop(bar.clone());
    let (sender, mut receiver) = mpsc::channel(QUEUE_LENGTH);
    let mut queue = Queue {
        sender,
        bar,
        data_bytes: 0,
    };
    let read = in_thread(move || {
        Ok(Copied {
            image_bytes: source.copy_to(&mut queue)?,
            data_bytes: queue.data_bytes,
        })
    });
    let write = poll_fn(|task| receiver.poll_recv(task))
        .map(Ok)
        .try_for_each_concurrent(WRITES_MAX, |(range, bytes)| {
            cluster.with_timeout("a write to the volume", writer.write(range, bytes))
        });
    let (copied, ()) = tokio::try_join!(read, write)?;
    cluster
        .with_timeout("the flush of the volume", writer.flush())
        .await?;
    Ok(copied)
}

/// Removes the progress bar even if the thread that reads the image still has a handle to it.
struct ClearOnDrop(Arc<dyn Progress>);

impl Drop for ClearOnDrop {
    fn drop(&mut self) {
        self.0.finish();
    }
}

/// Carries data from the thread that reads the image to the task that writes the volume.
struct Queue {
    sender: mpsc::Sender<(BlockRange, Bytes)>,
    bar: Arc<dyn Progress>,
    data_bytes: u64,
}

impl Sink for Queue {
    fn data(&mut self, range: BlockRange, bytes: &[u8]) -> Result<(), JobError> {
        self.data_bytes += range.len_bytes();
        self.bar.set_data_bytes(self.data_bytes);
        let sent = self
            .sender
            .blocking_send((range, Bytes::copy_from_slice(bytes)));
        sent.map_err(|_| JobError::Failed("the import was cancelled".into()))
    }

    fn progress(&mut self, offset: u64) {
        self.bar.set_position(offset);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn detected_512_byte_sectors_are_refused_below_level_13() {
        let check = |sector_size, level| {
            let detected = Detected {
                sector_size,
                evidence: "a GPT",
            };
            check_supported(detected, Level(level))
        };
        let refused = check(SectorSize::Bytes512, 12);
        assert!(matches!(refused, Err(JobError::Unsafe(_))), "{refused:?}");
        check(SectorSize::Bytes512, 13).unwrap();
        check(SectorSize::Bytes4096, 12).unwrap();
    }
}
