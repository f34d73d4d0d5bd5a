//! Runs the real replication client against real store cores, with crashes and a corrupt block, and prints the runs.
//! `cargo xtask trace` checks them against `tla/TraceIntegrity.tla`. The test stands in for the host, metad and the
//! network. It is in this crate because the client and the store may not depend on each other.
#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a volume of one block uses few of the commands and effects"
)]

mod commands;
mod faults;
mod store_on_disk;

use commands::{NONE, may_be_delayed};
use shardmap::generations::VolumeGenerations;
use shardmap::map::{Shape, VolumeMap};
use shardmap::units::{
    BlockRange, Blocks, Epoch, Lba, MembershipSeq, Moment, REGION_BLOCKS, StoreId,
};
use std::collections::{BTreeMap, VecDeque};
use store::hash::content_hash;
use store_on_disk::{StoreOnDisk, Value};
use volume::core::{
    Command, CommandId, Config, CopyId, Effect, Event, Fault, Grant, HostFault, HostOpKind,
    Members, OpId, Outbox, Payload, Position, Replicator, Timer, TraceEvent, Verdict,
};

const STEPS: usize = 200;

struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = content_hash(&self.0.to_le_bytes());
        usize::try_from(self.0 % limit as u64).unwrap()
    }
}

const fn truth(is: bool) -> &'static str {
    if is { "TRUE" } else { "FALSE" }
}

fn set(stores: Members) -> String {
    let names: Vec<_> = stores.iter().map(|at| format!("\"s{at}\"")).collect();
    format!("{{{}}}", names.join(", "))
}

fn block() -> BlockRange {
    BlockRange::new(Lba(0), Blocks(1)).unwrap()
}

struct Client {
    core: Replicator,
    paths: Members,
    in_flight: Vec<(CommandId, Position, Command)>,
    /// Events that arrive before anything else happens.
    inbox: VecDeque<Event>,
    timers: BTreeMap<Timer, Moment>,
    copies: BTreeMap<CopyId, Value>,
    /// The host's only request, and its data. A write gets its value when it is first sent.
    request: Option<HostOpKind>,
    buffer: Value,
    is_attached: bool,
    has_failed: bool,
}

impl Client {
    fn new(grant: &Grant) -> Self {
        let config = Config {
            attach_wait_ms: 1_000,
            slow_ms: 0,
            stable_period_ms: 6_000,
            ..Config::default()
        };
        Self {
            core: Replicator::new(config, grant.clone()),
            paths: Members::EMPTY,
            in_flight: Vec::new(),
            inbox: VecDeque::new(),
            timers: BTreeMap::new(),
            copies: BTreeMap::new(),
            request: None,
            buffer: NONE,
            is_attached: false,
            has_failed: false,
        }
    }
}

struct Cluster {
    random: Random,
    now: Moment,
    stores: Vec<StoreOnDisk>,
    /// metad's record of the volume.
    grant: Grant,
    client: Client,
    requests: u64,
    writes: Value,
    has_corrupted: bool,
    /// A resilver has declared the block lost, which the model does not describe.
    has_ended: bool,
    trace: String,
}

impl Cluster {
    /// Returns the model's initial state: the volume is attached, and the value 0 is settled on all stores.
    fn new(seed: u64, replicas: u8) -> Self {
        let shape = Shape {
            stride: replicas.into(),
            replicas,
            ..Shape::single(REGION_BLOCKS)
        };
        let grant = Grant {
            map: VolumeMap {
                size_blocks: 1,
                shape,
                stores: (1..=replicas)
                    .map(|id| StoreId(id.into()).first_replica())
                    .collect(),
                replica_sets: Vec::new(),
                desired_replicas: 0,
                desired_stride_factor: 0,
                strides_apart: false,
            },
            epoch: Epoch(1),
            seq: MembershipSeq(1),
            isr: (0..replicas.into()).map(Position::new).collect(),
            verified: true,
            declared_lost: Members::EMPTY,
            takeover: None,
            equal: None,
            generations: VolumeGenerations::default(),
        };
        let mut cluster = Self {
            random: Random(seed),
            now: Moment::default(),
            stores: (0..replicas.into())
                .map(|at| StoreOnDisk::new(shape, at))
                .collect(),
            client: Client::new(&grant),
            grant,
            requests: 0,
            writes: 0,
            has_corrupted: false,
            has_ended: false,
            trace: String::new(),
        };
        cluster.step(Event::Start);
        cluster.all().iter().for_each(|at| cluster.connect(at));
        while cluster.deliver_any() {}
        cluster.submit(HostOpKind::Write {
            range: block(),
            fua: true,
        });
        for _ in 0..4 {
            while cluster.deliver_any() {}
            cluster.wait(1_000);
        }
        cluster.trace.clear();
        cluster
    }

