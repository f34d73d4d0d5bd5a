//! A table of records with lookup by ID and by secondary index keys.
//!
//! Records are stored in copy-on-write chunks, so a Raft snapshot of a large table costs the request thread almost
//! nothing. The index is derived from the records. It is not stored, copies for snapshots omit it, and queries return
//! the same results with and without it.

use serde::de::{Deserialize, Deserializer};
use serde::ser::{Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::ops::Index;
use std::sync::Arc;

/// How many changes a table remembers for [`Table::changed_after`].
const JOURNAL_MAX: usize = 4096;

#[cfg(test)]
thread_local! {
    /// The number of records that [`Table::by_key`] has examined on this thread.
    pub(crate) static SEARCHED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// The primary key of a record.
pub trait Id: Copy + Ord + fmt::Debug {
    /// The lowest ID.
    const FIRST: Self;

    /// Returns the chunk that holds this ID. A higher ID must never have a lower chunk.
    fn chunk(self) -> u32;
}

/// A value that a table can hold.
pub trait Record: Clone {
    /// A secondary index key.
    type Key: Clone + Ord + fmt::Debug;

    /// Returns all of the record's current index keys.
    fn index_keys(&self) -> Vec<Self::Key>;

    /// Returns an amount that the table sums under an index key ([`Table::totals`]).
    fn amount(&self) -> Option<(Self::Key, u64)> {
        None
    }
}

/// What the index knows about a record that may have changed since.
#[derive(Clone)]
struct Indexed<M> {
    index_keys: Vec<M>,
    amount: Option<(M, u64)>,
}

impl<M> Indexed<M> {
    fn of<V: Record<Key = M>>(record: Option<&V>) -> Self {
        Self {
            index_keys: record.map(V::index_keys).unwrap_or_default(),
            amount: record.and_then(V::amount),
        }
    }
}

/// For each index key, the number of records that have an amount under it, and the sum of these amounts.
type Totals<M> = BTreeMap<M, (usize, u64)>;

fn add_to<M: Ord>(totals: &mut Totals<M>, (key, amount): (M, u64)) {
    let (count, sum) = totals.entry(key).or_default();
    *count += 1;
    *sum += amount;
}

fn subtract_from<M: Ord>(totals: &mut Totals<M>, (key, amount): (M, u64)) {
    let (count, sum) = totals.get_mut(&key).expect("the amount was added");
    *count -= 1;
    *sum -= amount;
    if *count == 0 {
        totals.remove(&key);
    }
}

/// An ordered map from IDs to records, like `BTreeMap`, with a secondary index.
#[derive(Clone)]
pub struct Table<K: Id, V: Record> {
    chunks: BTreeMap<u32, Arc<BTreeMap<K, V>>>,
    len: usize,
    /// The secondary index. If it is `None`, queries scan all records.
    index: Option<BTreeSet<(V::Key, K)>>,
    /// Records that may have changed since the last reindex, with the keys that the index has for them.
    changed: BTreeMap<K, Indexed<V::Key>>,
    /// Part of the index, and valid only with it.
    totals: Totals<V::Key>,
    /// The latest changes with their log indexes, oldest first. Valid only with the index.
    journal: VecDeque<(u64, K)>,
    /// The journal has every change after this log index.
    journal_start: u64,
}

impl<K: Id, V: Record> Table<K, V> {
    /// Returns the number of records.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Returns whether the table has no records.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the record with this ID.
    pub fn get(&self, id: &K) -> Option<&V> {
        self.chunks.get(&id.chunk())?.get(id)
    }

    /// Returns whether a record has this ID.
    pub fn contains_key(&self, id: &K) -> bool {
        self.get(id).is_some()
    }

    /// Returns the record with this ID for modification, and flags it for reindexing.
    pub fn get_mut(&mut self, id: &K) -> Option<&mut V> {
        let chunk = self.chunks.get_mut(&id.chunk())?;
        let record = Arc::make_mut(chunk).get_mut(id)?;
        let indexed = || Indexed::of(Some(&*record));
        self.changed.entry(*id).or_insert_with(indexed);
        Some(record)
    }

    /// Iterates over all records for modification, and flags them for reindexing.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        let Self {
            chunks, changed, ..
        } = self;
        let all = chunks
            .values_mut()
            .flat_map(|c| Arc::make_mut(c).iter_mut());
        all.map(move |(id, record)| {
            let indexed = || Indexed::of(Some(&*record));
            changed.entry(*id).or_insert_with(indexed);
            record
        })
    }

    /// Inserts or replaces a record, and returns the previous one.
    pub fn insert(&mut self, id: K, record: V) -> Option<V> {
        let chunk = self.chunks.entry(id.chunk()).or_default();
        let before = Arc::make_mut(chunk).insert(id, record);
        self.len += usize::from(before.is_none());
        let indexed = || Indexed::of(before.as_ref());
        self.changed.entry(id).or_insert_with(indexed);
        before
    }

    /// Removes a record and returns it.
    pub fn remove(&mut self, id: &K) -> Option<V> {
        let chunk = self.chunks.get_mut(&id.chunk())?;
        let chunk = Arc::make_mut(chunk);
        let removed = chunk.remove(id)?;
        if chunk.is_empty() {
            self.chunks.remove(&id.chunk());
        }
        self.len -= 1;
        let indexed = || Indexed::of(Some(&removed));
        self.changed.entry(*id).or_insert_with(indexed);
        Some(removed)
    }

    /// Iterates over all IDs and records, in order of ID.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.chunks.values().flat_map(|chunk| chunk.iter())
    }

    /// Iterates in order over the records with an ID above `id`, or over all records if `id` is `None`.
    pub fn after(&self, id: Option<K>) -> impl Iterator<Item = (&K, &V)> {
        let first = id.map_or(0, K::chunk);
        let chunks = self.chunks.range(first..);
        let all = chunks.flat_map(|(_, chunk)| chunk.iter());
        all.skip_while(move |(other, _)| id.is_some_and(|id| **other <= id))
    }

    /// Iterates over all records, in order of ID.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, record)| record)
    }

    /// Iterates over all IDs, in order.
    pub fn keys(&self) -> impl Iterator<Item = &K> {
        self.iter().map(|(id, _)| id)
    }

    /// Returns the record with the highest ID.
    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.chunks.last_key_value()?.1.last_key_value()
    }

    /// Iterates over the records that have an index key, in order of ID.
    pub fn by_key(&self, key: V::Key) -> impl Iterator<Item = (&K, &V)> {
        let ids: BTreeSet<K> = match &self.index {
            None => self.keys().copied().collect(),
            Some(index) => {
                let from = index.range((key.clone(), K::FIRST)..);
                let found = from.take_while(|(other, _)| *other == key);
                found
                    .map(|(_, id)| *id)
                    .chain(self.changed.keys().copied())
                    .collect()
            }
        };
        #[cfg(test)]
        SEARCHED.set(SEARCHED.get() + ids.len());
        let records = ids.into_iter().filter_map(move |id| {
            let chunk = self.chunks.get(&id.chunk())?;
            chunk.get_key_value(&id)
        });
        let is_indexed = move |id: &K| self.index.is_some() && !self.changed.contains_key(id);
        records.filter(move |(id, record)| is_indexed(id) || record.index_keys().contains(&key))
    }

    /// Returns the sum of [`Record::amount`] for each index key. With an index, the cost does not depend on the number
    /// of records.
    pub fn totals(&self) -> impl Iterator<Item = (V::Key, u64)> {
        let totals = if self.is_indexed() {
            self.totals.clone()
        } else {
            self.fresh_totals()
        };
        totals.into_iter().map(|(key, (_, sum))| (key, sum))
    }

    /// Returns the IDs of the records that entries after `log_index` may have added, changed or removed, possibly with
    /// repetitions. Returns `None` if the journal does not reach back that far.
    pub fn changed_after(&self, log_index: u64) -> Option<impl ExactSizeIterator<Item = K>> {
        let is_current = self.index.is_some() && self.changed.is_empty();
        let first = self.journal.partition_point(|(at, _)| *at <= log_index);
        let ids = self.journal.range(first..).map(|(_, id)| *id);
        (is_current && self.journal_start <= log_index).then_some(ids)
    }

    /// Adds a change to the journal.
    pub(super) fn note_change(&mut self, log_index: u64, id: K) {
        if self.journal.len() == JOURNAL_MAX
            && let Some((oldest, _)) = self.journal.pop_front()
        {
            self.journal_start = oldest;
        }
        self.journal.push_back((log_index, id));
    }

    /// Updates the index after the entry at `log_index`. Returns the index keys that records have gained or lost.
    pub(super) fn reindex(&mut self, log_index: u64) -> Vec<V::Key> {
        let changed = std::mem::take(&mut self.changed);
        let Some(mut index) = self.index.take() else {
            self.index = Some(self.fresh_index());
            self.totals = self.fresh_totals();
            self.journal_start = log_index;
            return Vec::new();
        };
        let mut moved = Vec::new();
        for (id, before) in changed {
            let now = Indexed::of(self.get(&id));
            for key in before
                .index_keys
                .iter()
                .filter(|m| !now.index_keys.contains(m))
            {
                index.remove(&(key.clone(), id));
                moved.push(key.clone());
            }
            for key in now
                .index_keys
                .into_iter()
                .filter(|m| !before.index_keys.contains(m))
            {
                index.insert((key.clone(), id));
                moved.push(key);
            }
            if let Some(amount) = before.amount {
                subtract_from(&mut self.totals, amount);
            }
            if let Some(amount) = now.amount {
                add_to(&mut self.totals, amount);
            }
            self.note_change(log_index, id);
        }
        self.index = Some(index);
        moved
    }

    fn fresh_totals(&self) -> Totals<V::Key> {
        let mut totals = Totals::new();
        for amount in self.values().filter_map(V::amount) {
            add_to(&mut totals, amount);
        }
        totals
    }

    fn fresh_index(&self) -> BTreeSet<(V::Key, K)> {
        let all = self.iter();
        all.flat_map(|(id, record)| record.index_keys().into_iter().map(|key| (key, *id)))
            .collect()
    }

    /// Returns whether the index, if there is one, matches the records.
    pub(super) fn is_consistent(&self) -> bool {
        let Some(index) = &self.index else {
            return true;
        };
        let is_up_to_date = |(_, id): &&(V::Key, K)| !self.changed.contains_key(id);
        let fresh = self.fresh_index();
        let has_right_totals = !self.changed.is_empty() || self.totals == self.fresh_totals();
        has_right_totals
            && index
                .iter()
                .filter(is_up_to_date)
                .eq(fresh.iter().filter(is_up_to_date))
    }

    /// Returns whether a search examines only the records that match.
    pub(super) fn is_indexed(&self) -> bool {
        self.index.is_some() && self.changed.is_empty()
    }

    /// Returns a copy without the index, for serialisation.
    pub(super) fn without_index(&self) -> Self {
        Self {
            chunks: self.chunks.clone(),
            len: self.len,
            ..Self::default()
        }
    }
}

