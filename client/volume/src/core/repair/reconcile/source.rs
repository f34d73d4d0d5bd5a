//! Chooses the copy of a block that all members receive (rules Q1 to Q4).
//!
//! The numbered rules are in `docs/internals/replication-integrity.md`.

use crate::core::{Members, Position};
use shardmap::canary::{Mechanism, enabled};
use shardmap::units::Moment;
use slice::recovery::{BlockReport, BlockState};
use smallvec::SmallVec;
use std::cmp::Reverse;

/// The stores that take part in a vote, and what the client knows about them.
#[derive(Clone, Copy, Debug)]
pub(super) struct Voters {
    pub(super) members: Members,
    /// The members that have failed a write to these blocks.
    pub(super) failed: Members,
    /// The members that have no space to record a block as lost.
    pub(super) full: Members,
    /// The members that last had no space for the block. Their copy can be given to all.
    pub(super) refused: Members,
    pub(super) unchecked: Members,
    /// The members whose crash may have been a revert, so that even a proven copy may be old (rule Z3).
    pub(super) restarted: Members,
    pub(super) s3: Members,
    /// The out-of-sync stores that can answer, and those that are offline.
    pub(super) available: Members,
    pub(super) missing: Members,
    /// The wait for other stores has not expired.
    pub(super) may_wait: bool,
    /// The end of the longer wait for devices that fail reads, unless it has expired.
    pub(super) device_wait_end: Option<Moment>,
    /// A request, a snapshot or a resilver waits for the result.
    pub(super) is_needed: bool,
    /// A snapshot waits, or a resilver has waited long enough. Unlike a request, it must not fail because of one block.
    pub(super) must_finish: bool,
    /// A snapshot is pending, so discards and reads of newer data wait for the vote too. They must not fail.
    pub(super) is_draining: bool,
}

/// The crash peers for one doubtful block (rule I5).
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CrashPeers {
    pub(super) all: Members,
    /// Those that may have lost the last write. They can only confirm the content of a member.
    pub(super) maybe_stale: Members,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Source {
        at: Position,
        is_guess: bool,
    },
    /// These out-of-sync stores must answer first.
    Ask(Members),
    /// A block restarts the wait when a device first fails to read it, because that error may be transient.
    Defer {
        restarts_wait: bool,
    },
    /// No member can read the block.
    NoSource,
}

/// What happens to a block that no member can read (rule C2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fallback {
    Leave,
    /// These out-of-sync stores must answer first.
    Ask(Members),
    /// A copy that a device fails to read would be overwritten. The error may be transient, so it gets a full wait.
    RestartWait,
    /// The block waits for a device, or for these offline stores.
    Defer(Members),
    /// These copies could return with another version than the one that is kept.
    MarkLost(Members),
    /// Such a copy cannot be recorded as lost, or not yet. The block stays undecided, and its reads fail.
    FailReads,
    /// The same, but a snapshot or a resilver cannot wait any longer. The copies stay as they are, which is reported.
    LeaveUndecided,
}

/// The stores' reports about one block.
#[derive(Debug, Default)]
pub(super) struct Ballot {
    reports: SmallVec<(Position, BlockReport), 4>,
    /// The stores that show the block of an older generation, even if they cannot read it.
    inherited: Members,
}

impl Ballot {
    /// Adds a store's report. `failed` is the state of a copy that the store could not supply as a source.
    pub(super) fn add(
        &mut self,
        at: Position,
        mut report: BlockReport,
        failed: Option<BlockState>,
    ) {
        if report.state == BlockState::Unwritten {
            self.inherited.insert(at);
        }
        report.state = failed.unwrap_or(report.state);
        self.reports.push((at, report));
    }

    pub(super) fn report_of(&self, at: Position) -> BlockReport {
        let found = self.reports.iter().find(|(of, _)| *of == at);
        found.expect("the store has answered").1
    }

    pub(super) fn stores(&self, matches: impl Fn(&BlockReport) -> bool) -> Members {
        let found = self.reports.iter().filter(|(_, report)| matches(report));
        found.map(|(at, _)| *at).collect()
    }

    pub(super) fn in_state(&self, state: BlockState) -> Members {
        self.stores(|report| report.state == state)
    }

    fn proven(&self) -> Members {
        self.in_state(BlockState::Proven)
            .or(self.in_state(BlockState::Unwritten))
    }

    /// Returns the stores that have the same content as this one, including itself.
    pub(super) fn equal_to(&self, at: Position) -> Members {
        let own = self.report_of(at);
        if own.state == BlockState::Unwritten {
            return self.in_state(BlockState::Unwritten);
        }
        self.stores(|other| other.state.has_digest() && other.digest == own.digest)
    }

