//! `ubsctl backup create`.

use super::find::{Kept, full_name};
use super::ls::to_json;
use super::prune::all_but;
use super::turn::{Terminal, at_work, claim};
use super::{Remote, Safe};
use crate::context::Context;
use crate::failure::Failure;
use crate::find::named;
use crate::output::{one, remark, size};
use crate::snapshot::progress;
use backup::format::{BackupError, Place, Point, Sizes, Snapshot, Turn, Volume, Writer};
use backup::reader::{READS_MAX, Reader, WINDOW_BLOCKS, runs};
use control_api::{SnapshotView, VolumeView};
use control_state::{RefusalCode, VolumeChange};
use futures::stream::{StreamExt as _, TryStreamExt as _, iter};
use shardmap::dirty::BlockSet;
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, EXTENT_BLOCKS, Generation, Lba};
use std::collections::BTreeMap;
use std::pin::pin;
use uuid::Uuid;

pub(super) async fn run(
    context: &Context,
    safe: &Safe,
    what: (&str, Option<u32>),
) -> Result<(), Failure> {
    match back_up(context, safe, what, |_| true).await? {
        End::Made(older) => older,
        End::NotWanted => Ok(()),
        End::Busy(busy) => Err(busy.into()),
    }
}

/// What came of a backup.
pub(super) enum End {
    /// And what came of giving up older ones.
    Made(Result<(), Failure>),
    /// Somebody else is at work on the points of the volume.
    Busy(BackupError),
    /// Not any more, when it was our turn.
    NotWanted,
}

/// Makes a point if it is our turn, and the volume still wants one then.
pub(super) async fn back_up(
    context: &Context,
    safe: &Safe,
    (wanted, keep): (&str, Option<u32>),
    is_wanted: impl Fn(&VolumeView) -> bool,
) -> Result<End, Failure> {
    let volume = context.volume(wanted).await?;
    refuse(&volume)?;
    let place = Place {
        cluster: context.client.cluster().await?.uuid,
        volume: Uuid::from_bytes(volume.id.0),
    };
    // A number that no snapshot has, even if the bucket has lost its points.
    let ours = ours(context, safe, &volume).await?;
    let above = ours
        .iter()
        .filter_map(|s| number(safe, s))
        .max()
        .unwrap_or(0);
    let turn = Turn::take(
        &safe.bucket,
        place,
        (&claim("backup create"), above),
        &Terminal,
    )
    .await;
    let turn = match turn {
        Err(busy @ BackupError::Busy(_)) => return Ok(End::Busy(busy)),
        turn => turn?,
    };
    // Somebody else may have made one just before.
    let now = context.volume(&volume.id.to_string()).await;
    if !now.as_ref().is_ok_and(&is_wanted) {
        // What is left is void, or the next one finds out that nobody is at work.
        if let Err(why) = turn.give_back().await {
            remark(&format!(
                "ubsctl: no backup is made; what was put into the bucket for it stays until the next one: {why}"
            ));
        }
        return now.map(|_| End::NotWanted);
    }
    let work = at_work(&turn, make(context, safe, &turn, &volume));
    let made = context.interrupts.during(work).await;
    let made = match made.unwrap_or_else(|| Err(interrupted(&volume))) {
        Ok(made) => made,
        Err(why) => {
            if let Err(also) = turn.abandon().await {
                remark(&format!(
                    "ubsctl: what was sent is deleted by the next backup: {also}"
                ));
            }
            return Err(why);
        }
    };
    // From here on the point counts, whatever happens.
    record(context, safe, &volume, (turn.number(), &made.point)).await;
    give_back(context, made.base.iter()).await;
    if let Err(why) = tidy(safe, &turn).await {
        remark(&format!(
            "ubsctl: the backup is made; what earlier ones have left stays: {why}"
        ));
    }
    let kept = Kept::of(place, volume.name.clone());
    let deleted = match keep {
        Some(keep) => all_but(context, safe, &kept, keep)
            .await
            .map(|done| done.names),
        None => Ok(Vec::new()),
    };
    print(context, &kept, (turn.number(), &made), &deleted);
    let older = deleted.map(drop).map_err(|why| {
        Failure::error(format!(
            "the backup is made, and older ones are not deleted: {why}"
        ))
    });
    Ok(End::Made(older))
}