impl<K: Id, V: Record> Default for Table<K, V> {
    fn default() -> Self {
        Self {
            chunks: BTreeMap::new(),
            len: 0,
            index: None,
            changed: BTreeMap::new(),
            totals: Totals::new(),
            journal: VecDeque::new(),
            journal_start: 0,
        }
    }
}

impl<K: Id, V: Record> FromIterator<(K, V)> for Table<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(records: I) -> Self {
        let mut table = Self::default();
        for (id, record) in records {
            let chunk = table.chunks.entry(id.chunk()).or_default();
            let is_new = Arc::make_mut(chunk).insert(id, record).is_none();
            table.len += usize::from(is_new);
        }
        table
    }
}

impl<K: Id, V: Record> Index<&K> for Table<K, V> {
    type Output = V;

    fn index(&self, id: &K) -> &V {
        self.get(id).unwrap_or_else(|| panic!("there is no {id:?}"))
    }
}

impl<K: Id, V: Record + PartialEq> PartialEq for Table<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.len == other.len && self.iter().eq(other.iter())
    }
}

impl<K: Id, V: Record + Eq> Eq for Table<K, V> {}

impl<K: Id, V: Record + fmt::Debug> fmt::Debug for Table<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K: Id + Serialize, V: Record + Serialize> Serialize for Table<K, V> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeMap as _;
        let mut map = to.serialize_map(Some(self.len))?;
        for (id, record) in self.iter() {
            map.serialize_entry(id, record)?;
        }
        map.end()
    }
}

