//! Checks that the machine has the programs and the space that a benchmark needs.

use anyhow::{Context, Result, bail};
use std::path::Path;

/// The `f_type` of tmpfs in the result of `statfs`.
const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;

/// The error for a prerequisite that the machine lacks. The benchmark is then reported as absent, not as failed.
#[derive(Debug)]
pub(super) struct Missing(pub(super) String);

impl std::fmt::Display for Missing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Missing {}

pub(super) fn require_program(name: &str) -> Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    if !std::env::split_paths(&path).any(|dir| dir.join(name).is_file()) {
        bail!(Missing(format!("{name} is not installed")));
    }
    Ok(())
}

/// Requires room for `bytes` in `dir`. On tmpfs, the machine must also have that much memory available.
pub(super) fn require_space(dir: &Path, bytes: u64) -> Result<()> {
    let stats = rustix::fs::statvfs(dir).with_context(|| dir.display().to_string())?;
    let mut free = stats.f_bavail.saturating_mul(stats.f_frsize);
    if is_in_memory(dir)? {
        free = free.min(memory_bytes("/proc/meminfo", "MemAvailable:")?);
    }
    if free < bytes {
        let (needed, free, dir) = (bytes >> 20, free >> 20, dir.display());
        bail!(Missing(format!(
            "needs {needed} MiB in {dir}, but only {free} MiB are available"
        )));
    }
    Ok(())
}

/// Requires that `dir` is on a disk, and has room for `bytes`.
pub(super) fn require_disk(dir: &Path, bytes: u64) -> Result<()> {
    if is_in_memory(dir)? {
        let dir = dir.display();
        bail!(Missing(format!(
            "{dir} is in memory; name a directory on a disk with --disk"
        )));
    }
    require_space(dir, bytes)
}

fn is_in_memory(dir: &Path) -> Result<bool> {
    let stats = rustix::fs::statfs(dir).with_context(|| dir.display().to_string())?;
    Ok(stats.f_type == TMPFS_MAGIC)
}

/// Reads a line such as `VmRSS: 1234 kB` from a file in `/proc`, and returns its value in bytes.
pub(super) fn memory_bytes(path: &str, field: &str) -> Result<u64> {
    let text = std::fs::read_to_string(path).with_context(|| path.to_owned())?;
    let line = text.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.and_then(|rest| rest.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    Ok(kib.with_context(|| format!("{path} has no {field}"))? * 1024)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn missing_space_and_programs_are_reported_as_missing() {
        let dir = std::env::temp_dir();
        assert!(require_space(&dir, 1).is_ok());
        assert!(require_space(&dir, u64::MAX).unwrap_err().is::<Missing>());
        assert!(require_program("sh").is_ok());
        let error = require_program("no-such-program").unwrap_err();
        assert!(error.is::<Missing>());
    }
}
