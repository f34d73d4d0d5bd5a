//! Starts and stops the server and load generator processes of a benchmark. Servers are pinned to one CPU, and load
//! generators to another.

use crate::outcome::Outcome;
use crate::serve::{Backing, NQN, ServeCounters};
use anyhow::{Context, Result, bail};
use clap::ValueEnum as _;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Workload {
    pub(crate) rw: &'static str,
    pub(crate) bs: &'static str,
    pub(crate) iodepth: u32,
}

impl Workload {
    pub(crate) fn name(self) -> String {
        format!("{} {} QD{}", self.rw, self.bs, self.iodepth)
    }

    pub(crate) fn options(self, sampling: Sampling) -> Vec<String> {
        [
            ("--rw", self.rw.to_owned()),
            ("--bs", self.bs.to_owned()),
            ("--iodepth", self.iodepth.to_string()),
            ("--runtime", sampling.runtime.to_string()),
            ("--ramp-time", sampling.ramp_time.to_string()),
        ]
        .into_iter()
        .flat_map(|(name, value)| [name.to_owned(), value])
        .collect()
    }
}

/// The number and the duration of samples.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Sampling {
    pub(crate) pairs_count: usize,
    pub(crate) runtime: f64,
    pub(crate) ramp_time: f64,
}

/// A namespace that a load can use, and the process that serves it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Endpoint {
    pub(crate) address: String,
    pub(crate) nqn: String,
    pub(crate) pid: u32,
    /// Whether loads may run on any CPU, instead of being pinned to the load CPU.
    pub(crate) unpinned: bool,
}

/// A running `ubs-bench serve`. Dropping it stops the process and deletes its files.
#[derive(Debug)]
pub(crate) struct Server {
    child: Child,
    input: Option<ChildStdin>,
    output: BufReader<ChildStdout>,
    /// The endpoint of each reactor.
    at: Vec<Endpoint>,
    paths: Vec<PathBuf>,
}

/// Returns the CPU for targets and the CPU for loads. They are the same on a machine with one CPU.
pub(crate) fn processors() -> (usize, usize) {
    let both = std::thread::available_parallelism().is_ok_and(|n| n.get() > 1);
    (0, usize::from(both))
}

fn name_of(backing: Backing) -> Result<String> {
    let value = backing.to_possible_value();
    Ok(value.context("every backing has a name")?.get_name().into())
}

fn program() -> Result<Command> {
    Ok(Command::new(
        std::env::current_exe().context("cannot find the path of ubs-bench")?,
    ))
}

impl Server {
    /// Starts a server on the target CPU, and waits until it listens.
    pub(crate) fn start(backing: Backing, dir: &Path, size: u64, spin_us: u32) -> Result<Self> {
        let (spin, cpu) = (spin_us.to_string(), processors().0.to_string());
        let more = ["--spin-us", &spin, "--cpu", &cpu];
        Self::start_with(
            backing,
            &dir.join(format!("{}-{spin}", name_of(backing)?)),
            size,
            1,
            &more,
        )
    }

    /// Starts a server with this many reactors, without pinning it or its loads.
    pub(crate) fn start_unpinned(path: &Path, size: u64, reactors: usize) -> Result<Self> {
        let more = ["--reactors", &reactors.to_string()];
        let mut server = Self::start_with(Backing::Store, path, size, reactors, &more)?;
        server.at.iter_mut().for_each(|at| at.unpinned = true);
        Ok(server)
    }

