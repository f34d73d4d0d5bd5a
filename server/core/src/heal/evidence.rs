//! Decides what the reports of the replicas prove about one local block (ADR 0011).

use super::replicas::Replica;
use slice::Members;
use slice::inspect_replica::ReplicaReport;
use slice::recovery::{BlockReport, BlockState};
use std::collections::BTreeSet;
use store::HealSource;
use store::core::format::checksums::UNKNOWN;

/// A replica's answer to InspectReplica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PeerAnswer {
    Report(ReplicaReport),
    /// Its server runs release 0.3 or earlier.
    Unsupported,
    /// The slice still awaits its data from a backup.
    NotRestored,
    /// Its server or its store is out of service.
    Offline,
}

#[derive(Debug)]
pub(super) struct Peer {
    pub(super) replica: Replica,
    /// `None` until the replica has been asked.
    pub(super) answer: Option<PeerAnswer>,
    /// The blocks that it has failed to supply.
    pub(super) failed: BTreeSet<usize>,
    /// Those of them that it has recorded as lost.
    lost: BTreeSet<usize>,
}

impl Peer {
    const fn report(&self) -> Option<&ReplicaReport> {
        match &self.answer {
            Some(PeerAnswer::Report(report)) => Some(report),
            Some(PeerAnswer::Unsupported | PeerAnswer::NotRestored | PeerAnswer::Offline)
            | None => None,
        }
    }

    /// Returns whether this is an S3 slice before its first offload. It has no copy yet, and the backup that it needs may
    /// be waiting for this repair.
    fn is_blank(&self) -> bool {
        self.replica.s3 && self.answer == Some(PeerAnswer::NotRestored)
    }

    pub(super) fn content(&self, nth: usize) -> Option<BlockReport> {
        self.report().map(|report| report.blocks[nth].content)
    }

    fn is_conclusive(&self, nth: usize) -> bool {
        self.is_blank()
            || self
                .content(nth)
                .is_some_and(|it| !it.state.needs_confirm())
    }

    pub(super) fn has(&self, nth: usize, state: BlockState) -> bool {
        self.content(nth)
            .is_some_and(|content| content.state == state)
    }

    pub(super) fn digest(&self, nth: usize) -> Option<u64> {
        let content = self.content(nth)?;
        content.state.has_digest().then_some(content.digest)
    }

    /// Returns the checksum that a bad block should have. Only a failed fetch shows that an inherited one is bad.
    fn expected_checksum(&self, nth: usize) -> Option<u32> {
        let BlockReport {
            state, checksum, ..
        } = self.content(nth)?;
        let is_bad = matches!(state, BlockState::Corrupt | BlockState::Unreadable)
            || state == BlockState::Unwritten && self.failed.contains(&nth);
        (is_bad && !self.lost.contains(&nth) && checksum != UNKNOWN).then_some(checksum)
    }

    fn has_checksum(&self, nth: usize) -> bool {
        self.has(nth, BlockState::Proven) || self.expected_checksum(nth).is_some()
    }

    pub(super) fn on_lost(&mut self, nth: usize) {
        self.failed.insert(nth);
        self.lost.insert(nth);
    }

    /// Returns whether the peer reads the block from an older generation, a parent or a backup, and may yet supply it.
    fn has_elsewhere(&self, nth: usize) -> bool {
        self.has(nth, BlockState::Unwritten)
            && !self.lost.contains(&nth)
            && self.expected_checksum(nth).is_none()
    }

