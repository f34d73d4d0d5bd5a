//! Reads `advertise`, which may omit the port. Kubernetes provides a node's address without one, and an IPv6 address
//! would need brackets before a port.

use serde::de::{Deserialize as _, Deserializer, Error as _};
use std::net::{IpAddr, SocketAddr};

/// An address without a port gets port 0, which stands for the port in use.
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<SocketAddr>, D::Error> {
    let text = String::deserialize(deserializer)?;
    match text.parse::<IpAddr>() {
        Ok(ip) => Ok(Some(SocketAddr::new(ip, 0))),
        Err(_) => text.parse().map(Some).map_err(D::Error::custom),
    }
}
