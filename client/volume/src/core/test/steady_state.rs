//! Tests that steady-state IO sends only data commands, by counting them, and tests of clearing write-intent bits.

use super::script::{MS, Script, discard, done, grant, range, sends, write};
use crate::core::{Answer, Command, Config, Effect, Event, HostOpKind, Timer};
use shardmap::units::{REGION_BYTES, WriteTick};

fn is_data(what: &Command) -> bool {
    matches!(
        what,
        Command::Read { .. } | Command::Write { .. } | Command::Zero { .. } | Command::Flush
    )
}

#[test]
fn reads_writes_and_flushes_ask_neither_metad_nor_the_admin_queue_of_a_store() {
    const OPS: u64 = 10_000;
    let mut script = Script::with(Config::default(), grant(3, 8)).attach();
    script.sent.clear();
    for op in 0..OPS {
        script.now += MS / 1_000; // 10 ms in total, less than the clearing period
        let start = op * 37 % (8 * 1024 - 4);
        let what = match op % 4 {
            0 => HostOpKind::Read(range(start, 4)),
            1 => HostOpKind::Flush,
            2 => discard(start, 1),
            _ => write(start, op % 8 == 3),
        };
        assert_eq!(script.run(op, what), [done(op)], "and nothing for metad");
    }
    let (data, other): (Vec<_>, Vec<_>) = script.sent.iter().partition(|(_, what)| is_data(what));
    assert_eq!(other, Vec::<&(usize, Command)>::new());
    let of = |fits: fn(&Command) -> bool| data.iter().filter(|(_, what)| fits(what)).count() as u64;
    assert_eq!(
        of(|c| matches!(c, Command::Read { .. })),
        OPS / 4,
        "one store per read"
    );
    assert_eq!(of(|c| matches!(c, Command::Write { .. })), OPS / 4 * 3);
    assert!(of(|c| *c == Command::Flush) <= OPS / 4 * 3);
}

/// Runs one pass that clears write-intent bits. Returns the parameters that each store received.
fn pass(script: &mut Script) -> Vec<(usize, u32, u32)> {
    script.now = script.armed[&Timer::Stable].0;
    script.sent.clear();
    let ticks = script.timer(Timer::Stable);
    script.serve(ticks);
    let parameters = |(to, what): &(usize, Command)| {
        if let Command::ClearMarks {
            idle_ticks,
            keep_max,
            ..
        } = what
        {
            Some((*to, *idle_ticks, *keep_max))
        } else {
            None
        }
    };
    script.sent.iter().filter_map(parameters).collect()
}

#[test]
fn hot_regions_keep_their_bits_and_the_timer_stops_after_two_idle_passes() {
    let mut script = Script::with(Config::default(), grant(2, 2)).attach();
    script.run(1, write(5, false));
    assert_eq!(script.armed[&Timer::Stable].0, 45_000 * MS);
    let hot = [(0, 1, 262_144), (1, 1, 262_144)];
    assert_eq!(pass(&mut script), hot, "idle for a whole period at least");
    assert_eq!(pass(&mut script), [(0, 0, 0), (1, 0, 0)], "all bits");
    script.armed.remove(&Timer::Stable);
    script.timer(Timer::Stable);
    assert!(!script.armed.contains_key(&Timer::Stable), "idle: no timer");
}

#[test]
fn a_detach_clears_all_write_intent_bits() {
    let mut script = Script::with(Config::default(), grant(1, 1)).attach();
    script.run(1, write(5, false));
    let ending = script.step(Event::Detach);
    assert_eq!(script.serve(ending), [Effect::Detached]);
    let all = Command::ClearMarks {
        tick: WriteTick(1),
        idle_ticks: 0,
        keep_max: 0,
    };
    assert!(script.sent.contains(&(0, all)));
}

#[test]
fn too_many_write_intent_bits_are_cleared_early_but_not_too_often() {
    const LIMIT: u64 = 16;
    let config = Config {
        write_intent_bytes_max: LIMIT * REGION_BYTES,
        ..Config::default()
    };
    let mut script = Script::with(config, grant(1, LIMIT + 2)).attach();
    script.now = 3_000 * MS;
    for region in 0..LIMIT {
        script.run(region, write(region * 1024, false));
    }
    assert_eq!(script.armed[&Timer::Stable].0, 48_000 * MS);
    script.run(90_000, write(LIMIT * 1024, false));
    assert_eq!(script.armed[&Timer::Stable].0, 3_000 * MS, "at once");
    let ticks = script.timer(Timer::Stable);
    // The store reports that it could not clear the bits, so the next pass is delayed.
    let [(id, _, Command::Tick)] = sends(&ticks)[..] else {
        panic!("{ticks:?}")
    };
    let flush = script.answer(id, Answer::Tick(WriteTick(1)));
    let stable = script.answer(sends(&flush)[0].0, Answer::Done);
    script.answer(sends(&stable)[0].0, Answer::MarksLeft(LIMIT + 1));
    script.run(90_001, write(5, false));
    assert_eq!(script.armed[&Timer::Stable].0, 5_000 * MS);
}

#[test]
fn write_intent_bits_found_by_an_attach_are_cleared_without_a_write() {
    let mut script = Script::with(Config::default(), grant(2, 1));
    script.stores[1].marks = vec![0];
    script.step(Event::Start);
    script.open(0);
    let after = script.open(1);
    script.serve(after);
    assert_eq!(pass(&mut script).len(), 2);
}

#[test]
fn nothing_is_cleaned_while_a_member_is_out() {
    let mut script = Script::with(Config::default(), grant(2, 1)).attach();
    script.run(1, write(5, false));
    script.lose(1, (0, 1), &[0]);
    assert_eq!(pass(&mut script), []);
}
