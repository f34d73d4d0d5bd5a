//! Generates the command and configuration reference in `docs/reference` from the programs.
//!
//! Each program has tests named `the_reference_*`, which pass its clap parser or its configuration type to this module.
//! A test fails if a page differs from the generated text. `make reference` runs the same tests in a mode that rewrites
//! the pages.

mod commands;
mod fields;
mod keys;
mod pages;

pub use commands::{check_commands, check_daemon_options, check_program};
pub use keys::check_keys;

use std::path::{Path, PathBuf};

/// Checks a page of `docs/reference` that is generated as a whole.
pub fn check_page(page: &str, text: &str) -> std::io::Result<()> {
    pages::Pages::of("docs/reference").page(page, text)
}

/// Resolves a path that is relative to the root of the repository.
fn in_repository(path: &str) -> PathBuf {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    root.join(path)
}

/// Formats a Markdown table.
fn table<const N: usize>(header: [&str; N], rows: &[[String; N]]) -> String {
    let mut text = format!("| {} |\n{}|\n", header.join(" | "), "|---".repeat(N));
    for row in rows {
        let cells = row.each_ref().map(|cell| cell.replace('|', "\\|"));
        text += &format!("| {} |\n", cells.join(" | "));
    }
    text
}