fn interrupted(volume: &VolumeView) -> Failure {
    Failure::error(format!(
        "interrupted: volume {} has no new backup, and keeps those before",
        volume.name
    ))
}

/// Deletes what nobody needs any more.
async fn tidy(safe: &Safe, turn: &Turn<'_, Remote>) -> Result<(), BackupError> {
    turn.rest().await?;
    if turn.has_leftovers() {
        turn.sweep(&safe.vault, &Terminal).await?;
    }
    Ok(())
}

/// So that the cluster knows when the last one was made.
async fn record(context: &Context, safe: &Safe, volume: &VolumeView, (point, made): (u32, &Point)) {
    let change = VolumeChange::BackedUp {
        bucket: safe.name.clone(),
        point,
        at_unix_ms: made.snapshot.created_unix_ms,
    };
    if let Err(why) = context.client.change_volume(volume.id, change).await {
        remark(&format!(
            "ubsctl: the backup is made, and metad does not note that: {why}"
        ));
    }
}

fn print(
    context: &Context,
    kept: &Kept,
    (number, made): (u32, &Made),
    deleted: &Result<Vec<String>, Failure>,
) {
    let name = full_name(&made.point, number);
    let since = made.since.map(|since| format!("{}@{since}", kept.name));
    let mut pairs = vec![
        ("backup", name.clone()),
        ("since", since.unwrap_or_else(|| "-".into())),
        ("sent", size(made.point.sent_bytes)),
    ];
    let mut json = to_json(kept, number, &made.point);
    json["since"] = made.since.into();
    if let Ok(names) = deleted
        && !names.is_empty()
    {
        pairs.push(("deleted", names.join(", ")));
        json["deleted"] = names.clone().into();
    }
    one(context.format, "Backup", &name, &pairs, json);
}

fn refuse(volume: &VolumeView) -> Result<(), Failure> {
    let name = &volume.name;
    if !volume.shows.is_empty() {
        return Err(Failure::Unsafe(format!(
            "{name} is a view of {}; back up that volume",
            volume.shows
        )));
    }
    if volume.open_access {
        return Err(Failure::Unsafe(format!(
            "{name} is open to standard NVMe hosts and has no snapshots; back it up where it is mounted"
        )));
    }
    Ok(())
}

/// Snapshots that were made for this bucket.
async fn ours(
    context: &Context,
    safe: &Safe,
    volume: &VolumeView,
) -> Result<Vec<SnapshotView>, Failure> {
    let all = context
        .client
        .snapshots(named(&volume.id.to_string()))
        .await?;
    let mut all = all.list;
    all.retain(|s| number(safe, s).is_some());
    Ok(all)
}

fn snapshot_name(safe: &Safe, number: u32) -> String {
    format!("backup-{}-{number}", safe.name)
}

/// Number of the point that it was made for.
fn number(safe: &Safe, snapshot: &SnapshotView) -> Option<u32> {
    let number = snapshot
        .name
        .strip_prefix(&format!("backup-{}-", safe.name))?;
    number.parse().ok()
}

struct Made {
    point: Point,
    /// Number of the point that it looks through to.
    since: Option<u32>,
    /// The snapshot of that one. It was needed to know what has changed.
    base: Option<SnapshotView>,
}

