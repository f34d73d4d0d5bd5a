//! The stream format of `snapshot export`. A full stream holds a whole snapshot, and an incremental one holds the
//! changes since an earlier snapshot. `docs/internals/formats.md` specifies the bytes.
//!
//! ```text
//! begin, (data | zeroes)…, unreadable…, end          each a frame with a number and a checksum
//! ```

use backup::format::UnreadableBlocks;
use backup::jobs::JobError;
use crc_fast::{CrcAlgorithm, Digest};
use shardmap::units::{BLOCK_BYTES, BlockRange, Blocks, Lba};
use shardmap::zeroes::is_zero;
use std::io::{Read, Write};
use std::ops::Range;
use uuid::Uuid;

const MAGIC: [u8; 8] = *b"UBSDELTA";
const VERSION: u16 = 1;
const HEADER_BYTES: usize = 16;
pub(crate) const DATA_BLOCKS_MAX: u32 = 32;
/// The maximum length of a frame without its header. Data frames are the longest.
const BODY_BYTES_MAX: usize = 8 + DATA_BLOCKS_MAX as usize * BLOCK_BYTES as usize;
const FIXED_BYTES: usize = 56;

const BEGIN: u16 = 1;
const DATA: u16 = 2;
const ZEROES: u16 = 3;
const END: u16 = 4;
const UNREADABLE: u16 = 5;

/// Returns whether a file with these first bytes is a stream.
pub(crate) fn is_stream(head: &[u8]) -> bool {
    head.get(HEADER_BYTES..)
        .is_some_and(|body| body.starts_with(&MAGIC))
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header {
    pub volume: Uuid,
    pub size_blocks: u64,
    /// The generation of the base snapshot, or 0 for a full stream.
    pub since: u32,
    pub generation: u32,
    pub created_unix_ms: u64,
    pub volume_name: String,
    pub name: String,
    /// The name of the base snapshot. Empty for a full stream.
    pub since_name: String,
    /// Empty for a full stream, and for the streams of releases up to 0.4.
    pub base_samples: Vec<BaseSample>,
}

/// A block of the base snapshot that the stream does not change. If the target has other data there, the import cannot
/// produce the snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct BaseSample {
    pub(crate) lba: Lba,
    checksum: u64,
}

impl BaseSample {
    pub(crate) fn of(lba: Lba, block: &[u8]) -> Self {
        // Not CRC32C: blocks that end with their own CRC32C, as those of file systems do, would all have the same one.
        let checksum = crc_fast::checksum(CrcAlgorithm::Crc64Nvme, block);
        Self { lba, checksum }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    pub data_blocks: u64,
    pub zero_blocks: u64,
}

/// What a complete stream contained.
#[derive(Debug)]
pub struct Summary {
    pub header: Header,
    pub totals: Totals,
    pub unreadable: UnreadableBlocks,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Frame {
    Begin(Header),
    Data(Lba, Vec<u8>),
    Zeroes(Lba, u64),
    /// The zeroes of this block stand in for data that could not be read.
    Unreadable(Lba),
    End(Totals),
}

pub(crate) struct StreamWriter<W> {
    out: W,
    number: u32,
    totals: Totals,
    /// A run of zero blocks that has not been written yet, because the next blocks may extend it.
    zeroes: Option<(Lba, u64)>,
    /// The blocks beyond the end of the base snapshot that the stream has not reached yet.
    added: Range<u64>,
}

impl<W: Write> StreamWriter<W> {
    pub(crate) fn new(out: W, begin: &Header) -> std::io::Result<Self> {
        let mut sink = Self {
            out,
            number: 0,
            totals: Totals::default(),
            zeroes: None,
            added: begin.size_blocks..begin.size_blocks,
        };
        let mut body = Vec::with_capacity(FIXED_BYTES + 64);
        body.extend(MAGIC);
        body.extend(begin.volume.as_bytes());
        body.extend(begin.size_blocks.to_le_bytes());
        body.extend(begin.since.to_le_bytes());
        body.extend(begin.generation.to_le_bytes());
        body.extend(begin.created_unix_ms.to_le_bytes());
        body.extend([0; 8]);
        for text in [&begin.volume_name, &begin.name, &begin.since_name] {
            let len = u16::try_from(text.len()).expect("names are short");
            body.extend(len.to_le_bytes());
            body.extend(text.as_bytes());
        }
        for sample in &begin.base_samples {
            body.extend(sample.lba.0.to_le_bytes());
            body.extend(sample.checksum.to_le_bytes());
        }
        sink.frame(BEGIN, &[&body])?;
        Ok(sink)
    }

