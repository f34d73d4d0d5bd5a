//! One attempt to repair a bad block, or the blocks of a window that have no checksum. It turns the verdicts on these
//! blocks into steps.

use super::evidence::{BUSY, Evidence, NO_COPY, OFFLINE, PeerAnswer, UNSETTLED, Verdict, Waited};
use super::replicas::{BlockLocation, Replicas};
use super::steps::{FetchResult, Inspection, Step};
use shardmap::units::{Blocks, Lba};
use slice::inspect_replica::ReplicaReport;
use slice::recovery::{BlockState, Confirmation};
use std::collections::VecDeque;
use store::{HealOutcome, HealSource};

/// The step in flight, with the index of its peer.
#[derive(Clone, Copy, Debug)]
enum Stage {
    Deciding,
    Asking(usize),
    InspectingInherited,
    Fetching(usize, HealSource),
    /// A copy without a digest was fetched, and the peer is asked whether it was written in the meantime.
    Rechecking(usize),
    Rewriting(usize, HealSource),
}

/// What an attempt has achieved.
#[derive(Debug, Default)]
pub(super) struct Results {
    pub(super) healed: Vec<(Lba, HealSource)>,
    /// The blocks that keep their content and get its checksum.
    pub(super) kept: Vec<Confirmation>,
    /// The blocks that get the checksum of other content, and must then be healed.
    pub(super) adopted: Vec<Confirmation>,
    /// The first block that is not repaired, with its state and the reason.
    pub(super) postponed: Option<(Lba, BlockState, &'static str)>,
    /// All replicas have answered, and none can supply a block.
    pub(super) has_no_source: bool,
    /// No replica that is online can supply a block.
    pub(super) has_no_online_source: bool,
    /// An in-sync replica did not answer.
    pub(super) has_offline_member: bool,
    /// Another replica cannot read a block that is not repaired, but may soon.
    pub(super) has_unreadable_peer: bool,
    /// See [`Evidence::has_needed_blocks`].
    pub(super) has_needed_blocks: bool,
}

impl Results {
    /// Returns what remains if the checksums are not set.
    pub(super) fn without_checksums(self) -> Self {
        Self {
            healed: self.healed,
            ..Self::default()
        }
    }
}

#[derive(Debug)]
pub(super) struct Repair {
    start: BlockLocation,
    evidence: Evidence,
    waited: Waited,
    /// The blocks that are left, numbered from `start`. The first one is being worked on.
    open: VecDeque<usize>,
    stage: Stage,
    pub(super) results: Results,
}

impl Repair {
    pub(super) fn new(
        start: BlockLocation,
        local: ReplicaReport,
        open: VecDeque<usize>,
        waited: Waited,
    ) -> Self {
        Self {
            start: BlockLocation {
                generation: local.generation,
                ..start
            },
            evidence: Evidence::new(local),
            waited,
            open,
            stage: Stage::Deciding,
            results: Results::default(),
        }
    }

    pub(super) fn set_replicas(&mut self, replicas: &Replicas) {
        let shard = replicas.shape.shard_of(self.start.lba);
        let slices = replicas
            .slices
            .iter()
            .filter(|r| r.shape.holds(r.position, shard));
        let (own, others): (Vec<_>, _) = slices.cloned().partition(|r| r.nsid == self.start.nsid);
        let position = own.first().map(|own| own.position);
        self.evidence
            .set_replicas(replicas.lineage, position, others);
    }

    /// Makes later repairs ask the replicas that are offline last, because each costs a timeout.
    pub(super) fn move_offline_last(&self, replicas: &mut Replicas) {
        replicas.slices.sort_by_key(|replica| {
            let mut peers = self.evidence.peers.iter();
            peers.any(|peer| peer.replica == *replica && peer.answer == Some(PeerAnswer::Offline))
        });
    }

    fn location(&self) -> BlockLocation {
        let lba = Lba(self.start.lba.0 + self.open[0] as u64);
        BlockLocation { lba, ..self.start }
    }

    /// Returns the same blocks in the generation about which the peers are asked.
    const fn on_peers(&self, location: BlockLocation) -> BlockLocation {
        BlockLocation {
            generation: self.evidence.local.generation,
            ..location
        }
    }

    /// Returns the next step, or `None` if every block is decided.
    pub(super) fn next_step(&mut self) -> Option<Step> {
        while let (Stage::Deciding, Some(&nth)) = (self.stage, self.open.front()) {
            match self.evidence.verdict(nth, self.waited) {
                Verdict::Ask(peer) => self.stage = Stage::Asking(peer),
                Verdict::Copy(peer, source) => self.stage = Stage::Fetching(peer, source),
                Verdict::TryInherited => self.stage = Stage::InspectingInherited,
                Verdict::Keep { is_guess } => self.keep(is_guess),
                Verdict::Adopt { checksum, is_guess } => self.adopt(checksum, is_guess),
                Verdict::Intact => drop(self.open.pop_front()),
                Verdict::Wait(reason) => self.postpone(reason),
            }
        }
        let replica = |peer: usize| self.evidence.peers[peer].replica.clone();
        let blocks = u32::try_from(self.evidence.local.blocks.len()).expect("at most a window");
        match self.stage {
            Stage::Deciding => {
                self.results.has_needed_blocks = self.evidence.has_needed_blocks();
                None
            }
            Stage::Asking(peer) | Stage::Rechecking(peer) => Some(Step::InspectPeer(
                self.on_peers(self.start),
                Blocks(blocks),
                replica(peer),
            )),
            Stage::InspectingInherited => Some(Step::InspectInherited(self.start)),
            Stage::Fetching(peer, _) => {
                Some(Step::Fetch(self.on_peers(self.location()), replica(peer)))
            }
            Stage::Rewriting(_, source) => Some(Step::Rewrite(self.location(), source)),
        }
    }