impl<'de, K: Id + Deserialize<'de>, V: Record + Deserialize<'de>> Deserialize<'de> for Table<K, V> {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let all = BTreeMap::<K, V>::deserialize(from)?;
        Ok(all.into_iter().collect())
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use proptest::prelude::*;

    impl Id for u16 {
        const FIRST: Self = 0;

        fn chunk(self) -> u32 {
            u32::from(self) / 4
        }
    }

    /// A number is indexed by its last two digits.
    impl Record for u32 {
        type Key = u32;

        fn index_keys(&self) -> Vec<u32> {
            vec![self % 10, self / 10 % 10]
        }

        fn amount(&self) -> Option<(u32, u64)> {
            Some((self % 10, u64::from(*self)))
        }
    }

    #[test]
    fn the_journal_has_all_changes_after_an_entry_or_says_that_it_does_not() {
        let mut table: Table<u16, u32> = Table::default();
        let after = |table: &Table<u16, u32>, at| table.changed_after(at).map(Vec::from_iter);
        table.reindex(5);
        assert_eq!((after(&table, 4), after(&table, 5)), (None, Some(vec![])));
        table.insert(7, 1);
        assert_eq!(after(&table, 5), None, "not indexed yet");
        table.reindex(6);
        table.remove(&7);
        table.reindex(7);
        assert_eq!(after(&table, 5), Some(vec![7, 7]));
        for id in 1..u16::try_from(JOURNAL_MAX).unwrap() {
            table.insert(id, 1);
        }
        table.reindex(8);
        assert_eq!(after(&table, 5), None);
        assert_eq!(after(&table, 6).map(|ids| ids.len()), Some(JOURNAL_MAX));
    }

