//! A map that knows the memory of its entries, and evicts the least recently used ones.

use std::collections::BTreeMap;

#[derive(Debug)]
struct Entry<V> {
    value: V,
    bytes: usize,
    used_at: u64,
}

#[derive(Debug)]
pub(crate) struct Lru<K, V> {
    entries: BTreeMap<K, Entry<V>>,
    by_use: BTreeMap<u64, K>,
    uses: u64,
    bytes: usize,
}

impl<K: Ord + Copy, V: Clone> Lru<K, V> {
    pub(crate) const fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            by_use: BTreeMap::new(),
            uses: 0,
            bytes: 0,
        }
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns an entry without counting that as a use.
    pub(crate) fn peek(&self, key: &K) -> Option<&V> {
        Some(&self.entries.get(key)?.value)
    }

    pub(crate) fn get(&mut self, key: &K) -> Option<V> {
        let entry = self.entries.get_mut(key)?;
        self.by_use.remove(&entry.used_at);
        self.uses += 1;
        entry.used_at = self.uses;
        self.by_use.insert(self.uses, *key);
        Some(entry.value.clone())
    }

    /// Adds or replaces an entry.
    pub(crate) fn insert(&mut self, key: K, value: V, bytes: usize) {
        self.remove(&key);
        self.uses += 1;
        self.bytes += bytes;
        self.by_use.insert(self.uses, key);
        let entry = Entry {
            value,
            bytes,
            used_at: self.uses,
        };
        self.entries.insert(key, entry);
    }

    /// Changes the size of an entry, if it has not been evicted.
    pub(crate) fn resize(&mut self, key: &K, bytes: usize) {
        if let Some(entry) = self.entries.get_mut(key) {
            self.bytes = self.bytes - entry.bytes + bytes;
            entry.bytes = bytes;
        }
    }

    pub(crate) fn remove(&mut self, key: &K) {
        if let Some(entry) = self.entries.remove(key) {
            self.by_use.remove(&entry.used_at);
            self.bytes -= entry.bytes;
        }
    }

    /// Evicts entries until the others fit. The two newest always stay, because one request may need both.
    pub(crate) fn trim(&mut self, bytes_max: usize) {
        while self.bytes > bytes_max && self.entries.len() > 2 {
            let (_, oldest) = self.by_use.pop_first().expect("there are entries");
            self.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_least_recently_used_entries_are_evicted() {
        let mut lru = Lru::new();
        (1..=5).for_each(|key| lru.insert(key, (), 10));
        lru.get(&1);
        lru.peek(&2);
        lru.resize(&5, 20);
        lru.trim(40);
        let kept: Vec<_> = (1..=5).filter(|key| lru.peek(key).is_some()).collect();
        assert_eq!((kept, lru.bytes()), (vec![1, 4, 5], 40));
    }
}