    /// Returns whether a ReadReplica of the block may succeed.
    fn may_supply(&self, nth: usize) -> bool {
        let is_readable = self.answer == Some(PeerAnswer::Unsupported)
            || self.has(nth, BlockState::Unwritten)
            || self.digest(nth).is_some() && !self.has(nth, BlockState::ChecksumLost);
        is_readable && !self.failed.contains(&nth)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// Inspect this peer.
    Ask(usize),
    /// Overwrite the block with the copy of this peer.
    Copy(usize, HealSource),
    /// Look for a copy in a later generation, where a read repair may have put one.
    TryInherited,
    /// Give the block the checksum of its content.
    Keep { is_guess: bool },
    /// Give the block the checksum of other content. It is then corrupt, and is healed like any corrupt block.
    Adopt { checksum: u32, is_guess: bool },
    /// The block needs no repair.
    Intact,
    /// Try again later, for this reason.
    Wait(&'static str),
}

pub(super) const OFFLINE: &str = "a replica that may have the block is offline";
pub(super) const UNSETTLED: &str = "the replicas may still differ in the block";
pub(super) const BUSY: &str = "its store is busy";
pub(super) const NO_COPY: &str = "no other replica can supply the block";
pub(super) const UNREADABLE: &str = "another replica cannot read the block at the moment";
pub(super) const BLANK_S3: &str = "the S3 replica has not opened its backup yet";
pub(super) const OTHER_GUESSES: &str = "another replica must guess the block first";
pub(super) const OTHER_HEALS: &str = "another replica must still fetch the block";

/// The waits of a block that have expired.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waited {
    /// A stale copy may be used, although a better one may become available.
    pub(super) for_in_sync: bool,
    /// An in-sync copy may be used as a guess, although its last write is not settled.
    pub(super) for_settle: bool,
    /// The block may be guessed, although a disk fails to read another copy.
    pub(super) for_disk: bool,
    /// The block may be guessed, although an S3 slice has not opened its backup.
    pub(super) for_backup: bool,
}

/// What is known about a range of blocks. Blocks are numbered from its start.
#[derive(Debug)]
pub(super) struct Evidence {
    pub(super) local: ReplicaReport,
    /// See [`super::Replicas::lineage`].
    lineage: Option<u64>,
    /// The replica slot of the local slice, unless metad no longer lists it.
    position: Option<u16>,
    /// The other replicas of the shard, in the order in which they are asked.
    pub(super) peers: Vec<Peer>,
    /// The reports describe a later generation, in which the local slice inherits the bad block.
    is_inherited: bool,
}

/// Returns whether a stamp lists a slot as in sync. Without a stamp, no client has written to the volume.
fn names(isr: Members, position: u16) -> bool {
    isr.is_empty() || isr.iter().any(|slot| slot.index() == usize::from(position))
}

impl Evidence {
    pub(super) const fn new(local: ReplicaReport) -> Self {
        Self {
            local,
            lineage: None,
            position: None,
            peers: Vec::new(),
            is_inherited: false,
        }
    }

    pub(super) fn set_replicas(
        &mut self,
        lineage: Option<u64>,
        position: Option<u16>,
        mut others: Vec<Replica>,
    ) {
        others.sort_by_key(|other| (!names(self.local.stamp_isr, other.position), other.s3));
        let peer = |replica| Peer {
            replica,
            answer: None,
            failed: BTreeSet::new(),
            lost: BTreeSet::new(),
        };
        self.peers = others.into_iter().map(peer).collect();
        (self.lineage, self.position) = (lineage, position);
    }

    /// Starts again with the local report of a generation that inherits the bad block.
    pub(super) fn move_to_inherited(&mut self, mut later: ReplicaReport) {
        later.blocks[0].content = self.local.blocks[0].content;
        (self.local, self.is_inherited) = (later, true);
        for peer in &mut self.peers {
            peer.answer = None;
            peer.failed.clear();
            peer.lost.clear();
        }
    }

    /// Records a failed fetch. A peer reports the checksum of an inherited block only from its cache, which the fetch
    /// has just filled, so it is asked again if that checksum is needed.
    pub(super) fn on_refused(&mut self, peer: usize, nth: usize) {
        let peer = &mut self.peers[peer];
        peer.failed.insert(nth);
        let is_needed = self.local.blocks[nth].content.state == BlockState::ChecksumLost;
        if is_needed && peer.has_elsewhere(nth) {
            peer.answer = None;
        }
    }

    /// Returns the in-sync set of the newest stamp. A list from metad could be outdated, whereas no write is
    /// acknowledged without a replica before the others are stamped (rule D4).
    fn in_sync_set(&self) -> Members {
        let reports = self.peers.iter().filter_map(Peer::report);
        let newer = reports.filter(|report| report.stamp_seq > self.local.stamp_seq);
        newer
            .max_by_key(|report| report.stamp_seq)
            .unwrap_or(&self.local)
            .stamp_isr
    }

