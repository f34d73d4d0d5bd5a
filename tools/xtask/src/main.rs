//! Repository checks that the compiler does not make: `cargo xtask layers` (architecture rules), `cargo xtask tla`
//! (model checking) and `cargo xtask trace` (trace validation).

mod cores;
mod edges;
mod lexer;
#[cfg(test)]
mod mechanisms;
#[cfg(test)]
mod rules;
mod tla;
mod tree;
mod unsafety;

use std::fmt;
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};
use cargo_metadata::{Metadata, MetadataCommand};
use clap::{Parser, Subcommand};

#[derive(Debug, Parser)]
#[command(about = "Checks of the repository that the compiler does not make")]
struct Cli {
    #[command(subcommand)]
    command: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Check that imports follow the layers, cores do no IO, unsafe code stays where it is allowed, and files are short
    /// and contain no machine-specific paths or hosts.
    Layers,
    /// Model-check the configurations of `tla/checks.txt`.
    Tla(tla::TlaArgs),
    /// Check that the TLA+ models accept traces of the real state machines, and reject tampered traces.
    Trace(tla::trace::TraceArgs),
}

/// A rule violation and its location.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Finding {
    /// The path, relative to the repository root.
    file: String,
    /// Lines count from 1. Zero refers to the whole file.
    line: u32,
    text: String,
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.line {
            0 => write!(f, "{}: {}", self.file, self.text),
            line => write!(f, "{}:{line}: {}", self.file, self.text),
        }
    }
}

fn main() -> Result<ExitCode> {
    let command = Cli::parse().command;
    let metadata = MetadataCommand::new()
        .no_deps()
        .exec()
        .context("cargo metadata")?;
    let fine = match command {
        What::Layers => check_layers(&metadata)?,
        What::Tla(args) => tla::run(root_of(&metadata), &args)?,
        What::Trace(args) => tla::trace::run(root_of(&metadata), &args)?,
    };
    Ok(if fine {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn check_layers(metadata: &Metadata) -> Result<bool> {
    let mut findings = layers(metadata)?;
    findings.sort();
    for finding in &findings {
        eprintln!("{finding}");
    }
    let (crates, files) = (
        metadata.packages.len(),
        tree::files(root_of(metadata))?.len(),
    );
    println!(
        "layers: {crates} crates, {files} files, {} findings",
        findings.len()
    );
    Ok(findings.is_empty())
}

fn root_of(metadata: &Metadata) -> &Path {
    metadata.workspace_root.as_std_path()
}

fn layers(metadata: &Metadata) -> Result<Vec<Finding>> {
    let root = root_of(metadata);
    let mut findings = edges::check(&edges::of(metadata));
    let lock = std::fs::read_to_string(root.join("Cargo.lock")).context("Cargo.lock")?;
    findings.extend(edges::check_lock(&lock));
    for file in tree::files(root)? {
        let Some(text) = tree::read_text(root, &file)? else {
            continue;
        };
        findings.extend(tree::check(&file, &text));
        if file.ends_with(".rs") {
            let tokens = lexer::tokens(&text);
            findings.extend(cores::check(&file, &tokens));
            findings.extend(unsafety::check(&file, &tokens));
        }
    }
    Ok(findings)
}
