//! A full Debian root file system for scripts that need systemd. `mmdebstrap` builds it once, and it is cached.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::kernel::{cache_home, output};

const SUITE: &str = "bookworm";
/// The packages that booting and the scripts need in addition to the minimal system.
const PACKAGES: &str = "--include=systemd-sysv,udev,kmod,e2fsprogs,iproute2,cryptsetup-bin,dbus";
/// Part of the archive's name. Raise it when `PACKAGES` changes, so that no machine uses its cached archive.
const REVISION: u32 = 2;

/// Returns the path of the cached tar archive.
///
/// # Errors
/// The user has no cache directory.
pub(crate) fn cached() -> Result<PathBuf> {
    Ok(cache_home()?.join(format!("ublkstor/vm/{SUITE}-{REVISION}.tar")))
}

/// Builds the archive if `tar` is the path in the cache and does not exist yet.
///
/// # Errors
/// The archive cannot be built.
pub(crate) fn provide(tar: &Path) -> Result<()> {
    if tar.exists() || tar != cached()? {
        return Ok(());
    }
    eprintln!("vm: building a Debian system with systemd (once)");
    let dir = tar
        .parent()
        .context("the archive's path has no parent directory")?;
    fs::create_dir_all(dir)?;
    let work = tempfile::tempdir_in(dir)?;
    let made = work.path().join("debian.tar");
    let mut mmdebstrap = Command::new("mmdebstrap");
    mmdebstrap.args(["--variant=apt", PACKAGES, SUITE]);
    output(mmdebstrap.arg(&made))
        .context("install mmdebstrap and be root, or name a tar with --debian")?;
    fs::rename(&made, tar)?;
    Ok(())
}
