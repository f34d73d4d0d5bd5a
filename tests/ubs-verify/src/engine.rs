//! The IO worker threads. Each takes the next request, saves it in the journal, performs it, and records the result.

use crate::device::{Buffer, Device};
use crate::journal_file::JournalFile;
use crate::pattern::{Pattern, Request};
use crate::report::Report;
use anyhow::{Context, Result};
use rustix::io::Errno;
use shardmap::units::{BLOCK_BYTES, BlockRange, Generation, Lba};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use ubs_verify::{Action, Completion, Content, OpId, Stamp};

/// The longest time that a worker sleeps before it checks for a signal.
const SIGNAL_POLL: Duration = Duration::from_millis(200);
/// The number of requests that a worker generates, looking for one without an overlap, before it waits.
const TRIES_MAX: usize = 16;

/// The limits of a run: its concurrency, its rate and when it stops.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) depth: u16,
    /// The volume's snapshot generation, as far as it is known.
    pub(crate) generation: Generation,
    /// Largest request of the pattern, in blocks.
    pub(crate) io_blocks: u32,
    pub(crate) ops_max: Option<u64>,
    pub(crate) duration_max: Option<Duration>,
    /// The minimum time between the starts of two requests.
    pub(crate) interval: Duration,
    pub(crate) errors_max: u64,
    /// Stop at the first block with wrong data.
    pub(crate) stop_at_wrong: bool,
}

struct State {
    journal_file: JournalFile,
    pattern: Pattern,
    busy: Vec<BlockRange>,
    report: Report,
    issued: u64,
    next_slot: Instant,
    last_done: Instant,
    stopping: bool,
    failure: Option<anyhow::Error>,
}

struct Engine<'a> {
    device: &'a Device,
    limits: Limits,
    began: Instant,
    stop: &'a AtomicBool,
    state: Mutex<State>,
    finished: Condvar,
}

struct Job {
    op: OpId,
    request: Request,
    began: Instant,
}

/// Performs the requests of `pattern`, with one thread per request in flight. IO errors are counted in the report, and
/// are not returned as errors.
pub(crate) fn work(
    device: &Device,
    journal_file: JournalFile,
    pattern: Pattern,
    limits: Limits,
    stop: &Arc<AtomicBool>,
) -> Result<(JournalFile, Report)> {
    let began = Instant::now();
    let engine = Engine {
        device,
        limits,
        began,
        stop,
        state: Mutex::new(State {
            journal_file,
            pattern,
            busy: Vec::new(),
            report: Report::default(),
            issued: 0,
            next_slot: began,
            last_done: began,
            stopping: false,
            failure: None,
        }),
        finished: Condvar::new(),
    };
    std::thread::scope(|scope| {
        for _ in 0..limits.depth {
            scope.spawn(|| engine.worker());
        }
    });
    let mut state = engine.state.into_inner().expect("no worker panicked");
    if let Some(failure) = state.failure {
        return Err(failure);
    }
    state.journal_file.save()?;
    state.report.seconds = began.elapsed().as_secs_f64();
    Ok((state.journal_file, state.report))
}