    fn keep(&mut self, is_guess: bool) {
        let lba = self.location().lba;
        let checksum = self.evidence.local.blocks[self.open[0]].content.checksum;
        self.results.kept.push(Confirmation {
            lba,
            checksum,
            is_guess,
        });
        self.open.pop_front();
    }

    fn adopt(&mut self, checksum: u32, is_guess: bool) {
        let lba = self.location().lba;
        self.results.adopted.push(Confirmation {
            lba,
            checksum,
            is_guess,
        });
        self.postpone("it does not match the checksum of another replica");
    }

    fn postpone(&mut self, reason: &'static str) {
        let lba = self.location().lba;
        let state = self.evidence.local.blocks[self.open[0]].content.state;
        self.results.has_no_source |=
            reason == NO_COPY && self.evidence.is_conclusive(self.open[0]);
        self.results.has_no_online_source |=
            matches!(reason, NO_COPY | OFFLINE) && self.evidence.is_conclusive_online(self.open[0]);
        self.results.has_offline_member |= self.evidence.has_offline_member();
        self.results.has_unreadable_peer |= self.evidence.has_unreadable_peer(self.open[0]);
        self.results.postponed.get_or_insert((lba, state, reason));
        self.open.pop_front();
    }

    fn reject(&mut self, peer: usize) {
        self.evidence.peers[peer].failed.insert(self.open[0]);
    }

    const fn end_stage(&mut self) -> Stage {
        std::mem::replace(&mut self.stage, Stage::Deciding)
    }

    pub(super) fn on_inherited_inspected(&mut self, inspection: Inspection) {
        let Stage::InspectingInherited = self.end_stage() else {
            unreachable!("no later generation was inspected")
        };
        match inspection {
            Inspection::Report(later) if later.blocks[0].content.state == BlockState::Unwritten => {
                self.results.has_unreadable_peer |= self.evidence.has_unreadable_peer(self.open[0]);
                self.evidence.move_to_inherited(later);
            }
            Inspection::Report(_) | Inspection::Freed => self.postpone(NO_COPY),
            Inspection::Busy => self.postpone(BUSY),
        }
    }

    pub(super) fn on_peer_inspected(&mut self, answer: PeerAnswer) {
        let stage @ (Stage::Asking(index) | Stage::Rechecking(index)) = self.end_stage() else {
            unreachable!("no replica was asked")
        };
        let (evidence, nth) = (&mut self.evidence, self.open[0]);
        evidence.peers[index].answer = Some(answer);
        if let Stage::Rechecking(_) = stage {
            let peer = &evidence.peers[index];
            if peer.has(nth, BlockState::Unwritten)
                && evidence.source(peer, nth) == HealSource::Current
            {
                self.stage = Stage::Rewriting(index, HealSource::Current);
            } else {
                self.postpone(UNSETTLED);
            }
        }
    }

    pub(super) fn on_fetched(&mut self, fetched: FetchResult) {
        let Stage::Fetching(peer, source) = self.end_stage() else {
            unreachable!("no block was requested")
        };
        let digest = match fetched {
            FetchResult::Received { digest } => digest,
            FetchResult::Refused => return self.evidence.on_refused(peer, self.open[0]),
            FetchResult::Lost => return self.evidence.peers[peer].on_lost(self.open[0]),
            FetchResult::Unreachable => {
                self.evidence.peers[peer].answer = Some(PeerAnswer::Offline);
                return;
            }
        };
        let ours = self.evidence.local.blocks[self.open[0]].content;
        match self.evidence.peers[peer].digest(self.open[0]) {
            Some(reported) if reported != digest => self.postpone(UNSETTLED),
            None if ours.state.has_digest() && ours.digest == digest => self.keep(false),
            None if source == HealSource::Current => self.stage = Stage::Rechecking(peer),
            Some(_) | None => self.stage = Stage::Rewriting(peer, source),
        }
    }

    pub(super) fn on_rewritten(&mut self, outcome: Option<HealOutcome>) {
        let Stage::Rewriting(peer, source) = self.end_stage() else {
            unreachable!("no block was rewritten")
        };
        match outcome {
            Some(HealOutcome::Written) => {
                self.results.healed.push((self.location().lba, source));
                self.open.pop_front();
            }
            Some(HealOutcome::Unmapped) => drop(self.open.pop_front()),
            Some(HealOutcome::Mismatch | HealOutcome::ChecksumUnknown) => self.reject(peer),
            Some(HealOutcome::Unchecked) => self.postpone(UNSETTLED),
            None => self.postpone("its store could not write it"),
        }
    }
}
