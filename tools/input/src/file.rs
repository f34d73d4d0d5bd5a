//! Reads TOML configuration files. It accepts a byte order mark, and explains errors that come from a wrong encoding or
//! from look-alike characters.

use serde::de::DeserializeOwned;
use std::fs::File;
use std::io::{self, Read as _};
use std::ops::Range;
use std::path::{Path, PathBuf};

/// The largest configuration file, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The reason why a configuration cannot be read. Every message names the file.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    #[error("cannot read the configuration {path}: {source}")]
    Unreadable { path: PathBuf, source: io::Error },
    #[error("{path} is larger than 1 MiB, so it is not a configuration file; check the path")]
    TooLarge { path: PathBuf },
    #[error("{path} is {what}; save it as UTF-8")]
    Encoding { path: PathBuf, what: &'static str },
    /// Invalid TOML, an unknown key, or a value of the wrong type.
    #[error("{path}: {source}{hint}")]
    Malformed {
        path: PathBuf,
        /// The parser's error, which quotes the line.
        source: Box<toml::de::Error>,
        /// A hint about the likely cause, such as a look-alike character. May be empty.
        hint: String,
    },
}

impl FileError {
    pub fn is_absent(&self) -> bool {
        matches!(self, Self::Unreadable { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

pub fn read_toml<T: DeserializeOwned>(path: &Path) -> Result<T, FileError> {
    let path_owned = || path.to_owned();
    let bytes = read_bounded(path).map_err(|source| FileError::Unreadable {
        path: path_owned(),
        source,
    })?;
    let bytes = bytes.ok_or_else(|| FileError::TooLarge { path: path_owned() })?;
    let text = match String::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => text,
        other => {
            let bytes = other.map_or_else(|e| e.into_bytes(), String::into_bytes);
            let what = encoding(&bytes);
            let path = path_owned();
            return Err(FileError::Encoding { path, what });
        }
    };
    let text = text.strip_prefix('\u{feff}').unwrap_or(&text);
    toml::from_str(text).map_err(|source| FileError::Malformed {
        path: path_owned(),
        hint: look_alike_hint(text, source.span()) + ip_address_hint(source.message()),
        source: Box::new(source),
    })
}

/// Reads a file, or returns `None` if it is too large. Devices and pipes have no length, so the read has a limit as
/// well.
fn read_bounded(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let file = File::open(path)?;
    if file.metadata()?.len() > FILE_BYTES_MAX {
        return Ok(None);
    }
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    Ok((bytes.len() as u64 <= FILE_BYTES_MAX).then_some(bytes))
}

fn encoding(bytes: &[u8]) -> &'static str {
    let wide = matches!(
        bytes,
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [0, _, ..] | [_, 0, ..]
    );
    if wide {
        "text in UTF-16"
    } else {
        "not text in UTF-8"
    }
}

/// Returns a hint that names the first look-alike or invisible character on the lines of the error.
fn look_alike_hint(text: &str, at: Option<Range<usize>>) -> String {
    let Some(at) = at else {
        return String::new();
    };
    let first = text
        .get(..at.start)
        .map_or(0, |before| before.rfind('\n').map_or(0, |n| n + 1));
    let end = text.get(at.end..).and_then(|after| after.find('\n'));
    let last = end.map_or(text.len(), |n| at.end + n);
    let lines = text.get(first..last).unwrap_or(text);
    let Some((c, what)) = lines.chars().find_map(|c| Some((c, looks_like(c)?))) else {
        return String::new();
    };
    let line = text[..first].lines().count() + 1;
    let code = u32::from(c);
    format!(
        "from line {line} on there is U+{code:04X}, {what}: replace it with the plain ASCII character\n"
    )
}

/// Returns a hint for a host name where an IP address is required. A daemon advertises its listen address to others,
/// and a machine's own name often resolves to 127.0.1.1 on that machine.
fn ip_address_hint(message: &str) -> &'static str {
    if message.contains("socket address") {
        "write IP:PORT here, such as 192.0.2.1:4420: a host name may resolve to 127.0.1.1 on this machine, which \
         other machines cannot reach\n"
    } else {
        ""
    }
}

fn looks_like(c: char) -> Option<&'static str> {
    match c {
        '\u{a0}' | '\u{202f}' => Some("a no-break space, which only looks like a space"),
        '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}' => Some("an invisible character"),
        '\u{2018}'..='\u{201f}' | '«' | '»' => {
            Some("a typographic quote, which TOML does not accept as a quote")
        }
        '\u{2010}'..='\u{2015}' | '\u{2212}' => Some("a dash that is not a minus sign"),
        c if c.is_whitespace() && !c.is_ascii() => Some("which only looks like a space"),
        _ => None,
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use serde::Deserialize;

    #[derive(Debug, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Sample {
        name: String,
    }

    fn read(bytes: &[u8]) -> Result<String, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.toml");
        std::fs::write(&path, bytes).unwrap();
        let read = read_toml::<Sample>(&path).map(|sample| sample.name);
        read.map_err(|e| e.to_string())
    }

    #[test]
    fn crlf_and_a_byte_order_mark_are_accepted_and_wrong_encodings_are_named() {
        assert_eq!(read(b"name = \"a\"\r\n"), Ok("a".into()));
        assert_eq!(read(b"\xef\xbb\xbfname = \"a\""), Ok("a".into()));
        let wide: Vec<u8> = "name = \"a\""
            .encode_utf16()
            .flat_map(u16::to_le_bytes)
            .collect();
        for bytes in [[&[0xff, 0xfe], &wide[..]].concat(), wide] {
            let said = read(&bytes).unwrap_err();
            assert!(
                said.contains("x.toml is text in UTF-16; save it as UTF-8"),
                "{said}"
            );
        }
        let said = read(b"name = \"\xe4\"").unwrap_err();
        assert!(said.contains("not text in UTF-8"), "{said}");
    }

    #[test]
    fn a_character_that_looks_like_another_one_is_named_with_its_line() {
        assert_eq!(
            read("name = \"a\u{a0}b\"".as_bytes()),
            Ok("a\u{a0}b".into())
        );
        for (text, code) in [
            ("# all\nname\u{a0}= \"a\"\n", "U+00A0"),
            ("# all\n\u{a0}name = \"a\"\n", "U+00A0"),
            ("# all\nname = “a”\n", "U+201C"),
        ] {
            let said = read(text.as_bytes()).unwrap_err();
            assert!(said.contains(code) && said.contains("line 2"), "{said}");
        }
        let said = read(b"nam = \"a\"").unwrap_err();
        assert!(!said.contains("U+"), "{said}");
    }

    #[test]
    fn a_host_name_in_place_of_an_ip_address_gets_a_hint() {
        #[derive(Debug, Deserialize)]
        struct Listens {
            #[expect(dead_code, reason = "only read")]
            listen: std::net::SocketAddr,
        }
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.toml");
        std::fs::write(&path, "listen = \"node1:4420\"").unwrap();
        let said = read_toml::<Listens>(&path).unwrap_err().to_string();
        assert!(
            said.contains("line 1") && said.contains("write IP:PORT"),
            "{said}"
        );
    }

    #[test]
    fn a_file_above_one_mebibyte_and_an_endless_device_are_refused() {
        let mut text = b"name = \"a\"".to_vec();
        text.resize(1 << 20, b' ');
        assert_eq!(read(&text), Ok("a".into()));
        text.push(b' ');
        assert!(read(&text).unwrap_err().contains("larger than 1 MiB"));
        let endless = read_toml::<Sample>(Path::new("/dev/zero"));
        assert!(matches!(endless, Err(FileError::TooLarge { .. })));
    }
}
