//! `ubsctl volume import`: creates a volume from a raw disk image.

mod format;
mod sectors;
mod source;
mod staging;

use super::create::{self, Create};
use super::temporary_host::TemporaryHost;
use super::transfer::{QUEUE_LENGTH, Signals, in_thread, poll, with_timeout};
use crate::backup::fill::Filler;
use crate::context::Context;
use crate::failure::Failure;
use crate::output::{Format, one, remark, size, whole_blocks};
use crate::snapshot::progress;
use control_state::limits::VOLUME_BYTES_MIN;
use control_state::{NewVolume, Phase, RefusalCode, VolumeChange, check_name};
use futures::stream::{StreamExt as _, TryStreamExt as _, poll_fn};
use indicatif::ProgressBar;
use sectors::Detected;
use serde_json::json;
use shardmap::device::SectorSize;
use shardmap::level::Level;
use shardmap::units::{BlockRange, VolumeId};
use source::{Sink, Source};
use staging::{Staging, find_live};
use std::path::PathBuf;
use tokio::sync::mpsc;
use uuid::Uuid;

/// Writes to the volume that may be in flight.
const WRITES_MAX: usize = 16;

/// `volume import`.
#[derive(clap::Args)]
#[command(
    // `volume create` requires a size. Here the default of 0 stands for "not given".
    mut_arg("size", |arg| arg.required(false).default_value("0").hide_default_value(true).help(
        "Size of the volume [default: the size of the image]. For a pipe it is required, and is \
         the exact length of the input"
    )),
    mut_arg("sector_size", |arg| arg.help(
        "Logical sector size in bytes: 512 or 4096 [default: what the partition table or file \
         system of the image needs, otherwise 4096]"
    )),
    mut_arg("wait", |arg| arg.hide(true)),
    mut_arg("open_access", |arg| arg.hide(true)),
)]
pub(crate) struct Import {
    /// The raw image: a file, a block device, a pipe, or `-` for standard input.
    #[arg(long, value_name = "PATH")]
    from: PathBuf,
    #[command(flatten)]
    create: Create,
    /// Import the bytes as they are, even if they look like qcow2, VMDK, an archive or a compressed file.
    #[arg(long)]
    raw: bool,
    /// Accept a pipe that ends before --size. A truncated image is then not detected.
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
    let mut options = import.create;
    options.size = volume_bytes(options.size.max(source.length()));
    let name = options.name.clone();
    if find_live(context, &name).await?.is_some() {
        if options.if_not_exists {
            let id = create::the_same(context, &name, options.size, options.sector_size).await?;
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
    if options.sector_size.is_none()
        && let Some(detected) = sectors::detect(source.head())
    {
        options.sector_size = Some(adopt(detected, level)?);
        if context.format == Format::Table {
            remark(&format!(
                "ubsctl: using {}-byte sectors, because the image contains {}; --sector-size \
                 overrides this",
                detected.sector_size, detected.evidence
            ));
        }
    }
    if options.dry_run {
        return create::run(context, options).await;
    }
    let staging = Staging::new(&name);
    staging.remove_leftovers(context).await?;
    let id = VolumeId(Uuid::new_v4().into_bytes());
    let new = options.volume(id, options.size);
    // Reports bad options and a lack of capacity under the name that the operator chose.
    context.client.plan_volume(new.clone()).await?;
    let job = Job {
        context,
        staging,
        new,
        labels: options.labels,
    };
    let has_gpt = sectors::has_gpt(source.head());
    let copied = job.run(source).await?;
    if has_gpt && copied.image_bytes < options.size {
        remark(&format!(
            "ubsctl: volume {name} is larger than the image, so the backup GPT is no longer at the \
             end; to move it, attach the volume as a block device and run `sgdisk -e DEVICE`"
        ));
    }
    report(context, id, Some(copied)).await
}

/// Checks everything that can be checked without the cluster.
fn open_source(import: &Import) -> Result<Source, Failure> {
    let options = &import.create;
    check_name("volume", &options.name).map_err(|why| Failure::usage(why.to_string()))?;
    if options.open_access {
        return Err(Failure::usage(
            "import cannot write to an open-access volume; create the volume, connect to it with \
             `nvme connect`, and copy the image to the device",
        ));
    }
    let size = Some(options.size).filter(|size| *size > 0);
    let source = Source::open(&import.from, size, import.allow_short_input)?;
    match format::detect(source.head()) {
        Some(found) if !import.raw => {
            let advice = format::advice(found, source.seekable_path(), &options.name);
            Err(Failure::usage(advice))
        }
        _ => Ok(source),
    }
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

/// Rounds up to a size that a volume can have, and says so.
fn volume_bytes(wanted: u64) -> u64 {
    if wanted >= VOLUME_BYTES_MIN {
        return whole_blocks(wanted);
    }
    remark(&format!(
        "ubsctl: {wanted} bytes are rounded up to {}, the minimum size of a volume",
        size(VOLUME_BYTES_MIN)
    ));
    VOLUME_BYTES_MIN
}

struct Job<'a> {
    context: &'a Context,
    staging: Staging,
    /// The volume under its final name.
    new: NewVolume,
    labels: Vec<(String, String)>,
}

impl Job<'_> {
    /// Fills the staging volume, and then renames or deletes it.
    async fn run(&self, source: Source) -> Result<Copied, Failure> {
        let (context, id) = (self.context, self.new.id);
        let mut signals = Signals::catch()?;
        let host_name = self.staging.host_name(id);
        let host = TemporaryHost::register(context, Uuid::from_bytes(id.0), host_name).await?;
        let result = match self.stage(&mut signals, &host, source).await {
            Ok(copied) => self.rename().await.map(|()| copied),
            Err(failure) => {
                let deletion = self.staging.delete(context, id);
                if let Err(why) = signals.clean_up(deletion).await {
                    // The host stays, because it marks the volume as an unfinished import.
                    remark(&format!(
                        "ubsctl: cannot delete the incomplete volume {}: {why}; the next import \
                         of {} deletes it",
                        self.staging.name, self.new.name
                    ));
                    return Err(failure);
                }
                Err(failure)
            }
        };
        let host_name = host.name.clone();
        if let Err(why) = signals.clean_up(host.remove()).await {
            remark(&format!(
                "ubsctl: cannot remove the temporary host: {why}; run `ubsctl host rm {host_name}`"
            ));
        }
        result
    }

    /// Creates the staging volume and copies the image to it durably.
    async fn stage(
        &self,
        signals: &mut Signals,
        host: &TemporaryHost,
        source: Source,
    ) -> Result<Copied, Failure> {
        signals
            .interruptible(host.until_online(self.context))
            .await?;
        self.create().await?;
        signals.interruptible(self.until_ready()).await?;
        let bar = progress(self.new.name.clone(), source.length());
        let copied = signals.interruptible(self.copy(host, source, &bar)).await;
        bar.finish_and_clear();
        copied
    }

    async fn create(&self) -> Result<(), Failure> {
        let client = &self.context.client;
        let staged = NewVolume {
            name: self.staging.name.clone(),
            ..self.new.clone()
        };
        match client.create_volume(staged).await {
            Err(e) if e.refusal() == Some(RefusalCode::NameTaken) => {
                return Err(self.staging.busy());
            }
            created => created?,
        };
        if !self.labels.is_empty() {
            let labels = VolumeChange::Label(self.labels.iter().cloned().collect());
            client.change_volume(self.new.id, labels).await?;
        }
        Ok(())
    }

    async fn until_ready(&self) -> Result<(), Failure> {
        let ready = async || {
            let volume = self.context.volume(&self.new.id.to_string()).await?;
            Ok((volume.phase == Phase::Ready).then_some(()))
        };
        poll(
            self.context,
            "the storage servers to create the volume",
            ready,
        )
        .await
    }

    async fn copy(
        &self,
        host: &TemporaryHost,
        source: Source,
        bar: &ProgressBar,
    ) -> Result<Copied, Failure> {
        let context = self.context;
        let filler = Filler::attach_as(context, self.new.id, host).await?;
        let (sender, mut receiver) = mpsc::channel(QUEUE_LENGTH);
        let mut queue = Queue {
            sender,
            bar: bar.clone(),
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
                with_timeout(context, "a write to the volume", filler.write(range, bytes))
            });
        let (copied, ()) = tokio::try_join!(read, write)?;
        with_timeout(context, "the flush of the volume", filler.flush()).await?;
        with_timeout(context, "the volume to detach", filler.detach()).await?;
        Ok(copied)
    }

