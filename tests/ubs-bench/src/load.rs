//! The closed-loop load generator: keeps a fixed number of requests in flight, and starts one for each completion.

use crate::cpu;
use crate::engine::{Engine, EngineEvent, IoRequest, OWNER_LOAD, Payload};
use crate::identity::Protection;
use crate::ledger::Ledger;
use crate::options::LoadOptions;
use crate::outcome::{Counters, Outcome, Stats};
use crate::pattern::{Direction, Pattern};
use crate::store_metrics::StoreMetrics;
use anyhow::{Context, Result, bail};
use reactor::sim::Prng;
use reactor::{App, ArenaConfig, Completion, Driver, Event, Token, UringConfig, UringDriver};
use reactor_tls::Secured;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

const BLOCK_BYTES: u32 = 4096;
/// The timeout for an engine to become ready, and to stop.
const TIMEOUT_NS: u64 = 30_000_000_000;

/// The phase of a load. Phases only advance, and an error skips to `Stopping`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Starting,
    /// The load runs, but is not measured yet.
    Ramping,
    Measuring,
    Draining,
    Stopping,
    Over,
}

/// The token values of the timers.
const TIMER_READY: u64 = 0;
const TIMER_RAMPED: u64 = 1;
const TIMER_MEASURED: u64 = 2;
const TIMER_STOP: u64 = 3;
const TIMER_BEGIN: u64 = 4;

/// The state of one of the `iodepth` concurrent requests.
#[derive(Debug, Default)]
struct Slot {
    since_ns: u64,
    lba: u64,
    /// The buffers that are not in use. A request takes the one for its direction.
    read: Option<Payload>,
    write: Option<Payload>,
}

#[derive(Debug)]
struct Load<E> {
    engine: E,
    options: LoadOptions,
    stage: Stage,
    has_begun: bool,
    pattern: Option<Pattern>,
    ledger: Option<Ledger>,
    slots: Vec<Slot>,
    /// Requests that wait because the engine's queue was full.
    parked: Vec<IoRequest>,
    in_flight: u32,
    /// With `--once`, the number of requests that remain to be started.
    left: Option<u64>,
    /// The number of writes since the last flush was requested.
    unflushed: u32,
    stats: Stats,
    events: Vec<EngineEvent>,
    problem: Option<String>,
}

/// Runs a load to completion, and returns its results.
///
/// `make` builds the engine. It receives the driver because the engine may need a doorbell.
pub(crate) fn run<E: Engine>(
    options: LoadOptions,
    make: impl FnOnce(&mut UringDriver) -> Result<E>,
) -> Result<Outcome> {
    if let Some(cpu) = options.cpu {
        cpu::pin(cpu)?;
    }
    let stop_requested = register_stop_signals().context("cannot catch signals")?;
    let mut driver = UringDriver::new(config(&options)).context("cannot start io_uring")?;
    let engine = make(&mut driver)?;
    let credentials = engine.credentials();
    let mut secured = Secured::new(Load::new(engine, options), credentials.clone());
    // The driver's clock has stood still while the engine waited for metad, so the load begins with its first event.
    arm(&mut driver, TIMER_BEGIN, 0);
    let (mut begin, mut end) = (Counters::default(), None);
    while secured.app().stage != Stage::Over {
        let before = secured.app().stage;
        driver.run_once(&mut secured);
        let load = secured.app_mut();
        if load.stage == Stage::Measuring && stop_requested.load(Ordering::Relaxed) {
            load.stage = Stage::Draining;
        }
        if before != load.stage {
            match load.stage {
                Stage::Measuring => begin = load.begin_measurement(&mut driver)?,
                Stage::Draining if before == Stage::Measuring => {
                    end = Some(load.end_measurement(&driver)?);
                }
                Stage::Starting
                | Stage::Ramping
                | Stage::Draining
                | Stage::Stopping
                | Stage::Over => {}
            }
        }
        // The final counters have been sampled, so the engine can be stopped now.
        if load.stage == Stage::Draining && load.in_flight == 0 {
            secured.with_io(&mut driver, Load::stop);
            // Engines send their requests at the end of an iteration. The next iteration would sleep before that.
            secured.on_iteration_end(&mut driver);
        }
    }
    driver.run(&mut secured);
    let load = secured.into_app();
    // Save the ledger even after a failure, because the earlier writes have reached the device.
    let saved = load.ledger.map_or(Ok(()), |ledger| ledger.save());
    if let Some(problem) = load.problem {
        let unsaved = saved
            .err()
            .map(|reason| format!("; cannot save the --verify file: {reason:#}"));
        bail!("{problem}{}", unsaved.unwrap_or_default());
    }
    saved?;
    let end = end.context("the load ended before anything was measured")?;
    let processors = cpu::processors()?;
    Ok(Outcome {
        protection: Protection::of(&credentials),
        ..load
            .stats
            .outcome(E::NAME, &load.options, begin, end, processors)
    })
}

