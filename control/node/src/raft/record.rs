//! Checksummed records for the log and for snapshots, because LMDB has no checksums of its own.
//!
//! ```text
//! record   crc32c u32 of all that follows | level u16 | kind u16 | body
//! entry    body = crc of the previous entry u32 | term u64 | index u64 | postcard(Entry)
//! others   body = postcard
//! ```
//!
//! All numbers are little-endian. A log entry includes the checksum of the previous one, so a missing or stale entry is
//! detected as well as a corrupt one.
//!
//! An entry is encoded at the level of its commands, and a snapshot at that of the state. Records that hold only
//! openraft's types have not changed since the first level, and are always encoded at that level.

use serde::Serialize;
use serde::de::DeserializeOwned;
use shardmap::level::{self, Level};
use std::io;

const HEADER_BYTES: usize = 8;
const ENTRY_HEADER_BYTES: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Entry = 1,
    Vote = 2,
    Committed = 3,
    Purged = 4,
    Snapshot = 5,
    SnapshotMeta = 6,
}

fn damaged(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

pub(crate) fn encode<T: Serialize>(level: Level, value: &T) -> io::Result<Vec<u8>> {
    level::at(level, || postcard::to_vec(value)).map_err(io::Error::other)
}

pub(crate) fn decode<T: DeserializeOwned>(level: Level, bytes: &[u8]) -> io::Result<T> {
    level::at(level, || postcard::from_bytes(bytes)).map_err(|e| damaged(e.to_string()))
}

fn frame(level: Level, kind: Kind, body: &[u8]) -> Vec<u8> {
    let mut record = Vec::with_capacity(HEADER_BYTES + body.len());
    record.extend_from_slice(&[0; 4]);
    record.extend_from_slice(&level.0.to_le_bytes());
    record.extend_from_slice(&(kind as u16).to_le_bytes());
    record.extend_from_slice(body);
    let crc = crc_fast::crc32_iscsi(&record[4..]);
    record[..4].copy_from_slice(&crc.to_le_bytes());
    record
}

struct Framed<'a> {
    crc: u32,
    level: Level,
    body: &'a [u8],
}

fn unframe(kind: Kind, record: &[u8]) -> io::Result<Framed<'_>> {
    let Some((header, body)) = record.split_first_chunk::<HEADER_BYTES>() else {
        return Err(damaged(format!("a record of {} bytes", record.len())));
    };
    let crc = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
    if crc != crc_fast::crc32_iscsi(&record[4..]) {
        return Err(damaged(format!("a {kind:?} record with a wrong checksum")));
    }
    let level = Level(u16::from_le_bytes([header[4], header[5]]));
    if !(Level::FIRST..=Level::NEWEST).contains(&level) {
        let remedy = if level < Level::FIRST {
            "an earlier build wrote it, whose files are not upgraded; begin with an empty directory"
        } else {
            "upgrade this program"
        };
        return Err(damaged(format!(
            "a record of {level}, this program supports up to {}: {remedy}",
            Level::NEWEST
        )));
    }
    let found = u16::from_le_bytes([header[6], header[7]]);
    if found != kind as u16 {
        return Err(damaged(format!(
            "a record of kind {found} where a {kind:?} should be"
        )));
    }
    Ok(Framed { crc, level, body })
}

/// Encodes a value that is the same at every level.
pub(crate) fn seal<T: Serialize>(kind: Kind, value: &T) -> Vec<u8> {
    seal_at(Level::FIRST, kind, value)
}

pub(crate) fn seal_at<T: Serialize>(level: Level, kind: Kind, value: &T) -> Vec<u8> {
    let body = encode(level, value).expect("no value needs a later level");
    frame(level, kind, &body)
}

pub(crate) fn open<T: DeserializeOwned>(kind: Kind, record: &[u8]) -> io::Result<T> {
    let Framed { level, body, .. } = unframe(kind, record)?;
    decode(level, body).map_err(|e| damaged(format!("a {kind:?} record: {e}")))
}

/// Verifies a record and returns its level.
pub(crate) fn level_of(kind: Kind, record: &[u8]) -> io::Result<Level> {
    unframe(kind, record).map(|framed| framed.level)
}

/// Encodes a log entry at a level. Returns its checksum, which the next entry includes, and the record.
pub(crate) fn seal_entry<T: Serialize>(
    level: Level,
    before: u32,
    term: u64,
    index: u64,
    entry: &T,
) -> (u32, Vec<u8>) {
    let mut body = Vec::with_capacity(256);
    body.extend_from_slice(&before.to_le_bytes());
    body.extend_from_slice(&term.to_le_bytes());
    body.extend_from_slice(&index.to_le_bytes());
    level::at(level, || postcard::to_extend(entry, &mut body))
        .expect("no value needs a later level");
    let record = frame(level, Kind::Entry, &body);
    let crc = u32::from_le_bytes([record[0], record[1], record[2], record[3]]);
    (crc, record)
}

pub(crate) struct OpenedEntry<T> {
    pub(crate) crc: u32,
    pub(crate) before: u32,
    pub(crate) index: u64,
    pub(crate) entry: T,
}

/// Decodes a log entry and verifies its checksum. The caller checks its link to the previous entry.
pub(crate) fn open_entry<T: DeserializeOwned>(record: &[u8]) -> io::Result<OpenedEntry<T>> {
    let Framed { crc, level, body } = unframe(Kind::Entry, record)?;
    let Some((header, rest)) = body.split_first_chunk::<ENTRY_HEADER_BYTES>() else {
        return Err(damaged("a log entry without a header"));
    };
    let before = u32::from_le_bytes([header[0], header[1], header[2], header[3]]);
    let index = u64::from_le_bytes(header[12..20].try_into().expect("eight bytes"));
    let entry = decode(level, rest)
        .map_err(|e| damaged(format!("log entry {index} cannot be decoded: {e}")))?;
    Ok(OpenedEntry {
        crc,
        before,
        index,
        entry,
    })
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn any_flipped_bit_is_found() {
        let (_, record) = seal_entry(Level::FIRST, 7, 2, 3, &"hello".to_owned());
        assert_eq!(open_entry::<String>(&record).unwrap().entry, "hello");
        for bit in 0..record.len() * 8 {
            let mut corrupt = record.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert!(open_entry::<String>(&corrupt).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn a_record_of_another_kind_is_refused() {
        let record = seal(Kind::Vote, &5u32);
        assert!(open::<u32>(Kind::Committed, &record).is_err());
        assert_eq!(open::<u32>(Kind::Vote, &record).unwrap(), 5);
    }

    #[test]
    fn a_record_of_an_unknown_level_is_refused_with_a_remedy() {
        let of = |level| open::<u32>(Kind::Vote, &seal_at(level, Kind::Vote, &5u32));
        let refusal = |level| of(level).unwrap_err().to_string();
        assert!(refusal(Level(10)).contains("begin with an empty directory"));
        assert!(refusal(Level::NEWEST.next()).contains("upgrade this program"));
        assert_eq!(of(Level::FIRST).unwrap(), 5);
        assert_eq!(of(Level::NEWEST).unwrap(), 5);
    }
}
