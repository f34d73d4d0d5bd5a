//! Reads `node_id`, which is a number or the name of a StatefulSet's pod.

use serde::de::{Deserializer, Error, Unexpected, Visitor};
use std::fmt;

pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    deserializer.deserialize_any(NodeId)
}

struct NodeId;

impl Visitor<'_> for NodeId {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a number from 1, or a pod name such as \"metad-0\"")
    }

    fn visit_u64<E: Error>(self, id: u64) -> Result<u64, E> {
        Ok(id)
    }

    fn visit_i64<E: Error>(self, id: i64) -> Result<u64, E> {
        u64::try_from(id).map_err(|_| E::invalid_value(Unexpected::Signed(id), &self))
    }

    fn visit_str<E: Error>(self, name: &str) -> Result<u64, E> {
        id_of_pod(name).ok_or_else(|| E::invalid_value(Unexpected::Str(name), &self))
    }
}

/// Ordinals count from 0, and member IDs from 1.
fn id_of_pod(name: &str) -> Option<u64> {
    let (set, ordinal) = name.rsplit_once('-')?;
    let is_valid = !set.is_empty() && ordinal.bytes().all(|byte| byte.is_ascii_digit());
    let ordinal: u64 = ordinal.parse().ok().filter(|_| is_valid)?;
    ordinal.checked_add(1)
}
