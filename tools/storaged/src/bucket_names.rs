//! Lists the bucket files of this server, so that metad places S3 slices where their bucket can be used.

use std::collections::BTreeSet;
use std::path::Path;

/// The maximum number of directory entries that are examined. It is below metad's limit for a report.
const ENTRIES_MAX: usize = 1024;

/// Returns the names of the bucket files in a directory. A server whose directory is missing or unreadable has none.
pub(crate) fn bucket_names(directory: &Path) -> BTreeSet<String> {
    let Ok(entries) = std::fs::read_dir(directory) else {
        return BTreeSet::new();
    };
    let files = entries.take(ENTRIES_MAX).filter_map(Result::ok);
    let files = files.filter_map(|entry| entry.file_name().into_string().ok());
    files
        .filter_map(|file| file.strip_suffix(".toml").map(str::to_owned))
        .collect()
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_bucket_files_are_listed() {
        let dir = tempfile::tempdir().unwrap();
        assert!(bucket_names(&dir.path().join("missing")).is_empty());
        for file in ["site.toml", "site.key", "old.toml.bak"] {
            std::fs::write(dir.path().join(file), "").unwrap();
        }
        assert_eq!(Vec::from_iter(bucket_names(dir.path())), ["site"]);
    }
}
