//! Sets the read-ahead of new block devices. With the kernel's default, a sequential reader would wait for a round trip
//! after every 256 KiB.

use std::ffi::OsStr;
use std::io;
use std::path::Path;

/// Returns whether the kernel may have created the device with this read-ahead. That of NBD devices depends on its version.
fn is_kernel_default(name: &OsStr, kib: &str) -> bool {
    kib == "128" || kib == "256" && name.as_encoded_bytes().starts_with(b"nbd")
}

/// Sets the read-ahead of a new device such as `/dev/ublkb0`, unless `bytes` is zero or a udev rule has already set it.
/// Call it before the device is reported, because an open file keeps the value that it was opened with.
pub(crate) fn set(device: &Path, bytes: u64) {
    if let Err(error) = set_in(Path::new("/sys/block"), device, bytes) {
        tracing::warn!(device = %device.display(), %error,
            "cannot set the read-ahead, so buffered sequential reads are slower; let clientd write to \
            /sys/devices/virtual/bdi, or set read_ahead_bytes = 0 in clientd.toml");
    }
}

fn set_in(sys_block: &Path, device: &Path, bytes: u64) -> io::Result<()> {
    let name = device.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    // A write to `queue/read_ahead_kb` can wait for the device's requests, which the calling thread serves.
    let setting = sys_block.join(name).join("bdi/read_ahead_kb");
    if bytes > 0 && is_kernel_default(name, std::fs::read_to_string(&setting)?.trim()) {
        std::fs::write(&setting, bytes.div_ceil(1024).to_string())?;
    }
    Ok(())
}

#[cfg(test)]
mod test {
    use super::*;

    fn after_setting(before: &str, bytes: u64) -> String {
        let sys_block = tempfile::tempdir().unwrap();
        let setting = sys_block.path().join("nbd3/bdi/read_ahead_kb");
        std::fs::create_dir_all(setting.parent().unwrap()).unwrap();
        std::fs::write(&setting, before).unwrap();
        set_in(sys_block.path(), Path::new("/dev/nbd3"), bytes).unwrap();
        std::fs::read_to_string(setting).unwrap()
    }

    #[test]
    fn only_the_kernels_default_is_replaced() {
        assert_eq!(after_setting("128\n", 2 << 20), "2048");
        assert_eq!(after_setting("256\n", 2 << 20), "2048");
        assert!(!is_kernel_default(OsStr::new("ublkb0"), "256"));
        assert_eq!(after_setting("16\n", 2 << 20), "16\n");
        assert_eq!(after_setting("128\n", 0), "128\n");
    }
}
