//! Write-protects the device of a raw block volume, because a read-only mount of a device node still allows writes.
//!
//! The kernel has one flag for the whole device, so a device that a pod may write to is never protected. The flag ends
//! with the device, which clientd deletes when it detaches the volume.

use super::file_error::failed;
use super::mounts::{Device, Mounts};
use super::programs::succeed;
use crate::core::publish::write_protection;
use std::ffi::OsStr;
use std::io::ErrorKind;
use std::path::Path;
use tonic::Status;

/// Updates the protection of a device that is published at `target`.
pub(super) async fn after_publish(
    mounts: &Mounts,
    device: &Device,
    target: &Path,
    read_only: bool,
) -> Result<(), Status> {
    match write_protection(read_only, mounts.has_other_writer(device, target)) {
        Some(is_protected) => set(device, is_protected).await,
        None => Ok(()),
    }
}

/// Ends the protection if `target` is the last mount of a device.
pub(super) async fn before_unpublish(mounts: &Mounts, target: &Path) -> Result<(), Status> {
    let is_last = |device: &Device| mounts.others(device, [target, target]).is_empty();
    match mounts.bound_device(target).filter(is_last) {
        Some(device) => set(&device, false).await,
        None => Ok(()),
    }
}

/// Reads the flag without opening the device, which may be gone.
pub(super) fn is_set(device: &Device) -> Result<bool, Status> {
    let (major, minor) = device.number;
    let path = format!("/sys/dev/block/{major}:{minor}/ro");
    match std::fs::read_to_string(&path) {
        Ok(flag) => Ok(flag.trim_end() == "1"),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(failed("read", Path::new(&path), &error)),
    }
}

pub(super) async fn set(device: &Device, is_protected: bool) -> Result<(), Status> {
    if is_set(device)? == is_protected {
        return Ok(());
    }
    let option = OsStr::new(if is_protected { "--setro" } else { "--setrw" });
    succeed("blockdev", &[option, device.path.as_os_str()], "").await
}