/// Returns a flag that the first Ctrl-C or SIGTERM sets. A second signal terminates the process immediately.
fn register_stop_signals() -> io::Result<Arc<AtomicBool>> {
    let requested = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(&requested))?;
        flag::register(signal, Arc::clone(&requested))?;
    }
    Ok(requested)
}

fn config(options: &LoadOptions) -> UringConfig {
    let mut arena = ArenaConfig::default();
    // Allow a read and a write buffer per slot, plus staging buffers for the connections.
    let wanted = options.iodepth * 2 + 64;
    for (count, slot_bytes) in arena.slot_counts.iter_mut().zip(reactor::arena::SLOT_BYTES) {
        if options.bs <= slot_bytes {
            *count = (*count).max(wanted);
            break;
        }
    }
    UringConfig {
        spin_us: options.spin_us,
        arena,
        ..UringConfig::default()
    }
}

fn make_pattern(options: &LoadOptions, size_blocks: u64) -> Result<Pattern, String> {
    let wanted = options
        .size
        .map_or(size_blocks, |bytes| bytes / u64::from(BLOCK_BYTES));
    if wanted > size_blocks {
        return Err(format!(
            "--size needs {wanted} blocks, but the device has only {size_blocks}"
        ));
    }
    let io_blocks = options.bs / BLOCK_BYTES;
    let mut pattern = Pattern::new(
        options.rw,
        options.rwmixread,
        io_blocks,
        wanted,
        options.seed,
    )
    .ok_or_else(|| format!("a request of {io_blocks} blocks does not fit into {wanted} blocks"))?;
    if let Some(count) = options.working_set {
        let fit = pattern.range_count();
        pattern = pattern.with_working_set(count).ok_or_else(|| {
            format!("--working-set needs {count} offsets, but there are only {fit}")
        })?;
    }
    if options.no_repeat {
        pattern = pattern.without_repeats();
    }
    if options.warm_up {
        pattern = pattern.with_warm_up();
    }
    Ok(pattern)
}

impl<E: Engine> Load<E> {
    fn new(engine: E, options: LoadOptions) -> Self {
        let connections = engine.connections();
        Self {
            engine,
            stage: Stage::Starting,
            has_begun: false,
            pattern: None,
            ledger: None,
            slots: Vec::new(),
            parked: Vec::new(),
            in_flight: 0,
            left: None,
            unflushed: 0,
            stats: Stats::new(connections),
            events: Vec::new(),
            problem: None,
            options,
        }
    }

    fn begin(&mut self, io: &mut dyn Driver) {
        arm(io, TIMER_READY, TIMEOUT_NS);
        let mut events = std::mem::take(&mut self.events);
        self.engine.start(io, &mut events);
        self.take_events(io, events);
    }

