//! The log of a run, in virtual time. It is printed on request.
//!
//! The digest of a run is a hash of the exact time of every line. Each message and disk operation draws its delay from
//! the seed, so a change of behaviour moves the later lines. A change of wording does not change the digest.

use std::collections::VecDeque;
use std::fmt::{self, Write};
use xxhash_rust::xxh3::Xxh3;

/// Lines kept for the report of a failed seed.
const TAIL_LINES: usize = 60;

pub(crate) struct Timeline {
    digest: Xxh3,
    show: bool,
    tail: VecDeque<String>,
}

impl Timeline {
    /// Creates an empty timeline. With `show`, each line is printed as it is added.
    pub(crate) fn new(show: bool) -> Self {
        Self {
            digest: Xxh3::new(),
            show,
            tail: VecDeque::new(),
        }
    }

    pub(crate) fn log(&mut self, now_ns: u64, what: fmt::Arguments<'_>) {
        let mut line = match self.tail.len() {
            TAIL_LINES => self.tail.pop_front().expect("the tail is full"),
            _ => String::new(),
        };
        line.clear();
        let (s, us) = (now_ns / 1_000_000_000, now_ns / 1_000 % 1_000_000);
        write!(line, "{s:4}.{us:06} {what}").expect("writing to a String cannot fail");
        self.digest.update(&now_ns.to_le_bytes());
        if self.show {
            println!("{line}");
        }
        self.tail.push_back(line);
    }

    pub(crate) fn digest(&self) -> u64 {
        self.digest.digest()
    }

    pub(crate) fn tail(&self) -> Vec<String> {
        self.tail.iter().cloned().collect()
    }
}
