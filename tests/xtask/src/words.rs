//! Checks that Rust, Markdown and shell files, and the names of all files, contain no *retired word*: a term that the
//! project has replaced with a standard one.
//!
//! `retired-words.txt` lists the words with their replacements, and `allowed-words.txt` lists the exceptions.
//!
//! Parts of identifiers count as words, and `tests/mechanisms.txt` is checked too. An unused exception is an error.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};

use crate::finding::Finding;

pub(crate) const RETIRED_FILE: &str = "tests/xtask/retired-words.txt";
pub(crate) const ALLOWED_FILE: &str = "tests/xtask/allowed-words.txt";
const CHECKED_ENDINGS: &[&str] = &[".rs", ".md", ".sh", "/mechanisms.txt"];

/// A retired word or phrase.
struct Retired<'a> {
    form: &'a str,
    replacement: &'a str,
}

struct Exception<'a> {
    form: &'a str,
    file: &'a str,
    /// The line of the entry in [`ALLOWED_FILE`].
    line: u32,
    used: bool,
}

pub(crate) struct WordCheck<'a> {
    /// The retired forms, by their first word.
    retired: BTreeMap<&'a str, Vec<Retired<'a>>>,
    exceptions: Vec<Exception<'a>>,
}

impl<'a> WordCheck<'a> {
    /// Parses the contents of [`RETIRED_FILE`] and [`ALLOWED_FILE`].
    pub(crate) fn new(retired_table: &'a str, allowed_table: &'a str) -> Result<Self> {
        let mut retired: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (_, cells) in rows(RETIRED_FILE, retired_table, "FORMS | REPLACEMENT")? {
            for form in forms(cells[0]) {
                let first_word = form.split_once(' ').map_or(form, |(first, _)| first);
                let replacement = cells[1];
                retired
                    .entry(first_word)
                    .or_default()
                    .push(Retired { form, replacement });
            }
        }
        let mut exceptions = Vec::new();
        for (line, cells) in rows(ALLOWED_FILE, allowed_table, "FORMS | FILE | REASON")? {
            exceptions.extend(forms(cells[0]).map(|form| Exception {
                form,
                file: cells[1],
                line,
                used: false,
            }));
        }
        Ok(Self {
            retired,
            exceptions,
        })
    }

    /// Reports the retired words in a file's path and text. `text` is `None` for a binary file.
    pub(crate) fn check(&mut self, file: &str, text: Option<&str>) -> Vec<Finding> {
        let text = text.filter(|_| CHECKED_ENDINGS.iter().any(|e| file.ends_with(e)));
        let lines = text.into_iter().flat_map(str::lines);
        let mut findings = Vec::new();
        for (content, line) in std::iter::once(file).chain(lines).zip(0..) {
            let content = split_identifiers(content);
            for Retired { form, replacement } in occurrences(&self.retired, &content) {
                let mut exceptions = self.exceptions.iter_mut();
                if let Some(exception) = exceptions.find(|e| e.form == *form && e.file == file) {
                    exception.used = true;
                    continue;
                }
                let place = if line == 0 { " in the path" } else { "" };
                let text = format!("retired word \"{form}\"{place}; use instead: {replacement}");
                findings.push(Finding {
                    file: file.to_owned(),
                    line,
                    text,
                });
            }
        }
        findings.dedup();
        findings
    }

    /// Reports the exceptions that no checked file needed.
    pub(crate) fn unused_exceptions(self) -> Vec<Finding> {
        let unused = self.exceptions.iter().filter(|e| !e.used);
        let finding = |e: &Exception<'_>| Finding {
            file: ALLOWED_FILE.to_owned(),
            line: e.line,
            text: format!(
                "the exception for \"{}\" in {} is unused; delete it",
                e.form, e.file
            ),
        };
        unused.map(finding).collect()
    }
}

/// Returns the line number and the cells of each row. Every row must have the columns of `format`.
fn rows<'a>(file: &str, table: &'a str, format: &str) -> Result<Vec<(u32, Vec<&'a str>)>> {
    let mut rows = Vec::new();
    for (row, line) in table.lines().zip(1..) {
        if row.is_empty() || row.starts_with('#') {
            continue;
        }
        let cells: Vec<_> = row.split('|').map(str::trim).collect();
        let complete = cells.len() == format.split('|').count() && !cells.contains(&"");
        ensure!(complete, "{file}:{line}: expected {format}");
        rows.push((line, cells));
    }
    Ok(rows)
}

fn forms(cell: &str) -> impl Iterator<Item = &str> {
    cell.split(',').map(str::trim)
}

