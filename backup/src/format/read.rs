//! Reads a point: which blocks it has, and what is in them.

use super::map::{Directory, Entry, Map, PAGE_EXTENTS, Piece};
use super::pack;
use super::point::{self, Point};
use super::{BackupError, Job, Object, Place, Vault};
use bucket::frame::Kind;
use bucket::{Bucket, Fault, Part};
use bytes::Bytes;
use futures::stream::{self, Stream, StreamExt as _, TryStreamExt as _};
use shardmap::dirty::BlockSet;
use shardmap::units::{self, BLOCK_BYTES, BlockRange, EXTENT_BLOCKS, Lba};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// Extents that are read at a time: 8 MiB of the volume.
const STEP_EXTENTS: u64 = 128;
/// Steps under way: with what they unpack, at most 100 MiB.
const STEPS_MAX: usize = 6;
/// Bytes between two frames that are read and thrown away rather than asked for around.
const GAP_BYTES_MAX: u32 = 128 << 10;
/// Maps that are asked for at a time.
const MAPS_MAX: usize = 8;

/// Blocks of one extent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocks {
    pub extent: u64,
    /// Which blocks of it: bit i is block i.
    pub blocks: u16,
    /// What they hold, in ascending order.
    pub data: Bytes,
}

impl Blocks {
    /// Neighbouring blocks, and what they hold.
    pub fn runs(&self) -> Vec<(BlockRange, &[u8])> {
        let first = self.extent * u64::from(EXTENT_BLOCKS);
        let each = (0..16).filter(|block| self.blocks >> block & 1 == 1);
        let each: Vec<u64> = each.collect();
        let mut rest = &self.data[..];
        let runs = each.chunk_by(|a, b| a + 1 == *b).map(|run| {
            let count = u32::try_from(run.len()).expect("at most 16");
            let (bytes, after) = rest.split_at(run.len() * BLOCK_BYTES as usize);
            rest = after;
            let range = BlockRange::new(Lba(first + run[0]), units::Blocks(count));
            (range.expect("in a volume"), bytes)
        });
        runs.collect()
    }
}

/// What a point has of 64 MiB of its volume.
#[derive(Debug)]
pub struct Page {
    entries: Vec<(usize, Entry)>,
}

impl Page {
    /// Blocks of a page.
    pub const BLOCKS: u64 = PAGE_EXTENTS * EXTENT_BLOCKS as u64;

    /// Blocks that are not zero.
    pub fn blocks(&self) -> BlockSet {
        let mut all = BlockSet::new();
        for (_, entry) in &self.entries {
            let first = entry.extent * u64::from(EXTENT_BLOCKS);
            let blocks = (0..16).filter(|block| entry.blocks() >> block & 1 == 1);
            let one = |block| BlockRange::new(Lba(first + block), units::Blocks(1));
            blocks.for_each(|block| all.insert(one(block).expect("in a volume")));
        }
        all
    }
}

/// A point that is open for reading.
#[derive(Debug)]
pub struct Reader<'a, B> {
    bucket: &'a B,
    place: Place,
    vault: Vault,
    point: Point,
    layers: Vec<Vec<(Map, Directory)>>,
}

pub(super) async fn read_point(
    bucket: &impl Bucket,
    place: &Place,
    job: Job,
    vault: &Vault,
) -> Result<(Point, Vault), BackupError> {
    let name = place.name(job, Object::Point);
    let object = bucket.get(&name, Part::All).await?;
    point::read(Kind::Point, place.cluster, (&name, vault), &object)
}

impl<'a, B: Bucket> Reader<'a, B> {
    /// Opens the point of a job.
    pub async fn open(
        bucket: &'a B,
        place: Place,
        job: Job,
        vault: &Vault,
    ) -> Result<Self, BackupError> {
        let (point, vault) = read_point(bucket, &place, job, vault).await?;
        Self::of(bucket, place, point, vault).await
    }