    /// Makes the stream cover every block beyond the end of its base. The import of the base has not cleared them, so a
    /// device may still have old data there.
    pub(crate) const fn set_base_size(&mut self, size_blocks: u64) {
        self.added.start = size_blocks;
    }

    /// Appends zeroes for the unwritten blocks between the end of the base and `end`.
    fn zero_added(&mut self, end: u64) -> std::io::Result<()> {
        let start = self.added.start;
        if start >= end {
            return Ok(());
        }
        self.added.start = end;
        self.zero(Lba(start), end - start)
    }

    /// Appends whole blocks, which must come in ascending order. Zero blocks are written as runs without data.
    pub(crate) fn blocks(&mut self, range: BlockRange, bytes: &[u8]) -> std::io::Result<()> {
        let block_bytes = BLOCK_BYTES as usize;
        assert_eq!(bytes.len(), range.blocks().0 as usize * block_bytes);
        self.zero_added(range.start().0)?;
        self.added.start = self.added.start.max(range.end().0);
        let mut rest = bytes;
        let mut lba = range.start().0;
        while !rest.is_empty() {
            let zero = is_zero(&rest[..block_bytes]);
            let alike = rest.chunks(block_bytes).take_while(|b| is_zero(b) == zero);
            let count = alike.count();
            let (part, after) = rest.split_at(count * block_bytes);
            if zero {
                self.zero(Lba(lba), count as u64)?;
            } else {
                self.end_zeroes()?;
                self.totals.data_blocks += count as u64;
                self.frame(DATA, &[&lba.to_le_bytes(), part])?;
            }
            (rest, lba) = (after, lba + count as u64);
        }
        Ok(())
    }

    fn zero(&mut self, lba: Lba, blocks: u64) -> std::io::Result<()> {
        match &mut self.zeroes {
            Some((start, count)) if start.0 + *count == lba.0 => {
                *count += blocks;
                Ok(())
            }
            _ => {
                self.end_zeroes()?;
                self.zeroes = Some((lba, blocks));
                Ok(())
            }
        }
    }

    fn end_zeroes(&mut self) -> std::io::Result<()> {
        let Some((lba, blocks)) = self.zeroes.take() else {
            return Ok(());
        };
        self.totals.zero_blocks += blocks;
        self.frame(ZEROES, &[&lba.0.to_le_bytes(), &blocks.to_le_bytes()])
    }

    fn end_blocks(&mut self) -> std::io::Result<()> {
        self.zero_added(self.added.end)?;
        self.end_zeroes()
    }

    /// Lists the blocks that were written as zeroes because they could not be read. Call this after the last block.
    pub(crate) fn unreadable(&mut self, blocks: &UnreadableBlocks) -> std::io::Result<()> {
        self.end_blocks()?;
        blocks
            .iter()
            .try_for_each(|lba| self.frame(UNREADABLE, &[&lba.0.to_le_bytes()]))
    }

    /// Writes the end frame. Without it, a reader treats the stream as truncated.
    pub(crate) fn end(mut self) -> std::io::Result<(W, Totals)> {
        self.end_blocks()?;
        let totals = self.totals;
        let counts = [totals.data_blocks, totals.zero_blocks].map(u64::to_le_bytes);
        self.frame(END, &[&counts[0], &counts[1]])?;
        self.out.flush()?;
        Ok((self.out, totals))
    }