    fn start_with(
        backing: Backing,
        path: &Path,
        size: u64,
        reactors: usize,
        more: &[&str],
    ) -> Result<Self> {
        let mut command = program()?;
        command.args(["serve", "--size", &size.to_string()]);
        command.args(["--backing", &name_of(backing)?]).args(more);
        let mut paths = Vec::new();
        if backing != Backing::Ram {
            command.arg("--path").arg(path);
            paths.push(path.to_owned());
            let others = (1..reactors).map(|nth| path.with_added_extension(nth.to_string()));
            paths.extend(others);
        }
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let input = child.stdin.take();
        let output = BufReader::new(child.stdout.take().context("no output")?);
        let mut server = Self {
            child,
            input,
            output,
            at: Vec::new(),
            paths,
        };
        for _ in 0..reactors {
            let line = server.line()?;
            let address = line
                .strip_prefix("listening on ")
                .and_then(|rest| rest.split(' ').next());
            server.at.push(Endpoint {
                address: address
                    .context("the server printed an unexpected first line")?
                    .to_owned(),
                nqn: NQN.into(),
                pid: server.child.id(),
                unpinned: false,
            });
        }
        Ok(server)
    }

    fn line(&mut self) -> Result<String> {
        let mut line = String::new();
        if self.output.read_line(&mut line)? == 0 {
            bail!("the server ended: {}", self.child.wait()?);
        }
        Ok(line)
    }

    pub(crate) fn counters(&mut self) -> Result<ServeCounters> {
        let input = self.input.as_mut().context("the server is ending")?;
        writeln!(input, "counters")?;
        input.flush()?;
        let mut sum = ServeCounters::default();
        for _ in 0..self.at.len() {
            let of_one: ServeCounters = serde_json::from_str(&self.line()?)?;
            sum.enters += of_one.enters;
            sum.commands += of_one.commands;
            sum.ops += of_one.ops;
        }
        Ok(sum)
    }

    pub(crate) fn at(&self) -> &Endpoint {
        &self.at[0]
    }

    /// Returns an endpoint for each of `loads` loads, assigned round-robin.
    pub(crate) fn spread(&self, loads: usize) -> impl Iterator<Item = &Endpoint> {
        self.at.iter().cycle().take(loads)
    }

    /// Measures one sample of a workload. `more` has additional options for the load generator.
    pub(crate) fn sample(
        &self,
        what: Workload,
        sampling: Sampling,
        more: &[&str],
    ) -> Result<Outcome> {
        self.at().sample(what, sampling, more)
    }
}

impl Endpoint {
    /// Writes the whole namespace once, so that reads find data and writes overwrite. `more` has additional options for
    /// the load generator.
    pub(crate) fn fill(&self, more: &[&str]) -> Result<()> {
        let fill = ["--rw", "write", "--bs", "128k", "--iodepth", "16", "--once"];
        self.load(&[&fill, more].concat()).map(|_| ())
    }

    /// Measures one sample of a workload. `more` has additional options for the load generator.
    pub(crate) fn sample(
        &self,
        what: Workload,
        sampling: Sampling,
        more: &[&str],
    ) -> Result<Outcome> {
        let options = what.options(sampling);
        let mut options: Vec<&str> = options.iter().map(String::as_str).collect();
        options.extend(more);
        self.load(&options).with_context(|| what.name())
    }

    fn load(&self, options: &[&str]) -> Result<Outcome> {
        let mut command = program()?;
        command.args(["target", &self.address, "--nqn", &self.nqn, "--json"]);
        if !self.unpinned {
            command.args(["--cpu", &processors().1.to_string()]);
        }
        command.args(["--peer-pid", &self.pid.to_string()]);
        outcome_of(command.args(options))
    }
}

/// Runs a load generator process, and parses its JSON report.
pub(crate) fn outcome_of(command: &mut Command) -> Result<Outcome> {
    let done = command
        .stdin(Stdio::null())
        .output()
        .context("cannot start the load")?;
    if !done.status.success() {
        bail!("{}", String::from_utf8_lossy(&done.stderr).trim());
    }
    serde_json::from_slice(&done.stdout).context("the load printed no report")
}

impl Drop for Server {
    fn drop(&mut self) {
        // Closing its standard input stops the server.
        drop(self.input.take());
        if let Err(reason) = self.child.wait() {
            eprintln!("ubs-bench: cannot wait for the server to exit: {reason}");
        }
        for path in &self.paths {
            if let Err(reason) = std::fs::remove_file(path) {
                eprintln!("ubs-bench: {}: {reason}", path.display());
            }
        }
    }
}
