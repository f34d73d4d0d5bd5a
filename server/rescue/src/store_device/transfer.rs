//! The steps of one request, from its arrival to its completion.

use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Read,
    Write,
    Flush,
    Discard,
    WriteZeroes,
}

impl Kind {
    pub const ALL: [Self; 5] = [
        Self::Read,
        Self::Write,
        Self::Flush,
        Self::Discard,
        Self::WriteZeroes,
    ];

    /// Returns the name that metrics and the command line use.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Read => "reads",
            Self::Write => "writes",
            Self::Flush => "flushes",
            Self::Discard => "discards",
            Self::WriteZeroes => "zeroes",
        }
    }
}

/// A request from the kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    pub kind: Kind,
    pub offset: u64,
    pub length: u32,
    /// The change must be durable when the request completes.
    pub fua: bool,
    /// A write-zeroes request must leave its blocks allocated.
    pub no_unmap: bool,
}

/// The fault that is injected into one request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fault {
    pub delay: Duration,
    /// The request fails after the delay, and never reaches the disk.
    pub fails: bool,
}

/// What the shell does next. Operations on the disk use the range of the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    Wait(Duration),
    Read,
    Write { durable: bool },
    Flush,
    Discard,
    WriteZeroes { no_unmap: bool },
    Complete(Outcome),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request succeeded, and transferred this many bytes.
    Done(i32),
    /// The disk returned this error number.
    DiskError(i32),
    /// The disk transferred fewer bytes than requested.
    Short,
    Injected,
}

#[derive(Clone, Copy, Debug)]
enum Stage {
    Waiting {
        fails: bool,
    },
    AtDisk,
    /// The disk has zeroed the range, and is making that durable.
    Flushing,
}

/// A request in progress.
#[derive(Clone, Copy, Debug)]
pub struct Transfer {
    request: Request,
    durable: bool,
    stage: Stage,
}

impl Transfer {
    /// Starts a request. `volatile_cache` is the write-cache mode that the device reports.
    ///
    /// A device without a volatile cache receives no flushes, so each of its writes is made durable. That costs nothing
    /// on a write-through disk, and stays correct if the operator enables the disk's cache later.
    pub fn begin(request: Request, volatile_cache: bool, fault: Fault) -> (Self, Step) {
        let mut transfer = Self {
            request,
            durable: request.fua || !volatile_cache,
            stage: Stage::Waiting { fails: fault.fails },
        };
        let step = match fault.delay.is_zero() {
            true => transfer.resume(0),
            false => Step::Wait(fault.delay),
        };
        (transfer, step)
    }

    pub const fn request(&self) -> Request {
        self.request
    }

    /// Continues after a step has ended with `result`, which is a number of bytes or a negated error number.
    pub fn resume(&mut self, result: i32) -> Step {
        let Request { kind, length, .. } = self.request;
        match (self.stage, kind) {
            (Stage::Waiting { fails: true }, _) => Step::Complete(Outcome::Injected),
            (Stage::Waiting { fails: false }, _) => {
                self.stage = Stage::AtDisk;
                self.disk_step()
            }
            _ if result < 0 => Step::Complete(Outcome::DiskError(-result)),
            (_, Kind::Read | Kind::Write) if u32::try_from(result) != Ok(length) => {
                Step::Complete(Outcome::Short)
            }
            (Stage::AtDisk, Kind::WriteZeroes) if self.durable => {
                self.stage = Stage::Flushing;
                Step::Flush
            }
            _ => Step::Complete(Outcome::Done(result)),
        }
    }

    const fn disk_step(&self) -> Step {
        let (durable, no_unmap) = (self.durable, self.request.no_unmap);
        match self.request.kind {
            Kind::Read => Step::Read,
            Kind::Write => Step::Write { durable },
            Kind::Flush => Step::Flush,
            Kind::Discard => Step::Discard,
            Kind::WriteZeroes => Step::WriteZeroes { no_unmap },
        }
    }
}

#[cfg(test)]
mod test {
    use super::Outcome::{DiskError, Done, Injected, Short};
    use super::Step::Complete;
    use super::*;

    /// Returns all steps of a request of 4096 bytes, given the result of each.
    fn steps(
        kind: Kind,
        fua: bool,
        volatile_cache: bool,
        fault: Fault,
        results: &[i32],
    ) -> Vec<Step> {
        let request = Request {
            kind,
            offset: 0,
            length: 4096,
            fua,
            no_unmap: false,
        };
        let (mut transfer, first) = Transfer::begin(request, volatile_cache, fault);
        let rest = results.iter().map(|result| transfer.resume(*result));
        [first].into_iter().chain(rest).collect()
    }

    #[test]
    fn a_write_is_durable_with_fua_or_without_a_volatile_cache() {
        for (fua, volatile_cache, durable) in [
            (false, true, false),
            (true, true, true),
            (false, false, true),
        ] {
            let found = steps(Kind::Write, fua, volatile_cache, Fault::default(), &[4096]);
            assert_eq!(found, [Step::Write { durable }, Complete(Done(4096))]);
        }
    }

    #[test]
    fn durable_zeroes_complete_only_after_a_flush() {
        let zeroes = Step::WriteZeroes { no_unmap: false };
        let run =
            |fua, results: &[i32]| steps(Kind::WriteZeroes, fua, true, Fault::default(), results);
        assert_eq!(run(false, &[0]), [zeroes, Complete(Done(0))]);
        assert_eq!(run(true, &[0, 0]), [zeroes, Step::Flush, Complete(Done(0))]);
        assert_eq!(
            run(true, &[0, -5]),
            [zeroes, Step::Flush, Complete(DiskError(5))]
        );
    }

    #[test]
    fn errors_and_short_transfers_fail_the_request() {
        let run = |kind, result| steps(kind, false, true, Fault::default(), &[result]);
        assert_eq!(run(Kind::Read, 512), [Step::Read, Complete(Short)]);
        assert_eq!(run(Kind::Write, 0)[1], Complete(Short));
        assert_eq!(run(Kind::Flush, -5), [Step::Flush, Complete(DiskError(5))]);
        assert_eq!(run(Kind::Discard, 0), [Step::Discard, Complete(Done(0))]);
    }

    #[test]
    fn a_delay_comes_first_and_a_failed_request_never_reaches_the_disk() {
        const TIMER_EXPIRED: i32 = -62;
        let run = |delay, fails, results: &[i32]| {
            steps(Kind::Read, false, true, Fault { delay, fails }, results)
        };
        let delay = Duration::from_millis(3);
        let delayed = [Step::Wait(delay), Step::Read, Complete(Done(4096))];
        assert_eq!(run(delay, false, &[TIMER_EXPIRED, 4096]), delayed);
        assert_eq!(
            run(delay, true, &[TIMER_EXPIRED]),
            [Step::Wait(delay), Complete(Injected)]
        );
        assert_eq!(run(Duration::ZERO, true, &[]), [Complete(Injected)]);
    }
}
