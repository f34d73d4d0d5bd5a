//! Periodically counts the space that each slice (the part of one volume on one store) uses. metad needs these figures
//! to decide which stores have capacity for a slice.

use crate::channels::Reactors;
use crate::ticks::Ticks;
use control_api::HeldSlice;
use control_state::limits::HELD_SLICES_MAX;
use shardmap::units::Nsid;
use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use storaged_core::offload::S3SliceUsage;
use storaged_shell::StoreStats;
use store::Cursor;

/// The pause between two counting steps, which gives priority to IO.
const PAUSE: Duration = Duration::from_millis(20);

#[derive(Clone, Debug, Default)]
struct OfStore {
    largest: Vec<HeldSlice>,
    s3: BTreeMap<Nsid, S3SliceUsage>,
}

/// The largest slices and the S3 slices of each store.
#[derive(Clone, Debug)]
pub(crate) struct SliceUsage(Rc<RefCell<Vec<OfStore>>>);

impl SliceUsage {
    /// Starts the tasks that refresh the figures at each tick.
    pub(crate) fn start(
        reactors: &Reactors,
        store_stats: &Arc<[StoreStats]>,
        ticks: Ticks,
    ) -> Self {
        let usage = Self(Rc::new(RefCell::new(vec![
            OfStore::default();
            store_stats.len()
        ])));
        let stats = || Arc::clone(store_stats);
        tokio::task::spawn_local(usage.clone().count(reactors.clone(), stats(), ticks));
        tokio::task::spawn_local(
            usage
                .clone()
                .inspect_s3_slices(reactors.clone(), stats(), ticks),
        );
        usage
    }

    pub(crate) fn of(&self, store_index: usize) -> Vec<HeldSlice> {
        self.0.borrow()[store_index].largest.clone()
    }

    pub(crate) fn s3_of(&self, store_index: usize) -> BTreeMap<Nsid, S3SliceUsage> {
        self.0.borrow()[store_index].s3.clone()
    }

    /// Inspects, at each tick, the stores whose S3 slices may have changed. An idle reactor is not woken.
    async fn inspect_s3_slices(
        self,
        reactors: Reactors,
        store_stats: Arc<[StoreStats]>,
        ticks: Ticks,
    ) {
        let mut inspected = vec![None; store_stats.len()];
        loop {
            for (store_index, stats) in store_stats.iter().enumerate() {
                let activity = stats.s3_activity();
                let now = (activity > 0).then(|| (activity, stats.used_and_capacity()));
                if inspected[store_index] != now
                    && let Some(usage) = reactors.s3_usage(store_index).await
                {
                    self.0.borrow_mut()[store_index].s3 = usage;
                    inspected[store_index] = now;
                }
            }
            ticks.next().await;
        }
    }

    /// Recounts, at each tick, the stores whose usage has changed. A closed store keeps its last count.
    async fn count(self, reactors: Reactors, store_stats: Arc<[StoreStats]>, ticks: Ticks) {
        let mut counted = vec![None; store_stats.len()];
        loop {
            for (store_index, stats) in store_stats.iter().enumerate() {
                let (used, capacity) = stats.used_and_capacity();
                let now = Some((used, capacity));
                // Most indexes have no disk, and asking for each would wake an idle reactor.
                if capacity == 0 || counted[store_index] == now {
                    continue;
                }
                if let Some(held) = held_on(&reactors, store_index).await {
                    self.0.borrow_mut()[store_index].largest = largest(held);
                    counted[store_index] = now;
                }
            }
            ticks.next().await;
        }
    }
}

/// Returns the bytes that each slice uses, or `None` if the store is not open.
async fn held_on(reactors: &Reactors, store_index: usize) -> Option<BTreeMap<Nsid, u64>> {
    let mut all: BTreeMap<Nsid, u64> = BTreeMap::new();
    let mut from = Cursor::default();
    loop {
        let tally = reactors.tally(store_index, from).await?;
        for (nsid, bytes) in tally.allocated_bytes {
            *all.entry(nsid).or_default() += bytes;
        }
        match tally.next {
            Some(next) => from = next,
            None => return Some(all),
        }
        tokio::time::sleep(PAUSE).await;
    }
}

fn largest(held: BTreeMap<Nsid, u64>) -> Vec<HeldSlice> {
    let all = held.into_iter();
    let mut all: Vec<HeldSlice> = all.map(|(nsid, bytes)| HeldSlice { nsid, bytes }).collect();
    all.sort_unstable_by_key(|slice| (Reverse(slice.bytes), slice.nsid));
    all.truncate(HELD_SLICES_MAX);
    all.sort_unstable_by_key(|slice| slice.nsid);
    all
}