async fn make(
    context: &Context,
    safe: &Safe,
    turn: &Turn<'_, Remote>,
    volume: &VolumeView,
) -> Result<Made, Failure> {
    let before = ours(context, safe, volume).await?;
    let points = turn.points(&safe.vault).await?;
    let base = points.iter().rev().find_map(|stored| {
        let point = stored.point.as_ref().ok().filter(|_| stored.same_key)?;
        let shown = before
            .iter()
            .find(|s| !s.pending && facts(s) == point.snapshot)?;
        Some((stored.job.number, point, shown))
    });
    // What an interrupted run has left; nothing looks through to it.
    let spared = base.map(|(_, _, shown)| shown.generation);
    give_back(
        context,
        before.iter().filter(|s| Some(s.generation) != spared),
    )
    .await;

    let snapshot = snap(context, volume, snapshot_name(safe, turn.number())).await?;
    // It may have grown since.
    let volume = &context.volume(&volume.id.to_string()).await?;
    let reader = Reader::open(&context.client, context.timeout, volume, &snapshot).await?;
    let base_point = base.map(|(_, point, _)| point);
    let mut writer = Writer::begin(turn, &safe.vault, Sizes::default(), base_point).await?;
    let after = spared.unwrap_or(Generation(0));
    send(&reader, (volume, &snapshot), after, &mut writer).await?;
    let point = writer
        .finish(volume_facts(volume, &snapshot), facts(&snapshot))
        .await?;
    Ok(Made {
        point,
        since: base.map(|(number, ..)| number),
        base: base.map(|(.., shown)| shown.clone()),
    })
}

/// Makes a snapshot and waits until it is complete.
async fn snap(
    context: &Context,
    volume: &VolumeView,
    name: String,
) -> Result<SnapshotView, Failure> {
    let shown = format!("{}@{name}", volume.name);
    let asked = context
        .client
        .create_snapshot([volume.id].into(), name.clone())
        .await;
    asked.map_err(|why| match why.refusal() {
        Some(RefusalCode::NameTaken) => Failure::error(format!(
            "another backup of {} was made meanwhile, with snapshot {shown}; run it again",
            volume.name
        )),
        _ => why.into(),
    })?;
    let complete = |s: Option<&SnapshotView>| match s {
        None => Err(Failure::error(format!(
            "somebody has deleted snapshot {shown}; run it again"
        ))),
        Some(s) => Ok(Some(s.clone()).filter(|s| !s.pending)),
    };
    let which = format!("{}@{name}", volume.id);
    context.follow_snapshot(&which, complete).await?.ok_or_else(|| {
        Failure::error(format!(
            "snapshot {shown} is still pending, so that nothing was sent; see `ubsctl volume explain {}`, and run it \
             again",
            volume.name
        ))
    })
}

/// Deletes snapshots that are not needed any more. What keeps one is told, and tried again the next time.
async fn give_back(context: &Context, all: impl Iterator<Item = &SnapshotView>) {
    for s in all {
        if let Err(why) = context.client.delete_snapshot(s.volume, s.generation).await {
            remark(&format!(
                "ubsctl: snapshot {}@{} stays: {why}",
                s.volume_name, s.name
            ));
        }
    }
}

async fn send(
    reader: &Reader,
    (volume, snapshot): (&VolumeView, &SnapshotView),
    after: Generation,
    writer: &mut Writer<'_, Remote>,
) -> Result<(), Failure> {
    let bar = progress(
        format!("{}@{}", volume.name, snapshot.name),
        volume.map.size_blocks,
    );
    let anew = writer.resent().cloned();
    let size_blocks = volume.map.size_blocks;
    let windows = (0..).map(|window| window * WINDOW_BLOCKS);
    let changes = reader
        .changes(after, Lba(0))
        .zip(iter(windows))
        .map(|(blocks, start)| {
            let mut blocks = blocks?;
            if let Some(anew) = &anew {
                blocks.merge(&part(anew, start, size_blocks));
            }
            Ok::<_, Failure>(iter(extents(&blocks).into_iter().map(Ok)))
        });
    let read = |(extent, blocks): (u64, u16)| async move {
        let (first, count) = (
            blocks.trailing_zeros(),
            16 - blocks.leading_zeros() - blocks.trailing_zeros(),
        );
        let start = Lba(extent * u64::from(EXTENT_BLOCKS) + u64::from(first));
        let range = BlockRange::new(start, Blocks(count)).expect("in the volume");
        let bytes = reader.read(range).await;
        let bytes = bytes.map_err(|why| unreadable(range, &why))?;
        Ok::<_, Failure>((extent, blocks, choose(bytes, blocks >> first)))
    };
    let mut read = pin!(changes.try_flatten().map_ok(read).try_buffered(READS_MAX));
    while let Some((extent, blocks, bytes)) = read.try_next().await? {
        writer.add(extent, blocks, &bytes).await?;
        bar.set_position(extent * u64::from(EXTENT_BLOCKS));
        bar.set_message(size(writer.sent_bytes()));
    }
    bar.finish_and_clear();
    Ok(())
}

