//! The journal: a history in serialized, append-only form. It must be stored outside the machine under test.
//!
//! A record is `length (1 byte) | postcard of [Record] | CRC32C of both (4 bytes, little-endian)`. A tail that a crash
//! has torn is ignored. Any other corruption is an error.

use super::history::{History, Violation};
use super::record::{Action, Completion, Handover, OpId, Record, VolumeInfo, WriterId};
use super::stamp::Content;
use super::verdict::Verdict;
use crate::limits::RECORD_BYTES_MAX;
use shardmap::units::Lba;
use std::collections::BTreeSet;

const CRC_BYTES: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JournalFault {
    #[error("the journal is empty, or its first record does not describe a volume")]
    NoHeader,
    #[error("the journal is corrupt at byte {at_bytes}: valid records follow at byte {next_bytes}")]
    Corrupt { at_bytes: usize, next_bytes: usize },
    #[error("journal record {number}: {violation}")]
    Violation {
        /// The index of the record, starting at zero.
        number: usize,
        violation: Violation,
    },
}

/// A [`History`] that also serializes its events.
#[derive(Clone, Debug)]
pub struct Journal {
    history: History,
    /// The in-flight reads that have an `Issued` record.
    reads: BTreeSet<OpId>,
    unsaved: Vec<u8>,
}

#[derive(Clone, Debug)]
pub struct Loaded {
    /// The journal, which continues after the last complete record.
    pub journal: Journal,
    /// The length of the complete records. Truncate the file to this length before appending.
    pub valid_bytes: usize,
    /// Requests of fenced writers that succeeded, which is a fencing violation.
    pub fencing_violations: Vec<OpId>,
}

impl Journal {
    pub fn new(volume_info: VolumeInfo) -> Self {
        let mut journal = Self::of(History::new(volume_info));
        journal.append(&Record::Begun(volume_info));
        journal
    }

    const fn of(history: History) -> Self {
        Self {
            history,
            reads: BTreeSet::new(),
            unsaved: Vec::new(),
        }
    }

    pub fn load(saved: &[u8]) -> Result<Loaded, JournalFault> {
        let (records, valid_bytes) = decode(saved)?;
        let Some((Record::Begun(volume_info), rest)) = records.split_first() else {
            return Err(JournalFault::NoHeader);
        };
        let mut history = History::new(*volume_info);
        let mut fencing_violations = Vec::new();
        for (number, record) in (1..).zip(rest) {
            match history.replay(record) {
                Ok(()) => {}
                Err(Violation::FencedWriteSucceeded(op)) => fencing_violations.push(op),
                Err(violation @ (Violation::Malformed { .. } | Violation::BegunTwice)) => {
                    return Err(JournalFault::Violation { number, violation });
                }
            }
        }
        Ok(Loaded {
            journal: Self::of(history),
            valid_bytes,
            fencing_violations,
        })
    }

    pub const fn history(&self) -> &History {
        &self.history
    }

    /// Takes the bytes that must be saved, in order, before the next request goes to the device.
    pub fn take_unsaved(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.unsaved)
    }

    /// Calls [`History::hand_over`], and appends a record.
    pub fn hand_over(&mut self, how: Handover) -> WriterId {
        self.append(&Record::HandedOver(how));
        self.reads.clear();
        self.history.hand_over(how)
    }

    /// Calls [`History::issue`], and appends a record, except for a read that has only one legal result.
    pub fn issue(&mut self, writer: WriterId, action: Action) -> OpId {
        let is_recorded = match action {
            Action::Read { range } => !self.history.is_settled(range),
            Action::Write { .. } | Action::Zero { .. } | Action::Flush => true,
        };
        let op = self.history.issue(writer, action);
        if is_recorded {
            self.append(&Record::Issued { op, action });
            if matches!(action, Action::Read { .. }) {
                self.reads.insert(op);
            }
        }
        op
    }

    /// Calls [`History::end`], and appends a record if the request has an `Issued` record.
    pub fn end(&mut self, op: OpId, how: Completion) -> Result<(), Violation> {
        let is_read = self.history.is_open_read(op);
        if !is_read || self.reads.remove(&op) {
            self.append(&Record::Ended { op, how });
        }
        self.history.end(op, how)
    }

    /// Calls [`History::check_read`], and appends a record if the result constrains later reads.
    pub fn check_read(&mut self, read: OpId, lba: Lba, content: &Content) -> Verdict {
        let (verdict, observation) = self.history.check_read_and_observe(read, lba, content);
        if let Some(observation) = observation.filter(|_| self.reads.contains(&read)) {
            let lba = lba.0;
            self.append(&Record::Observed {
                op: read,
                lba,
                observation,
            });
        }
        verdict
    }

    fn append(&mut self, record: &Record) {
        encode(record, &mut self.unsaved);
    }
}

pub fn encode(record: &Record, out: &mut Vec<u8>) {
    let body = postcard::to_vec(record).expect("serializing to memory cannot fail");
    let start = out.len();
    let length = u8::try_from(body.len()).expect("a record is short");
    out.push(length);
    out.extend_from_slice(&body);
    let crc = crc_fast::crc32_iscsi(&out[start..]);
    out.extend_from_slice(&crc.to_le_bytes());
    assert!(out.len() - start <= RECORD_BYTES_MAX, "a record is short");
}

/// Decodes all complete records. Also returns their total length in bytes.
pub fn decode(bytes: &[u8]) -> Result<(Vec<Record>, usize), JournalFault> {
    let mut records = Vec::new();
    let mut at = 0;
    while let Some((record, next)) = decode_one(bytes, at) {
        records.push(record);
        at = next;
    }
    let later = (at + 1..bytes.len()).find(|next| decode_one(bytes, *next).is_some());
    match later {
        Some(next_bytes) => Err(JournalFault::Corrupt {
            at_bytes: at,
            next_bytes,
        }),
        None => Ok((records, at)),
    }
}

fn decode_one(bytes: &[u8], at: usize) -> Option<(Record, usize)> {
    let length = usize::from(*bytes.get(at)?);
    let crc_at = at + 1 + length;
    let next = crc_at + CRC_BYTES;
    let stored = bytes.get(crc_at..next)?;
    if length == 0 || crc_fast::crc32_iscsi(&bytes[at..crc_at]).to_le_bytes() != stored {
        return None;
    }
    let (record, rest) = postcard::take_from_bytes(&bytes[at + 1..crc_at]).ok()?;
    rest.is_empty().then_some((record, next))
}
