//! Saves the journal, either to a file that a later run can continue, or to a stream whose reader stores it.

use anyhow::{Context, Result, bail};
use rustix::fs::OFlags;
use shardmap::units::VolumeId;
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::{FileTypeExt, OpenOptionsExt};
use std::path::Path;
use ubs_verify::{Handover, Initial, Journal, OpId, VolumeInfo, WriterId};

/// A journal and the file or stream that it is saved to.
#[derive(Debug)]
pub(crate) struct JournalFile {
    pub(crate) journal: Journal,
    pub(crate) writer: WriterId,
    /// Requests of fenced writers that succeeded, according to the existing journal.
    pub(crate) fencing_violations: Vec<OpId>,
    sink: File,
}

/// The parameters for starting or continuing a journal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct JournalOptions {
    pub(crate) size_blocks: u64,
    /// For a new journal: whether the device contains only zeroes.
    pub(crate) fresh: bool,
    /// For an existing journal: what happened to the device since it was last written.
    pub(crate) handover: Handover,
}

impl JournalFile {
    /// Continues the journal at `path`. If there is none, starts a new one, or fails if `must_exist` is set.
    pub(crate) fn open(path: &Path, how: JournalOptions, must_exist: bool) -> Result<Self> {
        let at = || format!("journal {}", path.display());
        let kind = path.metadata().ok().map(|m| m.file_type());
        let stream = kind.is_some_and(|k| k.is_char_device() || k.is_fifo() || k.is_socket());
        let mut bytes = Vec::new();
        if !stream && kind.is_some() {
            let mut file = File::open(path).with_context(at)?;
            file.read_to_end(&mut bytes).with_context(at)?;
        }
        if bytes.is_empty() {
            if must_exist {
                bail!(
                    "{}: it does not exist, is empty, or cannot be read back",
                    at()
                );
            }
            return Self::begin(path, how, stream).with_context(at);
        }
        let loaded = Journal::load(&bytes).with_context(at)?;
        let known_blocks = loaded.journal.history().volume_info().size_blocks;
        if known_blocks > how.size_blocks {
            bail!(
                "{}: it covers {known_blocks} blocks, but the device has only {}",
                at(),
                how.size_blocks
            );
        }
        let sink = open_sink(path, false).with_context(at)?;
        if loaded.valid_bytes < bytes.len() {
            let valid_bytes = u64::try_from(loaded.valid_bytes).expect("a file's size");
            sink.set_len(valid_bytes).with_context(at)?;
        }
        let mut journal = loaded.journal;
        let writer = journal.hand_over(how.handover);
        let mut journal_file = Self {
            journal,
            writer,
            fencing_violations: loaded.fencing_violations,
            sink,
        };
        journal_file.save().with_context(at)?;
        Ok(journal_file)
    }

    fn begin(path: &Path, how: JournalOptions, stream: bool) -> Result<Self> {
        let volume_info = VolumeInfo {
            volume: VolumeId(uuid::Uuid::new_v4().into_bytes()),
            size_blocks: how.size_blocks,
            initial: if how.fresh {
                Initial::Zero
            } else {
                Initial::Unknown
            },
        };
        let sink = open_sink(path, stream)?;
        let mut journal = Journal::new(volume_info);
        let writer = journal.hand_over(Handover::Clean);
        let mut journal_file = Self {
            journal,
            writer,
            fencing_violations: Vec::new(),
            sink,
        };
        journal_file.save()?;
        Ok(journal_file)
    }

    /// Writes the unsaved records. Call it before a request is sent to the device.
    pub(crate) fn save(&mut self) -> Result<()> {
        let bytes = self.journal.take_unsaved();
        self.sink
            .write_all(&bytes)
            .context("cannot save the journal")
    }
}

/// Opens the journal for writing. A file is opened in append mode, because a writer that does not know that it is
/// fenced may still append to it.
fn open_sink(path: &Path, stream: bool) -> Result<File> {
    let mut options = OpenOptions::new();
    if stream {
        options.write(true);
        options.custom_flags(i32::try_from(OFlags::NOCTTY.bits())?);
    } else {
        options.append(true).create(true);
    }
    Ok(options.open(path)?)
}
