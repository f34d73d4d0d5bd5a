//! Undoes what editors, mail programs and password managers do to a text.

use std::borrow::Cow;

/// The byte order mark of UTF-8.
pub(crate) const BYTE_ORDER_MARK: &str = "\u{feff}";

/// Removes a byte order mark, and converts UTF-16 that has one, as Windows PowerShell writes it. Other input is returned
/// unchanged, so the result need not be valid UTF-8.
pub fn to_utf8(bytes: &[u8]) -> Cow<'_, [u8]> {
    let converted = match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => return rest.into(),
        [0xff, 0xfe, rest @ ..] => from_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => from_utf16(rest, u16::from_be_bytes),
        _ => None,
    };
    converted.map_or(bytes.into(), |text| text.into_bytes().into())
}

/// Like [`to_utf8`], but replaces invalid bytes. It is for a text that has a checksum or a signature.
pub fn to_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&to_utf8(bytes)).into_owned()
}

fn from_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Option<String> {
    let (pairs, []) = bytes.as_chunks() else {
        return None;
    };
    let characters = char::decode_utf16(pairs.iter().copied().map(unit));
    characters.map(Result::ok).collect()
}

/// Returns whether a character is white space, a byte order mark, a soft hyphen, or has no width.
pub(crate) fn is_invisible(c: char) -> bool {
    c.is_whitespace()
        || matches!(
            c,
            '\u{feff}' | '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}'
        )
}

/// Removes everything that cannot be part of a secret in Base64: comments from `#` to the end of the line, invisible
/// characters, quotation marks, and the `>` of a quoted mail.
pub fn compact(text: &str) -> String {
    text.split(['\n', '\r'])
        .flat_map(|line| line.chars().take_while(|c| *c != '#'))
        .filter(|c| !is_invisible(*c) && !">\"'`‘’“”".contains(*c))
        .collect()
}
