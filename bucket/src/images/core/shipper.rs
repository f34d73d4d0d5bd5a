//! Decides when metad's leader uploads a metadata backup, and which old ones it deletes. This core does no IO: its
//! caller performs one [`Ask`] at a time.

use super::{ImageId, surplus};
use crate::Fault;
use shardmap::units::Moment;
use std::collections::BTreeSet;

/// The delay between the first change that is not backed up and the next upload.
const DELAY_MS: u64 = 5_000;
/// The delay before retrying after a failure that the operator must fix, or after any failed cleanup.
const MENDING_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask {
    /// Make a backup of the current state and upload it.
    Send,
    /// Upload the previous backup again, unchanged, because the failed attempt may have succeeded.
    SendAgain,
    /// List the metadata backups in the bucket.
    List,
    Delete(ImageId),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Done {
    /// This backup has been uploaded.
    Sent(ImageId),
    Listed(BTreeSet<ImageId>),
    /// The backup has been deleted.
    Deleted,
}

/// A kind of work whose failure is reported once, until it succeeds again: uploading backups, or deleting old ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Duty {
    Send,
    Tidy,
}

/// Schedules the metadata backups of one leader, for as long as it remains the leader.
#[derive(Debug, Default)]
pub struct Shipper {
    committed: u64,
    /// When the first change that is not backed up was seen.
    behind_since: Option<Moment>,
    /// Like `behind_since`, for the changes that came after the current upload was requested.
    next_since: Option<Moment>,
    sending: bool,
    /// The backups in the bucket, or `None` before the first listing.
    known: Option<BTreeSet<ImageId>>,
    /// Whether a backup was uploaded since the last deletion.
    may_delete: bool,
    /// The earliest time for the next upload.
    send_from: Moment,
    /// The earliest time for the next listing or deletion.
    tidy_from: Moment,
    troubles: BTreeSet<Duty>,
}

impl Shipper {
    /// Creates the state for a new leader. What the previous leader uploaded is unknown, so a backup is due.
    pub fn new(now: Moment, committed: u64) -> Self {
        Self {
            committed,
            behind_since: Some(now),
            send_from: now,
            tidy_from: now,
            ..Self::default()
        }
    }

    /// Records that the state has advanced to this log index.
    pub fn committed(&mut self, now: Moment, index: u64) {
        if index <= self.committed {
            return;
        }
        self.committed = index;
        self.behind_since.get_or_insert(now);
        if self.sending {
            self.next_since.get_or_insert(now);
        }
    }

    /// Returns the time of the oldest change that is not backed up.
    pub const fn behind_since(&self) -> Option<Moment> {
        self.behind_since
    }

    /// Returns the next action. If there is none, `Err` holds the time at which to call again, or `None` to wait for
    /// the next change.
    pub fn next(&mut self, now: Moment) -> Result<Ask, Option<Moment>> {
        let due = |since: Moment| since.plus_ms(DELAY_MS).max(self.send_from);
        let send_at = self.behind_since.map(due);
        if send_at.is_some_and(|at| at <= now) {
            let ask = if self.sending {
                Ask::SendAgain
            } else {
                Ask::Send
            };
            self.sending = true;
            return Ok(ask);
        }
        if self.may_delete && self.tidy_from <= now {
            match &self.known {
                None => return Ok(Ask::List),
                Some(known) => {
                    if let Some(image) = surplus(known) {
                        return Ok(Ask::Delete(image));
                    }
                    self.may_delete = false;
                }
            }
        }
        let tidy_at = self.may_delete.then_some(self.tidy_from);
        Err(send_at.into_iter().chain(tidy_at).min())
    }

    /// Records the result of an action. Returns a message for the operator when a kind of work starts or stops failing.
    pub fn done(&mut self, now: Moment, ask: Ask, done: Result<Done, Fault>) -> Option<String> {
        let duty = match ask {
            Ask::Send | Ask::SendAgain => Duty::Send,
            Ask::List | Ask::Delete(_) => Duty::Tidy,
        };
        let fault = match done {
            Ok(done) => {
                self.succeeded(now, ask, done);
                let said = match duty {
                    Duty::Send => "metadata backups are being uploaded again",
                    Duty::Tidy => "expired metadata backups are being deleted again",
                };
                return self.troubles.remove(&duty).then(|| said.to_owned());
            }
            Err(fault) => fault,
        };
        let from = match fault {
            // The caller has already waited, so no further delay is needed.
            Fault::Again(_) | Fault::Away(_) => now,
            Fault::Refused { .. }
            | Fault::Full(_)
            | Fault::Archived(_)
            | Fault::TooShort(_)
            | Fault::NotThere(_)
            | Fault::AlreadyThere(_) => now.plus_ms(MENDING_MS),
        };
        let what = match duty {
            Duty::Send => {
                self.send_from = from;
                "cannot upload a metadata backup"
            }
            Duty::Tidy => {
                self.tidy_from = now.plus_ms(MENDING_MS);
                "cannot delete expired metadata backups"
            }
        };
        self.troubles
            .insert(duty)
            .then(|| format!("{what}: {fault}"))
    }

    fn succeeded(&mut self, now: Moment, ask: Ask, done: Done) {
        match done {
            Done::Sent(image) => {
                self.sending = false;
                let next = self.next_since.take();
                let is_behind = self.committed > image.index;
                self.behind_since = is_behind.then(|| next.unwrap_or(now));
                self.may_delete = true;
                if let Some(known) = &mut self.known {
                    known.insert(image);
                }
            }
            Done::Listed(images) => self.known = Some(images),
            Done::Deleted => {
                self.may_delete = false;
                if let (Ask::Delete(image), Some(known)) = (ask, &mut self.known) {
                    known.remove(&image);
                }
            }
        }
    }
}
