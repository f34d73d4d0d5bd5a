//! Renders a daemon's configuration type as a table of `docs/reference/configuration.md`.
//!
//! Descriptions are the doc comments of the fields. Defaults are the values that the type has after it has loaded a
//! minimal file, and a key is required if that file does not load without it. If a default is not a constant, the doc
//! comment states it in a last sentence, such as "Default: the hostname."

use super::fields::{Field, fields};
use super::pages::Pages;
use super::{in_repository, table};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeSet;
use std::{fs, io};

const MIB: u64 = 1 << 20;

/// Checks the table of `daemon`, whose configuration has the type `C`. `minimal` is a file that sets only the required
/// keys and those whose default depends on the machine.
pub fn check_keys<C: Serialize + DeserializeOwned>(daemon: &str, minimal: &str) -> io::Result<()> {
    let read = |name| fs::read_to_string(in_repository(&format!("tools/{name}/src/config.rs")));
    let text = render::<C>(&(read(daemon)? + &read("daemon")?), minimal)?;
    Pages::of("docs/reference").section("configuration.md", daemon, &text)
}

fn render<C: Serialize + DeserializeOwned>(source: &str, minimal: &str) -> io::Result<String> {
    let config = Config {
        source,
        minimal: toml::from_str(minimal).map_err(io::Error::other)?,
        load: |file| serde_json::to_value(C::deserialize(file)?),
    };
    let name = std::any::type_name::<C>().rsplit("::").next();
    let root = name
        .and_then(|name| fields(source, name))
        .unwrap_or_default();
    let rows = config.rows(&root, &(config.load)(&config.minimal)?, "", "")?;
    Ok(table(["key", "default", "meaning"], &rows))
}

struct Config<'a> {
    /// The source code that defines the configuration structs.
    source: &'a str,
    minimal: Value,
    /// Loads a file as the daemon does, and returns the value of every key.
    load: fn(&Value) -> serde_json::Result<Value>,
}

impl Config<'_> {
    /// Describes the keys of one TOML table. `pointer` is its JSON pointer, and `prefix` is printed before its keys.
    fn rows(
        &self,
        all: &[Field],
        values: &Value,
        pointer: &str,
        prefix: &str,
    ) -> io::Result<Vec<[String; 3]>> {
        let read: BTreeSet<&str> = all.iter().map(|field| field.key).collect();
        let keys = values
            .as_object()
            .into_iter()
            .flat_map(|table| table.keys());
        let keys: BTreeSet<&str> = keys.map(String::as_str).collect();
        if read != keys {
            return Err(io::Error::other(format!(
                "{prefix}has the keys {keys:?}, but config.rs has the fields {read:?}; serialize every field"
            )));
        }
        let mut rows = Vec::new();
        for Field {
            key,
            type_name,
            doc,
        } in all
        {
            if doc.is_empty() {
                return Err(io::Error::other(format!(
                    "{prefix}{key} has no description; add a doc comment"
                )));
            }
            let Some(inner) = fields(self.source, type_name) else {
                let (doc, stated) = match doc.rsplit_once(" Default: ") {
                    Some((doc, stated)) => (doc, Some(stated.trim_end_matches('.'))),
                    None => (doc.as_str(), None),
                };
                let default = self.default(pointer, key, &values[key], stated)?;
                rows.push([format!("`{prefix}{key}`"), default, doc.to_owned()]);
                continue;
            };
            let (header, values, pointer) = match values[key].get(0) {
                Some(first) => (format!("[[{key}]]"), first, format!("{pointer}/{key}/0")),
                None => (format!("[{key}]"), &values[key], format!("{pointer}/{key}")),
            };
            rows.push([format!("`{header}`"), String::new(), doc.clone()]);
            rows.extend(self.rows(&inner, values, &pointer, &format!("{header} "))?);
        }
        Ok(rows)
    }

    /// Describes the default of a key. `stated` is the default according to its doc comment.
    fn default(
        &self,
        pointer: &str,
        key: &str,
        value: &Value,
        stated: Option<&str>,
    ) -> io::Result<String> {
        let mut without = self.minimal.clone();
        let table = without.pointer_mut(pointer).and_then(Value::as_object_mut);
        let is_set = table.and_then(|table| table.remove(key)).is_some();
        if (self.load)(&without).is_err() {
            return Ok("required".to_owned());
        }
        match stated {
            Some(stated) if is_set || value.is_null() => Ok(stated.to_owned()),
            Some(_) => Err(io::Error::other(format!(
                "{key} has the default {value}; remove the default from its doc comment"
            ))),
            None if is_set => Err(io::Error::other(format!(
                "{key} is optional; remove it from the minimal file"
            ))),
            None if value.is_null() => Ok("none".to_owned()),
            None => Ok(match value.as_u64() {
                Some(bytes @ 1..) if key.contains("bytes") && bytes % MIB == 0 => {
                    format!("`\"{}MiB\"`", bytes / MIB)
                }
                _ => format!("`{value}`"),
            }),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use serde::Deserialize;

    const SOURCE: &str = include_str!("keys.rs");
    const MINIMAL: &str = "[[store]]\npath = \"a\"\n";

    #[derive(Serialize, Deserialize)]
    struct Sample {
        /// The rate limit,
        /// in bytes per second.
        #[serde(default = "rate_default")]
        rate_bytes: u64,
        /// The name. Default: the hostname.
        name: Option<String>,
        /// The stores.
        #[serde(rename = "store")]
        stores: Vec<Store>,
    }

    #[derive(Serialize, Deserialize)]
    struct Store {
        /// The device.
        path: String,
        /// The size.
        size: Option<u64>,
    }

    fn rate_default() -> u64 {
        8 * MIB
    }

    #[test]
    fn the_table_has_keys_defaults_and_descriptions() {
        let expected = r#"| key | default | meaning |
|---|---|---|
| `rate_bytes` | `"8MiB"` | The rate limit, in bytes per second. |
| `name` | the hostname | The name. |
| `[[store]]` |  | The stores. |
| `[[store]] path` | required | The device. |
| `[[store]] size` | none | The size. |
"#;
        assert_eq!(render::<Sample>(SOURCE, MINIMAL).unwrap(), expected);
    }

    #[test]
    fn a_table_that_could_be_wrong_is_refused() {
        for (from, to, more, error) in [
            ("/// The device.", "", "", "path has no description"),
            ("size: Option<u64>,", "", "", "serialize every field"),
            (
                "per second.",
                "per second. Default: 1.",
                "",
                "has the default 8388608",
            ),
            ("", "", "size = 1", "size is optional"),
        ] {
            let rendered = render::<Sample>(&SOURCE.replace(from, to), &format!("{MINIMAL}{more}"));
            let found = rendered.unwrap_err().to_string();
            assert!(found.contains(error), "{found}");
        }
    }
}
