//! Overrides keys of a configuration file with environment variables.
//!
//! `UBS_METAD__RAFT__HEARTBEAT_MS` sets `heartbeat_ms` in the section `[raft]` of metad. The separator has two
//! underscores, so that the prefix matches neither `UBS_METAD` nor the variables that Kubernetes sets for a Service,
//! such as `UBS_METAD_PORT`.
//!
//! The type of the key decides how the text is read: a string is taken literally, and anything else is a TOML value.

use serde::de::{self, DeserializeOwned, DeserializeSeed, IntoDeserializer as _, Visitor};
use std::collections::{BTreeMap, btree_map};
use std::ffi::OsString;
use std::fmt;

const SEPARATOR: &str = "__";

/// An environment variable that cannot be applied.
#[derive(Debug, thiserror::Error)]
#[error("environment variable {name}: {reason}")]
pub struct VariableError {
    pub(crate) name: String,
    pub(crate) reason: String,
}

#[derive(Debug)]
struct Variable {
    name: String,
    /// The sections, and then the key.
    path: Vec<String>,
    text: String,
}

/// The environment variables that override keys of one daemon.
#[derive(Debug, Default)]
pub struct Overrides(Vec<Variable>);

impl Overrides {
    /// Selects the variables of `program` from an environment.
    pub fn select(
        program: &str,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, VariableError> {
        let prefix = format!("UBS_{}{SEPARATOR}", program.to_ascii_uppercase());
        let mut variables: Vec<Variable> = Vec::new();
        for (name, value) in environment {
            let name = name.to_string_lossy();
            let Some(key) = name.strip_prefix(&prefix) else {
                continue;
            };
            let refusal = |reason: &str| VariableError {
                name: name.to_string(),
                reason: reason.to_owned(),
            };
            let path: Vec<String> = key.split(SEPARATOR).map(str::to_ascii_lowercase).collect();
            if path.iter().any(String::is_empty) {
                let form = format!("use the form {prefix}KEY or {prefix}SECTION{SEPARATOR}KEY");
                return Err(refusal(&form));
            }
            let text = value.into_string();
            let text = text.map_err(|_| refusal("the value is not UTF-8"))?;
            if text.is_empty() {
                return Err(refusal("the value is empty; set a value, or unset it"));
            }
            if let Some(other) = variables.iter().find(|v| overlap(&v.path, &path)) {
                let reason = format!("{} sets the same key; unset one of them", other.name);
                return Err(refusal(&reason));
            }
            let name = name.to_string();
            variables.push(Variable { name, path, text });
        }
        Ok(Self(variables))
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the name of a variable that sets this dotted key, its section, or a key within it.
    pub(crate) fn variable_for(&self, key: &str) -> Option<&str> {
        let path: Vec<String> = key.split('.').map(str::to_owned).collect();
        let variable = self.0.iter().find(|v| overlap(&v.path, &path))?;
        Some(&variable.name)
    }

    /// Builds a configuration from the keys of its file and from the variables.
    pub(crate) fn apply<C: DeserializeOwned>(&self, file: toml::Table) -> Result<C, KeyError> {
        let mut root = Setting::File(file.into());
        for variable in &self.0 {
            root = root.with(&variable.path, &variable.text);
        }
        C::deserialize(root)
    }
}

/// Returns whether two paths are equal, or one is a section that contains the other.
fn overlap(a: &[String], b: &[String]) -> bool {
    a.starts_with(b) || b.starts_with(a)
}

/// A key that is unknown or missing, or whose value has the wrong type.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(crate) struct KeyError {
    /// The dotted key. It is empty if a top-level key is missing.
    pub(crate) key: String,
    message: String,
}

impl KeyError {
    fn within(mut self, outer: &str) -> Self {
        self.key = match self.key.as_str() {
            "" => outer.to_owned(),
            inner => format!("{outer}.{inner}"),
        };
        self
    }
}

impl de::Error for KeyError {
    fn custom<T: fmt::Display>(message: T) -> Self {
        Self {
            key: String::new(),
            message: message.to_string().trim_end().replace('\n', " "),
        }
    }
}

/// The merged configuration, or a part of it.
enum Setting {
    File(toml::Value),
    Variable(String),
    Section(BTreeMap<String, Setting>),
}

impl Setting {
    /// Sets the key at `path` to the text of a variable.
    fn with(self, path: &[String], text: &str) -> Self {
        let Some((key, rest)) = path.split_first() else {
            return Self::Variable(text.to_owned());
        };
        let mut section = match self {
            Self::Section(section) => section,
            Self::File(toml::Value::Table(table)) => {
                let entries = table.into_iter();
                entries.map(|(k, v)| (k, Self::File(v))).collect()
            }
            // The key is not a section, which its type reports.
            Self::File(_) | Self::Variable(_) => BTreeMap::new(),
        };
        let inner = section.remove(key);
        let inner = inner.unwrap_or_else(|| Self::Section(BTreeMap::new()));
        section.insert(key.clone(), inner.with(rest, text));
        Self::Section(section)
    }
}

/// Reads text as a TOML value, or as a string if it is not one.
fn value_of(text: String) -> toml::Value {
    text.parse().unwrap_or(toml::Value::String(text))
}

impl<'de> de::Deserializer<'de> for Setting {
    type Error = KeyError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyError> {
        let value = match self {
            Self::File(value) => value,
            Self::Variable(text) => value_of(text),
            Self::Section(section) => {
                return visitor.visit_map(Entries {
                    rest: section.into_iter(),
                    current: None,
                });
            }
        };
        value.deserialize_any(visitor).map_err(de::Error::custom)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyError> {
        match self {
            Self::Variable(text) => visitor.visit_string(text),
            Self::File(_) | Self::Section(_) => self.deserialize_any(visitor),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyError> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, KeyError> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, KeyError> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, KeyError> {
        match self {
            Self::Variable(text) | Self::File(toml::Value::String(text)) => {
                visitor.visit_enum(text.into_deserializer())
            }
            Self::File(_) | Self::Section(_) => self.deserialize_any(visitor),
        }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char bytes byte_buf unit unit_struct seq tuple tuple_struct map
        struct identifier ignored_any
    }
}

/// Visits the entries of a section, and adds the key to their errors.
struct Entries {
    rest: btree_map::IntoIter<String, Setting>,
    current: Option<(String, Setting)>,
}

impl<'de> de::MapAccess<'de> for Entries {
    type Error = KeyError;

    fn next_key_seed<K: DeserializeSeed<'de>>(
        &mut self,
        seed: K,
    ) -> Result<Option<K::Value>, KeyError> {
        self.current = self.rest.next();
        let Some((key, _)) = &self.current else {
            return Ok(None);
        };
        let read = seed.deserialize(key.as_str().into_deserializer());
        read.map(Some).map_err(|error: KeyError| error.within(key))
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value, KeyError> {
        let (key, setting) = self.current.take().expect("serde reads the key first");
        seed.deserialize(setting).map_err(|e| e.within(&key))
    }
}

#[cfg(test)]
mod test;
