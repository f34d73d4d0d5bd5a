//! Defines the volume option that makes a block's new checksum durable before the block is overwritten (ADR 0082).

use serde::{Deserialize, Serialize};
use shardmap::level::Level;
use std::fmt;
use std::str::FromStr;
use ubs_capnp::Wire;

/// [`DurableChecksums::Auto`] enables the option for volumes with at most this many full replicas. Two replicas
/// guess less often than one, and the option can cost more than half the speed of overwrites (benchmark S7).
const AUTO_REPLICAS_MAX: u8 = 1;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum DurableChecksums {
    /// In a request, this asks for the default. A volume with this value was created below level 15, and lacks the option.
    #[default]
    Unset,
    /// The option follows the number of full replicas.
    Auto,
    On,
    Off,
}

impl DurableChecksums {
    /// Returns whether a volume with this setting and this many full replicas has the option.
    pub const fn is_enabled(self, replicas: u8) -> bool {
        match self {
            Self::Auto => replicas <= AUTO_REPLICAS_MAX,
            Self::On => true,
            Self::Unset | Self::Off => false,
        }
    }

    /// Replaces [`Self::Unset`] by the default of a cluster at this level.
    pub(crate) fn or_default_at(self, level: Level) -> Self {
        if self == Self::Unset && level >= Level(15) {
            Self::Auto
        } else {
            self
        }
    }
}

impl fmt::Display for DurableChecksums {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Auto => "auto",
            Self::On => "on",
            Self::Unset | Self::Off => "off",
        })
    }
}

impl FromStr for DurableChecksums {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "auto" => Ok(Self::Auto),
            "on" | "true" => Ok(Self::On),
            "off" | "false" => Ok(Self::Off),
            _ => Err(format!(
                "{text:?} is not a setting for durable checksums; use on, off or auto"
            )),
        }
    }
}
