//! A map of volumes that remembers which entries may have work, so that the end of a reactor iteration skips idle volumes.

use shardmap::units::VolumeId;
use std::collections::BTreeMap;
use std::ops::Deref;

/// Every mutable access to an entry makes it *active*, so a change cannot go unnoticed. It stays active until
/// [`Self::retain_active`] finds it idle.
#[derive(Debug)]
pub(super) struct WorkMap<V> {
    entries: BTreeMap<VolumeId, V>,
    /// In ascending order.
    active: Vec<VolumeId>,
}

impl<V> Deref for WorkMap<V> {
    type Target = BTreeMap<VolumeId, V>;

    fn deref(&self) -> &Self::Target {
        &self.entries
    }
}

impl<V> WorkMap<V> {
    pub(super) const fn new() -> Self {
        Self {
            entries: BTreeMap::new(),
            active: Vec::new(),
        }
    }

    pub(super) fn insert(&mut self, volume: VolumeId, value: V) {
        self.entries.insert(volume, value);
        self.activate(volume);
    }

    pub(super) fn remove(&mut self, volume: &VolumeId) -> Option<V> {
        self.active.retain(|other| other != volume);
        self.entries.remove(volume)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, volume: &VolumeId) -> Option<&mut V> {
        let value = self.entries.get_mut(volume)?;
        if let Err(position) = self.active.binary_search(volume) {
            self.active.insert(position, *volume);
        }
        Some(value)
    }

    /// Makes an entry active, if it exists.
    pub(super) fn activate(&mut self, volume: VolumeId) {
        self.get_mut(&volume);
    }

    #[inline]
    pub(super) const fn has_active(&self) -> bool {
        !self.active.is_empty()
    }

    /// Visits the active entries in order. Those for which `visit` returns false become idle.
    pub(super) fn retain_active(&mut self, mut visit: impl FnMut(VolumeId, &mut V) -> bool) {
        self.active.retain(|volume| {
            let value = self.entries.get_mut(volume).expect("removed together");
            visit(*volume, value)
        });
    }

    /// Scans all entries, and returns whether those that are not active satisfy `is_idle`.
    pub(super) fn are_others_idle(
        &mut self,
        mut is_idle: impl FnMut(VolumeId, &mut V) -> bool,
    ) -> bool {
        let mut entries = self.entries.iter_mut();
        entries.all(|(volume, value)| self.active.contains(volume) || is_idle(*volume, value))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    /// Returns the visited values, of which the odd ones stay active.
    fn visit(map: &mut WorkMap<u8>) -> Vec<u8> {
        let mut visited = Vec::new();
        map.retain_active(|_, value| {
            visited.push(*value);
            *value % 2 == 1
        });
        visited
    }

    #[test]
    fn an_entry_is_visited_from_each_mutable_access_until_it_is_idle() {
        let (mut map, id) = (WorkMap::new(), |number| VolumeId([number; 16]));
        for number in [4, 3, 2] {
            map.insert(id(number), number);
        }
        assert_eq!(visit(&mut map), [2, 3, 4]);
        assert_eq!(map.get(&id(2)), Some(&2));
        assert_eq!(visit(&mut map), [3]);
        assert!(!map.are_others_idle(|_, value| *value != 4));
        *map.get_mut(&id(4)).unwrap() = 6;
        map.remove(&id(3));
        assert_eq!(visit(&mut map), [6]);
        assert!(!map.has_active());
    }
}
