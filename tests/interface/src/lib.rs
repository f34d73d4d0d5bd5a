//! Backward compatibility checks for command lines, configuration keys, JSON keys, metrics and the RPC schema.
//!
//! The sorted lists in this crate's directory record the interface of earlier releases. A program's tests describe its
//! current interface, and this crate checks that nothing in the list is missing. Only tests use the lists.
//!
//! An addition needs no entry until it is released. At that point,
//! `UBS_INTERFACE=extend cargo nextest run --workspace interface` adds it.
//!
//! The module [`reference`](mod@reference) generates the manual's command and configuration reference.

mod command_line;
mod configuration;
mod documents;
mod metrics;
pub mod reference;
#[cfg(test)]
mod schema;

pub use command_line::command_line;
pub use configuration::assert_config_accepted;
pub use documents::keys;
pub use metrics::metrics;

use std::collections::BTreeSet;
use std::path::Path;
use workspace_features as _;

/// If this environment variable is `extend`, the tests add new entries to the lists.
const MODE_VARIABLE: &str = "UBS_INTERFACE";

/// The entries of an interface, either the current one or a released one.
pub type Lines = BTreeSet<String>;

/// Checks that `current`, the current interface, has every entry of the file `list`.
#[track_caller]
pub fn assert_compatible(list: &str, current: &Lines) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(list);
    let extend = extends();
    let text = match std::fs::read_to_string(&path) {
        Err(e) if extend && e.kind() == std::io::ErrorKind::NotFound => String::new(),
        text => text.unwrap_or_else(|e| panic!("{}: {e}", path.display())),
    };
    let released: Lines = text.lines().map(str::to_owned).collect();
    let gone = missing(&released, current);
    assert!(
        gone.is_empty(),
        "these entries of tests/interface/{list} are missing from the current interface:\n  {}\n\
         Users of earlier releases rely on them. Keep each one, as an alias if it was renamed.",
        gone.join("\n  ")
    );
    if extend {
        let all: Vec<&str> = released.union(current).map(String::as_str).collect();
        let written = std::fs::write(&path, all.join("\n") + "\n");
        written.unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    }
}

fn extends() -> bool {
    std::env::var_os(MODE_VARIABLE).is_some_and(|mode| mode == "extend")
}

/// Returns the released entries that the current interface lacks. Three changes are compatible: a subcommand requires
/// fewer arguments, an argument accepts several values, or a key that was `null` has a type.
fn missing<'a>(released: &'a Lines, current: &Lines) -> Vec<&'a str> {
    let is_present = |line: &String| {
        current.contains(line)
            || current.contains(&format!("{line}..."))
            || line
                .strip_suffix('?')
                .is_some_and(|key| current.iter().any(|now| now.starts_with(key)))
            || command_line::parse_required(line).is_some_and(|(verb, before)| {
                let now = current
                    .iter()
                    .filter_map(|line| command_line::parse_required(line));
                let mut now = now.filter(|(other, _)| *other == verb);
                now.any(|(_, now)| now.is_subset(&before))
            })
    };
    let gone = released.iter().filter(|line| !is_present(line));
    gone.map(String::as_str).collect()
}

#[cfg(test)]
mod test {
    use super::*;

    fn lines(all: &[&str]) -> Lines {
        all.iter().map(|&line| line.to_owned()).collect()
    }

    #[test]
    fn removed_entries_are_reported_and_new_entries_are_not() {
        let released = lines(&["a", "b"]);
        assert_eq!(missing(&released, &lines(&["b", "c"])), ["a"]);
        assert_eq!(missing(&released, &lines(&["a", "b", "c"])), [""; 0]);
    }

    #[test]
    fn a_null_key_may_gain_a_type_but_not_be_removed() {
        let released = lines(&["x: .a ?"]);
        assert_eq!(missing(&released, &lines(&["x: .a text"])), [""; 0]);
        assert_eq!(missing(&released, &lines(&["x: .ab text"])), ["x: .a ?"]);
    }

    #[test]
    fn a_subcommand_may_accept_more_values_but_not_require_more_arguments() {
        let released = lines(&["x make 1 VALUE"]);
        assert_eq!(missing(&released, &lines(&["x make 1 VALUE..."])), [""; 0]);
        let released = lines(&["x make: needs 1 --size"]);
        assert_eq!(missing(&released, &lines(&["x make: needs 1"])), [""; 0]);
        let more = lines(&["x make: needs 1 --size --why", "x: needs nothing"]);
        assert_eq!(missing(&released, &more), ["x make: needs 1 --size"]);
    }
}