fn unreadable(range: BlockRange, why: &backup::reader::Fault) -> Failure {
    let (from, bytes) = (range.offset_bytes(), range.blocks().0 * BLOCK_BYTES);
    Failure::error(format!(
        "no backup was made, because the {bytes} bytes at {from} of the volume cannot be read: {why}; run it again. A medium \
         error that stays ends when somebody writes there, and earlier points may have what was there"
    ))
}

/// What a set has of one window.
fn part(set: &BlockSet, start: u64, size_blocks: u64) -> BlockSet {
    let mut part = BlockSet::new();
    let blocks = WINDOW_BLOCKS.min(size_blocks.saturating_sub(start));
    let blocks = Blocks(u32::try_from(blocks).expect("a window is short"));
    if let Some(window) = BlockRange::new(Lba(start), blocks) {
        part.insert(window);
        part.intersect(set);
    }
    part
}

/// The blocks of each extent: bit i is block i.
fn extents(blocks: &BlockSet) -> BTreeMap<u64, u16> {
    let mut extents: BTreeMap<u64, u16> = BTreeMap::new();
    for (start, count) in runs(blocks) {
        let run = BlockRange::new(start, Blocks(count)).into_iter();
        for piece in run.flat_map(|run| run.split_at_multiples(EXTENT_BLOCKS)) {
            let unit = u64::from(EXTENT_BLOCKS);
            let (extent, first) = (piece.start().0 / unit, piece.start().0 % unit);
            let mask = ((1_u32 << piece.blocks().0) - 1) << first;
            *extents.entry(extent).or_default() |= u16::try_from(mask).expect("in the extent");
        }
    }
    extents
}

/// The chosen ones of blocks that were read, bit i being the i-th of them.
fn choose(bytes: Vec<u8>, chosen: u16) -> Vec<u8> {
    let blocks = bytes.chunks(BLOCK_BYTES as usize).enumerate();
    if blocks.len() == chosen.count_ones() as usize {
        return bytes;
    }
    let chosen = blocks.filter(|(at, _)| chosen >> at & 1 == 1);
    chosen
        .flat_map(|(_, block)| block.iter().copied())
        .collect()
}

fn facts(snapshot: &SnapshotView) -> Snapshot {
    Snapshot {
        name: snapshot.name.clone(),
        generation: snapshot.generation.0,
        created_unix_ms: snapshot.created_unix_ms,
    }
}

fn volume_facts(volume: &VolumeView, snapshot: &SnapshotView) -> Volume {
    Volume {
        id: Uuid::from_bytes(volume.id.0),
        name: volume.name.clone(),
        size_blocks: volume.map.size_blocks,
        replicas: volume.map.replicas(),
        shard_bytes: u64::from(volume.map.shape.shard_blocks) * u64::from(BLOCK_BYTES),
        sector_size: snapshot.sector_size,
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn blocks_are_told_by_extent() {
        let mut set = BlockSet::new();
        for (start, count) in [(3, 2), (15, 18), (40, 1)] {
            set.insert(BlockRange::new(Lba(start), Blocks(count)).unwrap());
        }
        let found: Vec<_> = extents(&set).into_iter().collect();
        assert_eq!(found, [(0, 0x8018), (1, 0xffff), (2, 0x0101)]);
        assert_eq!(part(&set, 0, 20).len_blocks(), 2 + 5);
        assert!(part(&set, WINDOW_BLOCKS, 20).is_empty());
    }

    #[test]
    fn only_chosen_blocks_are_sent() {
        let bytes: Vec<u8> = (1..=3).flat_map(|fill| [fill; 4096]).collect();
        assert_eq!(choose(bytes.clone(), 0b111), bytes);
        let two = choose(bytes, 0b101);
        assert_eq!((two.len(), two[0], two[4096]), (8192, 1, 3));
    }
}