    pub(super) async fn of(
        bucket: &'a B,
        place: Place,
        point: Point,
        vault: Vault,
    ) -> Result<Self, BackupError> {
        let mut reader = Self {
            bucket,
            place,
            vault,
            point,
            layers: Vec::new(),
        };
        for layer in &reader.point.layers {
            let maps = stream::iter(layer.maps.clone()).map(|map| reader.directory(map));
            let maps = maps.buffered(MAPS_MAX).try_collect().await?;
            reader.layers.push(maps);
        }
        Ok(reader)
    }

    pub const fn point(&self) -> &Point {
        &self.point
    }

    async fn directory(&self, map: Map) -> Result<(Map, Directory), BackupError> {
        let name = self.place.name(map.job, Object::Map(map.number));
        let damaged = |what| BackupError::damaged(&name, what);
        let range = map.directory().map_err(damaged)?;
        let bytes = self.part(&name, range).await?;
        let directory = map.read_directory(&bytes, &self.vault.seal(&name));
        Ok((map, directory.map_err(damaged)?))
    }

    /// An object that ends too early is damaged, and the server is not to blame.
    async fn part(&self, name: &str, range: Range<u64>) -> Result<Bytes, BackupError> {
        match self.bucket.get(name, Part::Range(range)).await {
            Err(Fault::TooShort(what)) => Err(BackupError::damaged(name, what)),
            Err(Fault::NotThere(_)) => Err(BackupError::damaged(name, "it is not there")),
            answered => Ok(answered?),
        }
    }

    /// All maps with the number of their layer, the newest first.
    fn maps(&self) -> impl Iterator<Item = (usize, &(Map, Directory))> {
        let layers = self.layers.iter().enumerate();
        layers.flat_map(|(number, maps)| maps.iter().map(move |map| (number, map)))
    }

    /// Pages of which something is known, ascending.
    pub fn pages(&self) -> BTreeSet<u32> {
        let pages = self
            .maps()
            .flat_map(|(_, (_, directory))| directory.pages());
        pages.collect()
    }

    /// What counts of a page, by extent, with the layer that says it.
    pub(super) async fn page(&self, page: u32) -> Result<Vec<(usize, Entry)>, BackupError> {
        let mut known = vec![0_u16; usize::try_from(PAGE_EXTENTS).expect("1024")];
        let mut all = Vec::new();
        for (layer, (map, directory)) in self.maps() {
            let Some(record) = directory.find(page) else {
                continue;
            };
            let name = self.place.name(map.job, Object::Map(map.number));
            let bytes = self.part(&name, record.range()).await?;
            let entries = directory.read_page(record, &bytes, &self.vault.seal(&name));
            for entry in entries.map_err(|what| BackupError::damaged(&name, what))? {
                if entry.extent * u64::from(EXTENT_BLOCKS) >= self.point.volume.size_blocks {
                    let what = "it has blocks behind the end of the volume";
                    return Err(BackupError::damaged(&name, what));
                }
                let at = usize::try_from(entry.extent % PAGE_EXTENTS).expect("below 1024");
                let entry = entry.without(known[at]);
                known[at] |= entry.known();
                if entry.known() != 0 {
                    all.push((layer, entry));
                }
            }
        }
        all.sort_by_key(|(layer, entry)| (entry.extent, *layer));
        Ok(all)
    }

    /// All blocks that are not zero, in ascending order. After an error it goes on behind what could not be read.
    pub fn blocks(&self) -> impl Stream<Item = Result<Vec<Blocks>, BackupError>> {
        let pages = stream::iter(self.pages())
            .map(|page| self.page(page))
            .buffered(2);
        let steps = pages.flat_map(|page| match page {
            Ok(entries) => stream::iter(steps(&entries).into_iter().map(Ok).collect::<Vec<_>>()),
            Err(error) => stream::iter(vec![Err(error)]),
        });
        let steps = steps.map(|step| async { self.step(step?).await });
        steps.buffered(STEPS_MAX)
    }

    /// What is known of a page.
    ///
    /// # Errors
    /// A map cannot be read.
    pub async fn open_page(&self, page: u32) -> Result<Page, BackupError> {
        let entries = self.page(page).await?;
        Ok(Page { entries })
    }

