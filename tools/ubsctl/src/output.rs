//! Tables for people, documents for scripts, names for pipes.

use crate::colour;
use documents::API_VERSION;
use serde_json::{Value, json};
use std::io::Write as _;
use std::sync::OnceLock;
use tabled::builder::Builder;
use tabled::settings::peaker::PriorityMax;
use tabled::settings::{Padding, Style, Width};

/// How answers are written, as `--output` says it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Output {
    /// Columns for people; may change.
    Table,
    /// One document; stable, with apiVersion. Sizes in bytes. Errors are one, too.
    Json,
    /// One name per line.
    Name,
    /// The documents of json as YAML.
    Yaml,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Table,
    /// A document, written as [`begin`] was told.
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

/// What holds for all output of a run.
#[derive(Clone, Copy, Debug, Default)]
struct Manner {
    yaml: bool,
    no_headers: bool,
}

static MANNER: OnceLock<Manner> = OnceLock::new();

/// Says once how all is written; without it, as JSON and with headings.
pub(crate) fn begin(output: Output, no_headers: bool) {
    let yaml = output == Output::Yaml;
    MANNER.get_or_init(|| Manner { yaml, no_headers });
}

/// `1 problem`, `2 problems`.
pub(crate) fn count_of(count: usize, what: &str) -> String {
    format!("{count} {what}{}", if count == 1 { "" } else { "s" })
}

fn manner() -> Manner {
    MANNER.get().copied().unwrap_or_default()
}

/// One thing, in all formats.
pub(crate) struct Row {
    pub(crate) name: String,
    pub(crate) cells: Vec<String>,
    pub(crate) json: Value,
}

/// Prints things in columns, as a document of a kind such as `VolumeList`, or as names.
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
            say(&table(columns, rows.iter()));
        }
        Format::Json => {
            let items: Vec<Value> = rows.map(|r| r.json).collect();
            document(kind, json!({ "items": items }));
        }
        Format::Name => rows.for_each(|r| say(&r.name)),
    }
}

/// Prints one document: the fields of `body` with its kind and version.
pub(crate) fn document(kind: &str, body: Value) {
    say(&written(&with_kind(kind, body)));
}

/// One of many documents that follow each other: a line of JSON, or a YAML document.
pub(crate) fn document_of_stream(kind: &str, body: Value) {
    let document = with_kind(kind, body);
    if manner().yaml {
        say(&format!("---\n{}", written(&document)));
    } else {
        say(&document.to_string());
    }
}

fn with_kind(kind: &str, body: Value) -> Value {
    let mut document = json!({ "apiVersion": API_VERSION, "kind": kind });
    if let (Some(into), Value::Object(fields)) = (document.as_object_mut(), body) {
        into.extend(fields);
    }
    document
}

fn written(document: &Value) -> String {
    if manner().yaml {
        let text = serde_saphyr::to_string(document);
        return text.map_or_else(|e| format!("# {e}"), |text| text.trim_end().to_owned());
    }
    serde_json::to_string_pretty(document).unwrap_or_else(|e| format!("{{}} {e}"))
}

/// Tells on standard error why a run has failed: a document where the answer would have been one.
pub(crate) fn complain(output: Output, (code, exit_code): (&str, u8), message: &str) {
    if Format::from(output) != Format::Json {
        return remark(&format!("ubsctl: {message}"));
    }
    begin(output, false);
    let body = json!({ "code": code, "exitCode": exit_code, "message": message });
    remark(&written(&with_kind("Error", body)));
}

/// Prints one thing: pairs for people, a document for scripts.
pub(crate) fn one(format: Format, kind: &str, name: &str, pairs: &[(&str, String)], json: Value) {
    match format {
        Format::Table => {
            let width = pairs.iter().map(|(key, _)| key.len()).max().unwrap_or(0);
            for (key, value) in pairs {
                say(&format!("{key:width$}  {}", colour::value(key, value)));
            }
        }
        Format::Json => document(kind, json),
        Format::Name => say(name),
    }
}

/// A thing, for [`several`].
pub(crate) struct Detail {
    pub(crate) name: String,
    pub(crate) pairs: Vec<(&'static str, String)>,
    pub(crate) json: Value,
}

/// Prints things one after the other; scripts get a list if it is not one.
pub(crate) fn several(format: Format, kind: &str, things: Vec<Detail>) {
    if format == Format::Json && things.len() > 1 {
        let items: Vec<Value> = things.into_iter().map(|thing| thing.json).collect();
        return document(&format!("{kind}List"), json!({ "items": items }));
    }
    for (i, thing) in things.into_iter().enumerate() {
        if i > 0 && format == Format::Table {
            say("");
        }
        one(format, kind, &thing.name, &thing.pairs, thing.json);
    }
}

/// Tells people that something was done; scripts have the exit code.
pub(crate) fn done(format: Format, sentence: &str) {
    if format == Format::Table {
        say(sentence);
    }
}

/// Aligned columns without lines. On a terminal no line is longer than that is wide.
pub(crate) fn table<'a>(columns: &[&str], rows: impl Iterator<Item = &'a Vec<String>>) -> String {
    let terminal = console::Term::stdout();
    let width = terminal.is_term().then(|| terminal.size().1.into());
    let columns_shown = (!manner().no_headers).then_some(columns);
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

/// A line on standard output. A reader that has gone (`| head`) ends the program quietly.
pub(crate) fn say(line: &str) {
    if writeln!(std::io::stdout(), "{line}").is_err() {
        std::process::exit(0);
    }
}

/// A line on standard error, for whoever still reads it.
pub(crate) fn remark(line: &str) {
    drop(writeln!(std::io::stderr(), "{line}"));
}

/// Bytes for people.
pub(crate) fn size(bytes: u64) -> String {
    bytesize::ByteSize::b(bytes).display().iec().to_string()
}

/// A wall-clock moment for people.
pub(crate) fn time(unix_ms: u64) -> String {
    let ms = i64::try_from(unix_ms).unwrap_or(i64::MAX);
    jiff::Timestamp::from_millisecond(ms)
        .map_or_else(|_| unix_ms.to_string(), |t| format!("{t:.3}"))
}

/// `-` for nothing.
pub(crate) fn or_dash(text: &str) -> String {
    if text.is_empty() {
        "-".into()
    } else {
        text.into()
    }
}

/// What a device or volume gets that is asked for with this size; says so if it is more.
pub(crate) fn whole_blocks(bytes: u64) -> u64 {
    let whole = input::size::whole_blocks(bytes);
    if whole != bytes {
        remark(&format!(
            "ubsctl: {bytes} bytes are rounded up to {whole}: whole blocks of 4 KiB"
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
    fn a_long_cell_goes_on_below_itself_and_nothing_of_it_is_lost() {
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