/// Converts text to lower case, with a space between the words of each identifier. Hyphens are kept, so a phrase does
/// not match a hyphenated command name.
fn split_identifiers(text: &str) -> String {
    let mut split = String::with_capacity(text.len());
    let mut previous = ' ';
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        if c.is_ascii_uppercase() && previous.is_ascii_alphanumeric() {
            let follows_acronym = chars.peek().is_some_and(char::is_ascii_lowercase);
            if !previous.is_ascii_uppercase() || follows_acronym {
                split.push(' ');
            }
        }
        split.push(if c == '_' {
            ' '
        } else {
            c.to_ascii_lowercase()
        });
        previous = c;
    }
    split
}

/// Returns the retired forms that occur in `text` as whole words.
fn occurrences<'r, 'a>(
    retired: &'r BTreeMap<&'a str, Vec<Retired<'a>>>,
    text: &str,
) -> Vec<&'r Retired<'a>> {
    let mut found = Vec::new();
    let mut rest = text;
    while let Some(start) = rest.find(char::is_alphabetic) {
        rest = &rest[start..];
        let end = rest
            .find(|c: char| !c.is_alphabetic())
            .unwrap_or(rest.len());
        let candidates = retired.get(&rest[..end]).into_iter().flatten();
        found.extend(candidates.filter(|candidate| {
            let after = rest.strip_prefix(candidate.form);
            after.is_some_and(|after| !after.starts_with(char::is_alphabetic))
        }));
        rest = &rest[end..];
    }
    found
}

#[cfg(test)]
mod test {
    use super::*;

    const RETIRED: &str = "# A comment.\nfrob, frobs | adjust\nwind down | stop\n";

    fn messages(findings: &[Finding]) -> Vec<String> {
        findings.iter().map(Finding::to_string).collect()
    }

    fn check(file: &str, text: Option<&str>) -> Vec<String> {
        messages(&WordCheck::new(RETIRED, "").unwrap().check(file, text))
    }

    #[test]
    fn a_finding_names_the_line_the_word_and_the_replacement() {
        for file in ["a.rs", "a.md", "a.sh"] {
            let expected = format!("{file}:2: retired word \"frobs\"; use instead: adjust");
            assert_eq!(check(file, Some("First.\nIt frobs the queue.")), [expected]);
        }
    }

    #[test]
    fn words_and_phrases_are_found_inside_identifiers() {
        for text in [
            "Frob",
            "do_frob()",
            "MAX_FROBS",
            "LastFrobTime",
            "NBDFrob",
            "crc32Frob",
            "frob2",
            "--no-frob",
            "wind down",
            "wind_down",
            "WindDown",
        ] {
            assert_eq!(check("a.rs", Some(text)).len(), 1, "{text}");
        }
    }

    #[test]
    fn longer_words_and_interrupted_phrases_are_accepted() {
        for text in [
            "frobnicate",
            "DEFROB",
            "wind-down",
            "wind downward",
            "wind. Down",
            "unwind down",
        ] {
            assert!(check("a.rs", Some(text)).is_empty(), "{text}");
        }
    }

    #[test]
    fn only_the_path_of_other_files_is_checked() {
        assert!(check("a.capnp", Some("frob")).is_empty());
        let expected = "frob/a.bin: retired word \"frob\" in the path; use instead: adjust";
        assert_eq!(check("frob/a.bin", None), [expected]);
    }

    #[test]
    fn an_exception_covers_only_its_word_in_its_file() {
        let mut words = WordCheck::new(RETIRED, "frob | a.rs | a JSON key").unwrap();
        assert_eq!(words.check("a.rs", Some("frob")), []);
        assert_eq!(words.check("a.rs", Some("frobs")).len(), 1);
        assert_eq!(words.check("b.rs", Some("frob")).len(), 1);
        assert_eq!(words.unused_exceptions(), []);
    }

    #[test]
    fn an_unused_exception_is_reported() {
        let mut words = WordCheck::new(RETIRED, "\nfrob, frobs | a.rs | JSON keys").unwrap();
        assert_eq!(words.check("a.rs", Some("frob")), []);
        let expected =
            format!("{ALLOWED_FILE}:2: the exception for \"frobs\" in a.rs is unused; delete it");
        assert_eq!(messages(&words.unused_exceptions()), [expected]);
    }

    #[test]
    fn an_exception_needs_a_reason() {
        assert!(WordCheck::new(RETIRED, "frob | a.rs").is_err());
        assert!(WordCheck::new(RETIRED, "frob | a.rs | ").is_err());
    }
}
