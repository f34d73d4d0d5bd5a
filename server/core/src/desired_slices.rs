//! Reconciles the slices on a server's stores with metad's desired state: creates, grows and removes slices, and
//! confirms the results to metad.

use crate::event::{Bringing, Request, SliceEnd};
use crate::inventory::Inventory;
use control_state::{Command, DesiredSlice};
use shardmap::canary::{Mechanism, stands};
use shardmap::generations::{FIRST_GENERATION, VolumeGenerations};
use shardmap::units::{BLOCK_BYTES, Nsid, StoreId, VolumeId};
use std::collections::{BTreeMap, BTreeSet};
use store::{Parent, SliceSpec, SliceState};

/// The maximum number of slices that are being created or removed at once. A store accepts a limited number of commands
/// and must also serve its hosts, so further requests wait here.
const ORDERED_MAX: usize = 64;

/// Tracks the difference between the desired slices and the requests that the stores have carried out.
#[derive(Debug, Default)]
pub(crate) struct Wanted {
    /// The ID of the store at each index, or `None` if it is not open or not registered.
    ids: Vec<Option<StoreId>>,
    /// The complete desired state from metad.
    desired: BTreeMap<Nsid, DesiredSlice>,
    /// The size of each slice whose confirmation metad has accepted. The latest desired state may not reflect it yet.
    /// If such a slice is missing, its disk was replaced by a blank one.
    told: BTreeMap<Nsid, u64>,
    /// The desired slices that must be checked, because they may need a request.
    due: BTreeSet<Nsid>,
    /// Due slices that are to be removed. They come last, so that a new volume does not wait for a mass deletion.
    due_removals: BTreeSet<Nsid>,
    /// Removed slices that metad still lists because their confirmation is queued. They are not removed again.
    removed: BTreeSet<Nsid>,
    /// A request that follows the one just returned for the same slice.
    next: Option<Request>,
    /// The size last requested for each existing slice, so that the request is repeated only to grow it.
    made: BTreeMap<Nsid, u64>,
    /// The slices with a request in flight, each with the index of its store.
    ordered: BTreeMap<Nsid, (usize, DesiredSlice)>,
    /// The slices whose request in flight dates from before a restore of metad. The request is repeated.
    outdated: BTreeSet<Nsid>,
    /// Slices of clones that cannot be created until their parent is complete on the store.
    waiting: BTreeMap<Nsid, DesiredSlice>,
    /// Slices that a store refused to create or remove, with the reason. They are retried periodically.
    refused: BTreeMap<Nsid, (StoreId, String)>,
    /// The generations that metad listed for each slice when it was last checked.
    generations: BTreeMap<Nsid, VolumeGenerations>,
    /// Existing slices whose instant restore must be started.
    arriving: Vec<Bringing>,
    inventory: Inventory,
    /// Whether metad has sent a list yet.
    has_list: bool,
    /// The new size in bytes of each volume that metad has refused to grow to the size of its slice, and the reason.
    refused_growths: BTreeMap<VolumeId, (u64, String)>,
    /// Commands for metad that do not result from a store's answer. [`Self::take_commands`] returns them.
    commands: Vec<Command>,
}

impl Wanted {
    /// Records that the store at this index is open and has this ID. If that is new, its slices are checked again.
    pub(crate) fn registered(&mut self, store_index: usize, id: StoreId) {
        if self.ids.len() <= store_index {
            self.ids.resize(store_index + 1, None);
        }
        if self.ids[store_index].replace(id) == Some(id) {
            return;
        }
        let here = self.desired.values().filter(|s| s.store == id);
        for nsid in here.map(|s| s.nsid) {
            self.made.remove(&nsid);
            self.generations.remove(&nsid);
            self.removed.remove(&nsid);
            self.due.insert(nsid);
        }
    }

    /// Records the slices that the store at this index had when it opened.
    pub(crate) fn opened(&mut self, store_index: usize, slices: &[SliceState]) {
        let slices = slices.iter().map(|s| (s.spec.nsid, s.spec.volume));
        self.inventory.reset(store_index, slices.collect());
    }

