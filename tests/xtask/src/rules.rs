//! Checks the citations of replication rules. The pages `docs/internals/replication-*.md` label each rule with a letter
//! and a number, and every label that the source or the manual cites must exist there.

use crate::mechanisms::{files, read};
use std::collections::BTreeSet;
use std::fs;

/// The pages `docs/internals/replication-TOPIC.md` that define the rules.
const TOPICS: [&str; 8] = [
    "history",
    "io",
    "failures",
    "space",
    "integrity",
    "snapshots",
    "moves",
    "s3",
];

/// Returns the words that have the form of a rule name: a capital letter and a number.
fn names(text: &str) -> impl Iterator<Item = &str> {
    let words = text.split(|c: char| !c.is_ascii_alphanumeric());
    words.filter(|word| {
        let number = word.strip_prefix(|c: char| c.is_ascii_uppercase());
        number.is_some_and(|n| !n.is_empty() && n.chars().all(|c| c.is_ascii_digit()))
    })
}

/// Returns the names after the word `rule` or `rules`, up to the end of the bracket or sentence.
fn cited(text: &str) -> impl Iterator<Item = &str> {
    let mut parts = text.split("rule");
    parts.next();
    parts.flat_map(|rest| {
        let rest = rest.strip_prefix('s').unwrap_or(rest);
        let end = rest.find([')', '.', ':', ';', '\n']).unwrap_or(rest.len());
        let starts = rest.starts_with(' ') && names(&rest[..end.min(5)]).next().is_some();
        names(if starts { &rest[..end] } else { "" })
    })
}

#[test]
fn rules_that_are_cited_exist() {
    let pages = TOPICS.map(|topic| read(&format!("docs/internals/replication-{topic}.md")));
    let text = pages.concat();
    let rules = text
        .lines()
        .filter_map(|line| line.strip_prefix("**")?.split_once(".**"));
    let rules: BTreeSet<&str> = rules.map(|(name, _)| name).collect();
    assert!(rules.len() > 80, "{} rules", rules.len());
    let (mut wrong, mut found) = (Vec::new(), 0);
    for path in files() {
        if !path.extension().is_some_and(|e| e == "rs" || e == "md") {
            continue;
        }
        let text = fs::read_to_string(&path).expect("source files are UTF-8");
        for name in cited(&text) {
            found += 1;
            if !rules.contains(name) {
                wrong.push(format!("{}: {name}", path.display()));
            }
        }
    }
    assert!(
        found > 30 && wrong.is_empty(),
        "{found} found, no rule for {wrong:#?}"
    );
}

#[test]
fn only_names_after_the_word_rule_are_citations() {
    let text = "as said (rules D1, D2 and D5), in T9; a rule that M4 has; the rules W1 to W3.";
    assert_eq!(
        cited(text).collect::<Vec<_>>(),
        ["D1", "D2", "D5", "W1", "W3"]
    );
}
