//! The permissions that an association has gained for one volume by showing tickets.

use super::operation::Operation;
use super::refusal::Refusal;
use control_state::SliceAccess;
use shardmap::units::{Epoch, Generation};
use std::collections::BTreeSet;
use trust::TicketKind;

/// It holds only tickets that are valid under the current floors, so the check of a command needs no floors.
#[derive(Debug, Default)]
pub(super) struct Grants {
    /// The highest epoch of a valid hold ticket.
    hold: Option<Epoch>,
    /// The highest epoch of a hold ticket that has expired.
    expired: Option<Epoch>,
    /// The generation and number of each valid read ticket. There is at most one for each attached view.
    reads: BTreeSet<(Generation, u64)>,
}

impl Grants {
    /// Adds a genuine ticket. Without floors for the volume, no ticket has expired.
    pub(super) fn add(
        &mut self,
        ticket: TicketKind,
        floors: Option<&SliceAccess>,
    ) -> Result<(), Refusal> {
        match ticket {
            TicketKind::Hold { epoch } => {
                if floors.is_some_and(|floors| !floors.admits_hold(Epoch(epoch))) {
                    self.expired = self.expired.max(Some(Epoch(epoch)));
                    return Err(Refusal::ExpiredTicket);
                }
                self.hold = self.hold.max(Some(Epoch(epoch)));
            }
            TicketKind::Read { number, generation } => {
                if floors.is_some_and(|floors| !floors.admits_read(number)) {
                    return Err(Refusal::ExpiredTicket);
                }
                self.reads.insert((Generation(generation), number));
            }
        }
        Ok(())
    }

    /// Drops the tickets that are below new floors.
    pub(super) fn expire(&mut self, floors: &SliceAccess) {
        let expired = self.hold.take_if(|epoch| !floors.admits_hold(*epoch));
        self.expired = self.expired.max(expired);
        self.reads.retain(|(_, number)| floors.admits_read(*number));
    }

    pub(super) fn check(&self, operation: Operation) -> Result<(), Refusal> {
        let holds = self.hold.is_some();
        let is_allowed = match operation {
            Operation::Open(epoch) if self.hold == Some(epoch) => true,
            // The host must be able to tell an attachment that has ended from one whose ticket it has not shown yet.
            Operation::Open(epoch) if Some(epoch) <= self.hold.max(self.expired) => {
                return Err(Refusal::Fenced);
            }
            Operation::Open(_) => return Err(Refusal::NoTicket),
            Operation::ReadStatus => holds || !self.reads.is_empty(),
            Operation::ReadBlocks(generation) | Operation::DescribeBlocks(generation) => {
                holds || self.may_read(generation)
            }
            Operation::ReadUsage | Operation::Write | Operation::Replicate => holds,
            // A host whose attachment has ended may still release its session.
            Operation::Close => true,
            Operation::ReadReplica | Operation::GrowStore | Operation::Local => {
                return Err(Refusal::ReservedCommand);
            }
        };
        match (is_allowed, self.expired) {
            (true, _) => Ok(()),
            (false, Some(_)) => Err(Refusal::Fenced),
            (false, None) => Err(Refusal::NoTicket),
        }
    }

    fn may_read(&self, generation: Generation) -> bool {
        let mut tickets = self.reads.range((generation, 0)..=(generation, u64::MAX));
        tickets.next().is_some()
    }
}