    /// Returns the volume of each slice on this store that metad has no record of.
    pub(crate) fn unknown_slices(&self, store_index: usize) -> Vec<VolumeId> {
        let is_unknown = |(nsid, volume): &(Nsid, VolumeId)| {
            self.has_list && self.desired.get(nsid).is_none_or(|s| s.volume != *volume)
        };
        let unknown = self.inventory.slices(store_index).filter(is_unknown);
        unknown.map(|(_, volume)| volume).collect()
    }

    /// Records that the store at this index is out of service.
    pub(crate) fn is_gone(&mut self, store_index: usize) {
        if let Some(id) = self.ids.get_mut(store_index) {
            *id = None;
        }
    }

    /// Replaces the desired state. [`Self::next_request`] returns the resulting requests.
    pub(crate) fn want(&mut self, slices: Vec<DesiredSlice>) {
        // Waiting clones that are still desired are requested again, and may have to wait again.
        self.waiting.clear();
        self.desired = slices.into_iter().map(|s| (s.nsid, s)).collect();
        self.told.retain(|nsid, _| self.desired.contains_key(nsid));
        let is_listed = |nsid: &Nsid| self.desired.get(nsid).is_some_and(|slice| slice.remove);
        self.removed.retain(is_listed);
        self.due_removals.clear();
        self.due = self.desired.keys().copied().collect();
        self.refused.retain(|nsid, _| self.due.contains(nsid));
        self.has_list = true;
        self.refused_growths
            .retain(|volume, (size_bytes, _)| is_smaller(&self.desired, *volume, *size_bytes));
    }

    /// Records that metad has refused to grow a volume to the size of its slice. [`Self::retry`] asks again.
    pub(crate) fn growth_refused(&mut self, volume: VolumeId, size_bytes: u64, why: &str) {
        if is_smaller(&self.desired, volume, size_bytes) {
            let why = format!(
                "volume {volume} is smaller than its replica here, and metad refuses to grow it: {why}"
            );
            self.refused_growths.insert(volume, (size_bytes, why));
        }
    }

    pub(crate) fn take_commands(&mut self) -> Vec<Command> {
        std::mem::take(&mut self.commands)
    }

    /// Records that metad has accepted the confirmation of a slice with this size.
    pub(crate) fn is_known(&mut self, nsid: Nsid, size_blocks: u64) {
        self.told.insert(nsid, size_blocks);
    }

    /// Records that metad refused the confirmation of a removal. The removal is repeated if the next list still has the
    /// slice.
    pub(crate) fn forget_removal(&mut self, nsid: Nsid) {
        self.removed.remove(&nsid);
    }

    /// Has every slice checked and confirmed again, because metad was restored from a backup and may have lost any
    /// confirmation.
    pub(crate) fn begin_lineage(&mut self) {
        self.removed.clear();
        self.told.clear();
        self.made.clear();
        self.generations.clear();
        self.outdated = self.ordered.keys().copied().collect();
    }

    /// Retries the refused requests. They may succeed now, for example because space was freed.
    pub(crate) fn retry(&mut self) {
        self.due.extend(self.refused.keys());
        let growths = std::mem::take(&mut self.refused_growths).into_iter();
        let growths =
            growths.map(|(volume, (size_bytes, _))| Command::GrowVolume { volume, size_bytes });
        self.commands.extend(growths);
    }

    /// Returns why the last attempt to create or remove a slice was refused.
    pub(crate) fn refusal_of(&self, nsid: Nsid) -> Option<&str> {
        self.refused.get(&nsid).map(|(_, why)| why.as_str())
    }

    pub(crate) fn has_refusals(&self) -> bool {
        !self.refused.is_empty()
    }

