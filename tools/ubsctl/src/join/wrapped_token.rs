//! Reassembles a token that was wrapped into lines, which the shell passes as separate arguments.
//!
//! This must happen before the command line is parsed, because a line may begin with `-`. The token's checksum shows
//! where it ends.

use std::ffi::OsString;
use trust::Token;

/// The number of arguments that are examined. It exceeds the number of lines of any token.
const LINES_MAX: usize = 256;

/// Returns the command line with the token of `join` in one argument.
pub(crate) fn reassemble(arguments: impl Iterator<Item = OsString>) -> Vec<OsString> {
    let mut words = Vec::from_iter(arguments);
    let Some(verb) = words.iter().position(|word| word == "join") else {
        return words;
    };
    let found = (verb + 1..words.len())
        .take(LINES_MAX)
        .find_map(|start| Some((start, leading_tokens(&words[start..])?)));
    if let Some((start, (count, text))) = found {
        words[start] = text.into();
        words.drain(start + 1..start + count);
    }
    words
}

/// Returns the number and the concatenation of the first words, if they form a list of tokens.
fn leading_tokens(words: &[OsString]) -> Option<(usize, String)> {
    let (mut text, mut found, mut token_count) = (String::new(), None, 0);
    for (index, word) in words.iter().take(LINES_MAX).enumerate() {
        text.push_str(&word.to_string_lossy());
        let count = text.split(',').count();
        if count > token_count && text.split(',').all(|part| Token::parse(part).is_ok()) {
            found = Some((index + 1, text.clone()));
            token_count = count;
        }
    }
    found
}

#[cfg(test)]
mod test {
    use super::*;
    use trust::{Claims, ClusterKey, KeyRing, Role};

    fn reassembled(line: &str) -> String {
        let words = reassemble(line.split(' ').map(OsString::from));
        Vec::from_iter(words.iter().map(|word| word.to_str().unwrap())).join(" ")
    }

    #[test]
    fn tokens_may_be_wrapped_at_any_width() {
        let claims = Claims {
            id: uuid::Uuid::nil(),
            role: Role::Storage,
            issued_unix_ms: 1,
            expires_at: 2,
            members: vec!["192.0.2.1:7700".into()],
            name: String::new(),
            member: 0,
        };
        let ring = KeyRing::new(ClusterKey::generate());
        let token = ring.token(claims).unwrap().encode();
        let command = |text: &str| format!("ubsctl join --name a {text} --store b extra");
        for text in [format!("{token},{token}"), token] {
            for width in 10..=text.len() {
                let lines = text.as_bytes().chunks(width);
                let lines = Vec::from_iter(lines.map(|line| str::from_utf8(line).unwrap()));
                assert_eq!(reassembled(&command(&lines.join(" "))), command(&text));
            }
        }
    }

    #[test]
    fn other_command_lines_are_unchanged() {
        for line in [
            "ubsctl status",
            "ubsctl join",
            "ubsctl join ubs1a b --again",
        ] {
            assert_eq!(reassembled(line), line);
        }
    }
}
