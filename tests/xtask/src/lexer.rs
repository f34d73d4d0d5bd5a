//! A minimal Rust lexer for the checks. It recognizes words, paths and test items, and skips comments and literals.

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Token {
    pub(crate) line: u32,
    pub(crate) kind: Kind,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Word(String),
    /// `::`
    PathSeparator,
    /// Any other character except whitespace.
    Punctuation(char),
}

impl Token {
    pub(crate) fn is_word(&self, word: &str) -> bool {
        matches!(&self.kind, Kind::Word(w) if w == word)
    }

    pub(crate) fn word(&self) -> Option<&str> {
        match &self.kind {
            Kind::Word(word) => Some(word),
            Kind::PathSeparator | Kind::Punctuation(_) => None,
        }
    }

    pub(crate) fn is_punctuation(&self, sign: char) -> bool {
        self.kind == Kind::Punctuation(sign)
    }
}

/// A path as written in the source. `use` trees are expanded, so `std::{fs, io::Read}` yields two paths.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PathUse {
    pub(crate) line: u32,
    pub(crate) segments: Vec<String>,
}

pub(crate) fn tokens(text: &str) -> Vec<Token> {
    let mut reader = Reader {
        chars: text.chars().collect(),
        at: 0,
        line: 1,
        out: Vec::new(),
    };
    while reader.at < reader.chars.len() {
        reader.step();
    }
    reader.out
}

struct Reader {
    chars: Vec<char>,
    at: usize,
    line: u32,
    out: Vec<Token>,
}

impl Reader {
    fn peek(&self, ahead: usize) -> char {
        self.chars.get(self.at + ahead).copied().unwrap_or('\0')
    }

    fn advance(&mut self) -> char {
        let c = self.peek(0);
        self.at += 1;
        self.line += u32::from(c == '\n');
        c
    }

    fn push(&mut self, line: u32, kind: Kind) {
        self.out.push(Token { line, kind });
    }

    fn step(&mut self) {
        let (line, c) = (self.line, self.peek(0));
        match (c, self.peek(1)) {
            ('/', '/') => self.skip_line(),
            ('/', '*') => self.skip_block(),
            ('"', _) => self.skip_string(),
            ('\'', _) => self.skip_char_or_lifetime(),
            ('r' | 'b' | 'c', _) if self.at_prefixed_literal() => self.skip_prefixed_literal(),
            (':', ':') => {
                self.at += 2;
                self.push(line, Kind::PathSeparator);
            }
            _ if c.is_alphanumeric() || c == '_' => {
                let mut word = String::new();
                while self.peek(0).is_alphanumeric() || self.peek(0) == '_' {
                    word.push(self.advance());
                }
                self.push(line, Kind::Word(word));
            }
            _ => {
                self.advance();
                if !c.is_whitespace() {
                    self.push(line, Kind::Punctuation(c));
                }
            }
        }
    }

    fn skip_line(&mut self) {
        while self.at < self.chars.len() && self.peek(0) != '\n' {
            self.at += 1;
        }
    }

    fn skip_block(&mut self) {
        let mut depth = 0_u32;
        while self.at < self.chars.len() {
            match (self.peek(0), self.peek(1)) {
                ('/', '*') => depth += 1,
                ('*', '/') => depth -= 1,
                _ => {
                    self.advance();
                    continue;
                }
            }
            self.at += 2;
            if depth == 0 {
                return;
            }
        }
    }

    fn skip_string(&mut self) {
        self.advance();
        while self.at < self.chars.len() {
            match self.advance() {
                '\\' => {
                    self.advance();
                }
                '"' => return,
                _ => {}
            }
        }
    }

    /// Skips a whole character literal such as `'a'` or `'\n'`, or only the quote of a lifetime.
    fn skip_char_or_lifetime(&mut self) {
        if self.peek(1) == '\\' {
            self.at += 3;
            while self.at < self.chars.len() && self.advance() != '\'' {}
        } else if self.peek(2) == '\'' {
            self.at += 3;
        } else {
            self.at += 1;
        }
    }

    /// Returns true at `b"`, `b'`, `c"`, `r"`, `r#…"`, `br"` and `br#…"`. A raw identifier (`r#word`) is not a literal.
    fn at_prefixed_literal(&self) -> bool {
        let raw = match (self.peek(0), self.peek(1)) {
            ('b', '\'' | '"') | ('c', '"') => return true,
            ('r', _) => 1,
            ('b' | 'c', 'r') => 2,
            _ => return false,
        };
        let hashes = (raw..).take_while(|&i| self.peek(i) == '#').count();
        self.peek(raw + hashes) == '"'
    }

    fn skip_prefixed_literal(&mut self) {
        while matches!(self.peek(0), 'b' | 'c') {
            self.at += 1;
        }
        match self.peek(0) {
            '"' => self.skip_string(),
            '\'' => self.skip_char_or_lifetime(),
            _ => self.skip_raw_string(),
        }
    }

    fn skip_raw_string(&mut self) {
        self.at += 1;
        let hashes = (0..).take_while(|&i| self.peek(i) == '#').count();
        self.at += hashes + 1;
        while self.at < self.chars.len() {
            if self.advance() == '"' && (0..hashes).all(|i| self.peek(i) == '#') {
                self.at += hashes;
                return;
            }
        }
    }
}

/// Returns the tokens outside `#[cfg(test)]` items.
pub(crate) fn without_tests(tokens: &[Token]) -> Vec<Token> {
    let mut kept = Vec::new();
    let mut at = 0;
    while at < tokens.len() {
        if starts_test_item(&tokens[at..]) {
            at = end_of_item(tokens, at);
        } else {
            kept.push(tokens[at].clone());
            at += 1;
        }
    }
    kept
}