    /// Returns why a slice cannot be created or removed on a store, if any request was refused.
    pub(crate) fn refusal_on(&self, store: StoreId) -> Option<&str> {
        let mut here = self.refused.values().filter(|(on, _)| *on == store);
        let growth = || {
            let mut slices = self.desired.values().filter(|s| s.store == store);
            slices.find_map(|s| Some(&self.refused_growths.get(&s.volume)?.1))
        };
        let refusal = here.next().map(|(_, why)| why);
        refusal.or_else(growth).map(String::as_str)
    }

    /// Returns the next request that leads to the desired state, or `None` if there is nothing to send until the next
    /// event.
    pub(crate) fn next_request(&mut self) -> Option<Request> {
        if let Some(order) = self.next.take() {
            return Some(order);
        }
        while self.ordered.len() < ORDERED_MAX {
            let nsid = self.next_due()?;
            let Some(mut slice) = self.desired.get(&nsid).cloned() else {
                continue;
            };
            if self.skip_conflicting(&slice) {
                continue;
            }
            if let Some(told) = self.told.get(&nsid) {
                slice.confirmed = true;
                slice.has_blocks = slice.has_blocks.max(*told);
            }
            self.next = self.drop_order(&slice);
            let order = self.order(slice).or_else(|| self.next.take());
            if order.is_some() {
                return order;
            }
        }
        None
    }

    /// Skips this slice and returns true if a slice of another volume has its id. The other slice is left untouched:
    /// this slice cannot be created, and there is nothing of it to remove.
    fn skip_conflicting(&mut self, slice: &DesiredSlice) -> bool {
        let (nsid, store_index) = (slice.nsid, self.index_of(slice));
        let conflict = |index| self.inventory.conflict(index, nsid, slice.volume);
        let Some(owner) = store_index.and_then(conflict) else {
            return false;
        };
        if !slice.remove {
            let why = format!(
                "{nsid} of volume {} cannot be created, because a replica of volume {owner} from before a restore of metad \
                 has that id; delete the new volume and create it again",
                slice.volume
            );
            self.refused.insert(nsid, (slice.store, why));
        } else if self.removed.insert(nsid) {
            self.refused.remove(&nsid);
            self.commands.push(gone(slice.store, nsid));
        }
        true
    }

    fn next_due(&mut self) -> Option<Nsid> {
        while let Some(nsid) = self.due.pop_first() {
            if !self.desired.get(&nsid).is_some_and(|slice| slice.remove) {
                return Some(nsid);
            }
            self.due_removals.insert(nsid);
        }
        self.due_removals.pop_first()
    }

    /// Returns a request to drop deleted generations, if the store may not know of all deletions yet.
    fn drop_order(&mut self, slice: &DesiredSlice) -> Option<Request> {
        let nsid = slice.nsid;
        if slice.remove {
            self.generations.remove(&nsid);
            return None;
        }
        let store_index = self.index_of(slice)?;
        let generations = slice.generations.clone()?;
        let before = self.generations.insert(nsid, generations.clone());
        if !deletes_more(&before.unwrap_or_default(), &generations) {
            return None;
        }
        Some(Request::KeepGenerations {
            store_index,
            nsid,
            generations,
        })
    }

    fn index_of(&self, slice: &DesiredSlice) -> Option<usize> {
        self.ids.iter().position(|id| *id == Some(slice.store))
    }

    fn order(&mut self, slice: DesiredSlice) -> Option<Request> {
        let store_index = self.index_of(&slice)?;
        if self.ordered.contains_key(&slice.nsid)
            || (slice.remove && self.removed.contains(&slice.nsid))
        {
            return None;
        }
        let nsid = slice.nsid;
        let order = if slice.remove {
            Request::Remove { store_index, nsid }
        } else if self.made.get(&nsid) != Some(&slice.size_blocks) {
            let spec = SliceSpec {
                nsid,
                volume: slice.volume,
                size_blocks: slice.size_blocks,
                shape: slice.shape,
                position: slice.position,
                open_access: slice.open_access,
                parent: slice.parent.map(|p| Parent {
                    nsid: p.nsid,
                    generation: p.generation,
                }),
                arriving: !slice.backup.is_empty(),
            };
            Request::Create {
                store_index,
                spec,
                confirmed: slice.confirmed,
            }
        } else {
            return None;
        };
        self.ordered.insert(nsid, (store_index, slice));
        Some(order)
    }