    fn is_in_sync(&self, peer: &Peer) -> bool {
        names(self.in_sync_set(), peer.replica.position)
            && !peer.is_blank()
            && peer.report().is_none_or(|report| !report.incomplete)
    }

    pub(super) fn has_offline_member(&self) -> bool {
        let mut peers = self.peers.iter();
        peers.any(|peer| peer.answer == Some(PeerAnswer::Offline) && self.is_in_sync(peer))
    }

    /// Returns whether another replica cannot read the block now, but may soon.
    pub(super) fn has_unreadable_peer(&self, nth: usize) -> bool {
        self.has_read_error(nth) || self.awaits_backup(nth)
    }

    fn has_read_error(&self, nth: usize) -> bool {
        let mut peers = self.peers.iter();
        peers.any(|peer| peer.has(nth, BlockState::Unreadable))
    }

    /// Returns whether a blank S3 slice may be about to open a backup with this snapshot. A block that never had a
    /// checksum is not fetched from a backup.
    fn awaits_backup(&self, nth: usize) -> bool {
        self.local.is_snapshot
            && self.local.blocks[nth].content.state != BlockState::Unverified
            && self.peers.iter().any(Peer::is_blank)
    }

    fn is_local_in_sync(&self) -> bool {
        let isr = self.in_sync_set();
        self.position.is_some_and(|at| names(isr, at)) && !self.local.incomplete
    }

    /// Returns whether a peer has completed the generation without the local slice, which may therefore have an older
    /// version of the block until its catch-up (rule N7).
    fn awaits_catch_up(&self, nth: usize) -> bool {
        let local = &self.local;
        let is_ahead = |theirs: &ReplicaReport| {
            let is_untracked =
                local.incomplete || theirs.stamp_seq.lineage() != local.stamp_seq.lineage();
            theirs.is_snapshot
                && theirs.generation == local.generation
                && (is_untracked || theirs.blocks[nth].is_changed || local.blocks[nth].is_changed)
        };
        !local.is_snapshot
            && !self.is_local_in_sync()
            && self.peers.iter().filter_map(Peer::report).any(is_ahead)
    }

    /// Returns whether a peer has deleted the snapshot, and shows the next generation instead.
    fn has_deleted(&self, peer: &Peer) -> bool {
        peer.report()
            .is_some_and(|report| report.generation > self.local.generation)
    }

    /// Returns how far a peer's copy can be trusted to be the version that the local slice should have.
    pub(super) fn source(&self, peer: &Peer, nth: usize) -> HealSource {
        let (local, is_in_sync) = (&self.local, self.is_in_sync(peer));
        let Some(report) = peer.report() else {
            return if is_in_sync && !self.is_unsettled(peer, nth) {
                HealSource::InSync
            } else {
                HealSource::MaybeStale
            };
        };
        if self.has_deleted(peer) {
            return HealSource::MaybeStale;
        }
        let (ours, theirs) = (local.blocks[nth], report.blocks[nth]);
        // A slice that has missed a restore of metad has no valid bits (rule T11). A snapshot that both slices have
        // completed is the same nevertheless, and no catch-up copies it again.
        let shares_history = report.stamp_seq.lineage() == local.stamp_seq.lineage();
        // The stamps show a restore only after the verification. Until then, metad may list a slice that was removed.
        let is_tracked = shares_history && self.lineage == Some(local.stamp_seq.lineage());
        let is_snapshot = report.is_snapshot && report.generation == local.generation;
        // Until it completes the snapshot, the local slice may inherit a block only because it has missed a write.
        let is_snapshot = is_snapshot && (local.is_snapshot || !self.is_inherited);
        let are_members = is_in_sync && self.is_local_in_sync();
        let may_differ = match are_members {
            true => ours.is_recent || theirs.is_recent,
            false => ours.is_changed || theirs.is_changed,
        };
        let are_complete = !local.incomplete && !report.incomplete;
        let may_have_lost_a_write = report.unchecked && theirs.is_recent;
        if (is_in_sync || shares_history || local.is_snapshot) && is_snapshot
            || (are_members || is_tracked) && are_complete && !may_differ
        {
            HealSource::Current
        } else if is_in_sync && !may_have_lost_a_write && !self.is_unsettled(peer, nth) {
            HealSource::InSync
        } else {
            HealSource::MaybeStale
        }
    }

