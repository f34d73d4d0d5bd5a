//! Brings one slice all that a point has of its shards: first what somebody waits for, the rest from the start on.
//!
//! ```text
//! open the bucket and the point ──► pages of its maps, in order: the store hears what is to come
//!                                     ├──► 1 MiB around what somebody waits for
//!                                     └──► the pages one after the other ──► the store has all
//! ```
//! After an error all begins again a while later; the store says what it lacks.

use super::board::Board;
use super::heard::Heard;
use crate::bridge::Reactors;
use backup::format::{
    Address, BackupError, Claim, Clock, Hold, Page, Reader, Vault, Waiting, at_work,
};
use bucket::config::BucketConfig;
use bucket::s3::S3;
use bucket::{Bucket, Fault, Patient};
use bytes::Bytes;
use control_api::wall_clock::unix_ms;
use control_state::DesiredSlice;
use futures::future::LocalBoxFuture;
use futures::stream::{self, FuturesUnordered, StreamExt as _, TryStreamExt as _};
use server::Bringing;
use shardmap::dirty::BlockSet;
use shardmap::units::{BlockRange, Blocks, EXTENT_BLOCKS, Lba, Nsid};
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;
use storaged::{Brought, Order, Part, Told};
use store::StoreFault;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::sync::oneshot;

/// Without an answer of the bucket for so long, all begins again, and people are told.
const PATIENCE: Duration = Duration::from_secs(30);
/// Shortest and longest pause before all begins again after an error. A long one ends when somebody waits for a block.
const PAUSE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(300));
/// Before a store that is busy is asked again.
const BUSY_PAUSE: Duration = Duration::from_millis(20);
/// Maps that are read ahead.
const PAGES_AHEAD: usize = 8;
/// Pages that are kept in memory.
const PAGES_KEPT: usize = 16;
/// Pages that are fetched at a time, while nobody waits for anything.
const PAGES_FETCHED: usize = 3;
/// Requests for others that are under way at a time.
const WANTED_MAX: usize = 32;
/// Extents that are fetched at a time: 8 MiB; around what somebody waits for, 1 MiB.
const STEP_EXTENTS: u64 = 128;
const WANTED_EXTENTS: u64 = 16;
/// Runs of blocks on their way to the store, for each of those.
const RUNS_MAX: usize = 16;

/// Why something was not brought.
#[derive(Debug, thiserror::Error)]
pub(super) enum Trouble {
    #[error("{0}")]
    Config(String),
    #[error(
        "bucket {0} cannot be reached: {1}; see that its server runs, and that this server reaches the endpoint in the \
         bucket's file"
    )]
    Silence(String, String),
    #[error("bucket {0}: {1}")]
    Backup(String, BackupError),
    #[error(
        "the backup that it is restored from was deleted from bucket {0}, and this store cannot get the rest of it; if no other \
         replica is complete (`ubsctl volume explain`), restore another point; otherwise `ubsctl store evacuate` for this store \
         has its replica made anew elsewhere, from the others"
    )]
    Deleted(String),
    #[error("{0}")]
    Store(#[from] StoreFault),
    #[error("the reactor has ended")]
    Over,
}

impl Trouble {
    pub(super) fn of(bucket: &str, error: BackupError) -> Self {
        let bucket = bucket.to_owned();
        if let BackupError::Bucket(Fault::Again(why) | Fault::Away(why)) = error {
            Self::Silence(bucket, why)
        } else if matches!(error, BackupError::GivenUp) {
            Self::Deleted(bucket)
        } else {
            Self::Backup(bucket, error)
        }
    }

    fn tell(&self, board: &Board, nsid: Nsid) {
        board.failed(nsid, &self.to_string(), matches!(self, Self::Silence(..)));
    }
}

/// What all slices are supplied with.
#[derive(Clone, Debug)]
pub(super) struct Supplier {
    pub(super) buckets: PathBuf,
    pub(super) name: String,
    pub(super) reactors: Reactors,
    pub(super) board: Board,
}

/// Waits by the clocks of the machine.
#[derive(Debug)]
struct Clocks;

impl Clock for Clocks {}