    /// Holds back a clone's slice whose parent is not complete on the store, until [`Self::parent_changed`].
    pub(crate) fn waits(&mut self, nsid: Nsid) {
        if let Some(slice) = self.end_order(nsid) {
            self.waiting.insert(nsid, slice);
        }
    }

    /// Ends the request in flight and returns the slice as it was requested. Returns `None` if the answer does not
    /// count, because metad was restored in the meantime.
    fn end_order(&mut self, nsid: Nsid) -> Option<DesiredSlice> {
        let (_, slice) = self.ordered.remove(&nsid)?;
        if self.outdated.remove(&nsid) {
            self.due.insert(nsid);
            return None;
        }
        Some(slice)
    }

    /// Retries the clones that wait for this slice, which has become complete or has completed another snapshot.
    pub(crate) fn parent_changed(&mut self, nsid: Nsid) {
        let begins = |s: &DesiredSlice| s.parent.is_some_and(|p| p.nsid == nsid);
        let due = self.waiting.extract_if(.., |_, slice| begins(slice));
        self.due.extend(due.map(|(nsid, _)| nsid));
    }

    /// Handles a store's answer to a request, and returns the commands to send to metad.
    pub(crate) fn done(&mut self, nsid: Nsid, end: &SliceEnd) -> Vec<Command> {
        if let Some((store_index, slice)) = self.ordered.get(&nsid) {
            match end {
                SliceEnd::Made { .. } => self.inventory.insert(*store_index, nsid, slice.volume),
                SliceEnd::Removed => self.inventory.remove(*store_index, nsid),
                SliceEnd::Refused(_) => {}
            }
        }
        let Some(slice) = self.end_order(nsid) else {
            return Vec::new();
        };
        self.refused.remove(&nsid);
        let (incomplete, arriving, size_blocks) = match end {
            SliceEnd::Refused(why) => {
                self.refused.insert(nsid, (slice.store, why.clone()));
                return Vec::new();
            }
            SliceEnd::Removed => {
                self.made.remove(&nsid);
                if stands(Mechanism::RemoveOnce) {
                    self.removed.insert(nsid);
                }
                return vec![gone(slice.store, nsid)];
            }
            SliceEnd::Made {
                incomplete,
                arriving,
                size_blocks,
            } => (*incomplete, *arriving, *size_blocks),
        };
        self.made.insert(nsid, slice.size_blocks);
        // The desired size may have grown in the meantime.
        self.due.insert(nsid);
        let news = !slice.confirmed || slice.has_blocks < slice.size_blocks;
        let is_made = news.then(|| made(slice.store, nsid, slice.size_blocks));
        // A clone's slice that is created late is incomplete too, but it never existed, so nothing was lost.
        let lost = incomplete && slice.has_blocks > 0;
        let is_blank = lost.then(|| blank(slice.store, nsid));
        let has_arrived = !arriving && !slice.backup.is_empty();
        let has_arrived = has_arrived.then(|| arrived(slice.store, nsid));
        let is_larger = (size_blocks > slice.size_blocks).then(|| grow(slice.volume, size_blocks));
        if arriving && let Some(store_index) = self.index_of(&slice) {
            self.arriving.push(Bringing { store_index, slice });
        }
        let told = is_made.into_iter().chain(is_blank).chain(has_arrived);
        told.chain(is_larger).collect()
    }

    /// Takes the slices whose instant restore must be started or restarted.
    pub(crate) fn take_arriving(&mut self) -> Vec<Bringing> {
        std::mem::take(&mut self.arriving)
    }

    /// Returns the command that reports the end of a slice's instant restore, if the slice is still desired.
    pub(crate) fn has_arrived(&self, nsid: Nsid) -> Option<Command> {
        let slice = self.desired.get(&nsid)?;
        Some(arrived(slice.store, nsid))
    }
}

