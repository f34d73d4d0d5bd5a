//! What a job needs from the program that runs it: a clock, an identity, and a receiver for progress and warnings.

use crate::format::{Claim, Clock, LeaseClock};
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process};
use std::fmt::Debug;
use std::fs;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The state of a running backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The position in the volume. It starts again at zero if the backup makes another pass.
    pub block: u64,
    pub size_blocks: u64,
    pub sent_bytes: u64,
}

pub trait Observer: Debug + Sync {
    /// Reports something that the operator should know and that does not make the job fail.
    fn warning(&self, text: &str);

    fn progress(&self, _progress: Progress) {}
}

pub trait Runtime: LeaseClock + Observer {
    /// Describes this process to other jobs. `command` is the command, such as `backup create`.
    fn claim(&self, command: &str) -> Claim;
}

/// The runtime of a real process, with its observer. It needs tokio's timer.
#[derive(Debug)]
pub struct Process<O>(pub O);

impl<O: Observer> Observer for Process<O> {
    fn warning(&self, text: &str) {
        self.0.warning(text);
    }

    fn progress(&self, progress: Progress) {
        self.0.progress(progress);
    }
}

impl<O: Observer> Clock for Process<O> {}

impl<O: Observer> LeaseClock for Process<O> {
    async fn sleep_for(&self, time: Duration) {
        tokio::time::sleep(time).await;
    }

    fn is_dead(&self, other: &Claim) -> bool {
        let Some((namespace, started)) = other.process_identity.rsplit_once(' ') else {
            return false;
        };
        pid_namespace().as_deref() == Some(namespace)
            && has_exited(other.pid, started, start_time(other.pid).as_deref())
    }

    fn report_waiting_for(&self, other: &Claim) {
        self.warning(&format!(
            "{other} was using the backups of this volume; waiting up to a minute to see whether it is still running"
        ));
    }
}

impl<O: Observer> Runtime for Process<O> {
    fn claim(&self, command: &str) -> Claim {
        let pid = std::process::id();
        let process_identity = pid_namespace().zip(start_time(pid));
        let process_identity =
            process_identity.map(|(namespace, started)| format!("{namespace} {started}"));
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        Claim {
            command: command.to_owned(),
            machine: host_name(),
            pid,
            process_identity: process_identity.unwrap_or_default(),
            began_unix_ms: u64::try_from(now.unwrap_or_default().as_millis()).unwrap_or(u64::MAX),
        }
    }
}

/// Returns the host name of this machine.
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into()
}

/// Identifies this boot and this container. Process IDs are comparable only within both.
fn pid_namespace() -> Option<String> {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = fs::read_link("/proc/self/ns/pid").ok()?;
    Some(format!("{} {}", boot.trim(), namespace.display()))
}

/// Returns whether the process that had this ID and start time has exited. `visible` is the start time that `/proc`
/// shows for the ID now. Its absence proves nothing, because `hidepid` and systemd's `ProtectProc` hide running
/// processes.
fn has_exited(pid: u32, started: &str, visible: Option<&str>) -> bool {
    match visible {
        Some(visible) => visible != started,
        None => {
            let pid = i32::try_from(pid).ok().and_then(Pid::from_raw);
            pid.is_some_and(|pid| test_kill_process(pid) == Err(Errno::SRCH))
        }
    }
}

/// Returns the start time of a process, in ticks since boot.
fn start_time(pid: u32) -> Option<String> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The program's name can contain any character, and ends at the last parenthesis.
    let (_, fields) = stat.rsplit_once(')')?;
    fields.split_whitespace().nth(19).map(str::to_owned)
}

#[cfg(test)]
mod test {
    use super::*;

    #[derive(Debug)]
    struct Silent;

    impl Observer for Silent {
        fn warning(&self, _: &str) {}
    }

    #[test]
    fn only_an_exited_process_of_this_machine_is_known_to_be_dead() {
        let process = Process(Silent);
        let me = process.claim("test");
        assert!(!process.is_dead(&me));
        let mut exited = std::process::Command::new("true").spawn().unwrap();
        let pid = exited.id();
        let started = start_time(pid).unwrap();
        exited.wait().unwrap();
        for (process_identity, dead) in [
            (format!("{} {started}", pid_namespace().unwrap()), true),
            (format!("another-machine {started}"), false),
            (String::new(), false),
        ] {
            let other = Claim {
                pid,
                process_identity,
                ..me.clone()
            };
            assert_eq!(process.is_dead(&other), dead, "{other:?}");
        }
    }

    #[test]
    fn a_running_process_that_proc_hides_is_not_dead() {
        let pid = std::process::id();
        assert!(!has_exited(pid, "1", None));
        assert!(has_exited(pid, "1", Some("2")), "the ID was reused");
    }

    /// Encryption keys are derived from job names, so they must not depend on a seeded generator.
    #[test]
    fn job_names_use_system_randomness() {
        let draw = || {
            fastrand::seed(1);
            Process(Silent).random()
        };
        assert_ne!(draw(), draw());
    }
}
