//! The key `reactors` of storaged and clientd: a number, or `"auto"` for a number that suits the machine (ADR 0074).

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const AUTO: &str = "auto";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReactorCount {
    Auto,
    /// The number to which `"auto"` was resolved.
    Chosen(usize),
    Fixed(usize),
}

impl ReactorCount {
    /// Replaces `"auto"` by `chosen`, and leaves a configured number unchanged.
    pub fn resolve(&mut self, chosen: usize) {
        if *self == Self::Auto {
            *self = Self::Chosen(chosen);
        }
    }

    /// Returns the number of reactors. `"auto"` counts as one until it is resolved.
    pub const fn get(self) -> usize {
        match self {
            Self::Auto => 1,
            Self::Chosen(count) | Self::Fixed(count) => count,
        }
    }
}

impl Serialize for ReactorCount {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Auto => serializer.serialize_str(AUTO),
            Self::Chosen(count) | Self::Fixed(count) => count.serialize(serializer),
        }
    }
}

impl<'de> Deserialize<'de> for ReactorCount {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = toml::Value::deserialize(deserializer)?;
        match value.as_integer().and_then(|n| usize::try_from(n).ok()) {
            Some(count) => Ok(Self::Fixed(count)),
            None if value.as_str() == Some(AUTO) => Ok(Self::Auto),
            None => Err(D::Error::custom(format!(
                "{value} is not a number of reactors; use a number from 1, or \"auto\""
            ))),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::environment::Overrides;
    use std::collections::BTreeMap;
    use std::ffi::OsString;

    #[test]
    fn a_variable_holds_a_number_or_auto() {
        let read = |text: &str| {
            let variable = (OsString::from("UBS_A__REACTORS"), OsString::from(text));
            let overrides = Overrides::select("a", [variable]).unwrap();
            let keys = overrides.apply::<BTreeMap<String, ReactorCount>>(toml::Table::new());
            keys.map(|keys| keys["reactors"])
        };
        assert_eq!(read("auto").unwrap(), ReactorCount::Auto);
        assert_eq!(read("3").unwrap(), ReactorCount::Fixed(3));
        for wrong in ["all", "-1", "1.5"] {
            let error = read(wrong).unwrap_err().to_string();
            assert!(
                error.contains(wrong) && error.contains("or \"auto\""),
                "{error}"
            );
        }
    }
}