/// Returns whether the desired state has a slice of this volume that is smaller than `size_bytes`.
fn is_smaller(desired: &BTreeMap<Nsid, DesiredSlice>, volume: VolumeId, size_bytes: u64) -> bool {
    let mut slices = desired.values().filter(|s| s.volume == volume && !s.remove);
    slices.any(|s| s.size_blocks * u64::from(BLOCK_BYTES) < size_bytes)
}

/// Confirms that the slice exists, for a volume of `size_blocks` blocks.
const fn made(store: StoreId, nsid: Nsid, size_blocks: u64) -> Command {
    Command::ConfirmSlice {
        store,
        nsid,
        size_blocks,
    }
}

/// Grows a volume to the size of its slice. The slice is larger only if metad has lost the command that grew it.
fn grow(volume: VolumeId, size_blocks: u64) -> Command {
    let size_bytes = size_blocks * u64::from(BLOCK_BYTES);
    Command::GrowVolume { volume, size_bytes }
}

/// Reports that a slice existed before and has lost its data.
const fn blank(store: StoreId, nsid: Nsid) -> Command {
    Command::ReportBlankSlice { store, nsid }
}

/// Reports that the instant restore of a slice has finished, so that the slice no longer needs the backup.
const fn arrived(store: StoreId, nsid: Nsid) -> Command {
    Command::SliceArrived { store, nsid }
}

/// Confirms the removal of a slice.
const fn gone(store: StoreId, nsid: Nsid) -> Command {
    Command::ConfirmSliceGone { store, nsid }
}

/// Returns whether any generation is deleted in `now` that was not deleted in `before`.
fn deletes_more(before: &VolumeGenerations, now: &VolumeGenerations) -> bool {
    let since = before.head.0.max(FIRST_GENERATION.0)..now.head.0;
    let kept = now.snapshots.range(before.head..).count();
    let gone = |generation| !now.snapshots.contains_key(generation);
    before.snapshots.keys().any(gone) || since.len() > kept
}

#[cfg(test)]
mod test {
    use super::*;
    use control_state::SliceParent;
    use shardmap::generations::SnapshotState;
    use shardmap::map::Shape;
    use shardmap::units::Generation;
    use uuid::Uuid;

    const WHOLE: SliceEnd = made_anew(false);

    const fn made_anew(incomplete: bool) -> SliceEnd {
        let arriving = false;
        SliceEnd::Made {
            incomplete,
            arriving,
            size_blocks: 4096,
        }
    }

    fn desired(nsid: u32, confirmed: bool) -> DesiredSlice {
        DesiredSlice {
            store: StoreId(4),
            store_uuid: Uuid::from_u128(2),
            nsid: Nsid(nsid),
            volume: VolumeId([3; 16]),
            size_blocks: 4096,
            has_blocks: if confirmed { 4096 } else { 0 },
            shape: Shape::single(1024),
            position: 0,
            open_access: false,
            parent: None,
            confirmed,
            remove: false,
            generations: Some(VolumeGenerations::default()),
            backup: String::new(),
        }
    }

    fn wanted() -> Wanted {
        let mut wanted = Wanted::default();
        wanted.registered(1, StoreId(4));
        wanted
    }

    impl Wanted {
        fn due_orders(&mut self) -> Vec<Request> {
            std::iter::from_fn(|| self.next_request()).collect()
        }

        fn orders(&mut self, slices: Vec<DesiredSlice>) -> Vec<Request> {
            self.want(slices);
            self.due_orders()
        }
    }