    /// Samples the counters at the start of the measurement. The load pauses while it reads the servers' metrics, and
    /// that pause counts neither as measured time nor as latency.
    fn begin_measurement(&mut self, driver: &mut UringDriver) -> Result<Counters> {
        let paused_at = Instant::now();
        let stores = StoreMetrics::scrape(&self.options.peer_metrics)?;
        let paused_ns = u64::try_from(paused_at.elapsed().as_nanos())?;
        for slot in &mut self.slots {
            slot.since_ns += paused_ns;
        }
        if !self.options.once {
            arm(driver, TIMER_MEASURED, paused_ns + ns(self.options.runtime));
        }
        Ok(Counters {
            at_ns: driver.now_ns() + paused_ns,
            stores,
            ..self.sample_counters(driver)?
        })
    }

    fn end_measurement(&self, driver: &UringDriver) -> Result<Counters> {
        let counters = self.sample_counters(driver)?;
        Ok(Counters {
            stores: StoreMetrics::scrape(&self.options.peer_metrics)?,
            ..counters
        })
    }

    fn sample_counters(&self, driver: &UringDriver) -> Result<Counters> {
        let mut peer_cpu_ns = 0;
        for pid in &self.options.peer_pid {
            peer_cpu_ns += cpu::process_ns(*pid)?;
        }
        Ok(Counters {
            at_ns: driver.now_ns(),
            own_cpu_ns: cpu::process_ns(std::process::id())?,
            peer_cpu_ns,
            busy_ns: cpu::machine_busy_ns()?,
            enters: driver.counters().enters,
            stores: StoreMetrics::default(),
        })
    }

    fn take_events(&mut self, io: &mut dyn Driver, mut events: Vec<EngineEvent>) {
        events.append(&mut self.events);
        while !events.is_empty() {
            for event in events.drain(..) {
                match event {
                    EngineEvent::Ready { size_blocks } => self.on_ready(io, size_blocks),
                    EngineEvent::Done {
                        slot,
                        payload,
                        fault,
                    } => self.on_done(io, slot, payload, fault),
                    EngineEvent::SnapshotBegan => self.stats.snapshot_began(io.now_ns()),
                    EngineEvent::SnapshotEnded => {
                        let counts = self.stage == Stage::Measuring;
                        self.stats.snapshot_ended(io.now_ns(), counts);
                    }
                    EngineEvent::ResilverBegan => self.stats.resilver_began(io.now_ns()),
                    EngineEvent::ResilverEnded {
                        bytes_missed,
                        bytes_moved,
                    } => self
                        .stats
                        .resilver_ended(io.now_ns(), bytes_missed, bytes_moved),
                    EngineEvent::Failed(reason) => self.fail(io, reason),
                    EngineEvent::Stopped => self.stage = Stage::Over,
                }
            }
            // Continue with the events that the handlers have produced.
            std::mem::swap(&mut events, &mut self.events);
        }
        self.events = events;
    }

    fn fail(&mut self, io: &mut dyn Driver, reason: String) {
        self.problem.get_or_insert(reason);
        self.stop(io);
    }

    fn stop(&mut self, io: &mut dyn Driver) {
        if matches!(self.stage, Stage::Stopping | Stage::Over) {
            return;
        }
        self.stage = Stage::Stopping;
        self.parked.clear();
        arm(io, TIMER_STOP, TIMEOUT_NS);
        self.engine.stop(io, &mut self.events);
    }

