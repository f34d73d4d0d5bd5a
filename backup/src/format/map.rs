//! Encodes and decodes a backup's index, the *map*, which records the compressed chunk (*frame*) that holds each block
//! of the volume. A map is divided into pages that cover 64 MiB of the volume, so that a reader can fetch one page with
//! one request.

use super::Job;
use super::cipher::ObjectCipher;
use super::pack::{Codec, Frame, compress, decompress};
use bucket::frame::{self, Header};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

pub(super) const PAGE_EXTENTS: u64 = 1024;
/// The maximum number of entries in a page, reached when each block is in its own frame.
const PAGE_ENTRIES_MAX: usize = 1024 * 16;
const _: () = assert!(PAGE_ENTRIES_MAX as u64 == PAGE_EXTENTS * 16);
/// The maximum number of packs that one map may refer to, which corresponds to 128 TiB of data.
const PACKS_MAX: usize = 1 << 24;
/// The maximum size of a directory. It is enough for a map in which every entry has its own page.
const DIRECTORY_BYTES_MAX: u32 = 16 << 20;

/// The stored form of an entry, 32 bytes.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct EntryRecord {
    extent: U64,
    blocks: U16, // live blocks in the frame
    zero: U16,   // blocks that are zero
    lost: U16,   // reserved for blocks that no store could read
    frame: U16,  // all blocks in the frame
    pack: U32,   // index into the map's list of packs
    offset: U32,
    length: U32,
    digest: U32, // CRC32C over the CRC32Cs of the frame's blocks
}

/// The position of a page in its map, 24 bytes.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub(super) struct PageRecord {
    page: U32,
    offset: U32,
    length: U32, // after compression and encryption
    entries: U32,
    checksum: U32, // CRC32C of the stored page
    codec: U16,
    reserved: U16,
}

const ENTRY_BYTES: usize = size_of::<EntryRecord>();
const DIRECTORY_ENTRY_BYTES: usize = size_of::<PageRecord>();
const _: () = assert!(ENTRY_BYTES == 32 && DIRECTORY_ENTRY_BYTES == 24);

/// Consecutive packs of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PackRun {
    pub job: Job,
    pub first: u32,
    pub count: u32,
}

/// The description of a map in a backup's record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Map {
    pub job: Job,
    pub number: u32,
    pub first_page: u32,
    pub last_page: u32,
    pub directory_offset: u32,
    pub directory_bytes: u32,
    /// CRC32C of the directory.
    pub directory_crc: u32,
    /// The packs that the map refers to. Each entry stores an index into this sequence.
    pub packs: Vec<PackRun>,
}

/// Some blocks of an extent, which are zero or in one frame.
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

    /// Returns the blocks that the entry covers.
    pub(super) fn covered(&self) -> u16 {
        self.blocks() | self.zero
    }

    /// Converts the entry to its stored form. `packs` are the sorted packs of the map.
    fn record(&self, packs: &[(Job, u32)]) -> EntryRecord {
        let frame = self.piece.map(|piece| piece.frame);
        let of = |field: fn(Frame) -> u32| frame.map_or(0, field).into();
        let index = |piece: Piece| packs.partition_point(|pack| *pack < (piece.job, piece.pack));
        EntryRecord {
            extent: self.extent.into(),
            blocks: self.blocks().into(),
            zero: self.zero.into(),
            lost: 0.into(),
            frame: frame.map_or(0, |frame| frame.blocks).into(),
            pack: to_u32(self.piece.map_or(0, index)).into(),
            offset: of(|frame| frame.offset),
            length: of(|frame| frame.length),
            digest: of(|frame| frame.digest),
        }
    }

    /// Removes the blocks that a newer layer covers.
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
    header: Header,
    object_cipher: ObjectCipher,
    entries: Vec<Entry>,
}

impl MapWriter {
    pub(super) fn new(header: &Header, object_cipher: ObjectCipher) -> Self {
        Self {
            header: *header,
            object_cipher,
            entries: Vec::new(),
        }
    }

    /// Returns whether the next entry should begin a new map.
    pub(super) fn is_full(&self, next: &Entry, entries_max: usize) -> bool {
        let ends_page = |last: &Entry| page_of(last.extent) != page_of(next.extent);
        self.entries.len() >= entries_max && self.entries.last().is_some_and(ends_page)
    }

