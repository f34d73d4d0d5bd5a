//! Property tests that compare the verifier with the brute-force model, on random histories of one block.

use super::reference_model::{ReferenceModel, Write};
use crate::{Action, Completion, Content, Handover, Initial, Journal, OpId, VolumeInfo, WriterId};
use proptest::prelude::*;
use shardmap::units::{BlockRange, Blocks, Generation, Lba, VolumeId};
use std::collections::{BTreeMap, BTreeSet};

const LBA: Lba = Lba(3);

fn range() -> BlockRange {
    BlockRange::new(LBA, Blocks(1)).unwrap()
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Write { zero: bool, fua: bool },
    EndWrite { pick: u8, ok: bool },
    Flush,
    EndFlush { ok: bool },
    Read,
    EndRead { pick: u8 },
    HandOver(Handover),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let handover = prop_oneof![
        1 => Just(Handover::Clean),
        1 => Just(Handover::Continued),
        2 => Just(Handover::Unclean)
    ];
    let step = prop_oneof![
        6 => (prop::bool::weighted(0.2), prop::bool::weighted(0.2))
            .prop_map(|(zero, fua)| Step::Write { zero, fua }),
        6 => (any::<u8>(), prop::bool::weighted(0.85))
            .prop_map(|(pick, ok)| Step::EndWrite { pick, ok }),
        2 => Just(Step::Flush),
        2 => prop::bool::weighted(0.9).prop_map(|ok| Step::EndFlush { ok }),
        5 => Just(Step::Read),
        5 => any::<u8>().prop_map(|pick| Step::EndRead { pick }),
        2 => handover.prop_map(Step::HandOver),
    ];
    prop::collection::vec(step, 1..24)
}

struct Pair {
    journal: Journal,
    saved: Vec<u8>,
    model: ReferenceModel,
    writer: WriterId,
    contents: Vec<Content>,
    writes: Vec<(OpId, Write, bool)>,
    flush: Option<(OpId, BTreeSet<Write>)>,
    reads: Vec<(OpId, usize)>,
    reads_issued: usize,
    /// The maximum number of writes in flight.
    depth: usize,
    /// A write began during a read. The journal may have omitted that read, because it had only one legal result when
    /// it was issued.
    may_omit_read: bool,
}

impl Pair {
    fn new(depth: usize) -> Self {
        let mut journal = Journal::new(VolumeInfo {
            volume: VolumeId([9; 16]),
            size_blocks: 8,
            initial: Initial::Zero,
        });
        let writer = journal.hand_over(Handover::Clean);
        Self {
            journal,
            saved: Vec::new(),
            model: ReferenceModel::new(),
            writer,
            contents: vec![Content::Zero],
            writes: Vec::new(),
            flush: None,
            reads: Vec::new(),
            reads_issued: 0,
            depth,
            may_omit_read: false,
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Write { zero, fua } if self.writes.len() < self.depth => self.write(zero, fua),
            Step::EndWrite { pick, ok } if !self.writes.is_empty() => {
                let at = usize::from(pick) % self.writes.len();
                let (op, write, fua) = self.writes.remove(at);
                if ok {
                    self.model.write_completed(write, fua);
                    self.journal.end(op, Completion::Ok).unwrap();
                } else {
                    self.model.write_failed(write);
                    self.journal.end(op, Completion::Failed).unwrap();
                }
            }
            Step::Flush if self.flush.is_none() => {
                let op = self.journal.issue(self.writer, Action::Flush);
                self.flush = Some((op, self.model.completed()));
            }
            Step::EndFlush { ok } => {
                if let Some((op, writes)) = self.flush.take() {
                    if ok {
                        self.model.flushed(&writes);
                    }
                    let how = if ok {
                        Completion::Ok
                    } else {
                        Completion::Failed
                    };
                    self.journal.end(op, how).unwrap();
                }
            }
            Step::Read if self.reads.len() < 2 => {
                let op = self
                    .journal
                    .issue(self.writer, Action::Read { range: range() });
                self.reads_issued += 1;
                self.model.read_issued(self.reads_issued);
                self.reads.push((op, self.reads_issued));
            }
            Step::EndRead { pick } if !self.reads.is_empty() => self.end_read(usize::from(pick)),
            Step::HandOver(how) => {
                match how {
                    Handover::Clean => self.model.detached(),
                    Handover::Continued => self.model.continued(),
                    Handover::Unclean => self.model.crashed(),
                }
                self.writer = self.journal.hand_over(how);
                (self.writes, self.flush, self.reads) = (Vec::new(), None, Vec::new());
            }
            Step::Write { .. } | Step::EndWrite { .. } | Step::Flush => {}
            Step::Read | Step::EndRead { .. } => {}
        }
        self.saved.append(&mut self.journal.take_unsaved());
    }