    #[test]
    fn thousands_of_slices_are_requested_in_bounded_batches() {
        let mut wanted = wanted();
        wanted.want((1..=5000).map(|nsid| desired(nsid, true)).collect());
        let mut ordered = 0;
        loop {
            let orders = wanted.due_orders();
            if orders.is_empty() {
                break;
            }
            assert!(orders.len() <= ORDERED_MAX);
            for order in orders {
                let Request::Create { spec, .. } = order else {
                    panic!("{order:?}")
                };
                assert_eq!(wanted.done(spec.nsid, &WHOLE), []);
                ordered += 1;
            }
        }
        assert_eq!(ordered, 5000);
    }

    #[test]
    fn the_slices_of_a_reopened_store_are_checked_again() {
        let mut wanted = wanted();
        assert_eq!(wanted.orders(vec![desired(5, true)]).len(), 1);
        wanted.done(Nsid(5), &WHOLE);
        wanted.is_gone(1);
        let more = vec![desired(5, true), desired(6, false)];
        assert_eq!(wanted.orders(more).len(), 0, "the store is out of service");
        wanted.registered(1, StoreId(4));
        assert_eq!(wanted.due_orders().len(), 2, "it may have lost the first");
        wanted.registered(1, StoreId(4));
        assert_eq!(
            wanted.due_orders().len(),
            0,
            "a repeated registration changes nothing"
        );
    }

    #[test]
    fn a_confirmed_slice_is_not_requested_as_a_new_one() {
        let orders = wanted().orders(vec![desired(5, true), desired(6, false)]);
        let ordered: Vec<_> = orders
            .into_iter()
            .map(|order| {
                let Request::Create {
                    store_index,
                    spec,
                    confirmed,
                } = order
                else {
                    panic!("{order:?}")
                };
                (store_index, spec.nsid.0, confirmed)
            })
            .collect();
        assert_eq!(ordered, [(1, 5, true), (1, 6, false)]);
    }

    #[test]
    fn a_slice_is_requested_again_only_to_grow() {
        let mut wanted = wanted();
        assert_eq!(wanted.orders(vec![desired(5, false)]).len(), 1);
        assert_eq!(
            wanted.orders(vec![desired(5, false)]).len(),
            0,
            "the request is in flight"
        );
        let told = wanted.done(Nsid(5), &WHOLE);
        assert_eq!(told, [made(StoreId(4), Nsid(5), 4096)]);
        assert_eq!(wanted.orders(vec![desired(5, true)]).len(), 0, "there");
        let larger = DesiredSlice {
            size_blocks: 8192,
            ..desired(5, true)
        };
        assert_eq!(wanted.orders(vec![larger]).len(), 1);
        let told = wanted.done(Nsid(5), &WHOLE);
        assert_eq!(told, [made(StoreId(4), Nsid(5), 8192)], "grown");
    }

    /// The backup is from before the confirmations. The second slice is still being created when metad is restored.
    #[test]
    fn every_slice_is_confirmed_again_in_a_new_lineage() {
        let mut wanted = wanted();
        let first = vec![desired(5, false), desired(6, true)];
        assert_eq!(wanted.orders(first).len(), 2);
        wanted.done(Nsid(5), &WHOLE);
        wanted.is_known(Nsid(5), 4096);
        wanted.begin_lineage();
        let restored = [5, 6].map(|nsid| DesiredSlice {
            has_blocks: 0,
            ..desired(nsid, true)
        });
        assert_eq!(wanted.orders(restored.into()).len(), 1);
        assert_eq!(wanted.done(Nsid(6), &WHOLE), []);
        assert_eq!(wanted.due_orders().len(), 1);
        for nsid in [Nsid(5), Nsid(6)] {
            assert_eq!(wanted.done(nsid, &WHOLE), [made(StoreId(4), nsid, 4096)]);
        }
        assert_eq!(wanted.due_orders().len(), 0);
    }

    #[test]
    fn a_slice_that_is_larger_than_its_volume_makes_metad_grow_the_volume() {
        let mut wanted = wanted();
        let larger = SliceEnd::Made {
            incomplete: false,
            arriving: false,
            size_blocks: 8192,
        };
        let slice = desired(5, true);
        wanted.orders(vec![slice.clone()]);
        assert_eq!(wanted.done(Nsid(5), &larger), [grow(slice.volume, 8192)]);
        assert_eq!(wanted.due_orders().len(), 0);
        wanted.orders(vec![DesiredSlice {
            size_blocks: 8192,
            ..slice
        }]);
        let told = wanted.done(Nsid(5), &larger);
        assert_eq!(told, [made(StoreId(4), Nsid(5), 8192)]);
    }

