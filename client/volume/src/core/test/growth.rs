//! Tests of a volume that grows while one of its stores is out of sync (rules V19 and V20).

use super::script::{MS, Script, ask, at, config, done, grant, is_write, members, sends, write};
use crate::core::{Event, Members, RequestId, Timer, Verdict};
use shardmap::units::MembershipSeq;

/// Returns an attached volume of 1024 blocks whose store 1 has missed a write.
fn degraded() -> Script {
    let mut script = Script::attached(2);
    script.stores[1].size_blocks = 1024;
    script.lose(1, (0, 1), &[0]);
    script.run(1, write(5, false));
    script.now += 60_000 * MS;
    script
}

#[test]
fn a_rejected_join_is_abandoned_and_retried_later() {
    let mut script = degraded();
    let opened = script.open(1);
    assert_eq!(script.serve(opened), [ask(1, 1, &[0, 1])]);
    let verdict = Verdict::Stale {
        seq: MembershipSeq(2),
        isr: members(&[0]),
    };
    let request = RequestId(1);
    let stamps = script.step(Event::Metad { request, verdict });
    assert_eq!(script.serve(stamps), []);
    script.step(Event::PathLost(Members::one(at(1))));
    assert_eq!(script.run(2, write(6, false)), [done(2)]);
    script.now += 60_000 * MS;
    let opened = script.open(1);
    assert_eq!(script.serve(opened), [ask(2, 2, &[0, 1])]);
}

#[test]
fn a_resilver_target_with_the_old_size_gets_no_write_beyond_it() {
    let mut script = degraded();
    script.open(1);
    assert_eq!(script.machine.target(), members(&[1]));
    script.step(Event::Grown { size_blocks: 2048 });
    let sent = script.host(2, write(2047, false));
    let writes = sends(&sent).into_iter().filter(|(.., what)| is_write(what));
    assert_eq!(writes.map(|(_, to, _)| to).collect::<Vec<_>>(), [0]);
}

/// The shards are on stores 01, 12 and 20, and the new one is on 01.
#[test]
fn a_growth_that_overtakes_the_answer_to_a_removal_holds_writes_until_the_stamps() {
    let mut spread = grant(3, 3);
    spread.map.shape.replicas = 2;
    let mut script = Script::with(config(1), spread).attach();
    script.step(Event::PathLost(Members::one(at(2))));
    script.now += 300 * MS;
    let pings = script.timer(Timer::Grace(at(2)));
    assert_eq!(script.answer_pings(pings), [ask(0, 0, &[0, 1])]);
    script.step(Event::Grown { size_blocks: 4096 });
    assert_eq!(script.run(1, write(4095, false)), []);
    let stamps = script.committed(0, 1, &[0, 1]);
    assert_eq!(script.serve(stamps), [done(1)]);
}
