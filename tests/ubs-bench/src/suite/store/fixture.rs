//! The fixture of the store benchmarks: one store on its own reactor, behind a blocking interface.

use super::observed_disk::{ObservedDisk, observe};
use crate::cpu::thread_ns;
use anyhow::{Context, Result, anyhow, bail};
use hdrhistogram::Histogram;
use reactor::{App, ArenaConfig, Completion, Driver, UringConfig, UringDriver};
use shardmap::map::Shape;
use shardmap::units::{BlockRange, Blocks, Generation, Lba, Nsid, VolumeId};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};
use store::{
    LocalOp, PrepareOptions, Response, SliceSpec, Store, StoreEvent, StoreOp, StoreReply,
    StoreRequest,
};
use uuid::Uuid;

const OWNER_STORE: u8 = 1;
const CLUSTER: Uuid = Uuid::from_u128(2);
/// The number of writes in flight while test data is written.
const FILL_DEPTH: u32 = 32;
/// The number of flushes after which waiting for a merge fails.
const MERGE_FLUSHES_MAX: u32 = 2_000;
/// The number of overwrites per queue slot that complete before a snapshot starts.
const WARM_UP_ROUNDS: usize = 4;

/// The ID of a request that is not part of a load.
const CHANGE: u64 = u64::MAX;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Overwrite,
    /// An overwrite and then a flush. The depth must be 1.
    FlushedOverwrite,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Rate {
    pub(super) iops: f64,
    /// The CPU time per request. Other processes on the machine affect it less than they affect IOPS.
    pub(super) cpu_us: f64,
    /// The disk operations that run in turn during one request, if the disk is observed.
    pub(super) steps: f64,
}

#[derive(Default)]
struct Shell {
    store: Option<Store>,
    disk: Option<ObservedDisk>,
    events: Vec<StoreEvent>,
    opened: bool,
    stopped: bool,
    problem: Option<String>,
    /// The replies with their request IDs, in order of arrival.
    replies: Vec<(u64, StoreReply)>,
}

pub(super) struct StoreFixture {
    driver: UringDriver,
    shell: Shell,
}

/// Creates a sparse file of this size, and prepares it as a store. If the store created the file, it would allocate all
/// of it, which here means memory.
pub(super) fn prepare(path: &Path, size_bytes: u64) -> Result<()> {
    prepare_with(path, size_bytes, true, None)
}

/// Prepares a store like `prepare`, with a choice of checksums and journal size.
pub(super) fn prepare_with(
    path: &Path,
    size_bytes: u64,
    checksums: bool,
    journal_bytes: Option<u64>,
) -> Result<()> {
    std::fs::File::create_new(path)?.set_len(size_bytes)?;
    let options = PrepareOptions {
        journal_bytes,
        checksums,
        ..PrepareOptions::new(CLUSTER, Uuid::from_u128(1))
    };
    Store::prepare(path, &options)?;
    Ok(())
}

/// Rewrites a whole file, so that its file system need not allocate blocks during a measurement.
pub(super) fn allocate(path: &Path) -> Result<()> {
    let file = std::fs::File::options().read(true).write(true).open(path)?;
    let mut chunk = vec![0; 1 << 20];
    for offset in (0..file.metadata()?.len()).step_by(chunk.len()) {
        file.read_exact_at(&mut chunk, offset)?;
        file.write_all_at(&chunk, offset)?;
    }
    Ok(file.sync_all()?)
}

impl StoreFixture {
    /// Opens the store. Also returns how long that took.
    pub(super) fn open(path: &Path) -> Result<(Self, Duration)> {
        Self::open_on(path, None)
    }

    pub(super) fn open_on(path: &Path, mut disk: Option<ObservedDisk>) -> Result<(Self, Duration)> {
        let config = UringConfig {
            arena: ArenaConfig::default(),
            ..UringConfig::default()
        };
        let mut driver = UringDriver::new(config).context("cannot start io_uring")?;
        let mut events = Vec::new();
        let began = Instant::now();
        let mut store = observe(&mut disk, &mut driver, |io| {
            Store::open(io, (OWNER_STORE, 0), path, CLUSTER, &mut events)
        })?;
        store.enable_checksum_journal(&mut driver, &mut events);
        let shell = Shell {
            store: Some(store),
            disk,
            events,
            ..Shell::default()
        };
        let mut fixture = Self { driver, shell };
        fixture.run_until(|shell| shell.opened)?;
        Ok((fixture, began.elapsed()))
    }

    fn run_until(&mut self, done: impl Fn(&Shell) -> bool) -> Result<()> {
        self.shell.handle_events();
        while !done(&self.shell) {
            if let Some(problem) = self.shell.problem.take() {
                bail!(problem);
            }
            self.driver.run_once(&mut self.shell);
        }
        Ok(())
    }

    pub(super) fn store(&self) -> &Store {
        self.shell
            .store
            .as_ref()
            .expect("the store is open until it is stopped")
    }