    pub(super) fn push(&mut self, entry: &Entry) {
        self.entries.push(*entry);
    }

    /// Returns the object and its description, or `None` if there was no entry.
    pub(super) fn finish(self, job: Job, number: u32) -> Option<(Bytes, Map)> {
        let first_page = page_of(self.entries.first()?.extent);
        let last_page = page_of(self.entries.last()?.extent);
        // Sorted packs form few runs even if the entries alternate between jobs, which keeps the record short.
        let pieces = self.entries.iter().filter_map(|entry| entry.piece);
        let packs: BTreeSet<(Job, u32)> = pieces.map(|piece| (piece.job, piece.pack)).collect();
        let packs = Vec::from_iter(packs);
        let mut object = frame::begin(&self.header);
        let pages = self
            .entries
            .chunk_by(|a, b| page_of(a.extent) == page_of(b.extent));
        let directory = pages.map(|page| self.append_page(&mut object, page, &packs));
        let mut directory = Vec::from_iter(directory).as_bytes().to_vec();
        let offset = object.len();
        self.object_cipher.encrypt(offset as u64, &mut directory);
        object.extend_from_slice(&directory);
        let runs = packs
            .chunk_by(|a, b| (a.0, a.1 + 1) == *b)
            .map(|run| PackRun {
                job: run[0].0,
                first: run[0].1,
                count: to_u32(run.len()),
            });
        let map = Map {
            job,
            number,
            first_page,
            last_page,
            directory_offset: to_u32(offset),
            directory_bytes: to_u32(directory.len()),
            directory_crc: crc_fast::crc32_iscsi(&directory),
            packs: runs.collect(),
        };
        Some((frame::finish(object), map))
    }

    fn append_page(
        &self,
        object: &mut Vec<u8>,
        entries: &[Entry],
        packs: &[(Job, u32)],
    ) -> PageRecord {
        let records = Vec::from_iter(entries.iter().map(|entry| entry.record(packs)));
        let (codec, mut bytes) = compress(records.as_bytes());
        let offset = object.len();
        self.object_cipher.encrypt(offset as u64, &mut bytes);
        object.extend_from_slice(&bytes);
        PageRecord {
            page: page_of(entries[0].extent).into(),
            offset: to_u32(offset).into(),
            length: to_u32(bytes.len()).into(),
            entries: to_u32(entries.len()).into(),
            checksum: crc_fast::crc32_iscsi(&bytes).into(),
            codec: (codec as u16).into(),
            reserved: 0.into(),
        }
    }
}

fn to_u32(length: usize) -> u32 {
    u32::try_from(length).expect("a map is smaller than 4 GiB")
}

/// The index of a map's pages.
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
        object_cipher: &ObjectCipher,
    ) -> Result<Directory, &'static str> {
        if crc_fast::crc32_iscsi(bytes) != self.directory_crc {
            return Err("its directory has a wrong checksum");
        }
        let bytes = object_cipher.decrypt(self.directory_offset.into(), bytes);
        let bytes = bytes.ok_or("its directory fails authentication")?;
        let pages =
            <[PageRecord]>::ref_from_bytes(&bytes).map_err(|_| "its directory is truncated")?;
        let pages = pages.to_vec();
        let ascending = pages
            .windows(2)
            .all(|two| two[0].page.get() < two[1].page.get());
        let ends = pages.first().zip(pages.last());
        let ends = ends.map(|(first, last)| (first.page.get(), last.page.get()));
        if !ascending || ends != Some((self.first_page, self.last_page)) {
            return Err("its directory is not sorted");
        }
        let count: usize = self.packs.iter().map(|packs| packs.count as usize).sum();
        if count > PACKS_MAX {
            return Err("it refers to too many packs");
        }
        let each = |packs: &PackRun| {
            let (job, first) = (packs.job, packs.first);
            (0..packs.count).map(move |n| (job, first.saturating_add(n)))
        };
        let packs = self.packs.iter().flat_map(each).collect();
        Ok(Directory { pages, packs })
    }
}

impl Directory {
    pub(super) fn memory_bytes(&self) -> usize {
        size_of_val(&self.pages[..]) + size_of_val(&self.packs[..])
    }

    pub(super) fn pages(&self) -> impl Iterator<Item = u32> {
        self.pages.iter().map(|page| page.page.get())
    }

