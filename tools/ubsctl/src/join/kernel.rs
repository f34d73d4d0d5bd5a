//! Finds out what this machine's kernel offers to the daemons: io_uring, and a driver for block devices.

use reactor::SetupError;
use std::path::Path;
use std::process::Command;

/// How clientd provides a volume by default.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FrontEnd {
    Ublk,
    NbdDevice,
    NbdSocket,
}

impl FrontEnd {
    /// Loads a driver if that is necessary and possible.
    pub(super) fn probe(has_io_uring: bool) -> Self {
        if !rustix::process::geteuid().is_root() {
            Self::NbdSocket
        } else if has_io_uring && load_module("ublk_drv") && ublk::Control::open().is_ok() {
            Self::Ublk
        } else if load_module("nbd") {
            Self::NbdDevice
        } else {
            Self::NbdSocket
        }
    }

    /// Returns the section of `clientd.toml`, to which the operator can add keys. With `nbd.devices`, clientd prefers
    /// ublk, and still starts on a later kernel that lacks it.
    pub(super) const fn setting(self) -> &'static str {
        match self {
            Self::Ublk | Self::NbdDevice => "\n[nbd]\ndevices = true\n",
            Self::NbdSocket => "\n[ublk]\nenabled = false\n",
        }
    }

    /// Returns the name in JSON.
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Ublk => "ublk",
            Self::NbdDevice => "nbd-device",
            Self::NbdSocket => "nbd-socket",
        }
    }

    pub(super) const fn description(self) -> &'static str {
        match self {
            Self::Ublk => "volumes appear as block devices in /dev/ublkstor, through ublk",
            Self::NbdDevice => {
                "volumes appear as block devices in /dev/ublkstor, through the kernel's NBD client, because ublk does \
                 not work here"
            }
            Self::NbdSocket => {
                "volumes appear only as NBD exports on a Unix socket, because block devices need root and a working \
                 ublk_drv or nbd kernel module"
            }
        }
    }
}

/// Returns whether the kernel has the module afterwards.
fn load_module(name: &str) -> bool {
    // After `su`, the search path lacks /sbin.
    let run = |program| Command::new(program).arg(name).output();
    let modprobe = || run("modprobe").or_else(|_| run("/sbin/modprobe"));
    Path::new("/sys/module").join(name).exists()
        || modprobe().is_ok_and(|output| output.status.success())
}

/// Returns the reason why the daemons cannot use io_uring. A low limit on locked memory is none, because the units set
/// their own.
pub(super) fn io_uring_obstacle() -> Option<String> {
    let error = crate::doctor::probe_io_uring().err()?;
    let is_limit = matches!(
        error,
        SetupError::MemlockTooLow { .. } | SetupError::NoRingMemory { .. }
    );
    // The text after the semicolon is the remedy.
    error
        .to_string()
        .split("; ")
        .next()
        .filter(|_| !is_limit)
        .map(str::to_owned)
}