    /// Applies the rules. `is_retry` says that the block has already restarted the wait.
    pub(super) fn choose(
        &self,
        voters: &Voters,
        crash_peers: CrashPeers,
        is_retry: bool,
    ) -> Choice {
        let known = |at| Choice::Source {
            at,
            is_guess: false,
        };
        // Members that merely agree can have the same damage, such as a zeroed sector.
        let peers = match self.proven().and(voters.members).is_empty() {
            true => crash_peers.all.and(voters.available),
            false => Members::EMPTY,
        };
        let unasked = peers.minus(self.stores(|_| true));
        if !unasked.is_empty() {
            return Choice::Ask(unasked);
        }
        let current = voters.members.or(peers.minus(crash_peers.maybe_stale));
        if let Some(at) = self.supported(current, voters) {
            return known(at);
        }
        let doubters = self.in_state(BlockState::Doubtful).and(voters.members);
        let is_confirmed = |at: &Position| !self.equal_to(*at).and(peers).is_empty();
        if let Some(at) = self.best(doubters.iter().filter(is_confirmed).collect(), voters) {
            return known(at);
        }
        let unreadable = self
            .in_state(BlockState::Unreadable)
            .and(voters.members.or(peers));
        let doubtful = self.stores(|report| report.state.needs_confirm());
        let Some(at) = self.best(doubtful.and(voters.members), voters) else {
            // Settling would turn a doubtful block that is unreadable for a moment into a corrupt one.
            let may_be_doubtful = !unreadable.and(voters.unchecked).is_empty();
            return match may_be_doubtful && voters.may_wait {
                true => Choice::Defer {
                    restarts_wait: false,
                },
                false => Choice::NoSource,
            };
        };
        let lacks_peer = !crash_peers.all.and(voters.missing).is_empty();
        let waits = voters.may_wait && (lacks_peer || !unreadable.is_empty());
        let restarts_wait = !is_retry && !unreadable.is_empty();
        if waits || restarts_wait || lacks_peer && !voters.is_needed {
            return Choice::Defer { restarts_wait };
        }
        Choice::Source { at, is_guess: true }
    }

    /// Returns a copy that is proven, or on which two of these stores agree. Failing that, returns one from a store
    /// that keeps no checksums.
    fn supported(&self, among: Members, voters: &Voters) -> Option<Position> {
        let readable = self.stores(|report| report.state.has_digest()).and(among);
        let is_agreed = |at: &Position| self.equal_to(*at).and(among).count() > 1;
        let doubtful = self.in_state(BlockState::Doubtful).and(among);
        if !doubtful.is_empty() && !enabled(Mechanism::ProvenFirst) {
            return doubtful.iter().next();
        }
        // Without a checksum, the member that failed a write is as good a source as any.
        let unverified = self.in_state(BlockState::Unverified).and(among);
        let mut sound = self.proven().and(among);
        if !sound.is_empty() && voters.restarted.covers(sound) {
            // A read would return an unverified copy too, and a checksum does not show that a copy is current.
            let intact = voters.members.minus(voters.restarted.or(voters.unchecked));
            sound = sound.or(unverified.and(intact));
        }
        self.best(sound, voters)
            .or_else(|| self.best(unverified.and(voters.failed.or(voters.refused)), voters))
            .or_else(|| self.best(readable.iter().filter(is_agreed).collect(), voters))
            .or_else(|| self.best(unverified, voters))
    }

    fn best(&self, candidates: Members, voters: &Voters) -> Option<Position> {
        let unwritten = self.in_state(BlockState::Unwritten);
        candidates.iter().min_by_key(|at| {
            (
                !voters.refused.has(*at),
                unwritten.and(voters.s3).has(*at), // it would need the bucket
                !voters.failed.has(*at),
                voters.restarted.has(*at),
                unwritten.has(*at),
                Reverse(self.equal_to(*at).count()),
                !voters.members.has(*at),
                voters.unchecked.has(*at),
                voters.s3.has(*at),
            )
        })
    }

    /// Decides on a block that no member can read, so that at most one version of it can return (rule C2).
    /// `is_retry` says that the block has already restarted the wait.
    pub(super) fn without_source(&self, voters: &Voters, is_retry: bool) -> Fallback {
        let checksum = |at| self.report_of(at).checksum;
        let same_version = |at| match self.inherited.has(at) {
            true => self.inherited.and(voters.members),
            false => self
                .stores(|other| other.checksum != 0 && other.checksum == checksum(at))
                .with(at),
        };
        let unreadable = self.in_state(BlockState::Unreadable).and(voters.members);
        // Without its checksum a corrupt block is like a lost one, which only a current copy can heal.
        let healable =
            self.stores(|report| report.state == BlockState::Corrupt && report.checksum != 0);
        let may_return = healable.and(voters.members).or(unreadable);
        let readable = self.stores(|report| report.state.has_digest());
        let can_be_healed = |at| !same_version(at).and(readable).is_empty();
        let Some(kept) = may_return.iter().min_by_key(|at| {
            (
                !unreadable.has(*at),
                !can_be_healed(*at),
                !voters.full.has(*at),
                unreadable.and(voters.unchecked).has(*at), // it would lose its checksum (rule I3)
            )
        }) else {
            return Fallback::Leave;
        };
        let others = may_return.minus(same_version(kept));
        let may_recover = !others.and(unreadable).is_empty();
        let unasked = voters.available.minus(self.stores(|_| true));
        if others.is_empty() {
            Fallback::Leave
        } else if may_recover && !is_retry {
            Fallback::RestartWait
        } else if !unreadable.is_empty() && voters.may_wait {
            Fallback::Defer(Members::EMPTY)
        } else if may_recover && voters.device_wait_end.is_some() {
            match voters.is_draining {
                true => Fallback::Defer(Members::EMPTY),
                false => Fallback::FailReads,
            }
        } else if unreadable.is_empty() && !unasked.is_empty() {
            Fallback::Ask(unasked)
        } else if !can_be_healed(kept) && !voters.missing.is_empty() && voters.may_wait {
            Fallback::Defer(voters.missing)
        } else if !voters.full.covers(others) {
            Fallback::MarkLost(others.minus(voters.full))
        } else if !may_recover && voters.missing.is_empty() {
            Fallback::Leave
        } else if voters.must_finish {
            Fallback::LeaveUndecided
        } else {
            Fallback::FailReads
        }
    }
}