    fn run(mut self) -> String {
        for _ in 0..STEPS {
            if self.has_ended {
                break;
            } else if self.client.has_failed {
                self.crash(Members::EMPTY, true);
            } else if self.random.below(4) == 0 || !self.deliver_any() {
                self.act();
            }
        }
        self.trace
    }

    fn act(&mut self) {
        let (at, range, fua) = (self.any_store(), block(), self.random.below(2) == 0);
        match self.random.below(40) {
            0..4 => self.submit(HostOpKind::Write { range, fua }),
            4..8 => self.submit(HostOpKind::Read(range)),
            8..11 => self.submit(HostOpKind::Flush),
            11..21 => self.connect(at),
            21..25 => self.inject_fault(),
            25..28 => self.offer_heal(),
            28 => self.wait(30_000),
            _ => self.wait(550),
        }
    }

    fn all(&self) -> Members {
        (0..self.stores.len()).map(Position::new).collect()
    }

    fn any_store(&mut self) -> Position {
        Position::new(self.random.below(self.stores.len()))
    }

    fn log(&mut self, action: &str, fields: &str) {
        self.trace += &format!("[a |-> \"{action}\"{fields}]\n");
    }

    fn log_store(&mut self, action: &str, at: Position, fields: &str) {
        self.log(action, &format!(", s |-> \"s{at}\"{fields}"));
    }

    fn submit(&mut self, what: HostOpKind) {
        if self.client.is_attached && self.client.request.is_none() {
            (self.client.request, self.client.buffer) = (Some(what), NONE);
            self.requests += 1;
            let op = OpId(self.requests);
            self.step(Event::Host { op, what });
        }
    }

    fn wait(&mut self, ms: u64) {
        let now = self.now.plus_ms(ms);
        self.now = now;
        self.stores
            .iter_mut()
            .for_each(|store| store.advance_to(now));
        for timer in Vec::from_iter(self.client.timers.keys().copied()) {
            if self.client.timers[&timer] <= now {
                self.client.timers.remove(&timer);
                self.step(Event::Timer(timer));
            }
        }
    }

    /// Executes and answers one of the commands in flight. Returns false if there is none.
    fn deliver_any(&mut self) -> bool {
        let count = self.client.in_flight.len();
        if count > 0 {
            let nth = self.random.below(count);
            let answer = self.answer(nth);
            self.step(answer);
        }
        count > 0
    }

    fn answer(&mut self, nth: usize) -> Event {
        let (command, at, what) = self.client.in_flight.remove(nth);
        let result = self.execute(at, &what);
        self.record_command(at, &what, &result);
        Event::Done { command, result }
    }

    /// Gives the client an event, and then all answers that may not be delayed.
    fn step(&mut self, event: Event) {
        let mut next = Some(event);
        while let Some(event) = next.filter(|_| !self.client.has_failed) {
            let mut out = Outbox::default();
            self.client.core.step(self.now, event, &mut out);
            out.drain().for_each(|effect| self.carry_out(effect));
            next = self.client.inbox.pop_front().or_else(|| {
                let nth = self
                    .client
                    .in_flight
                    .iter()
                    .position(|(.., what)| !may_be_delayed(what))?;
                Some(self.answer(nth))
            });
        }
    }

