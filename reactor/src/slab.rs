//! A generational slab: a bounded table of ops, handles or timers, addressed by slot index and
//! generation.
//!
//! A slot's generation increases each time the slot is emptied. A stale key, such as that of a late
//! completion or of a cancel that raced with its completion, therefore finds nothing instead of the
//! slot's next entry.

/// A slot index and generation, which identify an entry for as long as it is in the slab.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Key {
    pub(crate) index: u32,
    /// The slot's generation: how many times it has been reused.
    pub(crate) generation: u32,
}

impl Key {
    /// Encodes the key for the `user_data` field of an io_uring request.
    pub(crate) const fn to_u64(self) -> u64 {
        (self.generation as u64) << 32 | self.index as u64
    }

    /// The inverse of [`Key::to_u64`].
    #[allow(
        clippy::cast_possible_truncation,
        reason = "splits the value into its two halves"
    )]
    pub(crate) const fn from_u64(raw: u64) -> Self {
        Self {
            index: raw as u32,
            generation: (raw >> 32) as u32,
        }
    }
}

struct Slot<T> {
    generation: u32,
    value: Option<T>,
}

/// A generational slab. Slots are allocated on first use, up to the limit.
pub(crate) struct Slab<T> {
    slots: Vec<Slot<T>>,
    free: Vec<u32>,
    limit: u32,
}

impl<T> Slab<T> {
    pub(crate) fn new(limit: u32) -> Self {
        Self {
            slots: Vec::new(),
            free: Vec::new(),
            limit,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.slots.len() - self.free.len()
    }

    /// Inserts a value. If the slab is full, returns the value as the error.
    pub(crate) fn insert(&mut self, value: T) -> Result<Key, T> {
        let index = match self.free.pop() {
            Some(index) => index,
            None if self.slots.len() < self.limit as usize => {
                self.slots.push(Slot {
                    generation: 0,
                    value: None,
                });
                u32::try_from(self.slots.len() - 1).expect("below a u32 limit")
            }
            None => return Err(value),
        };
        let slot = &mut self.slots[index as usize];
        assert!(
            slot.value.replace(value).is_none(),
            "slab: slot {index} was on the free list"
        );
        Ok(Key {
            index,
            generation: slot.generation,
        })
    }

    fn slot_mut(&mut self, key: Key) -> Option<&mut Slot<T>> {
        self.slots
            .get_mut(key.index as usize)
            .filter(|slot| slot.generation == key.generation)
    }

    pub(crate) fn get(&self, key: Key) -> Option<&T> {
        let slot = self.slots.get(key.index as usize)?;
        if slot.generation == key.generation {
            slot.value.as_ref()
        } else {
            None
        }
    }

    pub(crate) fn get_mut(&mut self, key: Key) -> Option<&mut T> {
        self.slot_mut(key)?.value.as_mut()
    }

    /// Removes a value. Returns `None` if the key is stale or unknown.
    pub(crate) fn remove(&mut self, key: Key) -> Option<T> {
        let slot = self.slot_mut(key)?;
        let value = slot.value.take()?;
        slot.generation = slot.generation.wrapping_add(1);
        self.free.push(key.index);
        Some(value)
    }

    /// Returns all keys in use, in slot order.
    pub(crate) fn keys(&self) -> Vec<Key> {
        self.iter().map(|(key, _)| key).collect()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Key, &T)> {
        self.slots.iter().zip(0u32..).filter_map(|(slot, index)| {
            slot.value.as_ref().map(|value| {
                (
                    Key {
                        index,
                        generation: slot.generation,
                    },
                    value,
                )
            })
        })
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_key_is_stale_once_its_entry_is_removed() {
        let mut slab = Slab::new(1);
        let first = slab.insert('a').unwrap();
        assert_eq!(slab.insert('b'), Err('b'));
        assert_eq!(slab.remove(first), Some('a'));
        let second = slab.insert('c').unwrap();
        assert_eq!(second.index, first.index);
        assert_eq!((slab.remove(first), slab.get(first)), (None, None));
        assert_eq!(slab.get(second), Some(&'c'));
    }

    #[test]
    fn a_key_survives_a_round_trip_through_user_data() {
        let key = Key {
            index: 7,
            generation: u32::MAX,
        };
        assert_eq!(Key::from_u64(key.to_u64()), key);
        let slab = Slab::<u8>::new(4);
        assert_eq!(slab.get(key), None);
    }

    #[test]
    fn a_generation_wraps_without_affecting_other_slots() {
        let mut slab = Slab::new(2);
        let a = slab.insert(1).unwrap();
        let b = slab.insert(2).unwrap();
        slab.slots[a.index as usize].generation = u32::MAX;
        let a = Key {
            generation: u32::MAX,
            ..a
        };
        assert_eq!(slab.remove(a), Some(1));
        assert_eq!(
            slab.insert(3).unwrap(),
            Key {
                index: a.index,
                generation: 0
            }
        );
        assert_eq!((slab.get(b), slab.len()), (Some(&2), 2));
    }
}
