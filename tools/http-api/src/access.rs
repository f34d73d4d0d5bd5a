//! Decides who may send a request: a client that has the token, names this server, and is no page of another site.

use crate::error::Refusal;
use axum::http::header::{AUTHORIZATION, HOST, ORIGIN};
use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use control_api::key_files::read_secret;
use operations::Failure;
use ring::digest::{SHA256, digest};
use std::net::IpAddr;
use std::path::Path;
use uuid::Uuid;

/// Nothing limits the rate of guesses, so a token must be too long to guess.
const TOKEN_CHARACTERS_MIN: usize = 32;
const TOKEN_CHARACTERS_MAX: usize = 1024;

/// Only the digest is kept. The time of a comparison then says nothing about the token.
pub struct Token(Vec<u8>);

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Token")
    }
}

impl Token {
    fn of(text: &str) -> Self {
        Self(digest(&SHA256, text.as_bytes()).as_ref().to_vec())
    }

    /// Returns a new token, and its text.
    pub fn random() -> (Self, String) {
        let text = Uuid::new_v4().simple().to_string();
        (Self::of(&text), text)
    }

    pub fn read(path: &Path) -> Result<Self, Failure> {
        let shown = path.display();
        let invalid = |fault: &str| {
            Failure::usage(format!(
                "the token file {shown} {fault}; create one with `(umask 077; openssl rand -hex 32 > {shown})`"
            ))
        };
        let text = read_secret(path)?.ok_or_else(|| invalid("does not exist"))?;
        let text = text.trim();
        let has_length = (TOKEN_CHARACTERS_MIN..=TOKEN_CHARACTERS_MAX).contains(&text.len());
        if !has_length || !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(invalid(&format!(
                "must hold one line of {TOKEN_CHARACTERS_MIN} to {TOKEN_CHARACTERS_MAX} ASCII characters without spaces"
            )));
        }
        Ok(Self::of(text))
    }
}

#[derive(Debug)]
pub struct Access {
    pub token: Token,
    /// The names under which clients reach the server, besides loopback and the address of their connection.
    pub host_names: Vec<String>,
}

/// How a client has reached the server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Endpoint {
    pub(crate) address: IpAddr,
    pub(crate) is_tls: bool,
}

fn text(value: &HeaderValue) -> &str {
    value.to_str().unwrap_or_default()
}

impl Access {
    /// Refuses another host name, which a site could point at this server, and a request from a page of another site.
    /// The port is not compared, because tunnels change it.
    pub(crate) fn check_site(
        &self,
        headers: &HeaderMap,
        endpoint: Endpoint,
    ) -> Result<(), Refusal> {
        let forbidden =
            |message: String| Refusal::new(StatusCode::FORBIDDEN, Failure::Forbidden(message));
        let host = headers.get(HOST).map_or("", text);
        let authority = host
            .parse::<Authority>()
            .ok()
            .filter(|_| !host.contains('@'));
        if !authority.is_some_and(|authority| self.is_own_name(authority.host(), endpoint.address))
        {
            return Err(forbidden(format!(
                "{host:?} is not a name of this server; if it should be, add it with `ubsctl serve --host-name`"
            )));
        }
        // A proxy in front of a plaintext listener may add TLS.
        let is_own = |origin: &str| {
            let plain = origin.strip_prefix("http://").filter(|_| !endpoint.is_tls);
            origin
                .strip_prefix("https://")
                .or(plain)
                .is_some_and(|origin| origin.eq_ignore_ascii_case(host))
        };
        match headers
            .get_all(ORIGIN)
            .iter()
            .map(text)
            .find(|origin| !is_own(origin))
        {
            None => Ok(()),
            Some(origin) => Err(forbidden(format!(
                "a page of {origin:?} may not use this API; open the dashboard of {host}, or send no Origin header"
            ))),
        }
    }