    /// Returns whether a client may still be writing the block to the local slice or to the peer (rule I9).
    fn is_unsettled(&self, peer: &Peer, nth: usize) -> bool {
        let mut reports = peer.report().into_iter().chain([&self.local]);
        !self.local.is_snapshot && reports.any(|report| report.blocks[nth].is_recent)
    }

    fn is_current(&self, peer: &Peer, nth: usize) -> bool {
        self.source(peer, nth) == HealSource::Current
    }

    /// Returns whether every other replica has reported the block, and none has content that it may still confirm.
    pub(super) fn is_conclusive(&self, nth: usize) -> bool {
        self.peers.iter().all(|peer| peer.is_conclusive(nth))
    }

    /// Like [`Self::is_conclusive`], but ignores the replicas that are offline.
    pub(super) fn is_conclusive_online(&self, nth: usize) -> bool {
        self.peers
            .iter()
            .all(|peer| peer.answer == Some(PeerAnswer::Offline) || peer.is_conclusive(nth))
    }

    /// Returns whether other replicas may still need one of the local blocks (rule V27). Either it has lost its checksum
    /// and no member can supply it, or a resilver has recorded it as lost on a replica that has not fetched it since.
    pub(super) fn has_needed_blocks(&self) -> bool {
        let needs = |peer: &Peer, nth| {
            let is_silent = peer.answer == Some(PeerAnswer::Offline) && self.is_in_sync(peer);
            !peer.replica.s3 && (is_silent || peer.has(nth, BlockState::Lost))
        };
        let supplies = |peer: &Peer, nth| self.is_in_sync(peer) && peer.may_supply(nth);
        let states = self.local.blocks.iter().map(|block| block.content.state);
        // A store that has not finished its initial scrub serves such blocks, so a resilver copies them.
        let is_served = states.clone().any(|it| it == BlockState::Unverified);
        !is_served
            && states.enumerate().any(|(nth, state)| {
                let peers = || self.peers.iter();
                state == BlockState::ChecksumLost && !peers().any(|peer| supplies(peer, nth))
                    || state.has_digest() && peers().any(|peer| needs(peer, nth))
            })
    }

    fn ask_next(&self) -> Option<Verdict> {
        self.peers
            .iter()
            .position(|peer| peer.answer.is_none())
            .map(Verdict::Ask)
    }

    fn copy_from(&self, nth: usize, is_suitable: impl Fn(&Peer) -> bool) -> Option<Verdict> {
        let index = self
            .peers
            .iter()
            .position(|peer| peer.may_supply(nth) && is_suitable(peer))?;
        Some(Verdict::Copy(index, self.source(&self.peers[index], nth)))
    }

    /// Decides on a block.
    pub(super) fn verdict(&self, nth: usize, waited: Waited) -> Verdict {
        let state = self.local.blocks[nth].content.state;
        if state == BlockState::Proven {
            return self.ask_next().unwrap_or(Verdict::Intact);
        }
        if let BlockState::Unverified | BlockState::ChecksumLost = state {
            return self.verdict_without_checksum(nth, waited);
        }
        if self.is_inherited {
            // Any other copy may be a newer version with the same checksum.
            return self
                .copy_from(nth, |peer| self.is_current(peer, nth))
                .or_else(|| self.ask_next())
                .unwrap_or(Verdict::Wait(NO_COPY));
        }
        let verdict = self.verdict_without_content(nth, waited);
        if matches!(verdict, Verdict::Wait(NO_COPY)) && self.may_try_inherited(nth) {
            return Verdict::TryInherited;
        }
        verdict
    }

    /// Returns whether a snapshot has no copy of a block left, but a checksum that can verify one from elsewhere.
    fn may_try_inherited(&self, nth: usize) -> bool {
        self.local.is_snapshot
            && self.local.blocks[nth].content.checksum != UNKNOWN
            && !self.peers.is_empty()
            && self.is_conclusive(nth)
    }

