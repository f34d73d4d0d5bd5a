//! Reads what clientd has recorded about a device of this machine for udev, and waits for the device's link.

use crate::output::eprint_line;
use std::path::Path;
use std::time::{Duration, Instant};

/// The directory in which clientd records the volume of each device.
const DESCRIPTIONS_DIR: &str = "/run/ublkstor/clientd/udev";
/// This socket exists while udev is running.
const UDEV_SOCKET: &str = "run/udev/control";
/// The rules that create the links, below one of [`UDEV_PREFIXES`]. An installation without packages may lack them.
const LINK_RULES: &str = "udev/rules.d/61-ublkstor.rules";
const UDEV_PREFIXES: [&str; 5] = ["etc", "run", "usr/local/lib", "usr/lib", "lib"];
/// The timeout for udev to create a device's symbolic links. The device is usable without them.
const LINK_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns the udev properties of a device such as `/dev/ublkb0`, if it serves the volume with this UUID.
pub(super) fn description(device: &str, id: &str) -> Option<String> {
    let (sysfs, descriptions) = (Path::new("/sys/block"), Path::new(DESCRIPTIONS_DIR));
    description_in(sysfs, descriptions, device).filter(|text| text.contains(id))
}

/// The file of an NBD device is named by the device's backend, because clientd writes it before the number is known.
fn description_in(sysfs: &Path, descriptions: &Path, device: &str) -> Option<String> {
    let name = device.strip_prefix("/dev/")?;
    let backend = std::fs::read_to_string(sysfs.join(name).join("backend"));
    let key = backend.as_deref().map_or(name, str::trim_end);
    std::fs::read_to_string(descriptions.join(key)).ok()
}

/// Returns whether udev runs with the rules that create the links.
fn udev_creates_links(root: &Path) -> bool {
    let has_rules = |prefix| root.join(prefix).join(LINK_RULES).exists();
    root.join(UDEV_SOCKET).exists() && UDEV_PREFIXES.into_iter().any(has_rules)
}

/// Waits until udev has created `/dev/ublkstor/NAME`, if the device is on this machine. A script is likely to use that
/// name right after `attach --wait`.
pub(crate) async fn wait_for_udev_link(device: &str, id: &str) {
    let described = description(device, id);
    let name = described.as_deref().and_then(|text| {
        let mut lines = text.lines();
        lines.find_map(|line| line.strip_prefix("UBLKSTOR_NAME="))
    });
    let Some(name) = name.filter(|_| udev_creates_links(Path::new("/"))) else {
        return;
    };
    let link = Path::new("/dev/ublkstor").join(name);
    let end = Instant::now() + LINK_TIMEOUT;
    while std::fs::canonicalize(&link).ok().as_deref() != Some(Path::new(device)) {
        if Instant::now() >= end {
            let (link, seconds) = (link.display(), LINK_TIMEOUT.as_secs());
            eprint_line(&format!(
                "warning: udev has not created {link} within {seconds} s; use {device}, or run `udevadm settle`"
            ));
            return;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn no_link_is_expected_without_udev_or_without_the_rules() {
        let rules = format!("usr/lib/{LINK_RULES}");
        let expects_links = |files: &[&str]| {
            let root = tempfile::tempdir().unwrap();
            for path in files.iter().map(|file| root.path().join(file)) {
                std::fs::create_dir_all(path.parent().unwrap()).unwrap();
                std::fs::write(path, "").unwrap();
            }
            udev_creates_links(root.path())
        };
        assert!(expects_links(&[UDEV_SOCKET, &rules]));
        assert!(!expects_links(&[UDEV_SOCKET]));
        assert!(!expects_links(&[&rules]));
    }

    #[test]
    fn an_nbd_device_is_described_under_its_backend() {
        let dir = tempfile::tempdir().unwrap();
        let (sysfs, descriptions) = (dir.path().join("sys"), dir.path());
        std::fs::create_dir_all(sysfs.join("nbd16")).unwrap();
        std::fs::write(sysfs.join("nbd16/backend"), "ublkstor:a:b\n").unwrap();
        std::fs::write(descriptions.join("ublkstor:a:b"), "first").unwrap();
        std::fs::write(descriptions.join("ublkb0"), "second").unwrap();
        let found = ["/dev/nbd16", "/dev/ublkb0", "/dev/nbd17", "nbd+unix:///v"]
            .map(|device| description_in(&sysfs, descriptions, device));
        let expected = [Some("first"), Some("second"), None, None];
        assert_eq!(found.each_ref().map(Option::as_deref), expected);
    }
}