    /// metad sends the list again only when the desired state has changed.
    #[test]
    fn a_lost_slice_is_not_mistaken_for_a_new_one() {
        let mut wanted = wanted();
        wanted.orders(vec![desired(5, false)]);
        wanted.done(Nsid(5), &WHOLE);
        wanted.is_known(Nsid(5), 4096);
        wanted.is_gone(1);
        wanted.registered(1, StoreId(4));
        let orders = wanted.due_orders();
        assert!(
            matches!(
                &orders[..],
                [Request::Create {
                    confirmed: true,
                    ..
                }]
            ),
            "{orders:?}"
        );
        let told = wanted.done(Nsid(5), &made_anew(true));
        assert_eq!(told, [blank(StoreId(4), Nsid(5))]);
    }

    #[test]
    fn a_blank_slice_is_reported_as_lost_only_if_it_existed_before() {
        let mut wanted = wanted();
        let (lost, larger) = (desired(5, true), desired(6, true));
        let larger = DesiredSlice {
            size_blocks: 8192,
            ..larger
        };
        let late = DesiredSlice {
            has_blocks: 0,
            ..desired(7, true)
        };
        wanted.orders(vec![lost, larger, late, desired(8, true)]);
        let made = |nsid, blocks| super::made(StoreId(4), Nsid(nsid), blocks);
        let blank = |nsid| super::blank(StoreId(4), Nsid(nsid));
        let mut done = |nsid, incomplete| wanted.done(Nsid(nsid), &made_anew(incomplete));
        assert_eq!(done(5, true), [blank(5)]);
        assert_eq!(done(6, true), [made(6, 8192), blank(6)]);
        assert_eq!(
            done(7, true),
            [made(7, 4096)],
            "a clone's slice that never existed"
        );
        assert_eq!(done(8, false), [], "whole");
    }

    fn with_generations(head: u32, snapshots: &[u32]) -> DesiredSlice {
        let snapshots = snapshots.iter().map(|g| (*g, SnapshotState::Complete));
        DesiredSlice {
            generations: Some(VolumeGenerations::of(head, snapshots)),
            ..desired(5, true)
        }
    }

    fn drops(orders: Vec<Request>) -> usize {
        let is_drop = |o: &&Request| matches!(o, Request::KeepGenerations { .. });
        orders.iter().filter(is_drop).count()
    }

    #[test]
    fn generations_are_sent_to_a_store_only_after_a_deletion() {
        let mut wanted = wanted();
        let steps: [(u32, &[u32], usize); 7] = [
            (1, &[], 0),
            (2, &[1], 0),
            (4, &[1, 2, 3], 0),
            (4, &[1, 3], 1),
            (4, &[1, 3], 0),
            // Generation 4 was created, completed and deleted since the last check.
            (6, &[1, 3, 5], 1),
            (7, &[1, 3, 5, 6], 0),
        ];
        for (head, snapshots, told) in steps {
            let orders = wanted.orders(vec![with_generations(head, snapshots)]);
            assert_eq!(drops(orders), told, "{head} {snapshots:?}");
        }
        let unsure = DesiredSlice {
            generations: None,
            ..with_generations(7, &[])
        };
        assert_eq!(drops(wanted.orders(vec![unsure])), 0);
        // After a restart the history is unknown, so deleted generations may still be on the store.
        let mut again = super::test::wanted();
        assert_eq!(drops(again.orders(vec![with_generations(7, &[1])])), 1);
    }