    fn on_ready(&mut self, io: &mut dyn Driver, size_blocks: u64) {
        if self.stage != Stage::Starting {
            return;
        }
        let options = &self.options;
        let io_blocks = options.bs / BLOCK_BYTES;
        let pattern = match make_pattern(options, size_blocks) {
            Ok(pattern) => pattern,
            Err(reason) => return self.fail(io, reason),
        };
        let range_count = pattern.range_count();
        if let Some(path) = &options.verify {
            if range_count <= u64::from(options.iodepth) {
                let reason = format!(
                    "--verify needs more ranges than --iodepth, but there are only \
                         {range_count}; use a smaller --bs"
                );
                return self.fail(io, reason);
            }
            match Ledger::open(path, io_blocks, range_count) {
                Ok(ledger) => self.ledger = Some(ledger),
                Err(reason) => return self.fail(io, format!("{reason:#}")),
            }
        }
        self.left = options.once.then_some(range_count);
        self.pattern = Some(pattern);
        if let Err(reason) = self.make_slots(io) {
            return self.fail(io, reason);
        }
        if self.options.once {
            self.stage = Stage::Measuring;
        } else {
            self.stage = Stage::Ramping;
            if !self.options.warm_up {
                arm(io, TIMER_RAMPED, ns(self.options.ramp_time));
            }
        }
        for slot in 0..self.options.iodepth {
            self.start(io, slot);
        }
    }

    fn make_slots(&mut self, io: &mut dyn Driver) -> Result<(), String> {
        let options = &self.options;
        let (reads, writes) = match options.rw {
            crate::pattern::Rw::Read | crate::pattern::Rw::RandRead => (true, false),
            crate::pattern::Rw::Write | crate::pattern::Rw::RandWrite => (false, true),
            crate::pattern::Rw::RandMix => (true, true),
        };
        let take = || {
            io.arena()
                .take_unreserved(options.bs)
                .ok_or("the buffer arena is too small")
        };
        let mut random = Prng::new(options.seed);
        for _ in 0..options.iodepth {
            let mut slot = Slot::default();
            if reads {
                slot.read = Some(Payload::Read(take()?));
            }
            if writes {
                let mut data = take()?;
                for word in data.bytes_mut().as_chunks_mut::<8>().0 {
                    *word = random.next_u64().to_le_bytes();
                }
                slot.write = Some(Payload::Write(data.freeze()));
            }
            self.slots.push(slot);
        }
        Ok(())
    }

    const fn is_working(&self) -> bool {
        matches!(self.stage, Stage::Ramping | Stage::Measuring)
    }

    /// Starts the next request in a free slot.
    fn start(&mut self, io: &mut dyn Driver, slot: u32) {
        if !self.is_working() {
            return;
        }
        if let Some(left) = &mut self.left {
            if *left == 0 {
                return;
            }
            *left -= 1;
        }
        let pattern = self
            .pattern
            .as_mut()
            .expect("the pattern is created when the engine is ready");
        let was_warming_up = pattern.is_warming_up();
        let (direction, lba) = match &mut self.ledger {
            None => pattern.next(),
            Some(ledger) => loop {
                let next = pattern.next();
                if ledger.reserve(next.1) {
                    break next;
                }
            },
        };
        if was_warming_up && !pattern.is_warming_up() {
            arm(io, TIMER_RAMPED, ns(self.options.ramp_time));
        }
        let slot_state = &mut self.slots[slot as usize];
        let mut payload = match direction {
            Direction::Read => slot_state.read.take(),
            Direction::Write => slot_state.write.take(),
        };
        if let (Some(ledger), Direction::Write) = (&mut self.ledger, direction) {
            drop(payload);
            let mut data = io
                .arena()
                .take(self.options.bs)
                .expect("the previous buffer was just freed");
            ledger.fill(lba, data.bytes_mut());
            payload = Some(Payload::Write(data.freeze()));
        }
        (slot_state.lba, slot_state.since_ns) = (lba, io.now_ns());
        let request = IoRequest {
            slot,
            lba,
            blocks: self.options.bs / BLOCK_BYTES,
            payload: payload.expect("a free slot has its buffers"),
        };
        self.submit(io, request);
    }

    fn submit(&mut self, io: &mut dyn Driver, request: IoRequest) {
        self.in_flight += 1;
        if let Err(request) = self.engine.submit(io, request) {
            self.parked.push(request);
        }
    }