impl Waiting for Clocks {
    async fn pass(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    fn is_dead(&self, _: &Claim) -> bool {
        false
    }

    fn watches(&self, _: &Claim) {}
}

/// Who is given parts of a backup.
pub(super) trait Taker {
    /// Answers with the blocks that it still lacks, of those that it is told of.
    async fn take(&self, part: Part) -> Result<BlockSet, Trouble>;
}

/// A slice of a store here.
struct Slice {
    reactors: Reactors,
    bringing: Box<Bringing>,
}

impl Taker for Slice {
    async fn take(&self, part: Part) -> Result<BlockSet, Trouble> {
        loop {
            let (tell, told) = oneshot::channel();
            let brought = Brought {
                store_index: self.bringing.store_index,
                nsid: self.bringing.slice.nsid,
                part: part.clone(),
                // Who does not listen any more begins again.
                told: Told(Box::new(move |answer| drop(tell.send(answer)))),
            };
            self.reactors.order(Order::Bring(brought)).await;
            match told.await.map_err(|_| Trouble::Over)? {
                Err(StoreFault::Busy { .. } | StoreFault::NoBuffer) => {
                    tokio::time::sleep(BUSY_PAUSE).await;
                }
                answer => return Ok(answer?),
            }
        }
    }
}

impl Supplier {
    /// Until the slice has all.
    pub(super) async fn supply(
        self,
        bringing: Box<Bringing>,
        mut wanted: UnboundedReceiver<BlockRange>,
    ) {
        let nsid = bringing.slice.nsid;
        let slice = Slice {
            reactors: self.reactors.clone(),
            bringing,
        };
        let mut pause = PAUSE.0;
        loop {
            let Err(why) = self.try_once(&slice, &mut wanted).await else {
                self.board.goes_on(nsid);
                return self.board.is_over(nsid);
            };
            why.tell(&self.board, nsid);
            if let Err(gone) = slice.take(Part::Nothing).await {
                self.board.is_gone(nsid);
                tracing::info!(%nsid, %gone, "nothing more is brought");
                return self.let_go(&slice.bringing.slice).await;
            }
            tokio::time::sleep(PAUSE.0).await;
            tokio::select! {
                () = tokio::time::sleep(pause - PAUSE.0) => {}
                Some(_) = wanted.recv() => {}
            }
            pause = (2 * pause).min(PAUSE.1);
        }
    }

    async fn try_once(
        &self,
        slice: &Slice,
        wanted: &mut UnboundedReceiver<BlockRange>,
    ) -> Result<(), Trouble> {
        let desired = &slice.bringing.slice;
        let Address { bucket, place, job } = desired.backup.parse().map_err(Trouble::Config)?;
        let (client, vault) = self.open(&bucket, desired.nsid)?;
        let failed = |error| Trouble::of(&bucket, error);
        let claim = Claim {
            what: "backup restore --instant".into(),
            machine: self.name.clone(),
            pid: std::process::id(),
            life: String::new(),
            began_unix_ms: unix_ms(),
        };
        let hold = Hold::insist(&client, place, job, (claim, who(desired))).await;
        let hold = match hold {
            // With a key that may only read it works, as long as nobody deletes the point.
            Err(BackupError::Bucket(Fault::Refused { .. })) => None,
            hold => Some(hold.map_err(failed)?),
        };
        let work = async {
            let reader = Reader::open(&client, place, job, &vault)
                .await
                .map_err(failed)?;
            let supply = Supply {
                reader,
                taker: slice,
                slice: desired,
                bucket: &bucket,
                board: &self.board,
                pages: RefCell::default(),
            };
            supply.run(wanted).await
        };
        let Some(hold) = hold else {
            return work.await;
        };
        let beat = async || {
            if let Err(why) = hold.beat().await {
                tracing::debug!(%why, "who deletes the point may not see that it is read");
            }
            Ok(())
        };
        let done = at_work(&Clocks, beat, async { Ok::<_, BackupError>(work.await) }).await;
        done.map_err(failed)??;
        // After an error it is needed again, and nobody may delete it before.
        if let Err(why) = hold.give_back().await {
            tracing::info!(%why, "who deletes the point waits for three days");
        }
        Ok(())
    }

    /// The slice does not need the point any more.
    async fn let_go(&self, slice: &DesiredSlice) {
        let release = async {
            let Address { bucket, place, job } = slice.backup.parse().map_err(Trouble::Config)?;
            let (client, _) = self.open(&bucket, slice.nsid)?;
            let released = Hold::release(&client, place, job, who(slice)).await;
            released.map_err(|error| Trouble::of(&bucket, error))
        };
        if let Err(why) = release.await {
            tracing::info!(%why, "who deletes the point waits for three days");
        }
    }

