//! Parses sizes such as `4096`, `512M` and `1.5TiB`.

use bytesize::ByteSize;
use serde::de::{Deserializer, Error, Unexpected, Visitor};
use std::fmt;

/// Sizes of devices and volumes are multiples of this.
const BLOCK_BYTES: u64 = 4096;

/// Parses a size and returns it in bytes. K, M, G … and Ki, KiB … are powers of 1024; KB, MB … are powers of 1000.
pub fn parse(text: &str) -> Result<u64, String> {
    let wrong = |what: &str| Err(format!("{text:?} {what}"));
    let word = text.trim();
    let digits = word.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let (number, unit) = (digits.trim_end(), &word[digits.len()..]);
    if !number.starts_with(|c: char| c.is_ascii_digit()) || number.parse::<f64>().is_err() {
        return wrong("is not a size; use a number and a unit, such as 10GiB");
    }
    if unit.is_empty() && number.contains('.') {
        return wrong("is not a whole number of bytes; use a unit, such as 1.5GiB");
    }
    // The `bytesize` crate reads a single letter as a power of 1000, so append `i`.
    let binary = unit.len() == 1 && !unit.eq_ignore_ascii_case("b");
    let i = if binary { "i" } else { "" };
    let Ok(size) = format!("{number}{unit}{i}").parse::<ByteSize>() else {
        return wrong("has an unknown unit; use bytes, or K M G T P, or KB MB GB …");
    };
    match size.as_u64() {
        u64::MAX => wrong("is too large"),
        bytes => Ok(bytes),
    }
}

/// Rounds a size up to whole blocks, as devices and volumes require.
pub const fn whole_blocks(bytes: u64) -> u64 {
    bytes.saturating_add(BLOCK_BYTES - 1) / BLOCK_BYTES * BLOCK_BYTES
}

/// Deserializes a number of bytes, or a string that [`parse`] accepts. Use it with `deserialize_with`.
pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    from.deserialize_any(Bytes)
}

/// Deserializes the size of an optional key. Use it with `deserialize_with` and `default`.
pub fn deserialize_some<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
    deserialize(from).map(Some)
}

struct Bytes;

impl Visitor<'_> for Bytes {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a number of bytes, or a size such as \"100GiB\"")
    }

    fn visit_u64<E: Error>(self, bytes: u64) -> Result<u64, E> {
        Ok(bytes)
    }

    fn visit_i64<E: Error>(self, bytes: i64) -> Result<u64, E> {
        u64::try_from(bytes).map_err(|_| E::invalid_value(Unexpected::Signed(bytes), &self))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<u64, E> {
        parse(text).map_err(E::custom)
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use serde::Deserialize;

    #[test]
    fn sizes_are_parsed_with_binary_and_decimal_units() {
        for (text, bytes) in [
            ("4096", 4096),
            ("4k", 4096),
            ("10GiB", 10 << 30),
            ("10Gi", 10 << 30),
            ("10g", 10 << 30),
            ("10 GiB ", 10 << 30),
            ("1GB", 1_000_000_000),
            ("5mb", 5_000_000),
            ("1.5TiB", 3 << 39),
            ("0.5K", 512),
            ("2P", 2 << 50),
            ("9007199254740993B", 9_007_199_254_740_993),
        ] {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
        for wrong in [
            "",
            "x",
            "G",
            "1.5",
            "-1",
            "1 X",
            "1,5G",
            "1.2.3G",
            ".5G",
            "1e3",
            "inf",
            "10GiBs",
            "99999999P",
            "99999999999999999999",
        ] {
            let said = parse(wrong).unwrap_err();
            assert!(said.contains(&format!("{wrong:?}")), "{said}");
        }
    }

    #[test]
    fn sizes_are_rounded_up_to_whole_blocks() {
        assert_eq!([0, 1, 4096, 4097].map(whole_blocks), [0, 4096, 4096, 8192]);
        assert_eq!(whole_blocks(1_000_000_000), 1_000_001_536);
    }

    #[derive(Debug, Deserialize)]
    struct Sample {
        #[serde(default, deserialize_with = "deserialize_some")]
        size: Option<u64>,
    }

    #[test]
    fn a_configuration_accepts_bytes_or_a_size_with_a_unit() {
        let read = |text: &str| toml::from_str::<Sample>(text).map(|s| s.size);
        assert_eq!(read("").unwrap(), None);
        assert_eq!(read("size = 4096").unwrap(), Some(4096));
        assert_eq!(read("size = \"100GiB\"").unwrap(), Some(100 << 30));
        for wrong in ["size = -1", "size = \"100GiX\"", "size = true"] {
            assert!(read(wrong).is_err(), "{wrong}");
        }
    }
}
