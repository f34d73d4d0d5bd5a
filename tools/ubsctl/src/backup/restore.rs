//! `ubsctl backup restore`: a new volume that holds what a point shows.

use super::fill::Filler;
use super::terminal::reading;
use crate::context::Context;
use crate::failure::Failure;
use crate::find::named;
use crate::output::{one, remark, size};
use crate::snapshot::progress;
use crate::volume::until_ready;
use backup::format::{Address, Blocks, Point, Reader, Stored};
use backup::jobs::Repository;
use backup::jobs::find::{self, BackupName, full_name};
use control_api::StoreView;
use control_state::{NewVolume, VolumeChange};
use futures::stream::{StreamExt as _, TryStreamExt as _, iter};
use serde_json::json;
use shardmap::level::Level;
use shardmap::units::{BLOCK_BYTES, VolumeId};
use std::pin::pin;
use std::time::Duration;
use uuid::Uuid;

const WRITES_MAX: usize = 16;
/// Looks at a volume that can be used at once, until its servers have begun to fetch it.
const BEGIN_LOOKS_MAX: u32 = 50;
const BEGIN_PAUSE: Duration = Duration::from_millis(200);

pub(super) async fn run(
    context: &Context,
    safe: &Repository,
    which: &BackupName,
    (to, replicas, instant): (Option<String>, Option<u8>, bool),
) -> Result<(), Failure> {
    let cluster = context.client.volumes(named("")).await?.list;
    let volumes = cluster.iter().map(backup::jobs::VolumeInfo::try_from);
    let volumes = volumes.collect::<Result<Vec<_>, _>>()?;
    let (kept, stored) = find::backup(safe, which, &volumes).await?;
    let Stored { job, point, .. } = stored;
    let shown = point?;
    let from = full_name(&shown, job.number);
    let name = to.unwrap_or_else(|| shown.volume.name.clone());
    if cluster.iter().any(|v| v.name == name && !v.is_deleted()) {
        return Err(Failure::error(format!(
            "volume {name} is there; choose another name with --to, or delete that one first"
        )));
    }
    if context.client.cluster().await?.level < Level(12) {
        return Err(Failure::Unsafe(
            "the cluster is still at level 11; finish the upgrade first (`ubsctl upgrade check`)"
                .into(),
        ));
    }
    let id = VolumeId(*Uuid::new_v4().as_bytes());
    if instant {
        let new = volume(id, name.clone(), &shown, replicas);
        let address = Address {
            bucket: safe.name.clone(),
            place: kept.place,
            job,
        };
        begin(context, new, &address, from).await?;
        say_what_is_missing(&name, &safe.name);
        return Ok(());
    }
    let meanwhile = format!("restoring-{name}");
    let new = volume(id, meanwhile.clone(), &shown, replicas);
    let work = async {
        let reader = Reader::open(&safe.bucket, kept.place, job, &safe.cipher).await?;
        make(context, &reader, new, &from).await
    };
    let written_bytes = reading(safe, (kept.place, job), "backup restore", work).await?;
    let rename = VolumeChange::Rename(name.clone());
    if let Err(why) = context.client.change_volume(id, rename).await {
        return Err(Failure::error(format!(
            "volume {meanwhile} holds all of {from}, and could not be called {name}: {why}; `ubsctl volume rename \
             {meanwhile} NAME` gives it another name"
        )));
    }
    let pairs = [
        ("volume", name.clone()),
        ("holds", from.clone()),
        ("data", size(written_bytes)),
    ];
    let json = json!({
        "name": name,
        "id": id.to_string(),
        "backup": from,
        "dataBytes": written_bytes,
    });
    one(context.format, "BackupRestore", &name, &pairs, json);
    say_what_is_missing(&name, &safe.name);
    Ok(())
}

/// It is another volume than the one that was backed up, which may have had a schedule.
fn say_what_is_missing(name: &str, bucket: &str) {
    remark(&format!(
        "ubsctl: no backups are made of {name} by themselves; `ubsctl backup schedule {name} --bucket {bucket} --every 1h \
         --keep 24` changes that"
    ));
}