    fn frame(&mut self, kind: u16, body: &[&[u8]]) -> std::io::Result<()> {
        let len: usize = body.iter().map(|part| part.len()).sum();
        assert!(len <= BODY_BYTES_MAX, "a frame of {len} bytes");
        let mut header = [0; HEADER_BYTES];
        header[4..6].copy_from_slice(&kind.to_le_bytes());
        header[6..8].copy_from_slice(&VERSION.to_le_bytes());
        header[8..12].copy_from_slice(&self.number.to_le_bytes());
        let len = u32::try_from(len).expect("the length was checked above");
        header[12..16].copy_from_slice(&len.to_le_bytes());
        let checksum = checksum(&header, body);
        header[..4].copy_from_slice(&checksum.to_le_bytes());
        self.number = self.number.wrapping_add(1);
        self.out.write_all(&header)?;
        body.iter().try_for_each(|part| self.out.write_all(part))
    }
}

/// Reads a stream as untrusted input, and validates every frame.
pub(crate) struct StreamReader<R> {
    input: R,
    number: u32,
    totals: Totals,
    /// The first block after the previous frame. The next frame must not start before it.
    next: Lba,
    size_blocks: u64,
}

fn corrupt(what: impl std::fmt::Display) -> JobError {
    JobError::Failed(format!(
        "the stream is corrupt: {what}; nothing after that point was written; export the snapshot again"
    ))
}

impl<R: Read> StreamReader<R> {
    /// Reads the first frame, which describes the stream.
    pub(crate) fn new(input: R) -> Result<(Self, Header), JobError> {
        let mut source = Self {
            input,
            number: 0,
            totals: Totals::default(),
            next: Lba(0),
            size_blocks: 0,
        };
        let Frame::Begin(begin) = source.next()? else {
            return Err(JobError::Failed(
                "the input is not a stream from `ubsctl snapshot export`".into(),
            ));
        };
        source.size_blocks = begin.size_blocks;
        Ok((source, begin))
    }

    /// Reads the next frame. Do not call this after [`Frame::End`].
    pub(crate) fn next(&mut self) -> Result<Frame, JobError> {
        let mut header = [0; HEADER_BYTES];
        self.fill(&mut header)?;
        let word = |at: usize| {
            u32::from_le_bytes(
                header[at..at + 4]
                    .try_into()
                    .expect("a range of four bytes"),
            )
        };
        let half = |at: usize| u16::from_le_bytes([header[at], header[at + 1]]);
        let (kind, version, number, len) = (half(4), half(6), word(8), word(12) as usize);
        if self.number == 0 && (kind != BEGIN || number != 0 || len > BODY_BYTES_MAX) {
            return Err(JobError::Failed(
                "the input is not a stream from `ubsctl snapshot export`".into(),
            ));
        }
        if len > BODY_BYTES_MAX {
            return Err(corrupt(format!(
                "frame {} is {len} bytes long",
                self.number
            )));
        }
        let mut body = vec![0; len];
        self.fill(&mut body)?;
        if checksum(&header, &[&body]) != word(0) {
            return Err(corrupt(format!(
                "frame {} has a wrong checksum",
                self.number
            )));
        }
        if number != self.number {
            return Err(corrupt(format!(
                "frame {number} was found instead of frame {}",
                self.number
            )));
        }
        if version != VERSION {
            return Err(JobError::Failed(format!(
                "the stream has version {version}, but this ubsctl supports version {VERSION}; use a newer ubsctl"
            )));
        }
        let frame = self.parse(kind, &body);
        self.number = self.number.wrapping_add(1);
        frame.ok_or_else(|| corrupt(format!("frame {number} is invalid")))
    }

    fn fill(&mut self, into: &mut [u8]) -> Result<(), JobError> {
        self.input.read_exact(into).map_err(|error| {
            if error.kind() == std::io::ErrorKind::UnexpectedEof {
                corrupt("it is truncated")
            } else {
                JobError::Failed(format!("cannot read the stream: {error}"))
            }
        })
    }

    fn parse(&mut self, kind: u16, body: &[u8]) -> Option<Frame> {
        match kind {
            BEGIN if self.number == 0 => parse_header(body).map(Frame::Begin),
            DATA => {
                let (lba, data) = body.split_first_chunk::<8>()?;
                let lba = Lba(u64::from_le_bytes(*lba));
                let whole = !data.is_empty() && data.len().is_multiple_of(BLOCK_BYTES as usize);
                let blocks = (data.len() / BLOCK_BYTES as usize) as u64;
                let fits = whole && self.advance(lba, blocks);
                self.totals.data_blocks += blocks;
                fits.then(|| Frame::Data(lba, data.to_vec()))
            }
            ZEROES => {
                let [lba, blocks] = words(body)?;
                let fits = blocks > 0 && self.advance(Lba(lba), blocks);
                self.totals.zero_blocks = self.totals.zero_blocks.checked_add(blocks)?;
                fits.then_some(Frame::Zeroes(Lba(lba), blocks))
            }
            UNREADABLE => {
                let lba = Lba(u64::from_le_bytes(body.try_into().ok()?));
                (lba < self.next).then_some(Frame::Unreadable(lba))
            }
            END => {
                let [data_blocks, zero_blocks] = words(body)?;
                let totals = Totals {
                    data_blocks,
                    zero_blocks,
                };
                (totals == self.totals).then_some(Frame::End(totals))
            }
            _ => None,
        }
    }