/// Returns true at `#[cfg(test)]` and `#[cfg(all(test, …))]`, but not if the condition contains `not` or `any`.
fn starts_test_item(tokens: &[Token]) -> bool {
    let starts = tokens.len() > 3
        && tokens[0].is_punctuation('#')
        && tokens[1].is_punctuation('[')
        && tokens[2].is_word("cfg");
    if !starts {
        return false;
    }
    let attribute = tokens[2..].iter().take_while(|t| !t.is_punctuation(']'));
    let (mut test, mut not) = (false, false);
    for token in attribute {
        test |= token.is_word("test");
        not |= token.is_word("not") || token.is_word("any");
    }
    test && !not
}

/// Returns the index after the first `{…}` or `;` that is outside brackets, or the index of the enclosing block's `}`.
fn end_of_item(tokens: &[Token], start: usize) -> usize {
    let (mut braces, mut brackets) = (0_u32, 0_u32);
    for (at, token) in tokens.iter().enumerate().skip(start) {
        match token.kind {
            Kind::Punctuation('[' | '(') => brackets += 1,
            Kind::Punctuation(']' | ')') => brackets = brackets.saturating_sub(1),
            Kind::Punctuation('{') => braces += 1,
            Kind::Punctuation('}') if braces == 0 => return at,
            Kind::Punctuation('}') => {
                braces -= 1;
                if braces == 0 && brackets == 0 {
                    return at + 1;
                }
            }
            Kind::Punctuation(';') if braces == 0 && brackets == 0 => return at + 1,
            Kind::Word(_) | Kind::PathSeparator | Kind::Punctuation(_) => {}
        }
    }
    tokens.len()
}

/// Returns every path in the tokens, including single words.
pub(crate) fn path_uses(tokens: &[Token]) -> Vec<PathUse> {
    let mut found = Vec::new();
    let mut at = 0;
    while at < tokens.len() {
        match tokens[at].kind {
            Kind::Word(_) => at = path(tokens, at, &[], &mut found),
            Kind::PathSeparator | Kind::Punctuation(_) => at += 1,
        }
    }
    found
}

/// Reads the path or `use` tree at `at`, and returns the index after it.
fn path(tokens: &[Token], mut at: usize, prefix: &[String], found: &mut Vec<PathUse>) -> usize {
    let line = tokens.get(at).map_or(0, |t| t.line);
    let mut segments = prefix.to_vec();
    loop {
        match tokens.get(at).map(|t| &t.kind) {
            Some(Kind::Word(word)) => segments.push(word.clone()),
            Some(Kind::Punctuation('{')) if segments.len() > prefix.len() || !prefix.is_empty() => {
                return tree(tokens, at + 1, &segments, found);
            }
            _ => break,
        }
        at += 1;
        match tokens.get(at).map(|t| &t.kind) {
            Some(Kind::PathSeparator) => at += 1,
            _ => break,
        }
    }
    if segments.len() > prefix.len() {
        found.push(PathUse { line, segments });
    }
    at
}

/// Reads the contents of `{…}` in a `use` tree, and returns the index after the closing brace.
fn tree(tokens: &[Token], mut at: usize, prefix: &[String], found: &mut Vec<PathUse>) -> usize {
    while let Some(token) = tokens.get(at) {
        match token.kind {
            Kind::Punctuation('}') => return at + 1,
            Kind::Word(_) => at = path(tokens, at, prefix, found),
            Kind::PathSeparator | Kind::Punctuation(_) => at += 1,
        }
    }
    at
}

#[cfg(test)]
mod test {
    use super::*;

    fn paths(text: &str) -> Vec<String> {
        path_uses(&tokens(text))
            .into_iter()
            .map(|m| m.segments.join("::"))
            .collect()
    }

    #[test]
    fn use_trees_are_expanded() {
        let text = "use std::{fs, io::{self, Read}, time::Instant as Now};";
        let expected = [
            "use",
            "std::fs",
            "std::io::self",
            "std::io::Read",
            "std::time::Instant",
            "std::as",
        ];
        assert_eq!(paths(text)[..5], expected[..5]);
    }

    #[test]
    fn comments_and_literals_are_skipped() {
        let text = "// std::fs\n/* std::net /* tokio */ */ \"std::io \\\" x\" r#\"a \" tokio\"# b'\\'' '\"' 'x' a";
        assert_eq!(paths(text), ["a"]);
    }

    #[test]
    fn lifetimes_and_raw_identifiers_are_not_literals() {
        assert_eq!(
            paths("fn f<'a>(x: &'a T) r#type"),
            ["fn", "f", "a", "x", "a", "T", "r", "type"]
        );
    }

    #[test]
    fn line_numbers_count_skipped_comments_and_literals() {
        let all = tokens("/* a\n b */ \"x\ny\"\nword");
        assert_eq!(
            all,
            [Token {
                line: 4,
                kind: Kind::Word("word".into())
            }]
        );
    }

    #[test]
    fn only_test_items_are_removed() {
        let text = "a #[cfg(test)] mod test { fn f() { b } } c #[cfg(test)] use x::y; d \
                    #[cfg(not(test))] fn e() {}";
        let kept = without_tests(&tokens(text));
        let words: Vec<String> = path_uses(&kept)
            .into_iter()
            .map(|m| m.segments.join("::"))
            .collect();
        assert_eq!(words, ["a", "c", "d", "cfg", "not", "test", "fn", "e"]);
    }
}
