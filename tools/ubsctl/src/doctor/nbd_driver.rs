//! Checks the kernel's NBD client on a host that depends on it for block devices.

use super::configs::Configs;
use super::host::{Module, module};
use control_health::findings::{Finding, Level};
use rustix::thread::CapabilitySet;

const CHECK: &str = "nbd driver";

pub(super) fn finding(configs: &Configs) -> Option<Finding> {
    // Only root can open the ublk driver, so for other users its presence must do.
    let has_ublk = || {
        matches!(
            ublk::Control::open(),
            Ok(_) | Err(ublk::ControlError::NotPermitted { .. })
        )
    };
    if !configs.allows_nbd_devices() || (configs.allows_ublk() && has_ublk()) {
        return None;
    }
    let problem = |found: &str, remedy: &str| Finding::new(Level::Problem, CHECK, found, remedy);
    Some(match module("nbd") {
        Module::Absent => problem(
            "this kernel has no module nbd, so volumes cannot become block devices",
            "install the distribution's full set of kernel modules, or attach volumes with `--via nbd`",
        ),
        Module::Loadable => problem(
            "the kernel module nbd is not loaded",
            "run `modprobe nbd`, and restart clientd",
        ),
        Module::Present if !rustix::process::geteuid().is_root() => Finding::new(
            Level::Hint,
            CHECK,
            "the module is loaded, but only root can create block devices",
            "run clientd and the doctor as root",
        ),
        Module::Present if !has_capabilities() => problem(
            "root lacks CAP_SYS_ADMIN or CAP_SYS_RESOURCE here, which block devices need",
            "run clientd on the host, or in a privileged container",
        ),
        Module::Present => match nbd::kernel::check_driver() {
            Ok(()) => Finding::ok(CHECK, "works; volumes become /dev/nbdN"),
            Err(error) => Finding::of_error(Level::Problem, CHECK, &error),
        },
    })
}

fn has_capabilities() -> bool {
    let needed = CapabilitySet::SYS_ADMIN | CapabilitySet::SYS_RESOURCE;
    rustix::thread::capabilities(None).is_ok_and(|sets| sets.effective.contains(needed))
}
