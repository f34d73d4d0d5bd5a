//! The key `reactors` of storaged and clientd: a number, or `"auto"` for a number that suits the machine (ADR 0074).

use crate::config::ArenaConfig;
use crate::machine::Machine;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const AUTO: &str = "auto";

/// With `"auto"`, the arenas of a daemon take at most one in this many bytes of the memory.
const ARENAS_DIVISOR: u64 = 16;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReactorCount {
    Auto,
    /// The number to which `"auto"` was resolved.
    Chosen(usize),
    Fixed(usize),
}

impl ReactorCount {
    /// Replaces `"auto"` by `wanted`, or by fewer if their arenas need too much memory, but by at least one.
    pub fn resolve(&mut self, wanted: usize, machine: Machine, arena: &ArenaConfig) {
        if *self == Self::Auto {
            // The arena has not been checked yet, and may be empty.
            let arena_bytes = arena.to_reactor().len_bytes().max(1);
            let arenas = machine.memory_bytes / ARENAS_DIVISOR / arena_bytes;
            let arenas = usize::try_from(arenas).unwrap_or(usize::MAX);
            *self = Self::Chosen(wanted.min(arenas).max(1));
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

    #[test]
    fn the_memory_limits_only_an_automatic_count() {
        let resolved = |mut count: ReactorCount, gib: u64| {
            let machine = Machine {
                cores: 64,
                memory_bytes: gib << 30,
                available_bytes: 0,
            };
            count.resolve(8, machine, &ArenaConfig::default());
            count.get()
        };
        assert_eq!(
            [0, 3, 64].map(|gib| resolved(ReactorCount::Auto, gib)),
            [1, 3, 8]
        );
        assert_eq!(resolved(ReactorCount::Fixed(12), 1), 12);
    }
}