    fn open(&self, name: &str, nsid: Nsid) -> Result<(Patient<Heard<S3>>, Vault), Trouble> {
        let config = BucketConfig::load(&self.buckets, name);
        let config = config.map_err(|e| Trouble::Config(e.to_string()))?;
        let vault = match &config.key_file {
            None => Vault::default(),
            Some(path) => Vault::read(path).map_err(|e| {
                Trouble::Config(format!("cannot use key_file {}: {e}", path.display()))
            })?,
        };
        let client = S3::new(&config);
        let client = client.map_err(|e| Trouble::Config(format!("bucket {name}: {e}")))?;
        let heard = Heard {
            inner: client,
            name: name.to_owned(),
            board: self.board.clone(),
            nsid,
        };
        Ok((Patient::new(heard, PATIENCE), vault))
    }
}

/// Tells a slice from all others that are brought the same point, also those of other clusters.
fn who(slice: &DesiredSlice) -> u64 {
    let (volume, _) = slice.volume.0.split_first_chunk().expect("16 bytes");
    u64::from_le_bytes(*volume) ^ u64::from(slice.nsid.0)
}

/// Brings a slice what a point has.
pub(super) struct Supply<'a, B, T> {
    pub(super) reader: Reader<'a, B>,
    pub(super) taker: &'a T,
    pub(super) slice: &'a DesiredSlice,
    /// For people.
    pub(super) bucket: &'a str,
    pub(super) board: &'a Board,
    /// Pages that were read last.
    pub(super) pages: RefCell<VecDeque<(u32, Rc<Page>)>>,
}

/// What was to be brought, and how that ended.
struct Done {
    /// Somebody waits for it.
    wanted: Option<BlockRange>,
    result: Result<(), Trouble>,
}

