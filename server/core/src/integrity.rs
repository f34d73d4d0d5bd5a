//! Decides whether the file or device of an open store was truncated, deleted or replaced.
//!
//! The store keeps its descriptor and notices none of this while it is idle. A truncated store is faulted and closed.
//! A store whose file was deleted stays online with a warning, because its descriptor may hold the last copy of some
//! data, and only an online store can be evacuated.

use std::path::Path;

/// What the shell has found when it examined the file or device.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Observation {
    /// The file or device has this size in bytes.
    Size(u64),
    /// The path no longer names the open file.
    Unlinked,
    /// The size cannot be read. That is no evidence of a fault: a container may have no sysfs, for example.
    Unknown,
}

/// The state of the file or device during one opening of a store.
#[derive(Debug)]
pub struct Integrity {
    /// The last size that was seen.
    bytes: u64,
    /// A fault is permanent, because later writes extend a truncated file without restoring its data.
    fault: Option<String>,
    is_unlinked: bool,
}

impl Integrity {
    /// `capacity_bytes` is a lower limit for the size of the file or device.
    pub const fn new(capacity_bytes: u64) -> Self {
        Self {
            bytes: capacity_bytes,
            fault: None,
            is_unlinked: false,
        }
    }

    /// Returns why the store is faulted, if it is.
    pub fn fault(&self) -> Option<&str> {
        self.fault.as_deref()
    }

    pub fn warning(&self) -> Option<&'static str> {
        self.is_unlinked.then_some(
            "its file was deleted, moved or replaced while it was open; evacuate the store before storaged stops",
        )
    }

    /// Handles an observation. Returns true if the size has decreased, in which case the shell must read the superblock
    /// and call [`Self::on_superblock`].
    #[must_use]
    pub const fn observe(&mut self, observation: Observation) -> bool {
        match observation {
            Observation::Size(bytes) => {
                self.is_unlinked = false;
                bytes < std::mem::replace(&mut self.bytes, bytes)
            }
            Observation::Unlinked => {
                self.is_unlinked = true;
                false
            }
            Observation::Unknown => false,
        }
    }

    /// Handles the device size that the superblock records. `None` means that the superblock is unreadable.
    pub fn on_superblock(&mut self, path: &Path, device_bytes: Option<u64>) {
        let bytes = self.bytes;
        if device_bytes.is_none_or(|needed| bytes < needed) {
            self.fault = Some(format!(
                "{} was truncated to {bytes} bytes while the store was open, and has lost data",
                path.display()
            ));
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_smaller_device_is_faulted_only_if_the_store_no_longer_fits() {
        for (device_bytes, is_faulted) in [(Some(150), false), (Some(151), true), (None, true)] {
            let mut it = Integrity::new(100);
            assert!(!it.observe(Observation::Size(200)));
            assert!(!it.observe(Observation::Size(200)));
            assert!(it.observe(Observation::Size(150)));
            it.on_superblock(Path::new("/disk"), device_bytes);
            assert!(!it.observe(Observation::Size(200)));
            assert_eq!(it.fault().is_some(), is_faulted, "{device_bytes:?}");
        }
    }

    #[test]
    fn a_deleted_file_causes_a_warning_until_it_returns() {
        let mut it = Integrity::new(100);
        assert!(!it.observe(Observation::Unlinked));
        assert!(!it.observe(Observation::Unknown));
        assert!(it.warning().is_some() && it.fault().is_none());
        assert!(!it.observe(Observation::Size(100)));
        assert_eq!(it.warning(), None);
    }
}