    /// Advances past a frame's blocks. Returns false if they are out of order or lie beyond the end of the volume.
    fn advance(&mut self, lba: Lba, blocks: u64) -> bool {
        let end = lba
            .0
            .checked_add(blocks)
            .filter(|end| *end <= self.size_blocks);
        let fits = lba >= self.next && end.is_some();
        self.next = Lba(end.unwrap_or(self.size_blocks));
        fits
    }
}

fn words(body: &[u8]) -> Option<[u64; 2]> {
    let (words, []) = body.as_chunks::<8>() else {
        return None;
    };
    let [one, two] = words else { return None };
    Some([*one, *two].map(u64::from_le_bytes))
}

fn parse_header(body: &[u8]) -> Option<Header> {
    let (fixed, mut texts) = body.split_at_checked(FIXED_BYTES)?;
    if fixed[..8] != MAGIC {
        return None;
    }
    let long = |at: usize| {
        u64::from_le_bytes(
            fixed[at..at + 8]
                .try_into()
                .expect("a range of eight bytes"),
        )
    };
    let word = |at: usize| {
        u32::from_le_bytes(fixed[at..at + 4].try_into().expect("a range of four bytes"))
    };
    let mut text = || {
        let (len, rest) = texts.split_first_chunk::<2>()?;
        let (text, rest) = rest.split_at_checked(u16::from_le_bytes(*len).into())?;
        texts = rest;
        String::from_utf8(text.to_vec()).ok()
    };
    let (volume_name, name, since_name) = (text()?, text()?, text()?);
    let size_blocks = long(24);
    // The size must fit into a `BlockRange` and into a file offset.
    if size_blocks == 0 || size_blocks > i64::MAX as u64 / u64::from(BLOCK_BYTES) {
        return None;
    }
    let sample = |bytes| {
        let [lba, checksum] = words(bytes)?;
        (lba < size_blocks).then_some(BaseSample {
            lba: Lba(lba),
            checksum,
        })
    };
    Some(Header {
        volume: Uuid::from_slice(&fixed[8..24]).ok()?,
        size_blocks,
        since: word(32),
        generation: word(36),
        created_unix_ms: long(40),
        volume_name,
        name,
        since_name,
        base_samples: texts.chunks(16).map(sample).collect::<Option<_>>()?,
    })
}

/// Splits a range into pieces that each fit into one data frame.
pub(crate) fn pieces(start: Lba, blocks: u32) -> impl Iterator<Item = BlockRange> {
    let range = BlockRange::new(start, Blocks(blocks));
    range
        .into_iter()
        .flat_map(|r| r.split_at_multiples(DATA_BLOCKS_MAX))
}

/// Returns the CRC-32C of a frame. It covers everything after the checksum field.
fn checksum(header: &[u8], body: &[&[u8]]) -> u32 {
    let mut crc = Digest::new(CrcAlgorithm::Crc32Iscsi);
    crc.update(&header[4..]);
    for part in body {
        crc.update(part);
    }
    u32::try_from(crc.finalize()).expect("the CRC has 32 bits")
}

#[cfg(test)]
mod test {
    use super::*;

    fn begin() -> Header {
        Header {
            volume: Uuid::from_u128(7),
            size_blocks: 100,
            since: 1,
            generation: 3,
            created_unix_ms: 5,
            volume_name: "data".into(),
            name: "b".into(),
            since_name: "a".into(),
            base_samples: Vec::new(),
        }
    }

    fn block(fill: u8) -> Vec<u8> {
        vec![fill; BLOCK_BYTES as usize]
    }

    fn stream() -> Vec<u8> {
        let mut sink = StreamWriter::new(Vec::new(), &begin()).unwrap();
        let range = |start, blocks| BlockRange::new(Lba(start), Blocks(blocks)).unwrap();
        let bytes = [block(1), block(0), block(0)].concat();
        sink.blocks(range(4, 3), &bytes).unwrap();
        sink.blocks(range(7, 2), &[block(0), block(2)].concat())
            .unwrap();
        sink.blocks(range(99, 1), &block(0)).unwrap();
        let (bytes, totals) = sink.end().unwrap();
        assert_eq!((totals.data_blocks, totals.zero_blocks), (2, 4));
        bytes
    }