    /// Counts a completed write, and returns true if a flush must follow it.
    const fn wants_flush(&mut self) -> bool {
        if self.options.fsync == 0 {
            return false;
        }
        self.unflushed = (self.unflushed + 1) % self.options.fsync;
        self.unflushed == 0
    }

    fn on_done(&mut self, io: &mut dyn Driver, slot: u32, payload: Payload, fault: Option<String>) {
        self.in_flight -= 1;
        let now_ns = io.now_ns();
        let slot_state = &mut self.slots[slot as usize];
        let (direction, since_ns) = (payload.direction(), slot_state.since_ns);
        let (wrote, flushed) = (
            matches!(payload, Payload::Write(_)),
            matches!(payload, Payload::Flush),
        );
        let lba = slot_state.lba;
        let wrong = match (&self.ledger, &payload) {
            (Some(ledger), Payload::Read(data)) if fault.is_none() => {
                ledger.verify(lba, data.bytes())
            }
            _ => None,
        };
        match payload {
            Payload::Read(_) => slot_state.read = Some(payload),
            Payload::Write(_) => slot_state.write = Some(payload),
            Payload::Flush => {}
        }
        if let Some(reason) = fault {
            // Requests that are aborted by the stop do not count as failures.
            if self.stage != Stage::Stopping {
                self.stats.failed += 1;
                self.fail(io, format!("a request failed: {reason}"));
            }
            return;
        }
        if let Some(reason) = wrong {
            self.stats.failed += 1;
            return self.fail(io, reason);
        }
        if let Some(ledger) = &mut self.ledger
            && !flushed
        {
            ledger.release(lba, wrote);
        }
        if wrote && self.is_working() && self.wants_flush() {
            let request = IoRequest {
                slot,
                lba: 0,
                blocks: 1,
                payload: Payload::Flush,
            };
            return self.submit(io, request);
        }
        if self.stage == Stage::Measuring {
            let connection = (slot % self.engine.connections()) as usize;
            self.stats.record(direction, since_ns, now_ns, connection);
        }
        self.start(io, slot);
        if self.left == Some(0) && self.stage == Stage::Measuring && self.in_flight == 0 {
            self.stage = Stage::Draining;
        }
    }

    fn on_timer(&mut self, io: &mut dyn Driver, timer: u64) {
        match (timer, self.stage) {
            (TIMER_RAMPED, Stage::Ramping) => self.stage = Stage::Measuring,
            (TIMER_MEASURED, Stage::Measuring) => self.stage = Stage::Draining,
            (TIMER_READY, Stage::Starting) => {
                self.fail(
                    io,
                    format!("the {} did not become ready within 30 s", E::NAME),
                );
            }
            (TIMER_STOP, Stage::Stopping) => {
                self.problem
                    .get_or_insert_with(|| format!("the {} did not stop within 30 s", E::NAME));
                self.stage = Stage::Over;
            }
            _ => {}
        }
    }

    fn retry_parked(&mut self, io: &mut dyn Driver) {
        for request in std::mem::take(&mut self.parked) {
            if let Err(request) = self.engine.submit(io, request) {
                self.parked.push(request);
            }
        }
    }
}

impl<E: Engine> App for Load<E> {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        if !std::mem::replace(&mut self.has_begun, true) {
            self.begin(io);
        }
        let mut events = std::mem::take(&mut self.events);
        match (completion.token.owner, &completion.event) {
            (OWNER_LOAD, Event::Timer(_)) => self.on_timer(io, completion.token.value),
            (OWNER_LOAD, _) => self.engine.on_doorbell(io, &mut events),
            _ => self.engine.on_completion(io, completion, &mut events),
        }
        self.take_events(io, events);
    }

    fn on_iteration_end(&mut self, io: &mut dyn Driver) {
        if !self.parked.is_empty() {
            self.retry_parked(io);
        }
        // A flush that has nothing to cover completes here, and the request that follows it must not be left unsent.
        loop {
            let mut events = std::mem::take(&mut self.events);
            self.engine.on_iteration_end(io, &mut events);
            let is_last = events.is_empty();
            self.take_events(io, events);
            if is_last || self.stage == Stage::Over {
                return;
            }
        }
    }

    fn is_finished(&self) -> bool {
        self.stage == Stage::Over
    }
}

