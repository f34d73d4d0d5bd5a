//! Defines the entry of the extent map, a *cell*. It describes one 64 KiB extent in one generation (a snapshot or the
//! writable head): its physical extent, and the states of its sixteen blocks as two-bit lanes of a word. Generations
//! are overlaid with bit arithmetic on these words.

use super::format::page::ABSENT;

pub(super) const fn uniform(state: u32) -> u32 {
    state * 0x5555_5555
}

/// Expands a sixteen-bit block mask into two-bit lanes with the low bit set.
pub(super) const fn lanes(mask: u16) -> u32 {
    let mut x = mask as u32;
    x = (x | x << 8) & 0x00ff_00ff;
    x = (x | x << 4) & 0x0f0f_0f0f;
    x = (x | x << 2) & 0x3333_3333;
    (x | x << 1) & 0x5555_5555
}

/// Returns the present blocks, as two-bit lanes with the low bit set.
pub(super) const fn present_lanes(states: u32) -> u32 {
    states & 0x5555_5555
}

/// Returns the present blocks as a sixteen-bit mask.
pub(super) const fn present_mask(states: u32) -> u16 {
    let mut x = present_lanes(states);
    x = (x | x >> 1) & 0x3333_3333;
    x = (x | x >> 2) & 0x0f0f_0f0f;
    x = (x | x >> 4) & 0x00ff_00ff;
    let [low, _, high, _] = x.to_le_bytes();
    u16::from_le_bytes([low, high])
}

/// Returns the blocks that are present or zero, as two-bit lanes with the low bit set.
pub(super) const fn known_lanes(states: u32) -> u32 {
    (states | states >> 1) & 0x5555_5555
}

/// Overlays two cells' states: a block that is absent in `newer` takes its state from `older`.
pub(super) const fn overlay(newer: u32, older: u32) -> u32 {
    newer | (older & !(known_lanes(newer) * 3))
}

/// Returns `states` with the blocks in `mask` set to `state`.
pub(super) const fn with_state(states: u32, mask: u16, state: u32) -> u32 {
    let lanes = lanes(mask);
    (states & !(lanes * 3)) | (lanes * state)
}

/// A cell: the physical extent and the block states that one generation has for one extent of the volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Cell {
    pub(super) physical: Option<u32>,
    /// Two bits per block.
    pub(super) states: u32,
}

impl Cell {
    /// Returns whether the cell is empty, as if the generation had never touched the extent.
    pub(super) const fn is_empty(self) -> bool {
        self.physical.is_none() && self.states == uniform(ABSENT)
    }
}

/// Returns the result of merging an older cell into a newer one. If both have a physical extent, the newer cell keeps
/// its own, and the caller must copy the blocks that it lacks.
pub(super) fn inherited(newer: Cell, older: Cell) -> Cell {
    let states = overlay(newer.states, older.states);
    let inherits = present_lanes(states) != present_lanes(newer.states);
    let physical = newer.physical.or(older.physical.filter(|_| inherits));
    Cell { physical, states }
}

#[cfg(test)]
mod test {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn lanes_spread_a_mask(mask: u16) {
            for bit in 0..16 {
                prop_assert_eq!(lanes(mask) >> (2 * bit) & 3, u32::from(mask >> bit & 1));
            }
            prop_assert_eq!(present_mask(lanes(mask) | lanes(!mask) << 1), mask);
        }
    }
}
