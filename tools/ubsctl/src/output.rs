//! The output formats: tables for people, JSON or YAML documents for scripts, and plain names for pipes.

use crate::colour;
pub(crate) use control_health::text::{count_of, time};
use documents::{API_VERSION, merged};
use operations::Failure;
use serde_json::{Value, json};
use std::cell::Cell;
use std::io::Write as _;
use std::sync::OnceLock;
use tabled::builder::Builder;
use tabled::settings::peaker::PriorityMax;
use tabled::settings::{Padding, Style, Width};
pub(crate) use transfer::size;

/// The values of `--output`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Output {
    /// Print a table for people. The layout may change between releases.
    Table,
    /// Print one JSON document with stable keys and sizes in bytes. Errors are documents too.
    Json,
    /// Print one name on each line.
    Name,
    /// Print the same document as json, in YAML.
    Yaml,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Table,
    /// A document, in JSON or YAML as selected by [`init`].
    Json,
    Name,
}

impl From<Output> for Format {
    fn from(output: Output) -> Self {
        match output {
            Output::Table => Self::Table,
            Output::Json | Output::Yaml => Self::Json,
            Output::Name => Self::Name,
        }
    }
}

/// The settings that apply to all output of the process.
#[derive(Clone, Copy, Debug, Default)]
struct Settings {
    yaml: bool,
    no_headers: bool,
}

static SETTINGS: OnceLock<Settings> = OnceLock::new();

/// Sets the output settings; only the first call has an effect. By default, documents are JSON and tables have headers.
pub(crate) fn init(output: Output, no_headers: bool) {
    let yaml = output == Output::Yaml;
    SETTINGS.get_or_init(|| Settings { yaml, no_headers });
}

fn settings() -> Settings {
    SETTINGS.get().copied().unwrap_or_default()
}

/// The outcome of a command that can change something.
#[derive(Clone, Copy, Debug, Default)]
struct Change {
    /// A command that succeeds has changed something, unless it says otherwise.
    has_changed: Option<bool>,
    is_printed: bool,
}

thread_local! {
    static CHANGE: Cell<Option<Change>> = const { Cell::new(None) };
}

/// Gives every document of this command the key `changed`.
pub(crate) fn begin_change() {
    CHANGE.set(Some(Change::default()));
}

/// Records whether a step has changed anything. The command has if any step has.
pub(crate) fn note_changed(has_changed: bool) {
    let note = |change: Change| Change {
        has_changed: change.has_changed.max(Some(has_changed)),
        ..change
    };
    CHANGE.set(CHANGE.get().map(note));
}

/// Prints a document for a change that has succeeded without one.
pub(crate) fn end_change(format: Format, command: &str) {
    if format == Format::Json && CHANGE.get().is_some_and(|change| !change.is_printed) {
        document("Change", json!({ "command": command }));
    }
}

/// One item of a list, in every output format.
pub(crate) struct Row {
    pub(crate) name: String,
    pub(crate) cells: Vec<String>,
    pub(crate) json: Value,
}

/// Prints a list as a table, as a document of a kind such as `VolumeList`, or as names.
pub(crate) fn print_list(
    format: Format,
    kind: &str,
    columns: &[&str],
    rows: impl IntoIterator<Item = Row>,
) {
    let rows = rows.into_iter();
    match format {
        Format::Table => {
            let rows: Vec<Vec<String>> = rows.map(|r| r.cells).collect();
            print_line(&table(columns, rows.iter()));
        }
        Format::Json => {
            let items: Vec<Value> = rows.map(|r| r.json).collect();
            document(kind, json!({ "items": items }));
        }
        Format::Name => rows.for_each(|r| print_line(&r.name)),
    }
}

/// Prints one document: the fields of `body` with its kind and version.
pub(crate) fn document(kind: &str, mut body: Value) {
    if let (Some(change), Value::Object(fields)) = (CHANGE.get(), &mut body) {
        fields
            .entry("changed")
            .or_insert(change.has_changed.unwrap_or(true).into());
        CHANGE.set(Some(Change {
            is_printed: true,
            ..change
        }));
    }
    print_line(&serialize(&with_kind(kind, body)));
}

/// Prints one document of a stream: a line of JSON, or a YAML document with its separator.
pub(crate) fn document_of_stream(kind: &str, body: Value) {
    let document = with_kind(kind, body);
    if settings().yaml {
        print_line(&format!("---\n{}", serialize(&document)));
    } else {
        print_line(&document.to_string());
    }
}

fn with_kind(kind: &str, body: Value) -> Value {
    merged(json!({ "apiVersion": API_VERSION, "kind": kind }), body)
}

fn serialize(document: &Value) -> String {
    if settings().yaml {
        let text = serde_saphyr::to_string(document);
        return text.map_or_else(|e| format!("# {e}"), |text| text.trim_end().to_owned());
    }
    serde_json::to_string_pretty(document).unwrap_or_else(|e| format!("{{}} {e}"))
}

/// Prints an error on standard error. If the output format is JSON or YAML, the error is a document too.
pub(crate) fn print_error(output: Output, failure: &Failure, message: &str) {
    if Format::from(output) != Format::Json {
        return eprint_line(&format!("ubsctl: {message}"));
    }
    init(output, false);
    eprint_line(&serialize(&with_kind(
        "Error",
        json!(failure.document(message)),
    )));
}

