//! Chooses the text of event log entries and error messages by the cluster's *level* (the version of metad's state and
//! commands), so that members of different releases stay identical during an upgrade.
//!
//! The texts that [`apply`](crate::apply::apply) produces are replicated state, so all members must produce the same
//! bytes, whichever release they run. A message that was reworded at level 13 is therefore written with `text!`, which
//! uses the template in `wording/frozen.rs` while a command is applied at level 11 or 12. All other callers of the same
//! code, such as the planner, get the current wording.

mod frozen;

use shardmap::level::Level;
use std::cell::Cell;
use std::fmt::Display;

thread_local! {
    /// Whether this thread is applying a command at level 11 or 12.
    static IS_FROZEN: Cell<bool> = const { Cell::new(false) };
}

/// Runs `work` so that `text!` uses the wording of the given level.
pub(crate) fn at<T>(level: Level, work: impl FnOnce() -> T) -> T {
    let before = IS_FROZEN.replace(level < Level(13));
    let result = work();
    IS_FROZEN.set(before);
    result
}

pub(crate) fn is_frozen() -> bool {
    IS_FROZEN.get()
}

/// Like `format!`, for a message that has another wording at levels 11 and 12.
///
/// Every placeholder needs an argument, either `name` or `name = value`. Without arguments, the result is a
/// `&'static str`. A template that `wording/frozen.rs` does not list is a compile error.
macro_rules! text {
    (@value $name:ident) => { $name };
    (@value $name:ident $value:expr) => { $value };
    ($template:literal) => {{
        const FROZEN: &str = $crate::wording::frozen_template($template);
        if $crate::wording::is_frozen() { FROZEN } else { $template }
    }};
    ($template:literal, $($name:ident $(= $value:expr)?),+ $(,)?) => {{
        const FROZEN: &str = $crate::wording::frozen_template($template);
        if $crate::wording::is_frozen() {
            $crate::wording::substitute(FROZEN, &[$((stringify!($name), &text!(@value $name $($value)?))),+])
        } else {
            // `concat!` keeps `format!` from capturing a variable that the frozen template would not get.
            format!(concat!($template), $($name = text!(@value $name $($value)?)),+)
        }
    }};
}
pub(crate) use text;

/// Returns the template that levels 11 and 12 use instead of `current`. `text!` calls this at compile time.
pub(crate) const fn frozen_template(current: &str) -> &'static str {
    let mut rest = frozen::TEMPLATES;
    while let [(key, template), others @ ..] = rest {
        if are_equal(key.as_bytes(), current.as_bytes()) {
            return template;
        }
        rest = others;
    }
    panic!("wording/frozen.rs does not list this template; if it was reworded, reword it there too")
}

/// Compares two strings in a constant, where `==` is not available.
const fn are_equal(mut left: &[u8], mut right: &[u8]) -> bool {
    while let ([a, left_rest @ ..], [b, right_rest @ ..]) = (left, right)
        && *a == *b
    {
        (left, right) = (left_rest, right_rest);
    }
    left.is_empty() && right.is_empty()
}

/// Replaces each `{name}` in the template by its value. Braces in the values are copied as they are.
pub(crate) fn substitute(template: &str, values: &[(&str, &dyn Display)]) -> String {
    let mut pieces = template.split('{');
    let mut result = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (name, literal) = piece.split_once('}').expect("every placeholder is closed");
        let value = values.iter().find(|(other, _)| *other == name);
        let (_, value) = value.expect("both templates have the same placeholders");
        result.push_str(&value.to_string());
        result.push_str(literal);
    }
    result
}

#[cfg(test)]
mod test;