    fn write(&mut self, zero: bool, fua: bool) {
        let generation = Generation(1);
        let range = range();
        let action = if zero {
            Action::Zero { range, fua }
        } else {
            Action::Write {
                range,
                generation,
                fua,
            }
        };
        self.may_omit_read |= !self.reads.is_empty();
        let op = self.journal.issue(self.writer, action);
        let write = self.contents.len();
        let stamp = self.journal.history().stamp_of(op, LBA, generation);
        let content = if zero {
            Content::Zero
        } else {
            Content::Stamped(stamp)
        };
        self.contents.push(content);
        self.model.write_issued(write);
        self.writes.push((op, write, fua));
    }

    /// Returns each distinct content with the writes that produce it.
    fn distinct_contents(&self) -> Vec<(Content, BTreeSet<Write>)> {
        let mut distinct_contents: Vec<(Content, BTreeSet<Write>)> = Vec::new();
        for (write, content) in self.contents.iter().enumerate() {
            match distinct_contents.iter_mut().find(|(c, _)| c == content) {
                Some((_, writes)) => drop(writes.insert(write)),
                None => distinct_contents.push((content.clone(), BTreeSet::from([write]))),
            }
        }
        distinct_contents
    }

    fn end_read(&mut self, pick: usize) {
        let (op, read) = self.reads.remove(pick % self.reads.len());
        let may = self.model.may_return(read);
        let distinct_contents = self.distinct_contents();
        let mut legal = Vec::new();
        for (content, writes) in &distinct_contents {
            let is_possible = !may.is_disjoint(writes);
            let verdict = self.journal.clone().check_read(op, LBA, content);
            // The verifier never raises a false alarm. If writes do not overlap, it also misses no violation.
            assert!(
                verdict.is_legal() || !is_possible,
                "{verdict}, but the model allows it"
            );
            let strict = self.depth == 1;
            assert!(
                !strict || is_possible || !verdict.is_legal(),
                "{verdict}, but the model forbids it"
            );
            if is_possible {
                legal.push((content, writes));
            }
        }
        let (content, writes) = legal[(pick / 7) % legal.len()];
        self.model.returned(read, &(&may & writes));
        assert!(self.journal.check_read(op, LBA, content).is_legal());
        self.journal.end(op, Completion::Ok).unwrap();
    }

    /// Checks that a journal loaded from the saved bytes raises no false alarm, and gives the same verdicts as the live
    /// one unless a read may have been omitted.
    fn compare_with_saved(&mut self) {
        self.saved.append(&mut self.journal.take_unsaved());
        let mut loaded = Journal::load(&self.saved).unwrap();
        assert_eq!(
            (loaded.valid_bytes, loaded.fencing_violations.len()),
            (self.saved.len(), 0)
        );
        let mut legal = BTreeMap::new();
        for how in [Handover::Continued, Handover::Unclean] {
            for (name, journal) in [("live", &mut self.journal), ("saved", &mut loaded.journal)] {
                let writer = journal.hand_over(how);
                let op = journal.issue(writer, Action::Read { range: range() });
                let is_legal = |c: &Content| journal.clone().check_read(op, LBA, c).is_legal();
                legal.insert(name, self.contents.iter().map(is_legal).collect::<Vec<_>>());
            }
            let mut both = legal["live"].iter().zip(&legal["saved"]);
            assert!(
                both.all(|(live, saved)| *saved || !live),
                "{how:?}: false alarm"
            );
            assert!(
                self.may_omit_read || legal["live"] == legal["saved"],
                "{how:?}: {legal:?}"
            );
        }
    }
}

fn run(depth: usize, steps: &[Step]) {
    let mut pair = Pair::new(depth);
    for step in steps {
        pair.step(*step);
    }
    pair.compare_with_saved();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if cfg!(miri) { 5 } else { 1000 }))]

    #[test]
    fn verdicts_are_exact_where_writes_do_not_overlap(steps in steps()) {
        run(1, &steps);
    }

    #[test]
    fn no_possible_result_is_reported_as_illegal(steps in steps()) {
        run(3, &steps);
    }
}
