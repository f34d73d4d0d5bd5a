//! Locates the runtime directories of clientd that earlier releases wrote (`tests/stored`).

use std::path::{Path, PathBuf};

/// Returns the directories of the release `first` and of all later ones.
pub(crate) fn runtime_dirs_since(first: &str) -> Vec<PathBuf> {
    let version = |name: &str| Vec::from_iter(name.split('.').map(|n| n.parse::<u32>().unwrap()));
    let all = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/stored");
    let dirs: Vec<PathBuf> = std::fs::read_dir(all)
        .unwrap()
        .map(Result::unwrap)
        .filter(|entry| entry.path().is_dir())
        .filter(|release| version(release.file_name().to_str().unwrap()) >= version(first))
        .map(|release| release.path().join("clientd"))
        .collect();
    assert!(!dirs.is_empty());
    dirs
}

/// Creates the directory of the release that `tests/stored/make.sh` records.
pub(crate) fn new_runtime_dir() -> PathBuf {
    let into = std::env::var_os("UBS_STORED_INTO");
    let dir =
        PathBuf::from(into.expect("UBS_STORED_INTO: a directory for the data")).join("clientd");
    std::fs::create_dir_all(&dir).unwrap();
    dir
}
