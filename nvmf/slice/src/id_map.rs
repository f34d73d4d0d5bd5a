//! A map from numeric IDs to the requests that are in flight under them.
//!
//! The data path inserts and removes several entries per IO. A B-tree moves its large values and allocates nodes as it
//! does so. [`IdMap`] keeps each value in place in a table of reusable slots, and allocates only when it holds more
//! entries than before. Unlike the standard hash map, it has no random state, so simulated runs are reproducible.

use std::ops::Index;

/// A key of an [`IdMap`].
pub trait Id: Copy + Eq {
    fn number(self) -> u64;
}

impl Id for u64 {
    fn number(self) -> u64 {
        self
    }
}

impl Id for u32 {
    fn number(self) -> u64 {
        self.into()
    }
}

/// The slot index that ends a list. No table is large enough to have this slot.
const NONE: u32 = u32::MAX;
/// A map with more slots than this frees its memory when it becomes empty, so that a burst of requests leaves no large
/// table behind in an idle volume.
const IDLE_SLOTS_MAX: usize = 256;
/// 2^64 divided by the golden ratio. Multiplying by it spreads consecutive and evenly spaced IDs over the buckets.
const SPREAD: u64 = 0x9e37_79b9_7f4a_7c15;

#[derive(Debug)]
struct Slot<K, V> {
    entry: Option<(K, V)>,
    /// The next slot in the same bucket, or the next free slot.
    chain: u32,
    /// The neighbours in order of insertion.
    older: u32,
    newer: u32,
}

/// A hash table that iterates in order of insertion. For IDs that are assigned in ascending order, that is the order
/// of a `BTreeMap`.
///
/// Its memory is proportional to the largest number of entries that it has held at once, whatever their IDs are.
#[derive(Debug)]
pub struct IdMap<K, V> {
    slots: Vec<Slot<K, V>>,
    /// The first slot of each bucket. The length is zero or a power of two, and at least twice the number of entries.
    buckets: Vec<u32>,
    len: usize,
    free: u32,
    oldest: u32,
    newest: u32,
}

impl<K, V> Default for IdMap<K, V> {
    fn default() -> Self {
        Self {
            slots: Vec::new(),
            buckets: Vec::new(),
            len: 0,
            free: NONE,
            oldest: NONE,
            newest: NONE,
        }
    }
}

impl<K: Id, V> IdMap<K, V> {
    pub const fn len(&self) -> usize {
        self.len
    }

    pub const fn is_empty(&self) -> bool {
        self.len == 0
    }

    #[inline]
    pub fn get(&self, key: &K) -> Option<&V> {
        let (_, at) = self.find(*key)?;
        let entry = self.slots[at as usize].entry.as_ref();
        entry.map(|(_, value)| value)
    }

    #[inline]
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let (_, at) = self.find(*key)?;
        let entry = self.slots[at as usize].entry.as_mut();
        entry.map(|(_, value)| value)
    }

    /// Inserts a value. If the key is present, it keeps its position, and the previous value is returned.
    #[inline]
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        if let Some(present) = self.get_mut(&key) {
            return Some(std::mem::replace(present, value));
        }
        if self.free == NONE {
            self.add_slot();
        }
        let (at, bucket) = (self.free, self.bucket_of(key));
        let slot = &mut self.slots[at as usize];
        self.free = slot.chain;
        slot.entry = Some((key, value));
        slot.chain = std::mem::replace(&mut self.buckets[bucket], at);
        (slot.older, slot.newer) = (self.newest, NONE);
        match std::mem::replace(&mut self.newest, at) {
            NONE => self.oldest = at,
            older => self.slots[older as usize].newer = at,
        }
        self.len += 1;
        None
    }

    #[inline]
    pub fn remove(&mut self, key: &K) -> Option<V> {
        let (before, at) = self.find(*key)?;
        let bucket = self.bucket_of(*key);
        let slot = &mut self.slots[at as usize];
        let entry = slot.entry.take();
        let (older, newer) = (slot.older, slot.newer);
        let after = std::mem::replace(&mut slot.chain, self.free);
        self.free = at;
        match before {
            NONE => self.buckets[bucket] = after,
            before => self.slots[before as usize].chain = after,
        }
        match older {
            NONE => self.oldest = newer,
            older => self.slots[older as usize].newer = newer,
        }
        match newer {
            NONE => self.newest = older,
            newer => self.slots[newer as usize].older = older,
        }
        self.len -= 1;
        if self.len == 0 && self.slots.len() > IDLE_SLOTS_MAX {
            *self = Self::default();
        }
        entry.map(|(_, value)| value)
    }

    /// Returns the entries in order of insertion.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        let slot = |at: u32| self.slots.get(at as usize);
        let slots = std::iter::successors(slot(self.oldest), move |older| slot(older.newer));
        let entries = slots.filter_map(|slot| slot.entry.as_ref());
        entries.map(|(key, value)| (key, value))
    }

    /// Returns the values in order of insertion.
    pub fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// Returns the values in an arbitrary order, which depends only on the previous calls.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        let entries = self.slots.iter_mut().filter_map(|slot| slot.entry.as_mut());
        entries.map(|(_, value)| value)
    }

    /// Removes the matching values, and returns them in order of insertion.
    pub fn remove_matching(&mut self, matches: impl Fn(&V) -> bool) -> Vec<V> {
        let matching = self.iter().filter(|(_, value)| matches(value));
        let keys: Vec<K> = matching.map(|(key, _)| *key).collect();
        keys.iter().filter_map(|key| self.remove(key)).collect()
    }

    /// Returns the bucket of a key. There must be buckets.
    #[inline]
    fn bucket_of(&self, key: K) -> usize {
        let bits = self.buckets.len().trailing_zeros();
        let bucket = key.number().wrapping_mul(SPREAD) >> (u64::BITS - bits);
        usize::try_from(bucket).expect("less than the number of buckets")
    }

    /// Returns the slot that precedes the key's slot in its bucket, and the key's slot.
    #[inline]
    fn find(&self, key: K) -> Option<(u32, u32)> {
        if self.is_empty() {
            return None;
        }
        let (mut before, mut at) = (NONE, self.buckets[self.bucket_of(key)]);
        loop {
            let slot = self.slots.get(at as usize)?;
            if slot.entry.as_ref().is_some_and(|(found, _)| *found == key) {
                return Some((before, at));
            }
            (before, at) = (at, slot.chain);
        }
    }

    /// Adds a free slot to a map that has none, and doubles the buckets if necessary.
    #[cold]
    fn add_slot(&mut self) {
        let count = u32::try_from(self.slots.len()).expect("requests in flight are limited");
        if self.buckets.len() <= 2 * self.len {
            self.buckets = vec![NONE; (2 * self.buckets.len()).max(8)];
            for at in 0..count {
                let entry = self.slots[at as usize].entry.as_ref();
                let bucket = self.bucket_of(entry.expect("no slot is free").0);
                self.slots[at as usize].chain = std::mem::replace(&mut self.buckets[bucket], at);
            }
        }
        self.free = count;
        self.slots.push(Slot {
            entry: None,
            chain: NONE,
            older: NONE,
            newer: NONE,
        });
    }
}