impl<B: Bucket, T: Taker> Supply<'_, B, T> {
    /// Until the store has all, or something is in the way.
    pub(super) async fn run(
        &self,
        wanted: &mut UnboundedReceiver<BlockRange>,
    ) -> Result<(), Trouble> {
        self.board.goes_on(self.slice.nsid);
        let numbers = self.reader.pages();
        let ends = numbers
            .iter()
            .skip(1)
            .map(|next| u64::from(*next) * Page::BLOCKS);
        let ends: Vec<u64> = ends.chain([u64::MAX]).collect();
        let pages = stream::iter(numbers.into_iter().zip(ends));
        let pages =
            pages.map(|(number, end)| async move { (number, end, self.page(number).await) });
        let mut pages = pin!(pages.buffered(PAGES_AHEAD).fuse());
        let (mut todo, mut steps) = (BTreeMap::new(), FuturesUnordered::new());
        let (mut known_upto, mut damage) = (0, None);
        let mut hurried = BTreeSet::new();
        if self.reader.pages().is_empty() {
            known_upto = u64::MAX;
            self.expect(u64::MAX, BlockSet::new()).await?;
        }
        while known_upto < u64::MAX || !todo.is_empty() || !steps.is_empty() {
            if steps.len() < PAGES_FETCHED
                && let Some((number, blocks)) = todo.pop_first()
            {
                steps.push(self.begin(None, self.bring_page(number, blocks)));
                continue;
            }
            tokio::select! {
                biased;
                Some(range) = wanted.recv(), if steps.len() < WANTED_MAX => {
                    // What is not known yet is asked for again when it is; and who waits for long asks often.
                    if range.end().0 <= known_upto && hurried.insert((range.start().0, range.end().0)) {
                        steps.push(self.begin(Some(range), self.bring_wanted(range)));
                    }
                }
                Some(done) = steps.next() => {
                    if let Some(range) = done.wanted {
                        hurried.remove(&(range.start().0, range.end().0));
                    }
                    self.end(done, &mut damage)?;
                }
                Some((number, end, page)) = pages.next(), if known_upto < u64::MAX => {
                    let missing = self.expect(end, page?.blocks()).await?;
                    known_upto = end;
                    if !missing.is_empty() {
                        self.board.expects(self.slice.nsid, missing.len_blocks());
                        todo.insert(number, missing);
                    }
                }
            }
        }
        if let Some(damage) = damage {
            return Err(damage);
        }
        self.taker.take(Part::End).await?;
        Ok(())
    }

    fn begin<'s>(
        &'s self,
        wanted: Option<BlockRange>,
        step: impl Future<Output = Result<(), Trouble>> + 's,
    ) -> LocalBoxFuture<'s, Done> {
        Box::pin(async move {
            let result = step.await;
            Done { wanted, result }
        })
    }

    /// What is damaged keeps nothing else from coming.
    fn end(&self, done: Done, damage: &mut Option<Trouble>) -> Result<(), Trouble> {
        let Err(why) = done.result else {
            return Ok(());
        };
        if done.wanted.is_some() {
            why.tell(self.board, self.slice.nsid);
        }
        if matches!(why, Trouble::Backup(_, BackupError::Damaged { .. })) {
            *damage = Some(why);
        } else if done.wanted.is_none() {
            return Err(why);
        }
        Ok(())
    }

    async fn expect(&self, end: u64, blocks: BlockSet) -> Result<BlockSet, Trouble> {
        let upto = Lba(end);
        self.taker.take(Part::Expect { upto, blocks }).await
    }

    async fn page(&self, number: u32) -> Result<Rc<Page>, Trouble> {
        let kept = |pages: &VecDeque<(u32, Rc<Page>)>| {
            let mut pages = pages.iter();
            pages
                .find(|(n, _)| *n == number)
                .map(|(_, page)| Rc::clone(page))
        };
        if let Some(page) = kept(&self.pages.borrow()) {
            return Ok(page);
        }
        let page = self.reader.open_page(number).await;
        let page = Rc::new(page.map_err(|e| Trouble::of(self.bucket, e))?);
        let mut pages = self.pages.borrow_mut();
        pages.push_front((number, Rc::clone(&page)));
        pages.truncate(PAGES_KEPT);
        Ok(page)
    }

    /// What the store lacks of a page.
    async fn bring_page(&self, number: u32, missing: BlockSet) -> Result<(), Trouble> {
        let page = self.page(number).await?;
        let first = u64::from(number) * Page::BLOCKS / u64::from(EXTENT_BLOCKS);
        let end = first + Page::BLOCKS / u64::from(EXTENT_BLOCKS);
        let step = usize::try_from(STEP_EXTENTS).expect("128");
        for from in (first..end).step_by(step) {
            let lba = Lba(from * u64::from(EXTENT_BLOCKS));
            let blocks = Blocks(u32::try_from(STEP_EXTENTS).expect("128") * EXTENT_BLOCKS);
            if missing.intersects(BlockRange::new(lba, blocks).expect("in a volume")) {
                self.fetch(&page, from..from + STEP_EXTENTS).await?;
            }
        }
        Ok(())
    }

    /// Blocks that somebody waits for, with some around them.
    async fn bring_wanted(&self, range: BlockRange) -> Result<(), Trouble> {
        let unit = u32::try_from(WANTED_EXTENTS).expect("16") * EXTENT_BLOCKS;
        for piece in range.split_at_multiples(unit) {
            let number = piece.start().0 / Page::BLOCKS;
            let page = self
                .page(u32::try_from(number).expect("in a volume"))
                .await?;
            let extent = piece.start().0 / u64::from(EXTENT_BLOCKS);
            let first = extent - extent % WANTED_EXTENTS;
            self.fetch(&page, first..first + WANTED_EXTENTS).await?;
        }
        Ok(())
    }

    async fn fetch(&self, page: &Page, extents: Range<u64>) -> Result<(), Trouble> {
        let found = self.reader.read(page, extents).await;
        let found = found.map_err(|e| Trouble::of(self.bucket, e))?;
        let (shape, position) = (self.slice.shape, self.slice.position);
        let runs = found.iter().flat_map(|blocks| blocks.runs());
        let ours = runs.filter(|(range, _)| shape.holds(position, shape.shard_of(range.start())));
        let parts = ours.map(|(range, bytes)| {
            let data = Bytes::copy_from_slice(bytes);
            Ok(Part::Blocks { range, data })
        });
        let give = async |part: Part| {
            let blocks = match &part {
                Part::Blocks { range, .. } => u64::from(range.blocks().0),
                Part::Expect { .. } | Part::End | Part::Nothing => 0,
            };
            self.taker.take(part).await?;
            self.board.has_come(self.slice.nsid, blocks);
            Ok(())
        };
        let parts = stream::iter(parts.collect::<Vec<Result<Part, Trouble>>>());
        parts.try_for_each_concurrent(RUNS_MAX, give).await
    }
}

#[cfg(test)]
mod test;
