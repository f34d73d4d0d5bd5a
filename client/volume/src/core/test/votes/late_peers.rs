//! Tests of crash peers that return late, or after another restart of the first server (rules I8 and Q6).

use super::*;

/// Returns a volume whose only running store has a corrupt copy of block 5. The others have it intact but doubtful.
fn corrupt_on_first(with_host: bool) -> Cluster {
    let mut cluster = overwritten(3);
    cluster.corrupt(0, 5);
    if with_host {
        cluster.cut_power(&[0]);
        cluster.attach();
    } else {
        cluster.crash(&[0, 1, 2]);
        cluster.start(&[0]);
    }
    cluster.pass_ms(2 * GUESS_WAIT_MS);
    assert_eq!(cluster.metad.isr, members(&[0]));
    cluster
}

fn start_second(cluster: &mut Cluster) {
    cluster.write(4, NEWER);
    cluster.start(&[1]);
    cluster.pass_ms(2 * GUESS_WAIT_MS);
}

#[track_caller]
fn assert_last_peer_decides(mut cluster: Cluster, value: u64) {
    cluster.start(&[2]);
    cluster.assert_recovers(5, value);
    assert_eq!(cluster.guessed(), [0; 0]);
}

#[test]
fn two_peers_outvote_a_server_that_has_crashed_again() {
    for (first_with_host, with_host) in [(true, true), (true, false), (false, true)] {
        let mut cluster = corrupt_on_first(first_with_host);
        for _ in 0..2 {
            if with_host {
                cluster.cut_power(&[0]);
                cluster.attach();
            } else {
                cluster.crash_and_start(&[0]);
            }
        }
        cluster.start(&[1]);
        cluster.pass_ms(GUESS_WAIT_MS - 1);
        assert_last_peer_decides(cluster, NEW);
    }
}

#[test]
fn two_peers_do_not_undo_a_write_to_an_undecided_block() {
    let mut cluster = corrupt_on_first(true);
    cluster.write(5, NEWER);
    cluster.cut_power(&[0, 1, 2]);
    cluster.attach();
    cluster.assert_recovers(5, NEWER);
}

#[test]
fn a_peer_rejoins_with_its_copy_and_the_last_one_decides() {
    for (with_host, crashes_again) in [(true, false), (false, false), (true, true)] {
        let mut cluster = corrupt_on_first(with_host);
        start_second(&mut cluster);
        assert_eq!(cluster.metad.isr, members(&[0, 1]));
        assert_eq!(cluster.stores[1].value(4), NEWER);
        if crashes_again {
            cluster.cut_power(&[0, 1]);
            cluster.attach();
        }
        assert_last_peer_decides(cluster, NEW);
    }
}

/// The commands of a resilver's stages. The last filter lets it finish.
const STAGES: [fn(usize, &Command) -> bool; 5] = [
    |_, what| matches!(what, Command::ReadMarks { .. }),
    |to, what| to == 1 && is_write(what),
    |to, what| to == 1 && *what == Command::Flush,
    |to, what| to == 1 && matches!(what, Command::Stamp(_)),
    |_, _| false,
];

/// Iterates over volumes whose second store is in each stage of its resilver.
fn in_each_stage() -> impl Iterator<Item = Cluster> {
    let cases = STAGES.into_iter().flat_map(|it| [(it, false), (it, true)]);
    cases.map(|(stage, with_host)| {
        let mut cluster = corrupt_on_first(with_host);
        cluster.write(4, NEWER);
        cluster.start(&[1]);
        cluster.hold(stage);
        cluster.pass_ms(GUESS_WAIT_MS + 10);
        assert_eq!(cluster.held.is_empty(), cluster.metad.isr.count() == 2);
        cluster
    })
}

#[test]
fn the_last_peer_decides_in_any_stage_of_the_resilver() {
    in_each_stage().for_each(|cluster| assert_last_peer_decides(cluster, NEW));
}

#[test]
fn a_write_replaces_a_kept_copy() {
    for mut cluster in in_each_stage() {
        cluster.submit(write(5, true), NEWER);
        assert_last_peer_decides(cluster, NEWER);
    }
}

#[test]
fn a_guess_that_a_read_or_a_snapshot_has_needed_replaces_a_kept_copy_and_stands() {
    let needs: [fn(&mut Cluster); 2] = [|it| _ = it.begin_read(5), |it| _ = it.snapshot()];
    for need in needs {
        for mut cluster in in_each_stage() {
            need(&mut cluster);
            cluster.release();
            cluster.pass_ms(15_000);
            assert_eq!(cluster.guessed(), [5]);
            let guess = cluster.read(5).unwrap();
            cluster.start(&[2]);
            cluster.assert_recovers(4, NEWER);
            let head = cluster.metad.generations.head;
            for store in &mut cluster.stores {
                assert_eq!(store.read(range(5, 1), head), Ok(vec![guess]));
            }
        }
    }
}

#[test]
fn a_peer_that_may_have_missed_a_write_does_not_keep_its_copy() {
    let mut cluster = first_to_boot(3);
    cluster.write(5, NEWER);
    cluster.cut_power(&[0]);
    cluster.attach();
    start_second(&mut cluster);
    assert_eq!(
        (cluster.stores[1].value(5), cluster.guessed()),
        (NEWER, vec![5])
    );
}
