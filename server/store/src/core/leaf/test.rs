//! Tests of a leaf against a simple map.

use super::*;
use crate::core::format::page::PAGE_CELLS;
use proptest::prelude::*;

const PAGE: u32 = 1000;

/// Returns a leaf of 64 extents with base generation 5 and page numbers from 1000.
fn leaf() -> Leaf {
    Leaf::new(PAGE, 64, 5)
}

fn set(leaf: &mut Leaf, key: CellKey, cell: Cell, next_page: &mut u32) {
    if !leaf.has_space(key, 1) {
        *next_page += 1;
        leaf.add_page(key, *next_page);
    }
    leaf.set(key, cell);
}

fn cell() -> impl Strategy<Value = Cell> {
    (any::<Option<u16>>(), any::<u16>(), any::<u16>()).prop_map(|(physical, present, zero)| {
        let physical = physical.map(u32::from);
        let mut states = with_state(0, zero, ZERO);
        if physical.is_some() {
            states = with_state(states, present, PRESENT);
        }
        Cell { physical, states }
    })
}

proptest! {
    #[test]
    fn a_leaf_behaves_like_a_map_from_extent_and_generation_to_cell(
        ops in prop::collection::vec((0u16..64, 1u32..30, cell(), any::<bool>()), 0..1500),
        upto in 0u32..31, from in 1u32..31
    ) {
        let (mut leaf, mut model, mut next_page) = (leaf(), BTreeMap::new(), PAGE);
        for (index, generation, cell, gone) in ops {
            let cell = if gone { Cell::default() } else { cell };
            set(&mut leaf, (index, generation), cell, &mut next_page);
            model.insert((index, generation), cell);
            if gone && index == 0 {
                leaf.join_pages();
            }
        }
        model.retain(|_, cell| !cell.is_empty());
        for index in 0..64 {
            let want: Vec<_> = model
                .range((index, 0)..=(index, upto))
                .rev()
                .map(|((_, generation), cell)| (*generation, *cell))
                .collect();
            prop_assert!(leaf.cells(index, upto).eq(want.iter().copied()));
            let older = |(generation, _): &(u32, Cell)| *generation < from;
            let found = want.iter().copied().find(older);
            prop_assert_eq!(leaf.cells(index, upto).find(older), found);
            let newest = want.first().filter(|(g, _)| *g >= from).copied();
            prop_assert_eq!(leaf.newest(index, from..=upto), newest);
            let others = want.iter().any(|(g, _)| *g >= from && *g != 5);
            prop_assert_eq!(leaf.has_another((index, 5), from..=upto), others);
            let seen = want.iter().filter(|(g, _)| *g >= from);
            let states = seen.fold(0, |s, (_, cell)| overlay(s, cell.states));
            prop_assert_eq!(leaf.states(index, &(from..=upto)), states);
        }
        let allocated = model.values().filter(|c| c.physical.is_some()).count();
        prop_assert_eq!(leaf.allocated() as usize, allocated);
        prop_assert_eq!(leaf.physical().count(), allocated);
        let cells: usize = leaf.generation_counts().iter().map(|l| usize::from(l.cells)).sum();
        prop_assert_eq!(cells, model.len());
        prop_assert!(leaf.generation_counts().is_sorted_by_key(|l| l.generation));
        // The leaf can be reloaded from its pages.
        let base: Vec<_> = (0..64).map(|index| leaf.get((index, 5))).collect();
        let words = |of: fn(&Cell) -> u32| -> Vec<U32> {
            base.iter().map(|cell| of(cell).into()).collect()
        };
        let physical = words(|cell| cell.physical.unwrap_or(NO_EXTENT));
        let states = words(|cell| cell.states);
        let mut again = Leaf::load(PAGE, 5, &physical, &states);
        let pages = leaf.cells_pages().map(|page| (page, leaf.cells_of(page).to_vec()));
        let pages: Vec<_> = pages.filter(|(_, cells)| !cells.is_empty()).collect();
        prop_assert!(pages.iter().all(|(_, cells)| cells.len() <= PAGE_CELLS));
        prop_assert_eq!(again.load_cells(pages), Ok(()));
        prop_assert_eq!(again.generation_counts(), leaf.generation_counts());
        for index in 0..64 {
            prop_assert!(again.cells(index, 99).eq(leaf.cells(index, 99)));
        }
    }

    /// The search must work even if the cells are very unevenly distributed over the extents.
    #[test]
    fn between_finds_all_cells_in_a_key_range(
        keys in prop::collection::btree_set((prop_oneof![Just(7u16), 0u16..9, any::<u16>()], 0u32..200), 0..PAGE_CELLS),
        first in (prop_oneof![5u16..9, any::<u16>()], 0u32..200), upto in 0u32..200
    ) {
        let record = |&(index, generation): &CellKey| {
            let (physical, states) = (1, uniform(PRESENT));
            CellRecord { index, generation, physical, states }
        };
        let chunk = Chunk { page: PAGE, cells: keys.iter().map(record).collect() };
        let last = (first.0, first.1.max(upto));
        let found: Vec<_> = chunk.between(first, last).iter().map(key_of).collect();
        prop_assert!(found.iter().eq(keys.range(first..=last)));
    }

    #[test]
    fn absorbing_the_previous_generation_needs_no_new_page(
        cells in prop::collection::btree_map((0u16..64, 1u32..14), cell(), 0..800), nth: prop::sample::Index
    ) {
        let (mut leaf, mut next_page) = (leaf(), PAGE);
        let mut model = cells;
        model.iter().for_each(|(key, cell)| set(&mut leaf, *key, *cell, &mut next_page));
        model.retain(|_, cell| !cell.is_empty());
        let pairs: Vec<_> = leaf.generation_counts().windows(2).map(|w| (w[0].generation, w[1].generation)).collect();
        prop_assume!(!pairs.is_empty());
        let (from, to) = *nth.get(&pairs);
        for index in leaf.extents_of_both(from, to) {
            let gone = if index % 2 == 0 { from } else { to };
            leaf.set((index, gone), Cell::default());
            model.remove(&(index, gone));
        }
        leaf.join_pages();
        let pages: Vec<u32> = leaf.pages().collect();
        leaf.absorb(from, to);
        prop_assert_eq!(pages, leaf.pages().collect::<Vec<_>>());
        let renamed = |(index, generation)| (index, if generation == from { to } else { generation });
        let model: BTreeMap<CellKey, Cell> = model.into_iter().map(|(key, cell)| (renamed(key), cell)).collect();
        for (key, cell) in &model {
            prop_assert_eq!(leaf.get(*key), *cell);
        }
        let counted: usize = leaf.generation_counts().iter().map(|l| usize::from(l.cells)).sum();
        prop_assert_eq!(counted, model.len());
        prop_assert_eq!(leaf.find_counts(from).ok(), None);
    }
}

