//! Runs a continuous workload against scripted stores whose latencies the test chooses. metad grants every request.

use super::script::{MS, Script, at, write};
use crate::core::{Command, Effect, Event, Fault, HostOpKind, Members, OpId, Verdict};
use shardmap::units::MembershipSeq;
use std::collections::BTreeMap;

pub(super) const SECOND: u64 = 1_000 * MS;

/// Returns the latency of a command, given the time and the store.
type Latency = Box<dyn FnMut(u64, usize, &Command) -> u64>;

pub(super) struct Load {
    pub(super) script: Script,
    pub(super) latency: Latency,
    /// Builds the request with this number.
    pub(super) request: fn(u64) -> HostOpKind,
    /// The time from a completion to the next request. `None` ends the workload.
    pub(super) pause: Option<u64>,
    pub(super) metad_ns: u64,
    queue: BTreeMap<(u64, u64), Event>,
    next: u64,
    began: BTreeMap<OpId, u64>,
    longest: u64,
}

impl Load {
    /// Starts `depth` concurrent series of writes. Every command takes 1 ms.
    pub(super) fn new(script: Script, depth: u32) -> Self {
        let mut load = Self {
            script,
            latency: Box::new(|_, _, _| MS),
            request: |n| write(n % 1021, false),
            pause: Some(20 * MS),
            metad_ns: MS,
            queue: BTreeMap::new(),
            next: 0,
            began: BTreeMap::new(),
            longest: 0,
        };
        (0..depth).for_each(|_| load.issue());
        load
    }

    /// Makes one store answer this much later than the others.
    pub(super) fn delay(&mut self, store: usize, by: u64) {
        self.latency = Box::new(move |_, to, _| if to == store { MS + by } else { MS });
    }

    pub(super) fn isr(&self) -> Members {
        self.script.machine.membership().1
    }

    pub(super) fn is_slow(&self, store: usize) -> bool {
        self.script.machine.is_slow(at(store))
    }

    fn after(&mut self, delay: u64, event: Event) {
        self.next += 1;
        self.queue
            .insert((self.script.now + delay, self.next), event);
    }

    fn issue(&mut self) {
        if let Some(pause) = self.pause {
            let (op, what) = (OpId(self.next), (self.request)(self.next));
            self.began.insert(op, self.script.now + pause);
            self.after(pause, Event::Host { op, what });
        }
    }

    pub(super) fn disconnect(&mut self, store: usize) {
        let replicas = &self.script.machine.replicas;
        self.queue.retain(|_, event| match event {
            Event::Done { command, .. } => replicas
                .awaited(*command)
                .is_some_and(|(to, _)| to != at(store)),
            _ => true,
        });
        self.step(Event::PathLost(Members::one(at(store))));
    }

    pub(super) fn step(&mut self, event: Event) {
        for effect in self.script.step(event) {
            match effect {
                Effect::Send { command, to, what } => {
                    let result = Ok(self.script.stores[to.index()].reply(&what));
                    let latency = (self.latency)(self.script.now, to.index(), &what);
                    self.after(latency, Event::Done { command, result });
                }
                Effect::CancelRead(command) => {
                    self.queue.retain(|_, event| !matches!(event, Event::Done { command: c, .. } if *c == command));
                    let result = Err(Fault::Refused);
                    self.after(0, Event::Done { command, result });
                }
                Effect::AskMetad { request, seq, isr } => {
                    let seq = MembershipSeq(seq.0 + 1);
                    let verdict = Verdict::Committed { seq, isr };
                    self.after(self.metad_ns, Event::Metad { request, verdict });
                }
                Effect::Complete { op, result } => {
                    assert_eq!(result, Ok(()));
                    self.longest = self
                        .longest
                        .max(self.script.now - self.began.remove(&op).unwrap());
                    self.issue();
                }
                _ => {}
            }
        }
    }

    /// Runs for this long. Returns the longest latency of a request that has completed meanwhile or is still waiting.
    pub(super) fn run(&mut self, duration: u64) -> u64 {
        let end = self.script.now + duration;
        loop {
            let timer = self
                .script
                .armed
                .iter()
                .map(|(timer, at)| (at.0, *timer))
                .min();
            let due = self.queue.keys().next().map_or(u64::MAX, |(due, _)| *due);
            if let Some((due, timer)) = timer.filter(|(at, _)| *at < due.min(end)) {
                self.script.now = self.script.now.max(due);
                self.script.armed.remove(&timer);
                self.step(Event::Timer(timer));
            } else if due < end {
                self.script.now = due;
                let (_, event) = self.queue.pop_first().unwrap();
                self.step(event);
            } else {
                break;
            }
        }
        self.script.now = end;
        let waiting = self.began.values().map(|began| end.saturating_sub(*began));
        waiting.fold(std::mem::take(&mut self.longest), u64::max)
    }
}
