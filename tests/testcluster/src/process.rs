//! Runs daemons as child processes.

use crate::program_build::{build_before_timeouts, profile_dir, program};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

const LOG_TAIL_LINES: usize = 30;

/// Creates a temporary directory in the build directory, because `/tmp` may be too small for stores or lack direct IO.
pub fn temp_dir() -> TempDir {
    build_before_timeouts();
    let parent = profile_dir().with_file_name("tmp");
    std::fs::create_dir_all(&parent).unwrap();
    TempDir::new_in(parent).unwrap()
}

/// Prints the end of a daemon's log if the test is failing.
pub(crate) fn print_log_on_failure(path: &Path) {
    if std::thread::panicking() {
        let log = std::fs::read_to_string(path).unwrap_or_else(|error| error.to_string());
        let lines: Vec<&str> = log.lines().collect();
        let tail = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
        println!("{}:\n{}", path.display(), tail.join("\n"));
    }
}

/// A daemon process, which is killed when this is dropped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts a program of the workspace with this configuration file. Its log is beside that file.
    pub fn start(name: &str, config: &Path, environment: &[(&str, String)]) -> Self {
        let mut command = Command::new(program(name));
        command
            .arg("--config")
            .arg(config)
            .envs(environment.iter().cloned());
        Self::spawn(&mut command, config.with_extension("log"))
    }

    /// Starts a command, and appends its standard error to `log`.
    pub fn spawn(command: &mut Command, log: PathBuf) -> Self {
        let file = File::options().append(true).create(true).open(&log);
        command.stdin(Stdio::null()).stderr(file.unwrap());
        Self {
            child: command.spawn().unwrap(),
            log,
        }
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    pub fn is_alive(&mut self) -> bool {
        self.child.try_wait().unwrap().is_none()
    }

    /// Sends SIGKILL, and waits for the process to exit.
    pub fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Sends SIGTERM, and checks that the process exits with 0.
    pub fn stop(mut self) {
        kill_process(Pid::from_child(&self.child), Signal::TERM).unwrap();
        let status = self.child.wait().unwrap();
        assert!(status.success(), "{status}; see {}", self.log.display());
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // A second panic would abort a failing test before its other daemons are killed.
        if let Err(error) = self.child.kill().and_then(|()| self.child.wait()) {
            eprintln!("cannot kill process {}: {error}", self.child.id());
        }
        print_log_on_failure(&self.log);
    }
}