    #[test]
    fn an_instant_restore_is_started_and_its_end_is_reported_to_metad() {
        let mut wanted = wanted();
        let restored = |confirmed| DesiredSlice {
            backup: "site/12".into(),
            ..desired(5, confirmed)
        };
        let orders = wanted.orders(vec![restored(false)]);
        assert!(
            matches!(&orders[..], [Request::Create { spec, .. }] if spec.arriving),
            "{orders:?}"
        );
        let arriving = SliceEnd::Made {
            incomplete: false,
            arriving: true,
            size_blocks: 4096,
        };
        assert_eq!(wanted.done(Nsid(5), &arriving).len(), 1);
        let bring = wanted.take_arriving();
        assert_eq!((bring.len(), bring[0].store_index), (1, 1));
        let told = arrived(StoreId(4), Nsid(5));
        assert_eq!(wanted.has_arrived(Nsid(5)), Some(told.clone()));
        // A lost slice is resilvered from other replicas instead, and a restore may have finished before a restart.
        let mut again = super::test::wanted();
        again.orders(vec![restored(true)]);
        assert_eq!(again.done(Nsid(5), &WHOLE), [told]);
        assert_eq!(again.take_arriving(), []);
    }

    #[test]
    fn a_clone_waits_for_its_parent() {
        let mut wanted = wanted();
        let clone = DesiredSlice {
            parent: Some(SliceParent {
                nsid: Nsid(5),
                generation: Generation(2),
            }),
            ..desired(6, false)
        };
        let orders = wanted.orders(vec![desired(5, true), clone.clone()]);
        let Request::Create { spec, .. } = &orders[1] else {
            panic!("{orders:?}")
        };
        let parent = Parent {
            nsid: Nsid(5),
            generation: Generation(2),
        };
        assert_eq!(spec.parent, Some(parent));
        wanted.done(Nsid(5), &WHOLE);
        wanted.waits(Nsid(6));
        let mut after = |parent| {
            wanted.parent_changed(Nsid(parent));
            wanted.due_orders().len()
        };
        assert_eq!(after(4), 0);
        assert_eq!(after(5), 1);
        assert_eq!(after(5), 0, "the request is in flight");
        wanted.waits(Nsid(6));
        let gone = DesiredSlice {
            remove: true,
            ..clone
        };
        let orders = wanted.orders(vec![gone]);
        assert!(matches!(
            orders[..],
            [Request::Remove { nsid: Nsid(6), .. }]
        ));
        wanted.parent_changed(Nsid(5));
        assert_eq!(wanted.due_orders().len(), 0, "not wanted any more");
    }

    #[test]
    fn a_refused_request_is_retried() {
        let mut wanted = wanted();
        assert_eq!(wanted.orders(vec![desired(5, false)]).len(), 1);
        assert_eq!(
            wanted.done(Nsid(5), &SliceEnd::Refused("no room".into())),
            []
        );
        assert_eq!(wanted.refusal_on(StoreId(4)), Some("no room"));
        assert_eq!(wanted.refusal_on(StoreId(5)), None);
        assert_eq!(wanted.due_orders().len(), 0);
        wanted.retry();
        assert_eq!(wanted.due_orders().len(), 1);
        assert_eq!(wanted.done(Nsid(5), &WHOLE).len(), 1);
        assert_eq!(wanted.refusal_on(StoreId(4)), None);
        wanted.retry();
        assert_eq!(wanted.due_orders().len(), 0);
        let gone = DesiredSlice {
            remove: true,
            ..desired(6, true)
        };
        assert_eq!(wanted.orders(vec![gone.clone()]).len(), 1);
        wanted.done(Nsid(6), &SliceEnd::Refused("it has clones".into()));
        assert_eq!(wanted.orders(vec![]).len(), 0);
        assert_eq!(wanted.refusal_on(StoreId(4)), None, "not wanted any more");
        assert_eq!(wanted.orders(vec![gone]).len(), 1);
        let told = wanted.done(Nsid(6), &SliceEnd::Removed);
        assert_eq!(told, [super::gone(StoreId(4), Nsid(6))]);
    }
}
