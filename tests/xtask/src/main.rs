//! Repository checks that the compiler does not make: `cargo xtask layers` (architecture rules), `cargo xtask tla`
//! (model checking) and `cargo xtask trace` (trace validation).

mod cores;
mod cycles;
mod edges;
mod features;
mod finding;
mod manual;
#[cfg(test)]
mod mechanisms;
mod modules;
mod outline;
#[cfg(test)]
mod rules;
mod tla;
mod tree;
mod unsafe_code;
mod words;

use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context, Result};
use cargo_metadata::{Metadata, MetadataCommand};
use clap::{Parser, Subcommand};

use finding::Finding;
use workspace_features as _;

#[derive(Debug, Parser)]
#[command(about = "Run the repository checks that the compiler does not make")]
struct Cli {
    #[command(subcommand)]
    command: Task,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Check that imports follow the layers and form no large cycle, cores do no IO, unsafe code stays where it is
    /// allowed, each package has the features that it needs to install alone, and files are short and contain no
    /// retired words and no machine-specific paths or hosts. Users' pages must name no level numbers, rules, seeds or
    /// benchmark keys.
    Layers,
    /// Model-check the configurations of `tla/checks.txt`.
    Tla(tla::TlaArgs),
    /// Check that the TLA+ models accept traces of the real state machines, and reject tampered traces.
    Trace(tla::trace::TraceArgs),
}

fn main() -> Result<ExitCode> {
    let command = Cli::parse().command;
    let metadata = MetadataCommand::new()
        .no_deps()
        .exec()
        .context("cargo metadata")?;
    let passed = match command {
        Task::Layers => check_layers(&metadata)?,
        Task::Tla(args) => tla::run(root_of(&metadata), &args)?,
        Task::Trace(args) => tla::trace::run(root_of(&metadata), &args)?,
    };
    Ok(if passed {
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
    let read = |file: &'static str| std::fs::read_to_string(root.join(file)).context(file);
    let mut findings = edges::check(&edges::workspace_crates(metadata));
    findings.extend(edges::check_lock(&read("Cargo.lock")?));
    findings.extend(features::check(metadata));
    let (retired, allowed) = (read(words::RETIRED_FILE)?, read(words::ALLOWED_FILE)?);
    let mut words = words::WordCheck::new(&retired, &allowed)?;
    let mut sources = modules::Sources::new();
    for file in tree::files(root)? {
        let text = tree::read_text(root, &file)?;
        findings.extend(words.check(&file, text.as_deref()));
        let Some(text) = text else {
            continue;
        };
        findings.extend(tree::check(&file, &text));
        findings.extend(manual::check(&file, &text));
        if file.ends_with(".rs") {
            findings.extend(cores::check(&file, &text)?);
            findings.extend(unsafe_code::check(&file, &text)?);
            sources.insert(file, text);
        }
    }
    findings.extend(words.unused_exceptions());
    let targets = metadata.packages.iter().flat_map(|p| &p.targets);
    for target in targets.filter(|t| !(t.is_test() || t.is_bench() || t.is_example())) {
        let root_file = target.src_path.strip_prefix(root)?;
        findings.extend(cycles::check(root_file.as_str(), &sources)?);
    }
    Ok(findings)
}
