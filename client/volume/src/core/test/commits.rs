//! Tests of rule F5: a write that is expected to be followed by a flush is sent with FUA.

use super::script::{Script, discard, done, sends, write};
use crate::core::{Command, HostOpKind};
use crate::limits::COMMITS_BEFORE_FUA;

/// A host that issues one request at a time to three replicas.
struct Host {
    script: Script,
    op: u64,
}

impl Host {
    fn new() -> Self {
        let script = Script::attached(3);
        Self { script, op: 0 }
    }

    /// Returns a host whose next write is expected to be a commit.
    fn committing() -> Self {
        let mut host = Self::new();
        for _ in 0..COMMITS_BEFORE_FUA {
            assert_eq!((host.write(), host.flush()), (0, 3));
        }
        host
    }

    /// Runs a request, and returns how many of its commands match.
    fn run(&mut self, what: HostOpKind, matches: fn(&Command) -> bool) -> usize {
        self.op += 1;
        let sent = self.script.host(self.op, what);
        let commands = sends(&sent);
        let count = commands.iter().filter(|(_, _, c)| matches(c)).count();
        assert!(self.script.serve(sent).contains(&done(self.op)));
        count
    }

    /// Writes a new block without FUA, and returns the number of stores that received it with FUA.
    fn write(&mut self) -> usize {
        let has_fua = |c: &Command| matches!(c, Command::Write { fua: true, .. });
        self.run(write(self.op, false), has_fua)
    }

    /// Flushes, and returns the number of stores that received a flush.
    fn flush(&mut self) -> usize {
        self.run(HostOpKind::Flush, |c| *c == Command::Flush)
    }
}

#[test]
fn a_repeated_write_and_flush_takes_one_round_trip() {
    let mut host = Host::committing();
    for _ in 0..3 {
        assert_eq!((host.write(), host.flush(), host.flush()), (3, 0, 0));
    }
}

#[test]
fn a_second_write_is_flushed_and_ends_the_prediction() {
    let mut host = Host::committing();
    assert_eq!((host.write(), host.write(), host.flush()), (3, 0, 3));
    assert_eq!((host.write(), host.flush()), (0, 3));
}

#[test]
fn a_discard_is_flushed_and_ends_the_prediction() {
    let mut host = Host::committing();
    assert_eq!(host.write(), 3);
    host.run(discard(100, 1), |_| true);
    assert_eq!((host.flush(), host.write()), (3, 0));
}

#[test]
fn a_host_that_flushes_without_waiting_for_its_write_is_not_predicted() {
    let mut host = Host::new();
    for round in 0..COMMITS_BEFORE_FUA.into() {
        let sent = host.script.host(1000 + round, write(round, false));
        host.flush();
        host.script.serve(sent);
    }
    assert_eq!(host.write(), 0);
}