fn arm(io: &mut dyn Driver, value: u64, in_ns: u64) {
    let at_ns = io.now_ns() + in_ns;
    io.arm(
        Token {
            owner: OWNER_LOAD,
            index: 0,
            value,
        },
        at_ns,
    );
}

fn ns(seconds: f64) -> u64 {
    std::time::Duration::from_secs_f64(seconds)
        .as_nanos()
        .try_into()
        .expect("at most a day")
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::engine::OWNER_INITIATOR;
    use clap::Parser;

    /// An engine that completes everything on a timer, and that acts on `stop` only at the end of an iteration.
    #[derive(Default)]
    struct DeferredStop {
        due: Vec<EngineEvent>,
        stopped_in_iteration: Option<u64>,
        /// Whether the requests after the first complete at the end of the iteration that submitted them.
        immediate: bool,
        completed: Option<EngineEvent>,
        submitted_in_iteration: Option<u64>,
    }

    impl DeferredStop {
        fn emit_later(&mut self, io: &mut dyn Driver, event: EngineEvent) {
            self.due.push(event);
            io.arm(Token::of(OWNER_INITIATOR), io.now_ns());
        }
    }

    impl Engine for DeferredStop {
        const NAME: &'static str = "mock";

        fn connections(&self) -> u32 {
            1
        }

        fn start(&mut self, io: &mut dyn Driver, _: &mut Vec<EngineEvent>) {
            self.emit_later(io, EngineEvent::Ready { size_blocks: 4 });
        }

        fn submit(&mut self, io: &mut dyn Driver, request: IoRequest) -> Result<(), IoRequest> {
            let done = EngineEvent::Done {
                slot: request.slot,
                payload: request.payload,
                fault: None,
            };
            let earlier = self
                .submitted_in_iteration
                .replace(io.counters().iterations);
            if self.immediate && earlier.is_some() {
                self.completed = Some(done);
            } else {
                self.emit_later(io, done);
            }
            Ok(())
        }

        fn on_completion(&mut self, _: &mut dyn Driver, _: Completion, out: &mut Vec<EngineEvent>) {
            out.append(&mut self.due);
        }

        fn on_iteration_end(&mut self, io: &mut dyn Driver, out: &mut Vec<EngineEvent>) {
            if let Some(done) = self.completed.take() {
                let now = Some(io.counters().iterations);
                assert_eq!(now, self.submitted_in_iteration, "the reactor slept first");
                out.push(done);
            }
            if let Some(iteration) = self.stopped_in_iteration.take() {
                let now = io.counters().iterations;
                assert_eq!(now, iteration, "the reactor slept before the stop");
                out.push(EngineEvent::Stopped);
            }
        }

        fn stop(&mut self, io: &mut dyn Driver, _: &mut Vec<EngineEvent>) {
            self.stopped_in_iteration = Some(io.counters().iterations);
        }
    }

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        load: LoadOptions,
    }

    #[test]
    fn the_engine_stops_without_waiting_for_another_event() {
        let options = Cli::parse_from(["x", "--once"]).load;
        let outcome = run(options, |_| Ok(DeferredStop::default())).unwrap();
        assert_eq!(outcome.ios, 4);
    }

    #[test]
    fn a_request_that_follows_an_immediate_completion_is_sent_in_the_same_iteration() {
        let options = Cli::parse_from(["x", "--once", "--iodepth", "1"]).load;
        let engine = DeferredStop {
            immediate: true,
            ..DeferredStop::default()
        };
        assert_eq!(run(options, |_| Ok(engine)).unwrap().ios, 4);
    }
}