/// Prints one object as key-value lines, as a document, or as its name.
pub(crate) fn print_detail(
    format: Format,
    kind: &str,
    name: &str,
    pairs: &[(&str, String)],
    json: Value,
) {
    match format {
        Format::Table => {
            let width = pairs.iter().map(|(key, _)| key.len()).max().unwrap_or(0);
            for (key, value) in pairs {
                print_line(&format!("{key:width$}  {}", colour::value(key, value)));
            }
        }
        Format::Json => document(kind, json),
        Format::Name => print_line(name),
    }
}

/// One object in every output format, for [`print_details`].
pub(crate) struct Detail {
    pub(crate) name: String,
    pub(crate) pairs: Vec<(&'static str, String)>,
    pub(crate) json: Value,
}

/// Prints the details of several objects. In JSON, more than one object becomes a single list document.
pub(crate) fn print_details(format: Format, kind: &str, things: Vec<Detail>) {
    if format == Format::Json && things.len() > 1 {
        let items: Vec<Value> = things.into_iter().map(|thing| thing.json).collect();
        return document(&format!("{kind}List"), json!({ "items": items }));
    }
    for (i, thing) in things.into_iter().enumerate() {
        if i > 0 && format == Format::Table {
            print_line("");
        }
        print_detail(format, kind, &thing.name, &thing.pairs, thing.json);
    }
}

/// Prints a success message, in the table format only. Scripts use the exit code. A closed pipe does not end the
/// program, because the command may have further steps.
pub(crate) fn print_success(format: Format, sentence: &str) {
    if format == Format::Table {
        try_print_line(sentence);
    }
}

/// Formats aligned columns without borders. On a terminal, cells wrap so that no line exceeds its width.
pub(crate) fn table<'a>(columns: &[&str], rows: impl Iterator<Item = &'a Vec<String>>) -> String {
    let terminal = console::Term::stdout();
    let width = terminal.is_term().then(|| terminal.size().1.into());
    let columns_shown = (!settings().no_headers).then_some(columns);
    let mut builder = Builder::default();
    if let Some(columns) = columns_shown {
        builder.push_record(columns.iter().map(|c| (*c).to_owned()));
    }
    let rows: Vec<&Vec<String>> = rows.collect();
    for row in &rows {
        builder.push_record(row.iter().map(String::as_str));
    }
    let mut table = builder.build();
    if console::colors_enabled() {
        colour::states(&mut table, columns, &rows, columns_shown.map_or(0, |_| 1));
    }
    lay_out(table, width)
}

fn lay_out(mut table: tabled::Table, width: Option<usize>) -> String {
    table.with(Style::empty()).with(Padding::new(0, 2, 0, 0));
    if let Some(width) = width {
        let narrower = Width::wrap(width).keep_words(true);
        table.with(narrower.priority(PriorityMax::right()));
    }
    let text = table.to_string();
    let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
    lines.join("\n")
}

/// Prints a line on standard output. If the reader has closed the pipe, as `| head` does, the program exits silently
/// with code 0.
pub(crate) fn print_line(line: &str) {
    if !try_print_line(line) {
        std::process::exit(0);
    }
}

/// Returns false if the reader has closed the pipe. Any other write error ends the program with code 1.
fn try_print_line(line: &str) -> bool {
    match writeln!(std::io::stdout(), "{line}") {
        Ok(()) => true,
        Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => false,
        Err(error) => {
            eprint_line(&format!("ubsctl: cannot write to standard output: {error}"));
            std::process::exit(1);
        }
    }
}

/// Prints a line on standard error, and ignores write errors.
pub(crate) fn eprint_line(line: &str) {
    drop(writeln!(std::io::stderr(), "{line}"));
}

/// Returns the text, or `-` if it is empty.
pub(crate) fn or_dash(text: &str) -> String {
    if text.is_empty() {
        "-".into()
    } else {
        text.into()
    }
}

/// Rounds a size up to whole 4 KiB blocks, and prints a notice if that changes it.
pub(crate) fn whole_blocks(bytes: u64) -> u64 {
    let whole = input::size::whole_blocks(bytes);
    if whole != bytes {
        eprint_line(&format!(
            "ubsctl: {bytes} bytes are rounded up to {whole}, a multiple of 4 KiB"
        ));
    }
    whole
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn columns_line_up_and_lines_do_not_end_in_spaces() {
        let rows = [
            vec!["a".to_owned(), "1".into()],
            vec!["long".to_owned(), "22".into()],
        ];
        assert_eq!(
            table(&["NAME", "N"], rows.iter()),
            "NAME  N\na     1\nlong  22"
        );
    }

    #[test]
    fn a_long_cell_wraps_and_is_not_truncated() {
        let name = "n".repeat(60);
        let mut builder = Builder::default();
        builder.push_record(["NAME", "STATE"]);
        builder.push_record([name.as_str(), "online"]);
        let text = lay_out(builder.build(), Some(40));
        assert!(text.lines().all(|line| line.len() <= 40), "{text}");
        assert_eq!(text.matches('n').count(), 60 + 2, "{text}");
        assert!(text.lines().nth(1).unwrap().ends_with("  online"), "{text}");
    }
}
