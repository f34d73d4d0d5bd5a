//! Colours the states that need attention in terminal output. `NO_COLOR` and `CLICOLOR_FORCE` override the default.

use console::{Style, colors_enabled};
use tabled::Table;
use tabled::settings::Color;
use tabled::settings::object::Cell;

/// The severity of a state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    Warning,
    Bad,
}

/// Columns and keys whose values are states.
const STATES: [&str; 6] = [
    "STATE",
    "SERVER STATE",
    "SLICE",
    "REPLICAS",
    "ROLE",
    "HEALTH",
];

fn severity(text: &str) -> Option<Severity> {
    if let Some((have, all)) = text.split_once('/') {
        return (have != all.trim_end_matches("+S3")).then_some(Severity::Warning);
    }
    let word = |word: &str| match word {
        "failed" | "stalled" | "faulted" | "offline" | "problem" | "unavailable" | "critical" => {
            Some(Severity::Bad)
        }
        "degraded" | "suspect" | "unknown" | "cordoned" | "out of sync" | "not created yet"
        | "attention" | "warning" | "rolling-back" => Some(Severity::Warning),
        _ => None,
    };
    text.split(',').filter_map(word).max()
}

/// Colours the table cells that contain states. `first` is the table row at which `rows` begins.
pub(crate) fn states(table: &mut Table, columns: &[&str], rows: &[&Vec<String>], first: usize) {
    let states = |column: &usize| STATES.contains(&columns[*column]);
    for column in (0..columns.len()).filter(states) {
        for (row, cells) in (first..).zip(rows) {
            let colour = match cells.get(column).and_then(|cell| severity(cell)) {
                Some(Severity::Bad) => Color::FG_RED,
                Some(Severity::Warning) => Color::FG_YELLOW,
                None => continue,
            };
            table.modify(Cell::new(row, column), colour);
        }
    }
}

/// Returns the value, coloured if the key is one whose values are states.
pub(crate) fn value(key: &str, value: &str) -> String {
    if STATES.contains(&key.to_uppercase().as_str()) {
        return word(value);
    }
    value.to_owned()
}

/// Returns a state in the colour of its severity.
pub(crate) fn word(text: &str) -> String {
    let style = match severity(text.trim()) {
        Some(Severity::Bad) => Style::new().red(),
        Some(Severity::Warning) => Style::new().yellow(),
        None => return text.to_owned(),
    };
    if !colors_enabled() {
        return text.to_owned();
    }
    style.force_styling(true).apply_to(text).to_string()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_worst_state_decides_the_colour_and_healthy_states_have_none() {
        assert_eq!(severity("online"), None);
        assert_eq!(severity("3/3"), None);
        assert_eq!(severity("2/3"), Some(Severity::Warning));
        assert_eq!(severity("detached,degraded"), Some(Severity::Warning));
        assert_eq!(severity("offline,cordoned"), Some(Severity::Bad));
    }
}
