//! Parses `host:port` addresses, in which the host is a name or an IP address.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// A network address. A host name is resolved again for each connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address(String);

impl FromStr for Address {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (host, port) = text.rsplit_once(':').unwrap_or_default();
        let bare = host.contains(':') && !host.starts_with('[');
        let plain = !host.is_empty() && !host.contains(char::is_whitespace) && !bare;
        if plain && matches!(port.parse::<u16>(), Ok(1..)) {
            return Ok(Self(text.to_owned()));
        }
        Err(format!(
            "{text:?} is not an address; use host:port, such as meta1:7700 or [::1]:7700"
        ))
    }
}

impl TryFrom<String> for Address {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        address.0
    }
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn host_names_and_ip_addresses_are_accepted_only_with_a_port() {
        for good in ["127.0.0.1:7700", "[::1]:7700", "meta1.example.org:7700"] {
            assert_eq!(good.parse::<Address>().unwrap().to_string(), good);
        }
        for wrong in [
            "meta1",
            ":7700",
            "meta1:0",
            "meta1:70000",
            "::1:7700",
            "a b:1",
            "",
        ] {
            let said = wrong.parse::<Address>().unwrap_err();
            assert!(said.contains("use host:port"), "{said}");
        }
    }
}