    fn submit(&mut self, id: u64, slice: u32, op: StoreOp) {
        let request = StoreRequest {
            id,
            slice: Nsid(slice),
            association: 0,
            op,
        };
        let store = self
            .shell
            .store
            .as_mut()
            .expect("the store is open until it is stopped");
        observe(&mut self.shell.disk, &mut self.driver, |io| {
            store.submit(io, request, &mut self.shell.events)
        });
        self.shell.handle_events();
    }

    pub(super) fn execute(&mut self, slice: u32, op: StoreOp) -> Result<StoreReply> {
        self.submit(CHANGE, slice, op);
        self.run_until(|shell| !shell.replies.is_empty())?;
        let (_, reply) = self.shell.replies.pop().context("checked above")?;
        Ok(reply)
    }

    /// Creates a slice of `size_blocks` blocks that accepts IO without a session.
    pub(super) fn create(&mut self, slice: u32, size_blocks: u64) -> Result<()> {
        self.create_with(slice, size_blocks, false)
    }

    /// Creates a slice with or without durable checksums, or changes that for an existing one.
    pub(super) fn create_with(
        &mut self,
        slice: u32,
        size_blocks: u64,
        durable_checksums: bool,
    ) -> Result<()> {
        let spec = SliceSpec {
            nsid: Nsid(slice),
            volume: VolumeId([0xbe; 16]),
            size_blocks,
            shape: Shape::single(16_384),
            position: 0,
            open_access: true,
            parent: None,
            restoring: false,
            s3: false,
            durable_checksums,
        };
        let create = LocalOp::Create {
            spec,
            incomplete: false,
        };
        self.execute(slice, StoreOp::Local(create)).map(|_| ())
    }

    /// Takes a snapshot while no IO is in flight. `head` becomes the new head generation.
    pub(super) fn snapshot(&mut self, slice: u32, head: u32) -> Result<()> {
        self.execute(slice, StoreOp::BeginGeneration(Generation(head)))?;
        self.execute(slice, StoreOp::CompleteGeneration(Generation(head - 1)))?;
        Ok(())
    }

    /// Takes a snapshot while `depth` overwrites are kept in flight, and returns its duration. Records the latencies of
    /// the overwrites that overlap it in `latencies_ns`.
    pub(super) fn snapshot_under_load(
        &mut self,
        slice: u32,
        head: u32,
        depth: usize,
        mut address: impl FnMut() -> u64,
        latencies_ns: &mut Histogram<u64>,
    ) -> Result<Duration> {
        let mut changes = [
            StoreOp::BeginGeneration(Generation(head)),
            StoreOp::CompleteGeneration(Generation(head - 1)),
        ]
        .into_iter();
        let mut started: Vec<Instant> = Vec::new();
        let (mut ended, mut began, mut took) = (0, None, None);
        while ended < started.len() || took.is_none() {
            while took.is_none() && started.len() - ended < depth {
                let op = self.write_one(address())?;
                started.push(Instant::now());
                self.submit(started.len() as u64 - 1, slice, op);
            }
            if began.is_none() && ended >= WARM_UP_ROUNDS * depth {
                began = Some(Instant::now());
                self.submit(CHANGE, slice, changes.next().context("the first")?);
            }
            self.run_until(|shell| !shell.replies.is_empty())?;
            for (id, _) in std::mem::take(&mut self.shell.replies) {
                if id != CHANGE {
                    ended += 1;
                    if began.is_some() {
                        let since = started[usize::try_from(id)?];
                        latencies_ns.record(u64::try_from(since.elapsed().as_nanos())?)?;
                    }
                } else if let Some(change) = changes.next() {
                    self.submit(CHANGE, slice, change);
                } else {
                    took = began.map(|began| began.elapsed());
                }
            }
        }
        took.context("checked above")
    }

    /// Builds an overwrite of one block of the head generation.
    fn write_one(&self, address: u64) -> Result<StoreOp> {
        let buf = self.driver.arena().take(4096);
        Ok(StoreOp::Write {
            range: range(address, 1)?,
            from: buf.context("the arena is too small")?.freeze(),
            fua: false,
            generation: Generation(0),
        })
    }

    pub(super) fn finish_packing(&mut self) -> Result<()> {
        self.run_until(|shell| !shell.store.as_ref().is_some_and(Store::is_packing))
    }

    /// Deletes a snapshot, and waits until its space is reclaimed.
    pub(super) fn drop_snapshot(&mut self, slice: u32, generation: u32) -> Result<()> {
        let drop = LocalOp::DropGeneration(Generation(generation));
        self.execute(slice, StoreOp::Local(drop))?;
        for _ in 0..MERGE_FLUSHES_MAX {
            // Keep the reactor running with some writes. A merge may also be waiting for their flush.
            self.write(slice, std::iter::repeat_n(0, 100), 1)?;
            if self.store().usage().returning_bytes == 0 && self.reclaimable(slice)? == 0 {
                return Ok(());
            }
        }
        bail!("the space of generation {generation} was not reclaimed")
    }