    #[derive(Clone, Debug)]
    enum Operation {
        Insert(u16, u32),
        Remove(u16),
        Change(u16, u32),
        ChangeAll,
        Reindex,
        Copy,
    }

    fn any_operation() -> impl Strategy<Value = Operation> {
        let (id, record) = (0u16..20, 0u32..100);
        prop_oneof![
            4 => (id.clone(), record.clone()).prop_map(|(id, to)| Operation::Insert(id, to)),
            2 => id.clone().prop_map(Operation::Remove),
            4 => (id, record).prop_map(|(id, to)| Operation::Change(id, to)),
            1 => Just(Operation::ChangeAll),
            2 => Just(Operation::Reindex),
            1 => Just(Operation::Copy),
        ]
    }

    proptest! {
        /// After any operations the table equals a plain map, index queries match a full scan, and copies are
        /// unchanged.
        #[test]
        fn a_table_is_a_map_with_a_lookup(operations in prop::collection::vec(any_operation(), 0..60)) {
            let (mut table, mut map) = (Table::<u16, u32>::default(), BTreeMap::new());
            let mut replication = Vec::new();
            for operation in operations {
                match operation {
                    Operation::Insert(id, to) => prop_assert_eq!(table.insert(id, to), map.insert(id, to)),
                    Operation::Remove(id) => prop_assert_eq!(table.remove(&id), map.remove(&id)),
                    Operation::Change(id, to) => {
                        table.get_mut(&id).into_iter().for_each(|record| *record = to);
                        map.entry(id).and_modify(|record| *record = to);
                    }
                    Operation::ChangeAll => {
                        table.values_mut().for_each(|record| *record = 99 - *record);
                        map.values_mut().for_each(|record| *record = 99 - *record);
                    }
                    Operation::Reindex => drop(table.reindex(0)),
                    Operation::Copy => replication.push((table.without_index(), map.clone())),
                }
                prop_assert!(table.is_consistent());
                prop_assert_eq!((table.len(), table.is_empty()), (map.len(), map.is_empty()));
                prop_assert!(table.iter().eq(map.iter()));
                prop_assert!(table.after(Some(7)).eq(map.range(8..)));
                prop_assert_eq!(table.last_key_value(), map.last_key_value());
                for key in 0..10 {
                    let here = |(_, record): &(&u16, &u32)| record.index_keys().contains(&key);
                    prop_assert!(table.by_key(key).eq(map.iter().filter(here)), "{}", key);
                }
            }
            for (copy, then) in &replication {
                prop_assert!(copy.iter().eq(then.iter()));
            }
            let bytes = postcard::to_vec(&table).unwrap();
            prop_assert_eq!(&bytes, &postcard::to_vec(&map).unwrap());
            prop_assert_eq!(postcard::from_bytes::<Table<u16, u32>>(&bytes).unwrap(), table);
        }
    }

    #[test]
    fn a_corrupt_index_is_detected() {
        let mut table: Table<u16, u32> = [(1, 12), (9, 34)].into_iter().collect();
        table.reindex(0);
        assert!(table.is_consistent());
        table.index.as_mut().unwrap().remove(&(3, 9));
        assert!(!table.is_consistent());
    }
}