    /// The blocks of a page that some of its extents have, in ascending order.
    ///
    /// # Errors
    /// Some of it cannot be read.
    pub async fn read(&self, page: &Page, extents: Range<u64>) -> Result<Vec<Blocks>, BackupError> {
        let wanted = page.entries.iter();
        let wanted = wanted.filter(|(_, entry)| extents.contains(&entry.extent));
        let pieces: Vec<Piece> = wanted.filter_map(|(_, entry)| entry.piece).collect();
        if pieces.is_empty() {
            return Ok(Vec::new());
        }
        self.step(pieces).await
    }

    async fn step(&self, pieces: Vec<Piece>) -> Result<Vec<Blocks>, BackupError> {
        let mut found: BTreeMap<u64, Vec<(u16, Bytes)>> = BTreeMap::new();
        for run in runs(pieces) {
            let name = self.place.name(run[0].job, Object::Pack(run[0].pack));
            let (from, seal) = (run[0].frame.offset, self.vault.seal(&name));
            let end = run
                .iter()
                .map(|piece| piece.frame.offset + piece.frame.length)
                .max();
            let range = u64::from(from)..end.expect("not empty").into();
            let bytes = self.part(&name, range).await?;
            for piece in run {
                let at = (piece.frame.offset - from) as usize;
                let frame = &bytes[at..at + piece.frame.length as usize];
                let data = pack::read(frame, &seal, &piece.frame);
                let data = data.map_err(|what| BackupError::damaged(&name, what))?;
                let data = pack::choose(&data.into(), piece.frame.blocks, piece.blocks);
                found
                    .entry(piece.frame.extent)
                    .or_default()
                    .push((piece.blocks, data));
            }
        }
        Ok(found
            .into_iter()
            .map(|(extent, parts)| joined(extent, parts))
            .collect())
    }
}

/// Blocks of one extent that are in several frames.
fn joined(extent: u64, mut parts: Vec<(u16, Bytes)>) -> Blocks {
    if let [_] = parts[..] {
        let (blocks, data) = parts.remove(0);
        return Blocks {
            extent,
            blocks,
            data,
        };
    }
    let blocks = parts.iter().fold(0, |all, (blocks, _)| all | blocks);
    let each = (0..16).filter(|block| blocks >> block & 1 == 1);
    let of = |block: i32| {
        let part = parts.iter().find(|(blocks, _)| blocks >> block & 1 == 1);
        let (blocks, data) = part.expect("it is in one of them");
        pack::choose(data, *blocks, 1 << block)
    };
    let data: Vec<u8> = each.flat_map(of).collect();
    Blocks {
        extent,
        blocks,
        data: data.into(),
    }
}

fn steps(entries: &[(usize, Entry)]) -> Vec<Vec<Piece>> {
    let of = |entry: &Entry| entry.extent / STEP_EXTENTS;
    let steps = entries.chunk_by(|(_, a), (_, b)| of(a) == of(b));
    let pieces = steps.map(|step| step.iter().filter_map(|(_, entry)| entry.piece).collect());
    pieces
        .filter(|pieces: &Vec<Piece>| !pieces.is_empty())
        .collect()
}

/// Pieces that one request fetches: of one pack, and close to each other.
fn runs(mut pieces: Vec<Piece>) -> Vec<Vec<Piece>> {
    pieces.sort_by_key(|piece| (piece.job, piece.pack, piece.frame.offset));
    let close = |a: &Piece, b: &Piece| {
        let end = a.frame.offset + a.frame.length;
        (a.job, a.pack) == (b.job, b.pack) && b.frame.offset <= end.saturating_add(GAP_BYTES_MAX)
    };
    pieces.chunk_by(close).map(<[Piece]>::to_vec).collect()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn neighbouring_blocks_are_written_at_once() {
        let data: Vec<u8> = (1..=4).flat_map(|fill| [fill; 4096]).collect();
        let blocks = Blocks {
            extent: 2,
            blocks: 0b1000_0000_0000_0111,
            data: data.into(),
        };
        let found = blocks.runs();
        let places = found.iter();
        let places = places.map(|(r, b)| (r.start().0, r.blocks().0, b[0], b.len()));
        assert_eq!(
            places.collect::<Vec<_>>(),
            [(32, 3, 1, 12288), (47, 1, 4, 4096)]
        );
    }
}