impl<K: Id, V> Index<&K> for IdMap<K, V> {
    type Output = V;

    fn index(&self, key: &K) -> &V {
        self.get(key).expect("no entry has this ID")
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use std::collections::BTreeMap;

    fn longest_chain(map: &IdMap<u64, ()>) -> usize {
        let slot = |at: u32| map.slots.get(at as usize);
        let length = |first: &u32| std::iter::successors(slot(*first), |s| slot(s.chain)).count();
        map.buckets.iter().map(length).max().unwrap()
    }

    /// The model stores each value with the step that first inserted its key, which gives the order of insertion.
    #[test]
    fn random_operations_agree_with_a_btree_map() {
        for (seed, keys) in [(1, 3), (2, 40), (3, 700)] {
            let mut random = fastrand::Rng::with_seed(seed);
            let (mut map, mut model) = (IdMap::default(), BTreeMap::<u64, (u64, u64)>::new());
            for step in 0..20_000 {
                let key = random.u64(..keys).pow(5);
                match random.u64(..1000) {
                    0 => {
                        let divisor = 1 + random.u64(..2);
                        let matches = |value: &u64| value.is_multiple_of(divisor);
                        let removed = model.extract_if(.., |_, (_, value)| matches(value));
                        let removed: BTreeMap<_, _> = removed.map(|(_, entry)| entry).collect();
                        let expected: Vec<_> = removed.into_values().collect();
                        assert_eq!(map.remove_matching(matches), expected);
                    }
                    1..10 => {
                        map.values_mut().for_each(|value| *value += 1);
                        model.values_mut().for_each(|(_, value)| *value += 1);
                    }
                    10..600 => {
                        let before = model.get(&key).map(|(_, value)| *value);
                        model.entry(key).or_insert((step, 0)).1 = step;
                        assert_eq!(map.insert(key, step), before);
                    }
                    _ => assert_eq!(map.remove(&key), model.remove(&key).map(|(_, v)| v)),
                }
                assert_eq!(map.get(&key), model.get(&key).map(|(_, value)| value));
                assert_eq!(map.len(), model.len());
                if step % 50 == 0 {
                    let mut entries: Vec<_> = model.iter().collect();
                    entries.sort_by_key(|(_, (inserted, _))| *inserted);
                    let entries = entries.into_iter().map(|(key, (_, value))| (key, value));
                    assert!(map.iter().eq(entries), "step {step}");
                }
            }
        }
    }

    #[test]
    fn a_request_that_never_ends_does_not_make_the_map_grow() {
        let mut map = IdMap::default();
        for id in 0..100_000u64 {
            map.insert(id, ());
            if id > 32 {
                map.remove(&(id - 32)).unwrap();
            }
        }
        assert_eq!((map.slots.len(), map.buckets.len()), (34, 128));
        let ids = map.iter().map(|(id, ())| *id);
        assert!(ids.eq([0].into_iter().chain(99_968..100_000)));
    }

    #[test]
    fn only_a_large_map_frees_its_memory_when_it_becomes_empty() {
        for (count, slots_left) in [(IDLE_SLOTS_MAX, IDLE_SLOTS_MAX), (IDLE_SLOTS_MAX + 1, 0)] {
            let mut map = IdMap::default();
            for id in 0..count as u64 {
                map.insert(id, ());
            }
            assert_eq!(map.remove_matching(|()| true).len(), count);
            assert_eq!(map.slots.len(), slots_left);
        }
    }

    #[test]
    fn evenly_spaced_ids_are_spread_over_the_buckets() {
        for shift in 0..22 {
            let mut map = IdMap::default();
            for id in 0..1024u64 {
                map.insert(id << shift, ());
            }
            assert!(longest_chain(&map) <= 8, "a stride of 2^{shift}");
        }
    }
}