    /// Returns the pages at or after `from`, each with its number of entries.
    pub(super) fn entry_counts(&self, from: u32) -> impl Iterator<Item = (u32, u32)> {
        let first = self.pages.partition_point(|page| page.page.get() < from);
        let pages = self.pages[first..].iter();
        pages.map(|page| (page.page.get(), page.entries.get()))
    }

    /// Returns the location of a page, if the map has that page.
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
        object_cipher: &ObjectCipher,
    ) -> Result<Vec<Entry>, &'static str> {
        if crc_fast::crc32_iscsi(bytes) != record.checksum.get() {
            return Err("a page has a wrong checksum");
        }
        let count = record.entries.get() as usize;
        let codec = Codec::read(record.codec.get()).filter(|_| count <= PAGE_ENTRIES_MAX);
        let codec = codec.ok_or("a page has an unknown compression or is too long")?;
        let bytes = object_cipher.decrypt(record.offset.get().into(), bytes);
        let bytes = bytes.ok_or("a page fails authentication")?;
        let bytes = decompress(codec, &bytes, count * ENTRY_BYTES)
            .ok_or("a page cannot be decompressed")?;
        let records = <[EntryRecord]>::ref_from_bytes(&bytes).map_err(|_| "a page is truncated")?;
        let mut entries: Vec<Entry> = Vec::with_capacity(count);
        // The blocks that earlier entries of the same extent cover.
        let mut covered = 0;
        for one in records {
            let entry = self
                .entry(one)
                .ok_or("an entry is invalid, or a later release wrote it")?;
            match entries.last() {
                Some(last) if last.extent == entry.extent => {}
                Some(last) if last.extent > entry.extent => return Err("a page is not sorted"),
                _ => covered = 0,
            }
            if page_of(entry.extent) != record.page.get() || covered & entry.covered() != 0 {
                return Err("entries overlap, or are in the wrong page");
            }
            covered |= entry.covered();
            entries.push(entry);
        }
        Ok(entries)
    }

    fn entry(&self, record: &EntryRecord) -> Option<Entry> {
        let (blocks, frame) = (record.blocks.get(), record.frame.get());
        let (extent, zero) = (record.extent.get(), record.zero.get());
        let is_valid = blocks & (zero | !frame) == 0 && record.lost.get() == 0;
        if !is_valid || extent / PAGE_EXTENTS > u32::MAX.into() {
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
    /// Returns the byte range of the page in its map object.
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
            key_id: cipher.key_id(),
            ..Header::plain(Kind::Map, Uuid::nil())
        };
        let mut map = MapWriter::new(&header, cipher.for_object("m"));
        entries.iter().for_each(|entry| map.push(entry));
        map.finish(JOB, 0).unwrap()
    }

    fn read(object: &Bytes, map: &Map, cipher: &Cipher) -> Result<Vec<Entry>, &'static str> {
        let part = |range: std::ops::Range<u64>| {
            let range = usize::try_from(range.start).unwrap()..usize::try_from(range.end).unwrap();
            object.get(range).ok_or("cut off")
        };
        let object_cipher = cipher.for_object("m");
        let directory = map.read_directory(part(map.directory()?)?, &object_cipher)?;
        let mut all = Vec::new();
        for page in directory.pages() {
            let record = directory.find(page).unwrap();
            all.extend(directory.read_page(record, part(record.range())?, &object_cipher)?);
        }
        Ok(all)
    }

    #[test]
    fn entries_read_back_and_packs_are_listed_in_runs() {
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
            assert_eq!(runs, [(1, 1), (5, 3)]);
            let json = serde_json::to_string(&map).unwrap();
            assert_eq!(serde_json::from_str::<Map>(&json).unwrap(), map);
        }
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let cipher = Cipher::default();
        let entries = [entry(3, 5, 1, 2), entry(1024, 7, 0xff, 0)];
        let (object, map) = written(&entries, &cipher);
        let end = object.len() - frame::TRAILER_BYTES;
        for bit in frame::HEADER_BYTES * 8..end * 8 {
            let mut corrupted = object.to_vec();
            corrupted[bit / 8] ^= 1 << (bit % 8);
            assert!(read(&corrupted.into(), &map, &cipher).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn invalid_entries_are_rejected() {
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
