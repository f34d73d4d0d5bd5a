//! `ubsctl volume import`: creates a volume from a raw disk image.

mod format;
mod length;
mod sectors;
mod source;

use super::create::{self, Create};
use super::staging::{Purpose, Staging, find_live};
use super::transfer::{QUEUE_LENGTH, in_thread, with_timeout};
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{Format, eprint_line, print_detail, size, whole_blocks};
use crate::snapshot::progress;
use backup::restore::VolumeWriter;
use bytes::Bytes;
use control_state::check_name;
use control_state::limits::VOLUME_BYTES_MIN;
use futures::stream::{StreamExt as _, TryStreamExt as _, poll_fn};
use indicatif::ProgressBar;
use length::RecordedLength;
use sectors::Detected;
use serde_json::json;
use shardmap::device::SectorSize;
use shardmap::level::Level;
use shardmap::units::{BlockRange, VolumeId};
use source::{Sink, Source};
use std::path::PathBuf;
use tokio::sync::mpsc;
use uuid::Uuid;

/// The maximum number of writes to the volume that are in flight.
const WRITES_MAX: usize = 16;

/// The arguments of `volume import`.
#[derive(clap::Args)]
#[command(
    // `volume create` requires a size. Here the default of 0 stands for "not given".
    mut_arg("size", |arg| arg.required(false).default_value("0").hide_default_value(true).help(
        "Give the volume this size [default: the size of the image]. For a pipe it is required, and is \
         the exact length of the input"
    )),
    mut_arg("sector_size", |arg| arg.help(
        "Use this logical sector size, in bytes: 512 or 4096 [default: what the partition table or file \
         system of the image needs, otherwise 4096]"
    )),
    mut_arg("wait", |arg| arg.hide(true)),
    mut_arg("open_access", |arg| arg.hide(true)),
    mut_arg("s3_replica", |arg| arg.hide(true)),
)]
pub(crate) struct Import {
    /// Read the raw image from this file, block device or pipe. Use `-` for standard input.
    #[arg(long, value_name = "PATH")]
    from: PathBuf,
    #[command(flatten)]
    create: Create,
    /// Import the bytes as they are, even if they look like a truncated image or another kind of file, such as
    /// qcow2, an archive or a compressed file.
    #[arg(long)]
    raw: bool,
    /// Accept input from a pipe that is shorter than --size. A truncated image is then detected only by its partition
    /// table or file system.
    #[arg(long)]
    allow_short_input: bool,
}

/// The amounts that an import has copied, in bytes.
struct Copied {
    image_bytes: u64,
    data_bytes: u64,
}

