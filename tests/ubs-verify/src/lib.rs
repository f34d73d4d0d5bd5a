//! The data integrity verifier, which applies the same rules in simulations, process tests and virtual machines.
//!
//! [`core`] contains the rules and does no IO. Every written block carries a [`Stamp`]. A [`History`] tracks the
//! issued, completed and flushed requests, and derives what a read may return. A [`Journal`] also serializes the
//! history, so that it can be stored outside the machine under test. Simulations, which keep everything in memory, use
//! an [`Oracle`].
//!
//! ```text
//! let mut history = History::new(VolumeInfo { volume, size_blocks, initial: Initial::Zero });
//! let writer = history.hand_over(Handover::Clean);                    // an attach; fences earlier writers
//! let op = history.issue(writer, Action::Write { range, generation, fua });
//! history.stamp_of(op, lba, generation).fill(&mut block);             // what to write
//! history.end(op, Completion::Ok)?;                                   // Err: a fenced write succeeded
//! let read = history.issue(writer, Action::Read { range });
//! let verdict = history.check_read(read, lba, &Content::of(&block));  // per block, before the read ends
//! history.end(read, Completion::Ok)?;
//! history.hand_over(Handover::Unclean);                               // power cut, crash, forced detach
//! ```

pub mod core;
pub mod limits;

pub use crate::core::compare::{Comparison, Difference};
pub use crate::core::history::{History, Violation};
pub use crate::core::journal::{Journal, JournalFault, Loaded};
pub use crate::core::oracle::{Illegal, Oracle, SnapshotCandidates};
pub use crate::core::record::{
    Action, Completion, Handover, Initial, Observation, OpId, Record, VolumeInfo, WriterId,
};
pub use crate::core::stamp::{Content, Stamp};
pub use crate::core::verdict::{Verdict, VerdictKind};
