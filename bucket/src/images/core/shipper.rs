//! When the leader sends an image, and what it deletes. No IO: who drives it carries out one [`Ask`] at a time.

use super::{ImageId, surplus};
use crate::Fault;
use shardmap::units::Moment;
use std::collections::BTreeSet;

/// From the first change that no image has to the next image.
const DELAY_MS: u64 = 5_000;
/// Before something is tried again that somebody has to mend.
const MENDING_MS: u64 = 60_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ask {
    /// Make an image of the state as it is, and send it.
    Send,
    /// Send the last one once more, as it was: it may have arrived.
    SendAgain,
    /// Say which images there are.
    List,
    Delete(ImageId),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Done {
    /// This image is in the bucket.
    Sent(ImageId),
    Listed(BTreeSet<ImageId>),
    /// It is not there any more.
    Deleted,
}

/// Something that did not succeed the last time, and is known to people.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Duty {
    Send,
    Tidy,
}

/// The decisions of one leader, as long as it leads.
#[derive(Debug, Default)]
pub struct Shipper {
    committed: u64,
    /// When the first change was seen that no image has.
    behind_since: Option<Moment>,
    /// The same of those that came after the image on its way was asked for.
    next_since: Option<Moment>,
    sending: bool,
    /// What there is, once a listing has told.
    known: Option<BTreeSet<ImageId>>,
    /// An image was added since the last deletion.
    may_delete: bool,
    /// Not before, each.
    send_from: Moment,
    tidy_from: Moment,
    troubles: BTreeSet<Duty>,
}

impl Shipper {
    /// A member leads from now on; nobody knows what the last leader has sent.
    pub fn new(now: Moment, committed: u64) -> Self {
        Self {
            committed,
            behind_since: Some(now),
            send_from: now,
            tidy_from: now,
            ..Self::default()
        }
    }

    /// The state has come up to this entry.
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

    /// Since when there is a change that no image has.
    pub const fn behind_since(&self) -> Option<Moment> {
        self.behind_since
    }

    /// What is to be done now.
    /// `Err`: nothing, and when to ask again; `None`: when there is a change.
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

    /// What came of an ask. Gives a sentence if people should know.
    pub fn done(&mut self, now: Moment, ask: Ask, done: Result<Done, Fault>) -> Option<String> {
        let duty = match ask {
            Ask::Send | Ask::SendAgain => Duty::Send,
            Ask::List | Ask::Delete(_) => Duty::Tidy,
        };
        let fault = match done {
            Ok(done) => {
                self.succeeded(now, ask, done);
                let said = match duty {
                    Duty::Send => "images of metad are sent again",
                    Duty::Tidy => "old images of metad are deleted again",
                };
                return self.troubles.remove(&duty).then(|| said.to_owned());
            }
            Err(fault) => fault,
        };
        let from = match fault {
            // Whoever asks has waited long already.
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
                "no image of metad is sent"
            }
            Duty::Tidy => {
                self.tidy_from = now.plus_ms(MENDING_MS);
                "old images of metad are not deleted"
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