    /// Chooses the next copy for a corrupt, unreadable or lost block. The store compares it with the checksum.
    fn verdict_without_content(&self, nth: usize, waited: Waited) -> Verdict {
        // Only all stamps together show which replicas are in sync, because the local one may be outdated too.
        let verdict = self
            .copy_from(nth, |peer| self.is_current(peer, nth))
            .or_else(|| self.ask_next())
            .or_else(|| self.copy_from(nth, |peer| self.source(peer, nth) == HealSource::InSync));
        if let Some(verdict) = verdict {
            return verdict;
        }
        let mut in_sync = self.peers.iter().filter(|peer| self.is_in_sync(peer));
        let is_offline = |peer: &Peer| {
            matches!(
                peer.answer,
                Some(PeerAnswer::Offline | PeerAnswer::NotRestored)
            )
        };
        let will_guess = |peer: &Peer| peer.has(nth, BlockState::ChecksumLost);
        let reason = if in_sync.clone().any(will_guess) {
            OTHER_GUESSES
        } else {
            NO_COPY
        };
        let may_settle = |peer: &Peer| peer.may_supply(nth) && self.is_unsettled(peer, nth);
        // A slice that is out of sync gets no Settle before it joins, and no read needs its block until then.
        let may_guess = waited.for_settle && self.is_local_in_sync();
        if !may_guess && in_sync.clone().any(may_settle) {
            return Verdict::Wait(UNSETTLED);
        }
        match in_sync.find(|peer| is_offline(peer) || peer.may_supply(nth)) {
            Some(peer) if !waited.for_in_sync => {
                Verdict::Wait(if is_offline(peer) { OFFLINE } else { UNSETTLED })
            }
            Some(_) | None => self
                .copy_from(nth, |peer| self.is_in_sync(peer))
                .or_else(|| self.copy_from(nth, |_| true))
                .unwrap_or(Verdict::Wait(reason)),
        }
    }

    fn verdict_without_checksum(&self, nth: usize, waited: Waited) -> Verdict {
        let (local, block) = (&self.local, self.local.blocks[nth]);
        if local.unchecked && block.is_recent && !local.is_snapshot {
            return Verdict::Wait(UNSETTLED); // the client decides (rule I2)
        }
        let ours = block.content;
        let agrees = |peer: &Peer| {
            peer.digest(nth) == Some(ours.digest)
                || peer.expected_checksum(nth) == Some(ours.checksum)
        };
        let current = || self.peers.iter().filter(|peer| self.is_current(peer, nth));
        if current().any(agrees) {
            let is_proven = current().any(|peer| agrees(peer) && peer.has_checksum(nth));
            let better = if is_proven {
                None
            } else {
                self.find_proven_copy(nth)
            };
            return better.unwrap_or(Verdict::Keep { is_guess: false });
        }
        if self.awaits_catch_up(nth) {
            return self.ask_next().unwrap_or(Verdict::Wait(UNSETTLED));
        }
        let is_verified = |peer: &Peer| {
            let is_shared =
                |digest| current().filter(|p| p.digest(nth) == Some(digest)).count() > 1;
            peer.has(nth, BlockState::Proven) || peer.digest(nth).is_some_and(is_shared)
        };
        // A copy in a backup or a parent has no digest. It is fetched block by block, so only for a lost checksum.
        let is_lost = ours.state == BlockState::ChecksumLost;
        let is_elsewhere = |peer: &Peer| is_lost && peer.has_elsewhere(nth);
        let verdict = self
            .copy_from(nth, |peer| self.is_current(peer, nth) && is_verified(peer))
            .or_else(|| self.ask_next())
            .or_else(|| {
                self.copy_from(nth, |peer| self.is_current(peer, nth) && is_elsewhere(peer))
            });
        if let Some(verdict) = verdict {
            return verdict;
        }
        let in_sync = || self.peers.iter().filter(|peer| self.is_in_sync(peer));
        if current().any(|peer| is_verified(peer) || is_elsewhere(peer)) {
            Verdict::Wait(NO_COPY)
        } else if let Some(verdict) = self.adopt_checksum(nth) {
            verdict
        } else if in_sync().any(agrees) {
            Verdict::Keep { is_guess: false }
        } else if self
            .peers
            .iter()
            .any(|peer| peer.report().is_none() && !peer.is_blank())
        {
            Verdict::Wait(OFFLINE)
        } else if in_sync().any(|peer| !self.is_current(peer, nth) && !self.has_deleted(peer))
            || is_lost && self.awaits_resilver(nth)
        {
            Verdict::Wait(UNSETTLED)
        } else if in_sync().any(|peer| self.has_deleted(peer)) {
            // A later generation may inherit the block, so it is not guessed. A flatten that keeps the snapshot on this
            // store must be able to record it as lost.
            Verdict::Wait(NO_COPY)
        } else if !waited.for_disk && self.has_read_error(nth) {
            Verdict::Wait(UNREADABLE)
        } else if !waited.for_backup && self.awaits_backup(nth) {
            Verdict::Wait(BLANK_S3)
        } else {
            // A block that never had a checksum has been served all along, so only a dispute is worth a report.
            self.verdict_in_dispute(nth).unwrap_or(Verdict::Keep {
                is_guess: is_lost && !self.peers.iter().any(agrees),
            })
        }
    }

