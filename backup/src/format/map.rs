//! Maps: which blocks of a volume are in which frame. Cut into pages of 64 MiB of volume, so that a reader needs one
//! request for a page, and never all of it.

use super::Job;
use super::cipher::Seal;
use super::pack::{Codec, Frame, expand, squeeze};
use bucket::frame::{self, Header};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

pub(super) const PAGE_EXTENTS: u64 = 1024;
/// Most entries of a page: each block in a frame of its own.
const PAGE_ENTRIES_MAX: usize = 1024 * 16;
const _: () = assert!(PAGE_ENTRIES_MAX as u64 == PAGE_EXTENTS * 16);
/// Most packs that one map may name: 128 TiB of data.
const PACKS_MAX: usize = 1 << 24;
/// Longest directory of a map: a page for each of as many entries as are written into one, and more.
const DIRECTORY_BYTES_MAX: u32 = 16 << 20;

/// What a map says of some blocks of an extent, 32 bytes.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct EntryRecord {
    extent: U64,
    blocks: U16, // that are in the frame, and count
    zero: U16,   // that are zero
    lost: U16,   // that no store could read; none yet
    frame: U16,  // that the frame has
    pack: U32,   // number in the map's list
    offset: U32,
    length: U32,
    digest: U32, // CRC32C over the CRC32Cs of the frame's blocks
}

/// Where a page is in its map, 24 bytes.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct PageRecord {
    page: U32,
    offset: U32,
    length: U32, // compressed and sealed
    entries: U32,
    checksum: U32, // CRC32C over these bytes
    codec: U16,
    reserved: U16,
}

const ENTRY_BYTES: usize = size_of::<EntryRecord>();
const DIRECTORY_ENTRY_BYTES: usize = size_of::<PageRecord>();
const _: () = assert!(ENTRY_BYTES == 32 && DIRECTORY_ENTRY_BYTES == 24);

/// Consecutive packs of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Packs {
    pub job: Job,
    pub first: u32,
    pub count: u32,
}

/// A map, as a point names it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Map {
    pub job: Job,
    pub number: u32,
    pub first_page: u32,
    pub last_page: u32,
    pub directory_offset: u32,
    pub directory_bytes: u32,
    /// CRC32C of that.
    pub directory_crc: u32,
    /// Packs that it names. Entries count through them.
    pub packs: Vec<Packs>,
}

/// What is known of some blocks of an extent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) extent: u64,
    pub(super) zero: u16,
    pub(super) piece: Option<Piece>,
}

/// Blocks that are in a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    pub(super) job: Job,
    pub(super) pack: u32,
    pub(super) frame: Frame,
    pub(super) blocks: u16,
}

impl Entry {
    pub(super) fn blocks(&self) -> u16 {
        self.piece.map_or(0, |piece| piece.blocks)
    }

    /// Blocks of which it says something.
    pub(super) fn known(&self) -> u16 {
        self.blocks() | self.zero
    }

    /// What is left of it if something newer knows these blocks.
    pub(super) fn without(mut self, blocks: u16) -> Self {
        self.zero &= !blocks;
        if let Some(piece) = &mut self.piece {
            piece.blocks &= !blocks;
        }
        self.piece = self.piece.filter(|piece| piece.blocks != 0);
        self
    }
}

pub(super) fn page_of(extent: u64) -> u32 {
    u32::try_from(extent / PAGE_EXTENTS).expect("volume of at most 16 PiB")
}

/// Writes a map; entries come in the order of their extents.
pub(super) struct MapWriter {
    object: Vec<u8>,
    seal: Seal,
    directory: Vec<PageRecord>,
    page: u32,
    entries: Vec<EntryRecord>,
    entries_before: usize,
    packs: Vec<Packs>,
    numbers: BTreeMap<(Job, u32), u32>,
}

impl MapWriter {
    pub(super) fn new(header: &Header, seal: Seal) -> Self {
        Self {
            object: frame::begin(header),
            seal,
            directory: Vec::new(),
            page: 0,
            entries: Vec::new(),
            entries_before: 0,
            packs: Vec::new(),
            numbers: BTreeMap::new(),
        }
    }