pub(super) async fn run(context: &Context, import: Import) -> Result<(), Failure> {
    let source = open_source(&import)?;
    let mut create = import.create;
    create.size = volume_bytes(create.size.max(source.length()));
    let name = create.name.clone();
    if find_live(context, &name).await?.is_some() {
        if create.if_not_exists {
            let id =
                create::check_existing(context, &name, create.size, create.options.sector_size)
                    .await?;
            return report(context, id, None).await;
        }
        return Err(Failure::Unsafe(format!(
            "volume {name} already exists; choose another name, or delete that volume first"
        )));
    }
    let level = context.client.cluster().await?.level;
    if level < Level(12) {
        return Err(Failure::Unsafe(
            "importing needs cluster level 12; finish the upgrade first (`ubsctl upgrade check`)"
                .into(),
        ));
    }
    if create.options.sector_size.is_none()
        && let Some(detected) = sectors::detect(source.head())
    {
        create.options.sector_size = Some(adopt(detected, level)?);
        if context.format == Format::Table {
            eprint_line(&format!(
                "ubsctl: using {}-byte sectors, because the image contains {}; --sector-size \
                 overrides this",
                detected.sector_size, detected.evidence
            ));
        }
    }
    if create.dry_run {
        return create::run(context, create).await;
    }
    let staging = Staging::new(Purpose::Import, &name);
    staging.remove_leftovers(context).await?;
    let id = VolumeId(Uuid::new_v4().into_bytes());
    let new = create.volume(id, create.size);
    // Reports bad options and a lack of capacity under the name that the operator chose.
    context.client.plan_volume(new.clone()).await?;
    let has_gpt = sectors::has_gpt(source.head());
    let recorded = RecordedLength::detect(source.head());
    let labels = create.options.labels.into_iter().collect();
    let fill = async |writer: &VolumeWriter| {
        let bar = progress(name.clone(), source.length());
        let copied = copy(context, writer, source, bar).await?;
        // With --allow-short-input, the length of a pipe is known only now.
        if let Some(recorded) = recorded.filter(|_| !import.raw) {
            recorded.check("the input", copied.image_bytes)?;
        }
        Ok(copied)
    };
    let copied = staging.run(context, &new, labels, fill).await?;
    if let Some(notice) = length_notice(recorded, has_gpt, copied.image_bytes, create.size) {
        eprint_line(&format!("ubsctl: volume {name} {notice}"));
    }
    report(context, id, Some(copied)).await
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

/// Checks everything that can be checked without the cluster.
fn open_source(import: &Import) -> Result<Source, Failure> {
    let create = &import.create;
    check_name("volume", &create.name).map_err(|reason| Failure::usage(reason.to_string()))?;
    create.check_labels()?;
    if create.open_access {
        return Err(Failure::usage(
            "import cannot write to an open-access volume; create the volume, connect to it with \
             `nvme connect`, and copy the image to the device",
        ));
    }
    if let Some(bucket) = &create.s3_replica {
        return Err(Failure::usage(format!(
            "an S3 replica would back up the incomplete image; import without --s3-replica, and then run `ubsctl \
             volume set {} --s3-replica {bucket}`",
            create.name
        )));
    }
    let size = Some(create.size).filter(|size| *size > 0);
    let source = Source::open(&import.from, size, import.allow_short_input)?;
    if import.raw {
        return Ok(source);
    }
    if let Some(found) = format::detect(source.head()) {
        let advice = format::advice(found, source.seekable_path(), &create.name);
        return Err(Failure::usage(advice));
    }
    if let Some(recorded) = RecordedLength::detect(source.head()) {
        recorded.check(&source.length_origin(), source.length())?;
    }
    Ok(source)
}

/// Returns the detected sector size, if a cluster at this level supports it.
fn adopt(detected: Detected, level: Level) -> Result<SectorSize, Failure> {
    if detected.sector_size == SectorSize::Bytes512 && level < Level(13) {
        return Err(Failure::Unsafe(format!(
            "the image contains {} and needs 512-byte sectors, which need cluster level 13; finish \
             the upgrade (`ubsctl upgrade check`), or add --sector-size 4096 to import it anyway",
            detected.evidence
        )));
    }
    Ok(detected.sector_size)
}

/// Rounds up to a valid volume size, and prints a notice if that changes it.
fn volume_bytes(wanted: u64) -> u64 {
    if wanted >= VOLUME_BYTES_MIN {
        return whole_blocks(wanted);
    }
    eprint_line(&format!(
        "ubsctl: {wanted} bytes are rounded up to {}, the minimum size of a volume",
        size(VOLUME_BYTES_MIN)
    ));
    VOLUME_BYTES_MIN
}

/// Copies the image to the volume durably.
async fn copy(
    context: &Context,
    writer: &VolumeWriter,
    source: Source,
    bar: ProgressBar,
) -> Result<Copied, Failure> {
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
            with_timeout(context, "a write to the volume", writer.write(range, bytes))
        });
    let (copied, ()) = tokio::try_join!(read, write)?;
    with_timeout(context, "the flush of the volume", writer.flush()).await?;
    Ok(copied)
}

/// Removes the progress bar even if the thread that reads the image still has a handle to it.
struct ClearOnDrop(ProgressBar);

impl Drop for ClearOnDrop {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// Carries data from the thread that reads the image to the task that writes the volume.
struct Queue {
    sender: mpsc::Sender<(BlockRange, Bytes)>,
    bar: ProgressBar,
    data_bytes: u64,
}

impl Sink for Queue {
    fn data(&mut self, range: BlockRange, bytes: &[u8]) -> Result<(), Failure> {
        self.data_bytes += range.len_bytes();
        self.bar.set_message(size(self.data_bytes));
        let sent = self
            .sender
            .blocking_send((range, Bytes::copy_from_slice(bytes)));
        sent.map_err(|_| Failure::error("the import was cancelled"))
    }

    fn progress(&mut self, offset: u64) {
        self.bar.set_position(offset);
    }
}

/// Prints the result. `copied` is `None` if `--if-not-exists` found the volume.
async fn report(context: &Context, id: VolumeId, copied: Option<Copied>) -> Result<(), Failure> {
    let volume = context.volume(&id.to_string()).await?;
    let name = &volume.name;
    let data = copied.as_ref().map_or_else(
        || "none: the volume already exists".to_owned(),
        |copied| size(copied.data_bytes),
    );
    let pairs = [
        ("volume", name.clone()),
        ("size", size(volume.map.size_bytes())),
        ("sector size", volume.sector_size.to_string()),
        ("data written", data),
    ];
    let json = json!({
        "name": name,
        "id": id.to_string(),
        "imported": copied.is_some(),
        "sizeBytes": volume.map.size_bytes(),
        "sectorSize": volume.sector_size.bytes(),
        "imageBytes": copied.as_ref().map(|copied| copied.image_bytes),
        "dataBytes": copied.as_ref().map(|copied| copied.data_bytes),
    });
    print_detail(context.format, "VolumeImport", name, &pairs, json);
    Ok(())
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn detected_512_byte_sectors_are_refused_below_level_13() {
        let adopt = |sector_size, level| {
            let detected = Detected {
                sector_size,
                evidence: "a GPT",
            };
            adopt(detected, Level(level)).map_err(|failure| failure.exit_code())
        };
        assert_eq!(adopt(SectorSize::Bytes512, 12), Err(3));
        assert_eq!(adopt(SectorSize::Bytes512, 13), Ok(SectorSize::Bytes512));
        assert_eq!(adopt(SectorSize::Bytes4096, 12), Ok(SectorSize::Bytes4096));
    }
}
