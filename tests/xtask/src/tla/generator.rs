//! Builds and runs the workspace's programs and tests that print traces of the real state machines.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cargo_metadata::{Artifact, Message};

/// A program that prints traces. It is built with the features of the whole workspace, as in `make test`, so crates
/// that were built for the tests are reused.
#[derive(Clone, Copy, Debug)]
pub(super) struct TraceGenerator {
    build: &'static [&'static str],
    /// The name of the cargo target, and whether its test binary is meant.
    target: (&'static str, bool),
    arguments: Arguments,
}

#[derive(Clone, Copy, Debug)]
enum Arguments {
    /// The test to run.
    Test(&'static str),
    Words(&'static [&'static str]),
    /// The simulator records for this model, and only runs with this number of stores are used.
    Record {
        model: &'static str,
        stores: usize,
    },
}

/// A generator that has been built.
#[derive(Debug)]
pub(super) struct Program {
    path: PathBuf,
    arguments: Arguments,
}

impl Program {
    /// Runs the program, and returns its standard output. Only the simulator takes a seed.
    pub(super) fn run(&self, root: &Path, seed: Option<u64>) -> Result<String> {
        let mut program = Command::new(&self.path);
        program.current_dir(root);
        match self.arguments {
            Arguments::Test(name) => program.args([name, "--nocapture"]),
            Arguments::Words(words) => program.args(words),
            Arguments::Record { model, .. } => program.args(["record", "--model", model]),
        };
        output(program.args(seed.map(|seed| seed.to_string())))
    }
}

impl TraceGenerator {
    /// Uses a unit test of a library. Cargo names a library target with underscores, even if its package has hyphens.
    pub(super) const fn test(library: &'static str, name: &'static str) -> Self {
        Self {
            build: &["test", "--no-run", "--workspace", "--lib"],
            target: (library, true),
            arguments: Arguments::Test(name),
        }
    }

    pub(super) const fn example(name: &'static str, words: &'static [&'static str]) -> Self {
        Self {
            build: &["build", "--workspace", "--examples"],
            target: (name, false),
            arguments: Arguments::Words(words),
        }
    }

    /// Uses `ubs-sim`, the cluster simulator.
    pub(super) const fn simulator(model: &'static str, stores: usize) -> Self {
        Self {
            build: &["build", "--workspace", "--bin", "ubs-sim"],
            target: ("ubs-sim", false),
            arguments: Arguments::Record { model, stores },
        }
    }

    /// Returns the number of stores that a run must have, if the program is the simulator.
    pub(super) const fn simulated_stores(&self) -> Option<usize> {
        match self.arguments {
            Arguments::Record { stores, .. } => Some(stores),
            Arguments::Test(_) | Arguments::Words(_) => None,
        }
    }

    pub(super) fn build(&self, root: &Path) -> Result<Program> {
        let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut build = Command::new(cargo);
        build
            .current_dir(root)
            .args(self.build)
            .args(["-q", "--message-format=json-render-diagnostics"]);
        let messages = output(&mut build)?;
        for message in Message::parse_stream(messages.as_bytes()) {
            let Message::CompilerArtifact(artifact) =
                message.context("cannot parse cargo's output")?
            else {
                continue;
            };
            if self.matches(&artifact) {
                let path = artifact
                    .executable
                    .context("cargo reported no path for the program")?;
                return Ok(Program {
                    path: path.into_std_path_buf(),
                    arguments: self.arguments,
                });
            }
        }
        anyhow::bail!(
            "cargo {:?} did not build the program {}",
            self.build,
            self.target.0
        )
    }

    fn matches(&self, artifact: &Artifact) -> bool {
        let (name, test) = self.target;
        artifact.executable.is_some()
            && artifact.target.name == name
            && artifact.profile.test == test
    }
}

/// Runs a command that must succeed, and returns its standard output.
fn output(command: &mut Command) -> Result<String> {
    let command_line = format!("{command:?}");
    let got = command.output().with_context(|| command_line.clone())?;
    ensure!(
        got.status.success(),
        "{command_line}: {}\n{}",
        got.status,
        String::from_utf8_lossy(&got.stderr)
    );
    String::from_utf8(got.stdout)
        .with_context(|| format!("{command_line}: the output is not UTF-8"))
}
