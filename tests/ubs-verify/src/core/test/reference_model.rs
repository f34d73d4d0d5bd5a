//! A brute-force reference model of one block. It enumerates every possible order of events, each as a `World`.

use std::collections::{BTreeMap, BTreeSet};

/// The index of a write. 0 stands for the initial contents.
pub(super) type Write = usize;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct World {
    /// The writes that may have survived the last unclean detach. The first read decides between them.
    base: BTreeSet<Write>,
    /// The writes that have taken effect since then, in order.
    applied: Vec<Write>,
    pending: BTreeSet<Write>,
    /// The in-flight reads, and the write that each will return once it has taken effect.
    reads: BTreeMap<usize, Option<Write>>,
}

#[derive(Clone, Debug)]
pub(super) struct ReferenceModel {
    worlds: BTreeSet<World>,
    durable: BTreeSet<Write>,
    completed: BTreeSet<Write>,
}

impl ReferenceModel {
    pub(super) fn new() -> Self {
        let world = World {
            base: BTreeSet::from([0]),
            applied: Vec::new(),
            pending: BTreeSet::new(),
            reads: BTreeMap::new(),
        };
        Self {
            worlds: BTreeSet::from([world]),
            durable: BTreeSet::new(),
            completed: BTreeSet::new(),
        }
    }

    /// Adds every world in which some of the in-flight requests have taken effect.
    fn expand(&mut self) {
        let mut todo: Vec<World> = self.worlds.iter().cloned().collect();
        while let Some(world) = todo.pop() {
            let mut next = Vec::new();
            for write in &world.pending {
                let mut other = world.clone();
                other.pending.remove(write);
                other.applied.push(*write);
                next.push(other);
            }
            for (read, _) in world.reads.iter().filter(|(_, found)| found.is_none()) {
                let now: Vec<Write> = match world.applied.last() {
                    Some(last) => vec![*last],
                    None => world.base.iter().copied().collect(),
                };
                for write in now {
                    let mut other = world.clone();
                    other.reads.insert(*read, Some(write));
                    if other.applied.is_empty() {
                        other.base = BTreeSet::from([write]);
                    }
                    next.push(other);
                }
            }
            for world in next {
                if self.worlds.insert(world.clone()) {
                    todo.push(world);
                }
            }
        }
    }

    fn change(&mut self, change: impl Fn(&mut World)) {
        let worlds = std::mem::take(&mut self.worlds).into_iter();
        self.worlds = worlds
            .map(|mut world| {
                change(&mut world);
                world
            })
            .collect();
    }

    pub(super) fn write_issued(&mut self, write: Write) {
        self.change(|w| assert!(w.pending.insert(write)));
    }

    pub(super) fn write_completed(&mut self, write: Write, fua: bool) {
        self.expand();
        self.worlds.retain(|w| w.applied.contains(&write));
        self.completed.insert(write);
        if fua {
            self.durable.insert(write);
        }
    }

    pub(super) fn write_failed(&mut self, write: Write) {
        self.expand();
        self.change(|w| w.pending.retain(|other| *other != write));
    }

    pub(super) fn completed(&self) -> BTreeSet<Write> {
        self.completed.clone()
    }

    pub(super) fn flushed(&mut self, writes: &BTreeSet<Write>) {
        self.durable.extend(writes);
    }

    pub(super) fn read_issued(&mut self, read: usize) {
        self.change(|w| assert_eq!(w.reads.insert(read, None), None));
    }

    /// Returns the writes that the read may return if it completes now.
    pub(super) fn may_return(&mut self, read: usize) -> BTreeSet<Write> {
        self.expand();
        self.worlds.iter().filter_map(|w| w.reads[&read]).collect()
    }

    /// Completes the read with one of `these` writes, which all have the same contents.
    pub(super) fn returned(&mut self, read: usize, these: &BTreeSet<Write>) {
        let fits = |w: &World| w.reads[&read].is_some_and(|found| these.contains(&found));
        self.worlds.retain(fits);
        assert!(!self.worlds.is_empty(), "the model allows the result");
        self.change(|w| w.reads.retain(|other, _| *other != read));
    }

    pub(super) fn continued(&mut self) {
        self.expand();
        self.change(|w| {
            w.pending.clear();
            w.reads.clear();
        });
    }

    pub(super) fn detached(&mut self) {
        self.continued();
        self.durable.extend(&self.completed);
    }

    pub(super) fn crashed(&mut self) {
        self.expand();
        let durable = self.durable.clone();
        self.change(|w| {
            let last = w.applied.iter().rposition(|write| durable.contains(write));
            let mut left: BTreeSet<Write> = match last {
                Some(at) => w.applied[at..].iter().copied().collect(),
                None => w.base.iter().chain(&w.applied).copied().collect(),
            };
            left.append(&mut w.pending);
            w.base = left;
            w.applied.clear();
            w.reads.clear();
        });
    }
}
