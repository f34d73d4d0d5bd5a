//! `ubsctl backup verify` and `export`: what a point shows, without a cluster.

use super::ls::to_json;
use super::terminal::reading;
use crate::failure::Failure;
use crate::output::{Format, one, remark, size, time};
use crate::snapshot::delta::Begin;
use crate::snapshot::import::Target;
use crate::snapshot::progress;
use backup::format::{BackupError, Blocks, Place, Point, Reader, Stored};
use backup::jobs::Repository;
use backup::jobs::find::{self, BackupName, StoredVolume, full_name};
use futures::stream::StreamExt as _;
use serde_json::json;
use shardmap::units::EXTENT_BLOCKS;
use std::path::Path;
use std::pin::pin;

/// Damage that is told one by one.
const TOLD_MAX: usize = 20;

pub(super) async fn verify(
    safe: &Repository,
    which: &BackupName,
    format: Format,
) -> Result<(), Failure> {
    let (kept, stored) = find::backup(safe, which, &[]).await?;
    let at = (kept.place, stored.job);
    reading(
        safe,
        at,
        "backup verify",
        check(safe, &kept, stored, format),
    )
    .await
}

async fn check(
    safe: &Repository,
    kept: &StoredVolume,
    stored: Stored,
    format: Format,
) -> Result<(), Failure> {
    let Stored { job, point, .. } = stored;
    let shown = point?;
    let name = full_name(&shown, job.number);
    let reader = Reader::open(&safe.bucket, kept.place, job, &safe.cipher).await?;
    let bar = progress(name.clone(), shown.volume.size_blocks);
    let (mut read_bytes, mut damaged) = (0, 0);
    let mut steps = pin!(reader.blocks());
    while let Some(step) = steps.next().await {
        match step {
            Ok(all) => {
                read_bytes += all
                    .iter()
                    .map(|blocks| blocks.data.len() as u64)
                    .sum::<u64>();
                if let Some(last) = all.last() {
                    bar.set_position(last.extent * u64::from(EXTENT_BLOCKS));
                }
                bar.set_message(size(read_bytes));
            }
            Err(error @ (BackupError::Damaged { .. } | BackupError::Key { .. })) => {
                damaged += 1;
                if damaged <= TOLD_MAX {
                    bar.suspend(|| remark(&format!("ubsctl: {error}")));
                }
            }
            Err(error) => return Err(error.into()),
        }
    }
    bar.finish_and_clear();
    if damaged > 0 {
        return Err(Failure::error(format!(
            "{name} cannot be read whole: {damaged} parts of up to 8 MiB of the volume are damaged; see above which \
             objects, and make a new backup with `ubsctl backup create --full`"
        )));
    }
    let mut json = to_json(kept, job.number, &shown);
    json["readBytes"] = read_bytes.into();
    let pairs = [
        ("point", name.clone()),
        ("created", time(shown.snapshot.created_unix_ms)),
        ("volume id", kept.place.volume.to_string()),
        ("read", size(read_bytes)),
        ("state", "good".into()),
    ];
    one(format, "BackupVerification", &name, &pairs, json);
    Ok(())
}

pub(super) async fn run(
    safe: &Repository,
    which: &BackupName,
    target: (&Path, bool),
    format: Format,
) -> Result<(), Failure> {
    let (kept, stored) = find::backup(safe, which, &[]).await?;
    let at = (kept.place, stored.job);
    let work = export(safe, kept.place, stored, target, format);
    reading(safe, at, "backup export", work).await
}

async fn export(
    safe: &Repository,
    place: Place,
    stored: Stored,
    (to, overwrite): (&Path, bool),
    format: Format,
) -> Result<(), Failure> {
    let Stored { job, point, .. } = stored;
    let shown = point?;
    let name = full_name(&shown, job.number);
    let reader = Reader::open(&safe.bucket, place, job, &safe.cipher).await?;
    let target = Target::open(to, &whole(&shown), overwrite)?;
    let bar = progress(name.clone(), shown.volume.size_blocks);
    let mut written_bytes = 0;
    let mut steps = pin!(reader.blocks());
    while let Some(step) = steps.next().await {
        for (range, bytes) in step?.iter().flat_map(Blocks::runs) {
            target.write(bytes, range.offset_bytes())?;
            written_bytes += bytes.len() as u64;
            bar.set_position(range.end().0);
        }
        bar.set_message(size(written_bytes));
    }
    bar.finish_and_clear();
    target.sync()?;
    let to = to.display().to_string();
    let pairs = [
        ("point", name.clone()),
        ("data", size(written_bytes)),
        ("target", to.clone()),
    ];
    let json = json!({ "backup": name, "dataBytes": written_bytes, "target": to });
    one(format, "BackupExport", &name, &pairs, json);
    Ok(())
}

/// All of the volume, as a stream of a snapshot would begin.
fn whole(point: &Point) -> Begin {
    Begin {
        volume: point.volume.id,
        size_blocks: point.volume.size_blocks,
        since: 0,
        generation: point.snapshot.generation,
        created_unix_ms: point.snapshot.created_unix_ms,
        volume_name: point.volume.name.clone(),
        name: point.snapshot.name.clone(),
        since_name: String::new(),
    }
}
