//! An NBD client that records when each request began and ended, so that any part of a run can be evaluated afterwards.

use super::super::child::processors;
use super::super::cluster::TIMEOUT;
use anyhow::{Context, Result, anyhow, ensure};
use reactor::sim::Prng;
use std::io::{BufReader, Read as _, Write as _};
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

pub(super) const BLOCK_BYTES: u32 = 4096;
/// A load uses this many bytes at the start of the volume.
pub(super) const WORKING_SET_BYTES: u64 = 16 << 20;

const REQUEST_MAGIC: u32 = 0x2560_9513;
const SIMPLE_REPLY_MAGIC: u32 = 0x6744_6698;
/// The client flags for the fixed newstyle handshake without padding.
const CLIENT_FLAGS: u32 = 3;
const OPT_EXPORT_NAME: u32 = 1;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Command {
    Read = 0,
    Write = 1,
    Flush = 3,
}

/// Random requests of one block.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) command: Command,
    pub(super) depth: usize,
    /// The mean time between two requests. With zero, the queue is always full.
    pub(super) interval: Duration,
}

/// The start and the end of each request.
pub(super) struct Timings(Vec<Range<Instant>>);

impl Timings {
    pub(super) fn iops(&self, period: &Range<Instant>) -> f64 {
        let completed = self.0.iter().filter(|it| period.contains(&it.end));
        completed.count() as f64 / (period.end - period.start).as_secs_f64()
    }

    /// Returns a percentile of the latencies of the requests that overlap a period, in milliseconds.
    pub(super) fn percentile_ms(&self, period: &Range<Instant>, percent: usize) -> Result<f64> {
        let overlaps = |it: &&Range<Instant>| it.end > period.start && it.start < period.end;
        let requests = self.0.iter().filter(overlaps);
        let mut latencies: Vec<Duration> = requests.map(|it| it.end - it.start).collect();
        ensure!(!latencies.is_empty(), "the load issued no request");
        latencies.sort_unstable();
        Ok(latencies[(latencies.len() * percent).div_ceil(100) - 1].as_secs_f64() * 1e3)
    }
}

pub(crate) struct Application {
    socket: BufReader<UnixStream>,
    prng: Prng,
}

impl Application {
    /// Connects to an export with a URI of the form `nbd+unix:///NAME?socket=PATH`.
    pub(crate) fn connect(uri: &str) -> Result<Self> {
        let parts = uri.strip_prefix("nbd+unix:///");
        let parts = parts.and_then(|rest| rest.split_once("?socket="));
        let (name, path) = parts.with_context(|| format!("{uri} names no Unix socket"))?;
        let mut socket = UnixStream::connect(path).with_context(|| path.to_owned())?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        socket.read_exact(&mut [0; 18]).context("no NBD greeting")?;
        let option = [
            &CLIENT_FLAGS.to_be_bytes()[..],
            b"IHAVEOPT",
            &OPT_EXPORT_NAME.to_be_bytes(),
            &u32::try_from(name.len())?.to_be_bytes(),
            name.as_bytes(),
        ];
        socket.write_all(&option.concat())?;
        let accepted = socket.read_exact(&mut [0; 10]);
        accepted.with_context(|| format!("clientd refused the export {uri}"))?;
        Ok(Self {
            socket: BufReader::new(socket),
            prng: Prng::new(1),
        })
    }

    /// Writes `bytes` of new data at each offset, and flushes.
    pub(super) fn write(&mut self, bytes: u32, offsets: impl Iterator<Item = u64>) -> Result<()> {
        self.run(Command::Write, bytes, 16, offsets)?;
        self.flush()
    }

    pub(super) fn flush(&mut self) -> Result<()> {
        self.run(Command::Flush, 0, 1, [0].into_iter()).map(drop)
    }

    /// Requests 100 reads of 1 MiB, and does not read their replies.
    pub(crate) fn stall(mut self) -> Result<Self> {
        let reads = (0..100).flat_map(|cookie| encode(Command::Read, cookie, 0, 1 << 20, &[]));
        self.socket
            .get_mut()
            .write_all(&reads.collect::<Vec<u8>>())?;
        Ok(self)
    }