    /// If this fails the volume is kept, because it is complete and a pipe cannot be read again.
    async fn rename(&self) -> Result<(), Failure> {
        let (name, staged) = (&self.new.name, &self.staging.name);
        let rename = VolumeChange::Rename(name.clone());
        let Err(why) = self.context.client.change_volume(self.new.id, rename).await else {
            return Ok(());
        };
        let message = format!(
            "the image was copied to volume {staged}, but renaming it to {name} failed: {why}; to \
             keep the copy, run `ubsctl volume rename {staged} NAME`"
        );
        if why.refusal() == Some(RefusalCode::NameTaken) {
            return Err(Failure::Unsafe(message));
        }
        Err(Failure::Error(message))
    }
}

/// Carries data from the thread that reads the image to the task that writes the volume.
struct Queue {
    sender: mpsc::Sender<(BlockRange, Vec<u8>)>,
    bar: ProgressBar,
    data_bytes: u64,
}

impl Sink for Queue {
    fn data(&mut self, range: BlockRange, bytes: &[u8]) -> Result<(), Failure> {
        self.data_bytes += range.len_bytes();
        self.bar.set_message(size(self.data_bytes));
        let sent = self.sender.blocking_send((range, bytes.to_vec()));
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
    if volume.slices.iter().any(|slice| !slice.in_sync) {
        remark(&format!(
            "ubsctl: warning: volume {name} is degraded, because a store is full or offline; see \
             `ubsctl volume explain {name}`"
        ));
    }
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
    one(context.format, "VolumeImport", name, &pairs, json);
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