    fn is_own_name(&self, host: &str, local: IpAddr) -> bool {
        let bare = |name: &str| {
            name.trim_matches(['[', ']'])
                .trim_end_matches('.')
                .to_ascii_lowercase()
        };
        let name = bare(host);
        let is_local = |address: IpAddr| address.is_loopback() || address == local.to_canonical();
        name == "localhost"
            || name.parse().is_ok_and(is_local)
            || self.host_names.iter().any(|own| bare(own) == name)
    }

    pub(crate) fn check_token(&self, headers: &HeaderMap) -> Result<(), Refusal> {
        let given = headers
            .get(AUTHORIZATION)
            .and_then(|value| text(value).split_once(' '));
        let message = match given.filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer")) {
            Some((_, token)) if Token::of(token.trim()).0 == self.token.0 => return Ok(()),
            Some(_) => {
                "the token is wrong; use the one in the token file of `ubsctl serve`, or in the link that it printed"
            }
            None => "the request has no token; add the header `Authorization: Bearer TOKEN`",
        };
        Err(Refusal::new(
            StatusCode::UNAUTHORIZED,
            Failure::Forbidden(message.into()),
        ))
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use std::os::unix::fs::PermissionsExt as _;

    fn access() -> Access {
        Access {
            token: Token::of("secret"),
            host_names: vec!["Storage.example".into()],
        }
    }

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let given = pairs.iter().filter(|(_, value)| !value.is_empty());
        given
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect()
    }

    fn accepts(host: &str, origin: &str, is_tls: bool) -> bool {
        let endpoint = Endpoint {
            address: "::ffff:192.0.2.7".parse().unwrap(),
            is_tls,
        };
        access()
            .check_site(&headers(&[("host", host), ("origin", origin)]), endpoint)
            .is_ok()
    }

    #[test]
    fn only_the_names_of_this_server_are_accepted() {
        for own in [
            "localhost:9",
            "127.0.0.1",
            "[::1]:7780",
            "192.0.2.7:7780",
            "storage.EXAMPLE.:443",
        ] {
            assert!(accepts(own, "", false), "{own}");
        }
        for other in [
            "",
            "other.example",
            "localhost.other.example",
            "192.0.2.8",
            "other.example@localhost",
            "a b",
        ] {
            assert!(!accepts(other, "", false), "{other}");
        }
    }

    #[test]
    fn only_pages_of_the_same_origin_are_accepted() {
        assert!(accepts("localhost:1", "http://localhost:1", false));
        assert!(accepts("storage.example", "https://storage.example", false));
        for origin in [
            "null",
            "http://localhost:2",
            "http://other.example",
            "localhost:1",
        ] {
            assert!(!accepts("localhost:1", origin, false), "{origin}");
        }
        assert!(!accepts("localhost:1", "http://localhost:1", true));
    }

    #[test]
    fn only_the_whole_token_is_accepted() {
        let accepts = |value| {
            access()
                .check_token(&headers(&[("authorization", value)]))
                .is_ok()
        };
        assert!(accepts("Bearer secret") && accepts("bearer  secret"));
        for wrong in [
            "",
            "Bearer",
            "Bearer ",
            "Bearer secre",
            "Bearer secrets",
            "Basic secret",
            "secret",
        ] {
            assert!(!accepts(wrong), "{wrong}");
        }
    }

    #[test]
    fn a_token_file_must_be_private_and_long() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("token");
        let read = |text: &str, mode| {
            std::fs::write(&path, text).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
            Token::read(&path).map(|token| token.0)
        };
        let long = "x".repeat(TOKEN_CHARACTERS_MIN);
        assert_eq!(
            read(&format!("\u{feff}{long}\r\n"), 0o640),
            Ok(Token::of(&long).0)
        );
        for (text, mode) in [
            (long.as_str(), 0o644),
            (&long[1..], 0o600),
            ("", 0o600),
            (&format!("{long}\n{long}"), 0o600),
        ] {
            assert!(
                matches!(read(text, mode), Err(Failure::Usage(_))),
                "{text:?} {mode:o}"
            );
        }
    }
}