    /// Returns whether an out-of-sync replica has other, proven content. A resilver may have copied that before the local
    /// block was damaged, and would then let it join beside a different guess. If the content is outdated instead, the
    /// resilver records it as lost (rule S7). An S3 slice is not awaited, because it may need a backup of this block.
    /// A peer that has already deleted the snapshot counts too, because its next generation may have the same block.
    fn awaits_resilver(&self, nth: usize) -> bool {
        let contradicts = |peer: &Peer| {
            !peer.replica.s3
                && !self.is_in_sync(peer)
                && peer.has(nth, BlockState::Proven)
                && peer.digest(nth) != Some(self.local.blocks[nth].content.digest)
        };
        self.is_local_in_sync() && self.peers.iter().any(contradicts)
    }

    /// Looks for a proven copy, or else a checksum, of a block that has lost its own. Either outranks two equal copies,
    /// which can have the same damage, such as a zeroed sector.
    fn find_proven_copy(&self, nth: usize) -> Option<Verdict> {
        if self.local.blocks[nth].content.state != BlockState::ChecksumLost
            || self.awaits_catch_up(nth)
        {
            return None;
        }
        let copy_in = |state: BlockState| {
            self.copy_from(nth, |peer| {
                self.is_current(peer, nth) && peer.has(nth, state)
            })
        };
        copy_in(BlockState::Proven)
            .or_else(|| self.ask_next())
            .or_else(|| copy_in(BlockState::Unwritten))
            .or_else(|| self.adopt_checksum(nth))
    }

    /// Takes the checksum of a current copy that is corrupt or unreadable.
    fn adopt_checksum(&self, nth: usize) -> Option<Verdict> {
        let mut current = self.peers.iter().filter(|peer| self.is_current(peer, nth));
        Some(Verdict::Adopt {
            checksum: current.find_map(|peer| peer.expected_checksum(nth))?,
            is_guess: false,
        })
    }

    /// Guesses among current copies that all differ, in an order that is the same on every replica (rule I7). Returns
    /// `None` if the local copy is the only one.
    fn verdict_in_dispute(&self, nth: usize) -> Option<Verdict> {
        let rank = |report: &ReplicaReport, position: u16| {
            let is_in_sync = names(self.in_sync_set(), position) && !report.incomplete;
            let BlockReport {
                state, checksum, ..
            } = report.blocks[nth].content;
            // A store without checksums never decides, and has no checksum to adopt.
            (
                checksum == UNKNOWN,
                !is_in_sync,
                state.needs_confirm(),
                position,
            )
        };
        let (best, theirs) = self
            .peers
            .iter()
            .filter(|peer| self.is_current(peer, nth) && peer.digest(nth).is_some())
            .filter_map(|peer| {
                Some((
                    rank(peer.report()?, peer.replica.position),
                    peer.content(nth)?,
                ))
            })
            .min_by_key(|(rank, _)| *rank)?;
        let ours = self.local.blocks[nth].content;
        Some(
            if rank(&self.local, self.position.unwrap_or(u16::MAX)) < best {
                Verdict::Keep { is_guess: true }
            } else if theirs.state == BlockState::Unverified && theirs.checksum != ours.checksum {
                // That replica serves its copy, so no read will make it decide.
                Verdict::Adopt {
                    checksum: theirs.checksum,
                    is_guess: true,
                }
            } else {
                Verdict::Wait(OTHER_GUESSES)
            },
        )
    }
}