    /// Returns the bytes of deleted snapshots that are not reclaimed yet.
    fn reclaimable(&mut self, slice: u32) -> Result<u64> {
        let (mut bytes, mut next) = (0, Some(0));
        while let Some(from) = next {
            let reply = self.execute(slice, StoreOp::ReadSpace { from })?;
            let StoreReply::Response(Response::Space(space)) = reply else {
                bail!("unexpected reply: {reply:?}")
            };
            bytes += space.reclaimable_bytes;
            next = space.next;
        }
        Ok(bytes)
    }

    /// Writes `blocks` blocks at each of these addresses, and flushes.
    pub(super) fn write(
        &mut self,
        slice: u32,
        addresses: impl Iterator<Item = u64>,
        blocks: u32,
    ) -> Result<()> {
        let (mut addresses, mut in_flight) = (addresses.peekable(), 0);
        while addresses.peek().is_some() || in_flight > 0 {
            while in_flight < FILL_DEPTH
                && let Some(address) = addresses.next()
            {
                let arena = self.driver.arena();
                let buf = arena
                    .take(blocks * 4096)
                    .context("the arena is too small")?;
                let op = StoreOp::Write {
                    range: range(address, blocks)?,
                    from: buf.freeze(),
                    fua: false,
                    generation: Generation(0),
                };
                self.submit(0, slice, op);
                in_flight += 1;
            }
            self.run_until(|shell| !shell.replies.is_empty())?;
            in_flight -= u32::try_from(self.shell.replies.drain(..).count())?;
        }
        self.execute(slice, StoreOp::Flush).map(|_| ())
    }

    /// Reads or overwrites single blocks for `time`, with `depth` requests in flight.
    pub(super) fn run(
        &mut self,
        slice: u32,
        access: Access,
        depth: u32,
        time: Duration,
        mut address: impl FnMut() -> u64,
    ) -> Result<Rate> {
        let (began, cpu_before_ns) = (Instant::now(), thread_ns()?);
        let (mut done, mut in_flight) = (0u64, 0);
        let steps = |shell: &Shell| shell.disk.as_ref().map_or(0, |disk| disk.steps);
        let steps_before = steps(&self.shell);
        loop {
            while in_flight < depth && began.elapsed() < time {
                let op = match access {
                    Access::Read => StoreOp::Read {
                        range: range(address(), 1)?,
                        generation: Generation(0),
                        into: (self.driver.arena().take(4096)).context("the arena is too small")?,
                    },
                    Access::Overwrite | Access::FlushedOverwrite => self.write_one(address())?,
                };
                self.submit(0, slice, op);
                in_flight += 1;
            }
            if in_flight == 0 {
                break;
            }
            self.run_until(|shell| !shell.replies.is_empty())?;
            let answered = self.shell.replies.drain(..).count();
            in_flight -= u32::try_from(answered)?;
            done += answered as u64;
            if access == Access::FlushedOverwrite {
                self.execute(slice, StoreOp::Flush)?;
            }
        }
        let (done, seconds) = (crate::outcome::float(done), began.elapsed().as_secs_f64());
        Ok(Rate {
            iops: done / seconds,
            steps: crate::outcome::float((steps(&self.shell) - steps_before) * u64::from(depth))
                / done,
            cpu_us: crate::outcome::float(thread_ns()? - cpu_before_ns) / 1e3 / done,
        })
    }

    pub(super) fn stop(mut self) -> Result<()> {
        let store = self
            .shell
            .store
            .as_mut()
            .expect("the store is open until it is stopped");
        store.stop(&mut self.driver, &mut self.shell.events);
        self.run_until(|shell| shell.stopped)?;
        self.driver.run(&mut self.shell);
        Ok(())
    }
}

fn range(lba: u64, blocks: u32) -> Result<BlockRange> {
    BlockRange::new(Lba(lba), Blocks(blocks)).ok_or_else(|| anyhow!("block {lba} is out of range"))
}

impl Shell {
    fn handle_events(&mut self) {
        for event in self.events.drain(..) {
            match event {
                StoreEvent::Opened(_) => self.opened = true,
                StoreEvent::Reply { id, result, .. } => match result {
                    Ok(reply) => self.replies.push((id, reply)),
                    Err(fault) => self.problem = Some(fault.to_string()),
                },
                StoreEvent::OpenFailed(fault) | StoreEvent::Poisoned(fault) => {
                    self.problem = Some(fault.to_string());
                }
                StoreEvent::Corrupt { blocks } | StoreEvent::NoChecksum { blocks } => {
                    self.problem = blocks.first().map(ToString::to_string)
                }
                StoreEvent::OpenIdAdvanced(_) => {}
                StoreEvent::Stopped | StoreEvent::Released => self.stopped = true,
            }
        }
    }
}

impl App for Shell {
    fn on_completion(&mut self, io: &mut dyn Driver, completion: Completion) {
        if let Some(store) = &mut self.store {
            if let Some(disk) = &mut self.disk {
                disk.on_completion(completion.token);
            }
            observe(&mut self.disk, io, |io| {
                store.on_completion(io, completion, &mut self.events)
            });
        }
        self.handle_events();
    }

    fn on_iteration_end(&mut self, _io: &mut dyn Driver) {}

    fn is_finished(&self) -> bool {
        self.stopped
    }
}
