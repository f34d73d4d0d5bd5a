//! The staged volumes that the node plugin may trim.
//!
//! kubelet does not stage volumes again when the plugin restarts, so the list is a directory with an empty file for
//! each volume.

use shardmap::units::VolumeId;
use std::fs;
use std::io::{self, ErrorKind};
use std::path::PathBuf;

#[derive(Debug)]
pub(super) struct TrimList(pub(super) PathBuf);

impl TrimList {
    pub(super) fn contains(&self, volume: VolumeId) -> io::Result<bool> {
        fs::exists(self.0.join(volume.to_string()))
    }

    pub(super) fn set(&self, volume: VolumeId, is_listed: bool) -> io::Result<()> {
        let file = self.0.join(volume.to_string());
        if is_listed {
            fs::create_dir_all(&self.0)?;
            return fs::write(file, "");
        }
        match fs::remove_file(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }
}
