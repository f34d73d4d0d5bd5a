//! Identifies the machine that a daemon runs on, whatever its addresses are.

use std::sync::LazyLock;
use uuid::Uuid;

const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

/// Returns the kernel's boot ID, or nil if a sandbox hides it. Unlike the host name and `/etc/machine-id`, it is the
/// same in all pods of a node, and differs between machines that were installed from one image.
pub fn boot_id() -> Uuid {
    static BOOT_ID: LazyLock<Uuid> = LazyLock::new(|| {
        let text = std::fs::read_to_string(BOOT_ID_FILE);
        let id = text.and_then(|text| text.trim().parse().map_err(std::io::Error::other));
        id.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read {BOOT_ID_FILE}, by which `ubsctl server can-stop` identifies this machine");
            Uuid::nil()
        })
    });
    *BOOT_ID
}
