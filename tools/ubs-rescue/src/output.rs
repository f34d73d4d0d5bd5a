//! Prints results on standard output, as a table or as JSON, and warnings on standard error.

use crate::failure::Failure;
use serde_json::{Value, json};
use std::io::{ErrorKind, Write as _};
use tabled::builder::Builder;
use tabled::settings::{Padding, Style};

/// The version of the JSON documents, which is the same as in ubsctl.
const API_VERSION: &str = "ublkstor/v1";

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Format {
    /// Print text for people. The layout may change between releases.
    Table,
    /// Print one JSON document with stable keys and sizes in bytes.
    Json,
}

#[derive(clap::Args)]
#[group(skip)]
pub(crate) struct Options {
    /// Print the output in this format.
    #[arg(short, long, value_name = "FORMAT", default_value = "table")]
    output: Format,
    /// Print JSON, like `-o json`.
    #[arg(long, conflicts_with = "output")]
    json: bool,
}

impl Options {
    pub(crate) fn is_json(&self) -> bool {
        self.json || self.output == Format::Json
    }
}

/// Prints a line on standard output. It is not an error if the reader has closed the pipe, as `| head` does.
pub(crate) fn print_line(line: &str) -> Result<(), Failure> {
    match writeln!(std::io::stdout(), "{line}") {
        Err(e) if e.kind() != ErrorKind::BrokenPipe => Err(Failure::Error(format!(
            "cannot write to standard output: {e}"
        ))),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Prints the fields of `body` with the kind and the version of the document.
pub(crate) fn print_document(kind: &str, mut body: Value) -> Result<(), Failure> {
    body["apiVersion"] = json!(API_VERSION);
    body["kind"] = json!(kind);
    print_line(&format!("{body:#}"))
}

pub(crate) fn print_table<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> Result<(), Failure> {
    let mut builder = Builder::new();
    builder.push_record(header);
    rows.into_iter().for_each(|row| builder.push_record(row));
    let mut table = builder.build();
    table.with(Style::empty()).with(Padding::new(0, 2, 0, 0));
    table
        .to_string()
        .lines()
        .try_for_each(|line| print_line(line.trim_end()))
}

/// Writes to standard error. A closed standard error is no reason to stop a rescue.
pub(crate) fn eprint(text: &str) {
    drop(std::io::stderr().write_all(text.as_bytes()));
}

pub(crate) fn warn(message: &str) {
    eprint(&format!("ubs-rescue: warning: {message}\n"));
}

/// Formats a size in binary units, such as `1.5 GiB`.
pub(crate) fn size(bytes: u64) -> String {
    bytesize::ByteSize::b(bytes).display().iec().to_string()
}
