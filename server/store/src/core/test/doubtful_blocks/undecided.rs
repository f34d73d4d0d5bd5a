//! Tests of the list of undecided blocks (rule I8).

use super::*;

fn undecided(world: &mut World) -> Vec<u64> {
    let Response::Unflushed(blocks) = world.ok(1, Command::ReadUnflushed) else {
        panic!("an unexpected response");
    };
    blocks.undecided.into_iter().flatten().collect()
}

/// Removes the crash peer, and inspects the doubtful block 1.
fn vote_alone(world: &mut World) {
    world.ok(1, stamp(0b001));
    assert_eq!(states(world, 0, 0, 3), [Proven, Doubtful, Proven]);
}

#[test]
fn an_undecided_block_outlasts_restarts_until_it_is_written_or_confirmed() {
    let ends: [fn(&mut World); 4] = [
        |world| _ = world.ok(1, write(1, 1, true)),
        |world| _ = world.ok(1, zero(1, 1, true)),
        |world| confirm(world, 1, true),
        |world| {
            world.ok(1, SETTLE);
            world.ok(1, write(1, 1, true));
        },
    ];
    for end in ends {
        let (mut world, _) = crashed();
        vote_alone(&mut world);
        for reopen in [power_cycle, restart, power_cycle] {
            reopen(&mut world);
            assert_eq!(undecided(&mut world), [1]);
        }
        end(&mut world);
        power_cycle(&mut world);
        states(&mut world, 0, 0, 3);
        assert_eq!(undecided(&mut world), [0; 0]);
    }
}

#[test]
fn a_block_that_a_peer_may_have_lost_is_not_undecided() {
    let (mut world, _) = crashed();
    world.reopen();
    let epoch = world.core.slice(Nsid(1)).unwrap().epoch;
    world.ok(1, Command::OpenSlice { epoch });
    let mut blocks = BlockSet::new();
    blocks.insert(range(1, 1));
    world.ok(1, Command::SetUnflushed(UnflushedBlocks::covering(&blocks)));
    vote_alone(&mut world);
    assert_eq!(undecided(&mut world), [0; 0]);
}

#[test]
fn the_list_is_discarded_after_an_older_release_has_written_the_superblock() {
    let (mut world, _) = crashed();
    vote_alone(&mut world);
    world.core.sb.undecided_current = false;
    for is_current in [false, true] {
        restart(&mut world);
        assert_eq!(undecided(&mut world), [0; 0]);
        assert_eq!(world.core.sb.undecided_current, is_current);
    }
}
