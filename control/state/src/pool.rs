//! The name of a pool: a group of stores that keeps its volumes apart from those of other pools.

use crate::limits::NAME_BYTES_MAX;
use serde::{Deserialize, Serialize, Serializer};
use std::fmt;
use std::str::FromStr;
use ubs_capnp::wire::{Decoded, Wire, malformed};

const DEFAULT_NAME: &str = "default";

/// A valid pool name. The pool `default` is held as the empty string, which is what earlier releases send.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Deserialize)]
#[serde(try_from = "String")]
pub struct Pool(String);

impl Pool {
    pub fn is_default(&self) -> bool {
        self.0.is_empty()
    }

    pub fn name(&self) -> &str {
        if self.is_default() {
            DEFAULT_NAME
        } else {
            &self.0
        }
    }
}

impl FromStr for Pool {
    type Err = String;

    fn from_str(name: &str) -> Result<Self, String> {
        let is_valid = name.len() <= NAME_BYTES_MAX
            && name.starts_with(|c: char| c.is_ascii_alphanumeric())
            && name
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        match name {
            DEFAULT_NAME => Ok(Self::default()),
            _ if is_valid => Ok(Self(name.to_owned())),
            _ => Err(format!(
                "{name:?} is not a valid pool name; use 1 to {NAME_BYTES_MAX} letters, digits, `-`, `_` or `.`, and \
                 begin with a letter or a digit"
            )),
        }
    }
}

impl TryFrom<String> for Pool {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        name.parse()
    }
}

impl fmt::Display for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl Serialize for Pool {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(self.name())
    }
}

impl Wire for Pool {
    type Put<'a> = &'a str;
    type Got<'a> = capnp::Result<capnp::text::Reader<'a>>;

    fn put(&self) -> &str {
        &self.0
    }

    fn get(from: Self::Got<'_>) -> Decoded<Self> {
        let name = String::get(from)?;
        if name.is_empty() {
            return Ok(Self::default());
        }
        name.parse().map_err(|_| malformed("a pool name", name))
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_default_pool_has_one_value() {
        assert_eq!("default".parse(), Ok(Pool::default()));
        for sent in ["", "default"] {
            assert!(Pool::get(Ok(sent.into())).unwrap().is_default());
        }
        let stored = postcard::to_vec(&Pool::default()).unwrap();
        assert!(postcard::from_bytes::<Pool>(&stored).unwrap().is_default());
    }

    #[test]
    fn a_malformed_name_is_rejected() {
        for name in ["", "-a", "a b", "a/b", "é", &"a".repeat(64)] {
            assert!(name.parse::<Pool>().is_err(), "{name}");
        }
        assert!(Pool::get(Ok("a b".into())).is_err());
    }
}