    fn frames(bytes: &[u8]) -> Result<Vec<Frame>, JobError> {
        let (mut source, begun) = StreamReader::new(bytes)?;
        let mut frames = vec![Frame::Begin(begun)];
        while !matches!(frames.last(), Some(Frame::End(_))) {
            frames.push(source.next()?);
        }
        Ok(frames)
    }

    #[test]
    fn the_checksum_of_a_frame_in_parts_is_the_standard_crc32c() {
        assert_eq!(checksum(b"skip123", &[b"45", b"", b"6789"]), 0xe306_9283);
    }

    #[test]
    fn a_stream_round_trips_and_adjacent_zeroes_are_merged() {
        let totals = Totals {
            data_blocks: 2,
            zero_blocks: 4,
        };
        let expected = [
            Frame::Begin(begin()),
            Frame::Data(Lba(4), block(1)),
            Frame::Zeroes(Lba(5), 3),
            Frame::Data(Lba(8), block(2)),
            Frame::Zeroes(Lba(99), 1),
            Frame::End(totals),
        ];
        assert_eq!(frames(&stream()).unwrap(), expected);
    }

    #[test]
    fn every_flipped_bit_and_every_truncation_is_detected() {
        let whole = stream();
        for at in 0..whole.len() {
            assert!(frames(&whole[..at]).is_err(), "cut at {at}");
            let mut flipped = whole.clone();
            flipped[at] ^= 1 << (at % 8);
            assert!(frames(&flipped).is_err(), "bit in byte {at}");
        }
    }

    #[test]
    fn missing_duplicate_and_out_of_range_frames_are_detected() {
        let whole = stream();
        let mut starts = vec![0];
        while let Some(header) = whole
            .get(starts[starts.len() - 1]..)
            .filter(|b| !b.is_empty())
        {
            let len = u32::from_le_bytes(header[12..16].try_into().unwrap()) as usize;
            starts.push(starts[starts.len() - 1] + HEADER_BYTES + len);
        }
        for pair in starts.windows(2).skip(1) {
            let (before, rest) = whole.split_at(pair[0]);
            let (frame, after) = rest.split_at(pair[1] - pair[0]);
            assert!(frames(&[before, after].concat()).is_err(), "missing");
            if !after.is_empty() {
                assert!(
                    frames(&[before, frame, frame, after].concat()).is_err(),
                    "twice"
                );
            }
        }
        let small = Header {
            size_blocks: 8,
            ..begin()
        };
        let mut sink = StreamWriter::new(Vec::new(), &small).unwrap();
        let past = BlockRange::new(Lba(8), Blocks(1)).unwrap();
        sink.blocks(past, &block(1)).unwrap();
        assert!(frames(&sink.end().unwrap().0).is_err());
    }

    #[test]
    fn an_incremental_stream_covers_every_block_beyond_its_base() {
        let header = Header {
            volume: Uuid::nil(),
            size_blocks: 100,
            since: 1,
            generation: 2,
            created_unix_ms: 0,
            volume_name: "v".into(),
            name: "tue".into(),
            since_name: "mon".into(),
            base_samples: Vec::new(),
        };
        for (base_blocks, expected) in [
            (40, &[(40, 10), (52, 48)][..]),
            (51, &[(52, 48)]),
            (100, &[]),
            (200, &[]),
        ] {
            let mut sink = StreamWriter::new(Vec::new(), &header).unwrap();
            sink.set_base_size(base_blocks);
            for start in [5, 50] {
                let range = BlockRange::new(Lba(start), Blocks(2)).unwrap();
                sink.blocks(range, &[1; 8192]).unwrap();
            }
            let (bytes, _) = sink.end().unwrap();
            let (mut source, _) = StreamReader::new(bytes.as_slice()).unwrap();
            let mut zeroes = Vec::new();
            loop {
                match source.next().unwrap() {
                    Frame::Zeroes(lba, blocks) => zeroes.push((lba.0, blocks)),
                    Frame::End(_) => break,
                    Frame::Begin(_) | Frame::Data(..) | Frame::Unreadable(_) => {}
                }
            }
            assert_eq!(zeroes, expected);
        }
    }
}
