//! Lists the keys and value types of JSON output, for the compatibility check.
//!
//! The files `documents*.txt` have one line for each key: the command, the path of the key, and the type of its value.
//! A key keeps its path and its type. The type `?` means that the value was `null`: such a key may get a type later,
//! but must not disappear. The keys below `labels` and `volumes` are data, and are not listed.

use crate::Lines;
use serde_json::Value;

/// Objects whose keys are data and not part of the interface: server labels, and volume counts by state.
const TABLES: [&str; 2] = ["labels", "volumes"];

/// Returns one line per key of a document, with the subcommand that prints it and the type of its value. The type of
/// `null` is `?`.
pub fn keys(verb: &str, document: &Value) -> Lines {
    let mut lines = Lines::new();
    add(document, "", &mut |line| {
        lines.insert(format!("{verb}: {line}"));
    });
    let kind = &document["kind"];
    lines.insert(format!("{verb}: kind is {kind}"));
    lines
}

fn add(value: &Value, path: &str, emit: &mut impl FnMut(String)) {
    let kind = match value {
        Value::Null => "?",
        Value::Bool(_) => "yes or no",
        Value::Number(_) => "number",
        Value::String(_) => "text",
        Value::Array(items) => {
            items
                .iter()
                .for_each(|item| add(item, &format!("{path}[]"), emit));
            "list"
        }
        Value::Object(fields) => {
            let is_table = TABLES
                .iter()
                .any(|name| path.ends_with(&format!(".{name}")));
            for (key, value) in fields.iter().filter(|_| !is_table) {
                add(value, &format!("{path}.{key}"), emit);
            }
            "object"
        }
    };
    if !path.is_empty() {
        emit(format!("{path} {kind}"));
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use serde_json::json;

    #[test]
    fn nested_keys_are_listed_but_label_keys_are_not() {
        let items = json!([{ "size": 1, "note": null }, { "labels": { "rack": "a" } }]);
        let lines = keys("x ls", &json!({ "kind": "List", "items": items }));
        for line in [
            "x ls: kind is \"List\"",
            "x ls: .items[].size number",
            "x ls: .items[].note ?",
            "x ls: .items[].labels object",
        ] {
            assert!(lines.contains(line), "{line}: {lines:#?}");
        }
        assert!(
            !lines.iter().any(|line| line.contains("rack")),
            "{lines:#?}"
        );
    }
}