    /// Whether the next entry is better in another map.
    pub(super) fn is_full(&self, next: &Entry, entries_max: usize) -> bool {
        let entries = self.entries_before + self.entries.len();
        entries >= entries_max && page_of(next.extent) != self.page
    }

    pub(super) fn push(&mut self, entry: &Entry) {
        let page = page_of(entry.extent);
        if page != self.page {
            self.end_page();
            self.page = page;
        }
        let frame = entry.piece.map(|piece| piece.frame);
        let of = |field: fn(Frame) -> u32| frame.map_or(0, field).into();
        let pack = entry.piece.map(|piece| self.number(piece.job, piece.pack));
        self.entries.push(EntryRecord {
            extent: entry.extent.into(),
            blocks: entry.blocks().into(),
            zero: entry.zero.into(),
            lost: 0.into(),
            frame: frame.map_or(0, |frame| frame.blocks).into(),
            pack: pack.unwrap_or(0).into(),
            offset: of(|frame| frame.offset),
            length: of(|frame| frame.length),
            digest: of(|frame| frame.digest),
        });
    }

    fn number(&mut self, job: Job, pack: u32) -> u32 {
        let next = u32::try_from(self.numbers.len()).expect("fewer packs than entries");
        let number = *self.numbers.entry((job, pack)).or_insert(next);
        if number == next {
            match self.packs.last_mut() {
                Some(last) if last.job == job && last.first + last.count == pack => last.count += 1,
                _ => self.packs.push(Packs {
                    job,
                    first: pack,
                    count: 1,
                }),
            }
        }
        number
    }

    fn end_page(&mut self) {
        if self.entries.is_empty() {
            return;
        }
        let (codec, mut bytes) = squeeze(self.entries.as_bytes());
        let offset = self.object.len();
        self.seal.close(offset as u64, &mut bytes);
        self.directory.push(PageRecord {
            page: self.page.into(),
            offset: short(offset).into(),
            length: short(bytes.len()).into(),
            entries: short(self.entries.len()).into(),
            checksum: crc32c::crc32c(&bytes).into(),
            codec: (codec as u16).into(),
            reserved: 0.into(),
        });
        self.object.extend_from_slice(&bytes);
        self.entries_before += self.entries.len();
        self.entries.clear();
    }

    /// The object and how points name it; nothing if there was no entry.
    pub(super) fn finish(mut self, job: Job, number: u32) -> Option<(Bytes, Map)> {
        self.end_page();
        let first_page = self.directory.first()?.page.get();
        let offset = self.object.len();
        let mut directory = self.directory.as_bytes().to_vec();
        self.seal.close(offset as u64, &mut directory);
        self.object.extend_from_slice(&directory);
        let map = Map {
            job,
            number,
            first_page,
            last_page: self.page,
            directory_offset: short(offset),
            directory_bytes: short(directory.len()),
            directory_crc: crc32c::crc32c(&directory),
            packs: self.packs,
        };
        Some((frame::finish(self.object), map))
    }
}

fn short(length: usize) -> u32 {
    u32::try_from(length).expect("a map is cut before")
}

/// The pages of a map.
#[derive(Debug)]
pub(super) struct Directory {
    pages: Vec<PageRecord>,
    packs: Vec<(Job, u32)>,
}

