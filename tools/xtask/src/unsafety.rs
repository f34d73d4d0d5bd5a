//! Unsafe code stays in the rooms that own kernel-visible memory: the compiler refuses it where it is not allowed, and
//! this where it may not be.

use crate::Finding;
use crate::lexer::Token;

/// The ring, and generated code; ublk maps device memory and fills control commands, metad opens LMDB's map.
const ROOMS: &[&str] = &[
    "reactor/",
    "capnp/",
    "ublk/src/sys.rs",
    "control/node/src/raft/env.rs",
];

/// No file outside of those rooms has the word.
pub(crate) fn check(file: &str, tokens: &[Token]) -> Vec<Finding> {
    if ROOMS.iter().any(|room| file.starts_with(room)) {
        return Vec::new();
    }
    let found = tokens.iter().filter(|t| t.is_word("unsafe"));
    let text = "unsafe code belongs into reactor or ublk's sys module";
    found
        .map(|t| Finding {
            file: file.to_owned(),
            line: t.line,
            text: text.to_owned(),
        })
        .collect()
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::lexer::tokens;

    #[test]
    fn unsafe_blocks_outside_their_rooms_are_found() {
        let text = "fn f() { unsafe { g() } } // unsafe\n";
        assert_eq!(check("store/src/lib.rs", &tokens(text)).len(), 1);
        assert_eq!(check("ublk/src/queue.rs", &tokens(text)).len(), 1);
        assert_eq!(check("ublk/src/sys.rs", &tokens(text)), []);
        assert_eq!(check("reactor/src/uring/ring.rs", &tokens(text)), []);
    }
}
