//! Checks that unsafe code stays in the crates and modules that own kernel-visible memory. The compiler rejects unsafe
//! code that lacks an `allow` attribute, and this check rejects it outside those paths even with the attribute.

use anyhow::{Result, anyhow};

use crate::finding::Finding;
use crate::outline::{line_of, words};

/// The paths that may contain unsafe code: the io_uring reactor, generated code, ublk's device mappings and control
/// commands, and metad's LMDB map.
const ALLOWED_PATHS: &[&str] = &[
    "reactor/",
    "capnp/",
    "ublk/src/sys.rs",
    "control/node/src/raft/env.rs",
];

/// Reports each `unsafe` keyword in a file outside `ALLOWED_PATHS`.
pub(crate) fn check(file: &str, text: &str) -> Result<Vec<Finding>> {
    if !text.contains("unsafe") || ALLOWED_PATHS.iter().any(|path| file.starts_with(path)) {
        return Ok(Vec::new());
    }
    let tokens = text.parse().map_err(|error| anyhow!("{file}: {error}"))?;
    let found = words(tokens).into_iter().filter(|word| word == "unsafe");
    let text = "unsafe code is allowed only in the paths that tests/xtask/src/unsafe_code.rs lists";
    Ok(found
        .map(|word| Finding {
            file: file.to_owned(),
            line: line_of(word.span()),
            text: text.to_owned(),
        })
        .collect())
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn unsafe_blocks_outside_the_allowed_paths_are_found() {
        let text = "fn f() { unsafe { g() } } // unsafe\n";
        assert_eq!(check("server/store/src/lib.rs", text).unwrap().len(), 1);
        assert_eq!(check("ublk/src/queue.rs", text).unwrap().len(), 1);
        assert_eq!(check("ublk/src/sys.rs", text).unwrap(), []);
        assert_eq!(check("reactor/src/uring/ring.rs", text).unwrap(), []);
    }
}