impl Map {
    pub(super) fn directory(&self) -> Result<std::ops::Range<u64>, &'static str> {
        if self.directory_bytes > DIRECTORY_BYTES_MAX {
            return Err("its directory is too long");
        }
        let from = u64::from(self.directory_offset);
        Ok(from..from + u64::from(self.directory_bytes))
    }

    pub(super) fn read_directory(
        &self,
        bytes: &[u8],
        seal: &Seal,
    ) -> Result<Directory, &'static str> {
        if crc32c::crc32c(bytes) != self.directory_crc {
            return Err("its directory has a wrong checksum");
        }
        let bytes = seal.open(self.directory_offset.into(), bytes);
        let bytes = bytes.ok_or("its directory was sealed as another one")?;
        let pages =
            <[PageRecord]>::ref_from_bytes(&bytes).map_err(|_| "its directory is cut off")?;
        let pages = pages.to_vec();
        let ascending = pages
            .windows(2)
            .all(|two| two[0].page.get() < two[1].page.get());
        let ends = pages.first().zip(pages.last());
        let ends = ends.map(|(first, last)| (first.page.get(), last.page.get()));
        if !ascending || ends != Some((self.first_page, self.last_page)) {
            return Err("its directory is not in order");
        }
        let count: usize = self.packs.iter().map(|packs| packs.count as usize).sum();
        if count > PACKS_MAX {
            return Err("it names too many packs");
        }
        let each = |packs: &Packs| {
            let (job, first) = (packs.job, packs.first);
            (0..packs.count).map(move |n| (job, first.saturating_add(n)))
        };
        let packs = self.packs.iter().flat_map(each).collect();
        Ok(Directory { pages, packs })
    }
}

impl Directory {
    pub(super) fn pages(&self) -> impl Iterator<Item = u32> {
        self.pages.iter().map(|page| page.page.get())
    }

    /// Where a page is, if the map has it.
    pub(super) fn find(&self, page: u32) -> Option<&PageRecord> {
        let at = self
            .pages
            .binary_search_by_key(&page, |record| record.page.get());
        at.ok().map(|at| &self.pages[at])
    }

    pub(super) fn read_page(
        &self,
        record: &PageRecord,
        bytes: &[u8],
        seal: &Seal,
    ) -> Result<Vec<Entry>, &'static str> {
        if crc32c::crc32c(bytes) != record.checksum.get() {
            return Err("a page has a wrong checksum");
        }
        let count = record.entries.get() as usize;
        let codec = Codec::read(record.codec.get()).filter(|_| count <= PAGE_ENTRIES_MAX);
        let codec = codec.ok_or("a page is compressed in an unknown way, or too long")?;
        let bytes = seal.open(record.offset.get().into(), bytes);
        let bytes = bytes.ok_or("a page was sealed as another one")?;
        let bytes = expand(codec, &bytes, count * ENTRY_BYTES).ok_or("a page does not unpack")?;
        let records = <[EntryRecord]>::ref_from_bytes(&bytes).map_err(|_| "a page is cut off")?;
        let mut entries: Vec<Entry> = Vec::with_capacity(count);
        // Of the extent of the last entry.
        let mut known = 0;
        for one in records {
            let entry = self
                .entry(one)
                .ok_or("an entry makes no sense, or a later release wrote it")?;
            match entries.last() {
                Some(last) if last.extent == entry.extent => {}
                Some(last) if last.extent > entry.extent => return Err("a page is not in order"),
                _ => known = 0,
            }
            if page_of(entry.extent) != record.page.get() || known & entry.known() != 0 {
                return Err("entries overlap, or are in the wrong page");
            }
            known |= entry.known();
            entries.push(entry);
        }
        Ok(entries)
    }

    fn entry(&self, record: &EntryRecord) -> Option<Entry> {
        let (blocks, frame) = (record.blocks.get(), record.frame.get());
        let (extent, zero) = (record.extent.get(), record.zero.get());
        let is_sane = blocks & (zero | !frame) == 0 && record.lost.get() == 0;
        if !is_sane || extent / PAGE_EXTENTS > u32::MAX.into() {
            return None;
        }
        let piece = if blocks == 0 {
            None
        } else {
            let (job, pack) = *self.packs.get(record.pack.get() as usize)?;
            let frame = Frame {
                extent,
                blocks: frame,
                offset: record.offset.get(),
                length: record.length.get(),
                digest: record.digest.get(),
            };
            frame.offset.checked_add(frame.length)?;
            Some(Piece {
                job,
                pack,
                frame,
                blocks,
            })
        };
        Some(Entry {
            extent,
            zero,
            piece,
        })
    }
}