    fn carry_out(&mut self, effect: Effect) {
        match effect {
            Effect::Send { command, to, what } => self.on_send(command, to, what),
            Effect::Complete { result, .. } => self.on_complete(result),
            Effect::AskMetad { request, isr, .. } => {
                self.grant.seq.0 += 1;
                self.grant.isr = isr;
                let verdict = Verdict::Committed {
                    seq: self.grant.seq,
                    isr,
                };
                self.client
                    .inbox
                    .push_front(Event::Metad { request, verdict });
            }
            Effect::Arm { timer, at } => _ = self.client.timers.insert(timer, at),
            Effect::Attached => self.client.is_attached = true,
            Effect::AttachFailed(_) | Effect::Failed(_) => self.client.has_failed = true,
            Effect::Trace(event) => self.on_transition(event),
            _ => {}
        }
    }

    fn on_send(&mut self, id: CommandId, to: Position, command: Command) {
        match command {
            Command::Write {
                from: Payload::Host { .. },
                ..
            } if self.client.buffer == NONE => {
                self.log("write", "");
                self.client.buffer = self.writes;
                self.writes += 1;
            }
            Command::Settle { all_in_sync } => {
                self.log_store("settle", to, &format!(", all |-> {}", truth(all_in_sync)))
            }
            Command::MarkLost(..) => {
                self.has_ended = true;
                return;
            }
            _ => {}
        }
        self.client.in_flight.push((id, to, command));
    }

    fn on_complete(&mut self, result: Result<(), HostFault>) {
        match (self.client.request.take().unwrap(), result) {
            (_, Err(HostFault::Failed)) => {}
            (HostOpKind::Read(_), Ok(())) => {
                self.log("read", &format!(", v |-> {}", self.client.buffer))
            }
            (HostOpKind::Read(_), Err(HostFault::Medium)) => {
                self.log("read", &format!(", v |-> {NONE}"))
            }
            (HostOpKind::Write { fua, .. }, Ok(())) => {
                self.log("ack", "");
                if fua {
                    self.log("flushed", "");
                }
            }
            (HostOpKind::Flush, Ok(())) => self.log("flushed", ""),
            other => panic!("unexpected {other:?}"),
        }
    }

    fn on_transition(&mut self, event: TraceEvent) {
        let position =
            |id| Position::new(self.grant.map.stores.iter().position(|s| *s == id).unwrap());
        match event {
            TraceEvent::Establish { .. } => self.log("attach", ""),
            TraceEvent::Learn { isr, .. } => self.log("members", &format!(", m |-> {}", set(isr))),
            TraceEvent::StartRs { store } => self.log_store("resilver", position(store), ""),
            TraceEvent::ConnBreak { store } => {
                let at = position(store);
                for (command, ..) in self.client.in_flight.extract_if(.., |(_, to, _)| *to == at) {
                    let result = Err(Fault::NotOpen);
                    self.client.inbox.push_back(Event::Done { command, result });
                }
                self.log_store("break", at, "");
            }
            _ => {}
        }
    }
}

/// Prints runs, and checks that they contain the `wanted` texts and those of every recovery.
fn record_runs(runs: u64, replicas: u8, wanted: &[&str]) {
    let traces: Vec<_> = (0..runs)
        .map(|seed| Cluster::new(seed, replicas).run())
        .collect();
    let text = traces.join("\n");
    println!("\n{text}");
    let always = ["doubtful", "guess |-> TRUE", "settled", "clear", "restart"];
    for part in always.iter().chain(wanted) {
        assert!(text.contains(part), "no run has {part}");
    }
}

#[test]
fn crashes_of_one_replica_are_recorded() {
    record_runs(16, 1, &["\"read\", v |-> -1", "\"read\", v |-> -2"]);
}

#[test]
fn crashes_of_two_replicas_are_recorded() {
    record_runs(
        48,
        2,
        &[
            "guess |-> FALSE",
            "state |-> \"corrupt\"",
            "heal",
            "changed",
        ],
    );
}

#[test]
fn crashes_of_three_replicas_are_recorded() {
    record_runs(32, 3, &["guess |-> FALSE", "changed"]);
}
