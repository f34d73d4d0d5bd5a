//! `ubsctl backup new-key`: creates the key file for encrypted backups.

use crate::failure::Failure;
use crate::output::{Format, eprint_line, print_detail};
use control_api::key_files::write_secret;
use serde_json::json;
use std::path::Path;
use trust::BackupKey;

pub(super) fn run(file: &Path, format: Format) -> Result<(), Failure> {
    let name = file.display().to_string();
    if file.symlink_metadata().is_ok() {
        return Err(Failure::Unsafe(format!(
            "{name} already exists, and backups may need the key in it; choose another file"
        )));
    }
    write_secret(file, &BackupKey::generate())?;
    let pairs = [("key file", name.clone())];
    print_detail(format, "BackupKey", &name, &pairs, json!({ "file": name }));
    if format == Format::Table {
        eprint_line(
            "ubsctl: set `key_file` in the bucket file to this file, and save its line in a password manager; \
             without it, the backups cannot be restored",
        );
    }
    Ok(())
}