impl PageRecord {
    /// Where it is in its map.
    pub(super) fn range(&self) -> std::ops::Range<u64> {
        let from = u64::from(self.offset.get());
        from..from + u64::from(self.length.get())
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::format::Cipher;
    use bucket::frame::Kind;
    use uuid::Uuid;

    const JOB: Job = Job {
        number: 3,
        random: 4,
    };

    fn entry(extent: u64, pack: u32, blocks: u16, zero: u16) -> Entry {
        let frame = Frame {
            extent,
            blocks: blocks | 0x8000,
            offset: 64,
            length: 99,
            digest: 5,
        };
        let piece = Piece {
            job: JOB,
            pack,
            frame,
            blocks,
        };
        let piece = (blocks != 0).then_some(piece);
        Entry {
            extent,
            zero,
            piece,
        }
    }

    fn written(entries: &[Entry], cipher: &Cipher) -> (Bytes, Map) {
        let header = Header {
            salt: cipher.mark(),
            ..Header::plain(Kind::Map, Uuid::nil())
        };
        let mut map = MapWriter::new(&header, cipher.seal("m"));
        entries.iter().for_each(|entry| map.push(entry));
        map.finish(JOB, 0).unwrap()
    }

    fn read(object: &Bytes, map: &Map, cipher: &Cipher) -> Result<Vec<Entry>, &'static str> {
        let part = |range: std::ops::Range<u64>| {
            let range = usize::try_from(range.start).unwrap()..usize::try_from(range.end).unwrap();
            object.get(range).ok_or("cut off")
        };
        let seal = cipher.seal("m");
        let directory = map.read_directory(part(map.directory()?)?, &seal)?;
        let mut all = Vec::new();
        for page in directory.pages() {
            let record = directory.find(page).unwrap();
            all.extend(directory.read_page(record, part(record.range())?, &seal)?);
        }
        Ok(all)
    }

    #[test]
    fn entries_read_back_and_packs_are_told_in_runs() {
        let entries = [
            entry(3, 5, 1, 2),
            entry(3, 6, 4, 0),
            entry(1024, 7, 0xff, 0),
            entry(1025, 5, 0, 0xffff),
            entry(5000, 1, 0xff, 0x100),
        ];
        for cipher in [Cipher::default(), Cipher::with_key(&[1; 32])] {
            let (object, map) = written(&entries, &cipher);
            assert_eq!(read(&object, &map, &cipher).unwrap(), entries);
            assert_eq!((map.first_page, map.last_page), (0, 4));
            let runs: Vec<_> = map
                .packs
                .iter()
                .map(|packs| (packs.first, packs.count))
                .collect();
            assert_eq!(runs, [(5, 3), (1, 1)]);
            let json = serde_json::to_string(&map).unwrap();
            assert_eq!(serde_json::from_str::<Map>(&json).unwrap(), map);
        }
    }

    #[test]
    fn no_flipped_bit_is_read() {
        let cipher = Cipher::default();
        let entries = [entry(3, 5, 1, 2), entry(1024, 7, 0xff, 0)];
        let (object, map) = written(&entries, &cipher);
        let end = object.len() - frame::END_BYTES;
        for bit in frame::HEADER_BYTES * 8..end * 8 {
            let mut harmed = object.to_vec();
            harmed[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&harmed.into(), &map, &cipher).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn entries_that_make_no_sense_are_refused() {
        let cipher = Cipher::default();
        let mut past = entry(5, 0, 1, 0);
        past.piece.as_mut().unwrap().frame.offset = u32::MAX;
        let mut more = entry(5, 0, 1, 0);
        more.piece.as_mut().unwrap().frame.blocks = 2;
        for entries in [
            vec![entry(3, 5, 1, 1)],
            vec![entry(3, 5, 1, 0), entry(3, 5, 3, 0)],
            vec![entry(3, 5, 1, 0), entry(2, 5, 1, 0)],
            vec![past],
            vec![more],
        ] {
            let (object, map) = written(&entries, &cipher);
            assert!(read(&object, &map, &cipher).is_err(), "{entries:?}");
        }
    }
}