impl Engine<'_> {
    fn worker(&self) {
        let mut buffer = Buffer::new(self.limits.io_blocks);
        while let Some(job) = self.next_job() {
            if let Request::Write(range, _) = job.request {
                self.fill(job.op, range, &mut buffer);
            }
            let result = self.perform(job.request, &mut buffer);
            let found = match (job.request, result) {
                (Request::Read(range), Ok(())) => contents(range, &buffer),
                _ => Vec::new(),
            };
            self.ended(&job, result, &found);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no worker panicked")
    }

    fn next_job(&self) -> Option<Job> {
        let mut state = self.lock();
        loop {
            let now = Instant::now();
            if self.is_over(&mut state, now) {
                self.finished.notify_all();
                return None;
            }
            if state.next_slot > now {
                let wait = (state.next_slot - now).min(SIGNAL_POLL);
                state = self.wait(state, wait);
                continue;
            }
            let Some(request) = state.next_disjoint_request() else {
                state = self.wait(state, SIGNAL_POLL);
                continue;
            };
            state.next_slot = now.max(state.next_slot + self.limits.interval);
            return state.begin(request, self.limits.generation);
        }
    }

    fn wait<'s>(&self, state: MutexGuard<'s, State>, time: Duration) -> MutexGuard<'s, State> {
        let waited = self.finished.wait_timeout(state, time);
        waited.expect("no worker panicked").0
    }

    fn is_over(&self, state: &mut State, now: Instant) -> bool {
        let enough = self.limits.ops_max.is_some_and(|max| state.issued >= max);
        let late = self
            .limits
            .duration_max
            .is_some_and(|max| now - self.began >= max);
        state.stopping |= enough || late || self.stop.load(Ordering::Relaxed);
        state.stopping
    }

    fn fill(&self, op: OpId, range: BlockRange, buffer: &mut Buffer) {
        let volume = self
            .lock()
            .journal_file
            .journal
            .history()
            .volume_info()
            .volume;
        let blocks = buffer
            .bytes_mut(range)
            .as_chunks_mut::<{ BLOCK_BYTES as usize }>()
            .0;
        for (lba, block) in (range.start().0..).zip(blocks) {
            let stamp = Stamp {
                volume,
                lba: Lba(lba),
                seq: op.seq,
                generation: self.limits.generation,
                writer: op.writer,
            };
            stamp.fill(block);
        }
    }

    fn perform(&self, request: Request, buffer: &mut Buffer) -> Result<(), Errno> {
        match request {
            Request::Read(range) => self.device.read(range, buffer),
            Request::Write(range, fua) => self.device.write(range, buffer, fua),
            Request::Zero(range) => self.device.zero(range),
            Request::Flush => self.device.flush(),
        }
    }

    fn ended(&self, job: &Job, result: Result<(), Errno>, found: &[(Lba, Content)]) {
        let mut state = self.lock();
        let state = &mut *state;
        let now = Instant::now();
        for (lba, content) in found {
            let verdict = state.journal_file.journal.check_read(job.op, *lba, content);
            state.stopping |= self.limits.stop_at_wrong && !verdict.is_legal();
            state.report.record_verdict(lba.0, &verdict);
        }
        let how = if result.is_ok() {
            Completion::Ok
        } else {
            Completion::Failed
        };
        let ended = state.journal_file.journal.end(job.op, how);
        assert_eq!(ended, Ok(()), "each request completes once");
        if let Some(range) = job.request.range() {
            state.busy.retain(|other| *other != range);
        }
        if let Err(errno) = result {
            let at = (now - self.began).as_secs_f64();
            let what = format!("{:?} failed after {at:.3} s: {errno}", job.request);
            state.report.record_io_error(what);
            state.stopping |= state.report.io_errors >= self.limits.errors_max;
        } else {
            state.count(job.request, now - job.began, now);
        }
        if job.request == Request::Flush {
            state.save();
        }
        self.finished.notify_all();
    }
}

impl State {
    /// Generates the next request that overlaps no request in flight.
    fn next_disjoint_request(&mut self) -> Option<Request> {
        for _ in 0..TRIES_MAX {
            let request = self.pattern.next();
            let overlaps = |r: BlockRange| self.busy.iter().any(|other| other.overlaps(r));
            if !request.range().is_some_and(overlaps) {
                return Some(request);
            }
        }
        None
    }

    /// Saves a request in the journal. Only then may it be sent to the device.
    fn begin(&mut self, request: Request, generation: Generation) -> Option<Job> {
        let action = match request {
            Request::Read(range) => Action::Read { range },
            Request::Write(range, fua) => Action::Write {
                range,
                generation,
                fua,
            },
            Request::Zero(range) => Action::Zero { range, fua: false },
            Request::Flush => Action::Flush,
        };
        self.issued += 1;
        self.busy.extend(request.range());
        let op = self
            .journal_file
            .journal
            .issue(self.journal_file.writer, action);
        self.save();
        let began = Instant::now();
        (self.failure.is_none()).then_some(Job { op, request, began })
    }

    fn save(&mut self) {
        if let Err(reason) = self.journal_file.save().context("the run cannot continue") {
            self.stopping = true;
            self.failure.get_or_insert(reason);
        }
    }

    fn count(&mut self, request: Request, took: Duration, now: Instant) {
        let report = &mut self.report;
        match request {
            Request::Read(_) => report.reads += 1,
            Request::Write(..) => report.writes += 1,
            Request::Zero(_) => report.zeroes += 1,
            Request::Flush => report.flushes += 1,
        }
        report.longest_io = report.longest_io.max(took);
        report.longest_gap = report.longest_gap.max(now - self.last_done);
        self.last_done = now;
    }
}

fn contents(range: BlockRange, buffer: &Buffer) -> Vec<(Lba, Content)> {
    let blocks = buffer
        .bytes(range)
        .as_chunks::<{ BLOCK_BYTES as usize }>()
        .0;
    let lbas = (range.start().0..).map(Lba);
    lbas.zip(blocks.iter().map(|block| Content::of(block)))
        .collect()
}
