//! Starts, signals and waits for the daemons of a development cluster. The daemons outlive the process that started
//! them, and are never confused with an unrelated process that later gets the same process ID.

use crate::plan::Daemon;
use crate::{Fault, with_context};
use rustix::process::{Pid, PidfdFlags, Signal as Sig, pidfd_open, pidfd_send_signal};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::time::Instant;

/// Identifies a process. Its start time distinguishes it from a later process with the same ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessIdentity {
    pub pid: i32,
    /// Start time in clock ticks since boot (field 22 of `/proc/PID/stat`).
    pub started_ticks: u64,
}

/// The signal with which a process is stopped.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Signal {
    Terminate,
    Kill,
}

impl Signal {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Terminate => "SIGTERM",
            Self::Kill => "SIGKILL",
        }
    }
}

impl ProcessIdentity {
    /// Returns whether this exact process is still running. A zombie does not count.
    pub fn is_running(self) -> bool {
        matches!(stat_of(self.pid), Some((started, state))
            if started == self.started_ticks && state != 'Z' && state != 'X')
    }
}

/// Reads the start time and the state letter from `/proc/PID/stat`. The program name before them may contain any
/// character.
fn stat_of(pid: i32) -> Option<(u64, char)> {
    let text = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    let after_name = text.rsplit_once(") ")?.1;
    let mut fields = after_name.split(' ');
    let state = fields.next()?.chars().next()?;
    let started = fields.nth(18)?.parse().ok()?;
    Some((started, state))
}

/// Starts a daemon in its own process group, with its output redirected to its log.
pub(crate) fn spawn(daemon: &Daemon) -> Result<ProcessIdentity, Fault> {
    let open = File::options().create(true).append(true).open(&daemon.log);
    let log = with_context(format!("open {}", daemon.log.display()), open)?;
    let copy = with_context("duplicate the log's descriptor", log.try_clone())?;
    let spawned = Command::new(&daemon.program)
        .arg("--config")
        .arg(&daemon.config)
        .stdin(Stdio::null())
        .stdout(copy)
        .stderr(log)
        .process_group(0)
        .spawn();
    let child = with_context(format!("start {}", daemon.program.display()), spawned)?;
    let pid = i32::try_from(child.id()).expect("process ids fit i32");
    let started_ticks = stat_of(pid).map_or(0, |(started, _)| started);
    // Reap the child if it exits while this process runs; otherwise init reaps it.
    reap_in_background(child);
    Ok(ProcessIdentity { pid, started_ticks })
}

fn reap_in_background(mut child: std::process::Child) {
    let waiter = std::thread::Builder::new().name("reaper".to_owned());
    // The exit status is ignored, because the daemon's log shows why it exited.
    let spawned = waiter.spawn(move || drop(child.wait()));
    drop(spawned);
}

/// Opens a pidfd for the process. Returns `None` if the process has exited and has been reaped.
fn pidfd(of: ProcessIdentity) -> Option<OwnedFd> {
    let pid = Pid::from_raw(of.pid)?;
    let fd = pidfd_open(pid, PidfdFlags::empty()).ok()?;
    // Compare the start time after opening the descriptor, which from then on refers to this exact process.
    let (started, _) = stat_of(of.pid)?;
    (started == of.started_ticks).then_some(fd)
}

pub(crate) fn signal(alive: ProcessIdentity, how: Signal) -> Result<(), Fault> {
    let Some(fd) = pidfd(alive) else {
        return Ok(());
    };
    let sig = match how {
        Signal::Terminate => Sig::TERM,
        Signal::Kill => Sig::KILL,
    };
    let sent = pidfd_send_signal(&fd, sig).map_err(std::io::Error::from);
    with_context(
        format!("send {} to process {}", how.name(), alive.pid),
        sent,
    )
}

/// Waits until all threads of the process have exited. Returns `false` at the deadline. The main thread may exit long
/// before the last thread, and the process keeps its ports and locks until then.
pub(crate) fn wait_gone(alive: ProcessIdentity, deadline: Instant) -> Result<bool, Fault> {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};
    let Some(fd) = pidfd(alive) else {
        return Ok(true);
    };
    let left = deadline.saturating_duration_since(Instant::now());
    let limit = Timespec {
        tv_sec: i64::try_from(left.as_secs()).unwrap_or(i64::MAX),
        tv_nsec: i64::from(left.subsec_nanos()),
    };
    let mut fds = [PollFd::new(&fd, PollFlags::IN)];
    let polled = poll(&mut fds, Some(&limit)).map_err(std::io::Error::from);
    let ended = with_context(format!("wait for process {}", alive.pid), polled)?;
    Ok(ended > 0)
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::plan::Kind;
    use std::time::Duration;

    fn sleeper(dir: &std::path::Path) -> Daemon {
        let script = dir.join("sleeper");
        std::fs::write(&script, "#!/bin/sh\nexec sleep 60\n").unwrap();
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(&script, mode).unwrap();
        Daemon {
            name: "sleeper".to_owned(),
            kind: Kind::Storaged,
            program: script,
            config: dir.join("none.toml"),
            log: dir.join("sleeper.log"),
            address: "127.0.0.1:1".parse().unwrap(),
            metrics: "127.0.0.1:2".parse().unwrap(),
            process: None,
        }
    }

    #[test]
    fn a_killed_process_is_gone_and_a_reused_pid_is_not_signalled() {
        let dir = tempfile::tempdir().unwrap();
        let alive = spawn(&sleeper(dir.path())).unwrap();
        assert!(alive.is_running());
        let impostor = ProcessIdentity {
            started_ticks: alive.started_ticks + 1,
            ..alive
        };
        assert!(!impostor.is_running());
        signal(impostor, Signal::Kill).unwrap();
        assert!(
            alive.is_running(),
            "a signal for another process reached this one"
        );
        signal(alive, Signal::Kill).unwrap();
        assert!(wait_gone(alive, Instant::now() + Duration::from_secs(10)).unwrap());
        assert!(!alive.is_running());
    }

    #[test]
    fn a_missing_program_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let mut daemon = sleeper(dir.path());
        daemon.program = dir.path().join("absent");
        let error = spawn(&daemon).unwrap_err().to_string();
        assert!(error.contains("absent"), "{error}");
    }
}