#[test]
fn sparse_pages_are_joined_and_the_last_empty_page_is_freed() {
    let (mut leaf, mut next_page) = (leaf(), PAGE);
    let full = Cell {
        physical: Some(1),
        states: uniform(PRESENT),
    };
    for i in 0..1500u32 {
        let key = (u16::try_from(i % 64).unwrap(), 6 + i / 64);
        set(&mut leaf, key, full, &mut next_page);
    }
    assert!(leaf.cells_pages().count() >= 3);
    for i in 0..1500u32 {
        let key = (u16::try_from(i % 64).unwrap(), 6 + i / 64);
        if i % 10 != 0 {
            leaf.set(key, Cell::default());
        }
    }
    assert_eq!(leaf.join_pages().len() + 1, (next_page - PAGE) as usize);
    assert_eq!(leaf.cells_pages().count(), 1);
    (0..1500u32).step_by(10).for_each(|i| {
        leaf.set(
            (u16::try_from(i % 64).unwrap(), 6 + i / 64),
            Cell::default(),
        );
    });
    assert_eq!(leaf.join_pages().len(), 1);
    assert_eq!(leaf.pages().collect::<Vec<_>>(), [PAGE]);
}

#[test]
fn replaying_a_move_never_leaves_data_of_the_old_extent() {
    let change = |physical, present, zero| ExtentChange {
        nsid: 1,
        generation: 5,
        extent: 0,
        physical,
        present,
        zero,
    };
    let mut leaf = leaf();
    leaf.replay((3, 5), &change(7, 0b1000, 0));
    leaf.replay((3, 5), &change(9, 0b0001, 0b1000));
    let cell = |physical, states| Cell { physical, states };
    let moved = cell(Some(9), with_state(PRESENT, 0b1000, ZERO));
    assert_eq!(leaf.get((3, 5)), moved);
    // An older record is replayed on a page that is newer than it.
    leaf.replay((3, 5), &change(NO_EXTENT, 0, 0b1000));
    assert_eq!(leaf.get((3, 5)), moved);
    leaf.replay((3, 5), &change(NO_EXTENT, 0, 0b0001));
    let gone = cell(None, with_state(ZERO, 0b1000, ZERO));
    assert_eq!(leaf.get((3, 5)), gone);
    // The page has a second use of extent 9. The records of the first use and of its discard are replayed on it.
    leaf.set((3, 5), moved);
    leaf.replay((3, 5), &change(9, 0b1000, 0));
    leaf.replay((3, 5), &change(NO_EXTENT, 0, 0b1000));
    assert_eq!(leaf.get((3, 5)), moved);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn new_cells_add_at_most_the_predicted_pages(
        keys in prop::collection::btree_set((0u16..64, 1u32..60), 0..2000).prop_map(Vec::from_iter).prop_shuffle(),
        nth: prop::sample::Index
    ) {
        let (mut leaf, mut next_page) = (leaf(), PAGE);
        let zeroed = Cell { physical: None, states: uniform(ZERO) };
        let (old, new) = keys.split_at(nth.index(keys.len() + 1));
        old.iter().for_each(|key| set(&mut leaf, *key, zeroed, &mut next_page));
        let most = leaf.pages().count() + leaf.pages_for(new.iter().copied());
        new.iter().for_each(|key| set(&mut leaf, *key, zeroed, &mut next_page));
        prop_assert!(leaf.pages().count() <= most);
    }
}
