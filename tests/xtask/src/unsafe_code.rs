//! Checks that unsafe code stays in the crates and modules that own kernel-visible memory. The compiler rejects unsafe
//! code that lacks an `allow` attribute, and this check rejects it outside those paths even with the attribute.

use crate::finding::Finding;
use crate::lexer::Token;

/// The paths that may contain unsafe code: the io_uring reactor, generated code, ublk's device mappings and control
/// commands, and metad's LMDB map.
const ALLOWED_PATHS: &[&str] = &[
    "reactor/",
    "capnp/",
    "ublk/src/sys.rs",
    "control/node/src/raft/env.rs",
];

/// Reports each `unsafe` keyword in a file outside `ALLOWED_PATHS`.
pub(crate) fn check(file: &str, tokens: &[Token]) -> Vec<Finding> {
    if ALLOWED_PATHS.iter().any(|path| file.starts_with(path)) {
        return Vec::new();
    }
    let found = tokens.iter().filter(|t| t.is_word("unsafe"));
    let text = "unsafe code is allowed only in the paths that tests/xtask/src/unsafe_code.rs lists";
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
    fn unsafe_blocks_outside_the_allowed_paths_are_found() {
        let text = "fn f() { unsafe { g() } } // unsafe\n";
        assert_eq!(check("server/store/src/lib.rs", &tokens(text)).len(), 1);
        assert_eq!(check("ublk/src/queue.rs", &tokens(text)).len(), 1);
        assert_eq!(check("ublk/src/sys.rs", &tokens(text)), []);
        assert_eq!(check("reactor/src/uring/ring.rs", &tokens(text)), []);
    }
}
