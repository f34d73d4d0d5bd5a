//! Tests of the preference for a store on the host's own machine (rule R1).

use super::load::{Load, SECOND};
use super::script::{MS, Script, at, config, range};
use crate::core::{Command, Event, HostOpKind, Payload};

const LOCAL: usize = 1;

fn reading(script: Script, depth: u32) -> Load {
    let mut load = Load::new(script, depth);
    load.step(Event::PathIsLocal(at(LOCAL)));
    (load.request, load.pause) = (|_| HostOpKind::Read(range(0, 1)), Some(5 * MS));
    load
}

/// Lets the measured latencies settle, and returns the percentage of the host's reads that then go to the local store.
fn local_percent(load: &mut Load) -> usize {
    load.run(3 * SECOND);
    load.script.sent.clear();
    load.run(SECOND);
    let (mut local, mut all) = (0, 0);
    for (to, what) in &load.script.sent {
        if let Command::Read {
            into: Payload::Host { .. },
            ..
        } = what
        {
            local += usize::from(*to == LOCAL);
            all += 1;
        }
    }
    100 * local / all
}

#[test]
fn the_local_store_serves_the_reads_unless_it_is_much_slower() {
    let mut load = reading(Script::attached(3), 1);
    for (delay, percent) in [(0, 100), (MS / 2, 100), (9 * MS, 0), (0, 100)] {
        load.delay(LOCAL, delay);
        assert_eq!(local_percent(&mut load), percent, "{delay} ns later");
    }
}

#[test]
fn a_deep_queue_also_uses_the_remote_stores() {
    let percent = local_percent(&mut reading(Script::attached(3), 16));
    assert!((34..75).contains(&percent), "{percent}");
}

#[test]
fn a_local_s3_slice_stays_last() {
    let script = Script::with_s3(config(1), 1, &[1]).attach();
    assert_eq!(local_percent(&mut reading(script, 1)), 0);
}