/// Makes a volume that can be used, and whose storage servers fetch what it holds.
async fn begin(
    context: &Context,
    new: NewVolume,
    address: &Address,
    from: String,
) -> Result<(), Failure> {
    let (id, name) = (new.id, new.name.clone());
    context
        .client
        .restore_volume(new, address.to_string())
        .await?;
    until_ready(context, &name).await?;
    until_it_comes(context, id, &name).await?;
    let pairs = [
        ("volume", name.clone()),
        ("shows", from.clone()),
        ("the rest comes", "see `ubsctl resilver ls --watch`".into()),
    ];
    let json = json!({ "name": name, "id": id.to_string(), "backup": from, "instant": true });
    one(context.format, "BackupRestore", &name, &pairs, json);
    Ok(())
}

/// Waits until all storage servers have found the backup, or one says why not.
async fn until_it_comes(context: &Context, id: VolumeId, name: &str) -> Result<(), Failure> {
    for _ in 0..BEGIN_LOOKS_MAX {
        let volume = context.volume(&id.to_string()).await?;
        let all = context.client.resilvers(named("")).await?;
        let all = all.running.iter().chain(&all.history);
        let comes = all.filter(|r| r.report.volume == id).count();
        if volume.restores_from.is_empty() || comes >= volume.slices.len() {
            return Ok(());
        }
        let stores = context.client.stores(named("")).await?.list;
        if let Some((store, why)) = stores.iter().find_map(|store| not_restored(store, id)) {
            return Err(Failure::error(format!(
                "volume {name} is there, but {} on {} says: {why}; mend that, and it goes on by itself",
                store.id, store.server_name
            )));
        }
        tokio::time::sleep(BEGIN_PAUSE).await;
    }
    remark(&format!(
        "ubsctl: not all storage servers have begun to fetch it; see `ubsctl volume explain {name}`"
    ));
    Ok(())
}

/// A store that says why the backup of this volume does not come.
fn not_restored(store: &StoreView, volume: VolumeId) -> Option<(&StoreView, &str)> {
    let mut troubles = store.report.iter().flat_map(|report| &report.not_restored);
    let ours = troubles.find(|trouble| trouble.volume == volume)?;
    Some((store, &ours.why))
}

/// Makes a volume that holds all, or none.
async fn make(
    context: &Context,
    reader: &Reader<'_, backup::jobs::Remote>,
    new: NewVolume,
    from: &str,
) -> Result<u64, Failure> {
    let (id, name) = (new.id, new.name.clone());
    context.client.create_volume(new).await?;
    let done = async {
        until_ready(context, &name).await?;
        fill(context, reader, (id, from)).await
    };
    let done = done.await;
    if done.is_err()
        && let Err(also) = context.client.delete_volume(id, true).await
    {
        remark(&format!(
            "ubsctl: delete volume {name}, which is not whole: {also}"
        ));
    }
    done
}

fn volume(id: VolumeId, name: String, point: &Point, replicas: Option<u8>) -> NewVolume {
    NewVolume {
        replicas: replicas.unwrap_or(point.volume.replicas),
        shard_bytes: point.volume.shard_bytes,
        sector_size: point.volume.sector_size,
        ..NewVolume::new(id, name, point.volume.size_blocks * u64::from(BLOCK_BYTES))
    }
}

async fn fill(
    context: &Context,
    reader: &Reader<'_, backup::jobs::Remote>,
    (volume, from): (VolumeId, &str),
) -> Result<u64, Failure> {
    let filler = Filler::attach(context, volume).await?;
    let bar = progress(from.to_owned(), reader.point().volume.size_blocks);
    let write = |(range, bytes): (_, Vec<u8>)| {
        let filler = &filler;
        async move {
            let length = bytes.len() as u64;
            filler.write(range, bytes).await?;
            Ok::<_, Failure>((range, length))
        }
    };
    let pieces = reader.blocks().map_err(Failure::from).map_ok(|step| {
        let pieces = step.iter().flat_map(Blocks::runs);
        let pieces = pieces.map(|(range, bytes)| Ok((range, bytes.to_vec())));
        iter(pieces.collect::<Vec<_>>())
    });
    let mut written_bytes = 0;
    let filled = async {
        let mut written = pin!(
            pieces
                .try_flatten()
                .map_ok(write)
                .try_buffer_unordered(WRITES_MAX)
        );
        while let Some(done) = written.next().await {
            let (range, length) = done?;
            written_bytes += length;
            bar.set_position(range.end().0);
            bar.set_message(size(written_bytes));
        }
        filler.flush().await
    };
    let filled = filled.await;
    bar.finish_and_clear();
    // Also after an error: the volume is deleted then.
    let detached = filler.detach().await;
    filled.and(detached)?;
    Ok(written_bytes)
}