    /// Runs a load on the load CPU for as long as `meanwhile` takes.
    pub(super) fn load_during<T>(
        &mut self,
        load: Load,
        meanwhile: impl FnOnce() -> Result<T>,
    ) -> Result<(Timings, T)> {
        let stop = AtomicBool::new(false);
        let (mut prng, mut due) = (self.prng.fork(), Instant::now());
        let offsets = std::iter::from_fn(|| {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            due += load.interval;
            let block = prng.below(WORKING_SET_BYTES / u64::from(BLOCK_BYTES));
            (!stop.load(Ordering::Relaxed)).then_some(block * u64::from(BLOCK_BYTES))
        });
        let cpu = processors().1;
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                crate::cpu::pin(cpu)?;
                self.run(load.command, BLOCK_BYTES, load.depth, offsets)
            });
            let result = meanwhile();
            stop.store(true, Ordering::Relaxed);
            let timings = thread.join();
            Ok((timings.map_err(|_| anyhow!("the load panicked"))??, result?))
        })
    }

    /// Issues one request for each offset, with at most `depth` outstanding.
    fn run(
        &mut self,
        command: Command,
        bytes: u32,
        depth: usize,
        offsets: impl Iterator<Item = u64>,
    ) -> Result<Timings> {
        let length_for = |wanted| if command == wanted { bytes as usize } else { 0 };
        let word = self.prng.next_u64().to_be_bytes();
        let payload = word.repeat(length_for(Command::Write) / word.len());
        let mut data = vec![0; length_for(Command::Read)];
        let (mut timings, mut outstanding) = (Timings(Vec::new()), 0);
        for (cookie, offset) in (0_u64..).zip(offsets) {
            let request = encode(command, cookie, offset, bytes, &payload);
            let now = Instant::now();
            timings.0.push(now..now);
            self.socket.get_mut().write_all(&request)?;
            outstanding += 1;
            if outstanding == depth {
                self.receive(&mut data, &mut timings)?;
                outstanding -= 1;
            }
        }
        (0..outstanding).try_for_each(|_| self.receive(&mut data, &mut timings))?;
        Ok(timings)
    }

    fn receive(&mut self, data: &mut [u8], timings: &mut Timings) -> Result<()> {
        let (mut magic, mut error, mut cookie) = ([0; 4], [0; 4], [0; 8]);
        for field in [&mut magic[..], &mut error, &mut cookie] {
            self.socket.read_exact(field).context("no NBD reply")?;
        }
        let (magic, error) = (u32::from_be_bytes(magic), u32::from_be_bytes(error));
        ensure!(magic == SIMPLE_REPLY_MAGIC, "bad NBD magic {magic:#x}");
        ensure!(error == 0, "a request failed with NBD error {error}");
        self.socket.read_exact(data)?;
        let request = timings
            .0
            .get_mut(usize::try_from(u64::from_be_bytes(cookie))?);
        request.context("an NBD reply names no request")?.end = Instant::now();
        Ok(())
    }
}

fn encode(command: Command, cookie: u64, offset: u64, bytes: u32, payload: &[u8]) -> Vec<u8> {
    [
        &REQUEST_MAGIC.to_be_bytes()[..],
        &(command as u32).to_be_bytes(),
        &cookie.to_be_bytes(),
        &offset.to_be_bytes(),
        &bytes.to_be_bytes(),
        payload,
    ]
    .concat()
}

/// Sleeps, and returns the period of the sleep.
pub(super) fn wait(seconds: f64) -> Range<Instant> {
    let began = Instant::now();
    std::thread::sleep(Duration::from_secs_f64(seconds));
    began..Instant::now()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_request_that_spans_a_period_counts_for_its_latency_but_not_for_its_iops() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let timings = Timings(vec![at(0)..at(1), at(1)..at(9), at(3)..at(5)]);
        let period = at(2)..at(6);
        assert_eq!(timings.iops(&period), 0.25);
        assert_eq!(timings.percentile_ms(&period, 50).unwrap(), 2000.0);
        assert_eq!(timings.percentile_ms(&period, 99).unwrap(), 8000.0);
        assert!(timings.percentile_ms(&(at(10)..at(11)), 99).is_err());
    }
}
