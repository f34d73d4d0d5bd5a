//! Errors in creating, serving or removing a ublk device, with remedies for the operator.

use crate::control::Command;
use reactor::{Errno, SetupError};
use std::path::PathBuf;

#[derive(Debug, thiserror::Error)]
pub enum ControlError {
    #[error(
        "/dev/ublk-control is missing: the kernel module ublk_drv is not loaded; run `modprobe \
         ublk_drv`, and put the line `ublk_drv` into /etc/modules-load.d/ublkstor.conf for every \
         boot (if modprobe does not find it, install the distribution's full set of kernel modules)"
    )]
    ModuleMissing,
    #[error(
        "/dev/ublk-control cannot be opened: {errno}; block devices need root or CAP_SYS_ADMIN, \
         and in a container access to this device node"
    )]
    NotPermitted { errno: Errno },
    #[error(
        "cannot create an io_uring for ublk control commands: {errno} (kernel.io_uring_disabled = \
         {disabled}); set it to 0 with `sysctl -w kernel.io_uring_disabled=0`, and in a container \
         allow io_uring in its seccomp profile"
    )]
    NoRing {
        errno: Errno,
        /// The sysctl's value, or `?` if it cannot be read.
        disabled: String,
    },
    #[error("the kernel's ublk driver lacks {missing}; upgrade to Linux 6.5 or later")]
    DriverTooOld { missing: String },
    #[error("ublk {command} of device {device}: {errno}{}", remedy(*.command, *.errno))]
    Refused {
        command: Command,
        /// The device number. It is shown as `new` if the driver was to choose one.
        device: DeviceName,
        errno: Errno,
    },
    #[error(
        "ublk {command} of device {device} timed out after {seconds} s: the driver hangs or has crashed; see \
         `dmesg | grep -i ublk`, then reboot this host into another kernel"
    )]
    Timeout {
        command: Command,
        device: DeviceName,
        seconds: u64,
    },
    #[error(
        "{}: {errno}; check that /dev is a devtmpfs or that udev runs, and that no other process \
         serves this device", path.display()
    )]
    Node { path: PathBuf, errno: Errno },
    #[error(
        "/dev/ublkb{device} is in use; unmount it, or stop the programs that use it (`lsblk /dev/ublkb{device}` \
         and `fuser -vm /dev/ublkb{device}` list them)"
    )]
    InUse { device: u32 },
    #[error(
        "/dev/ublkb{device} is in use by process {pid}; stop that program, or unplug the disk if it is a virtual machine"
    )]
    OpenedBy { device: u32, pid: u32 },
    #[error(
        "cannot search /proc for the users of /dev/ublkb{device}: {errno}; check that /proc is mounted"
    )]
    OpenersUnknown { device: u32, errno: Errno },
    #[error(
        "cannot start a thread for ublk control commands: {errno}; raise TasksMax or LimitNPROC"
    )]
    NoThread { errno: Errno },
    #[error(
        "/dev/ublkb{device} is still served by process {pid} after {seconds} s; stop that process \
         first"
    )]
    StillServed { device: u32, pid: i32, seconds: u64 },
    #[error("ublk device {device} was never started or was stopped: nothing to recover; remove it")]
    NothingToRecover { device: u32 },
    #[error(
        "ublk device {device} belongs to another program (owner tag {found:#x}, expected {wanted:#x}); create a \
         new device"
    )]
    WrongOwner {
        device: u32,
        found: u64,
        wanted: u64,
    },
    #[error(
        "ublk device {device} has blocks of {block_bytes} bytes and IOs of {io_bytes} bytes; this \
         version serves 512 or 4096 and at most 1048576: stop the device and create a new one"
    )]
    UnsupportedGeometry {
        device: u32,
        block_bytes: u64,
        io_bytes: u64,
    },
}

/// A device number, formatted for error messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceName(pub u32);

impl std::fmt::Display for DeviceName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.0 == crate::uapi::ANY_DEVICE {
            f.write_str("new")
        } else {
            self.0.fmt(f)
        }
    }
}

/// Returns the operator's remedy for a refused command. The text is empty or starts with `; `.
pub(crate) fn remedy(command: Command, errno: Errno) -> &'static str {
    match (command, errno.0) {
        (_, libc::EPERM) => "; run as root or with CAP_SYS_ADMIN",
        (Command::AddDev, libc::EEXIST) => {
            "; the number is taken: choose another one, or let the driver choose"
        }
        (Command::AddDev, libc::EACCES | libc::ENOSPC) => {
            "; the driver's device limit is reached: write a higher limit to \
             /sys/module/ublk_drv/parameters/ublks_max (Linux 6.7 and later), and for the next boot \
             put the line `options ublk_drv ublks_max=N` into /etc/modprobe.d/ublkstor.conf"
        }
        (_, libc::ENODEV) => "; there is no such device",
        (Command::UpdateSize, libc::EOPNOTSUPP | libc::EINVAL) => {
            "; growing a live device needs Linux 6.16: detach and attach it instead"
        }
        (_, libc::EOPNOTSUPP) => {
            "; this kernel's driver does not support the command; upgrade the kernel"
        }
        (
            Command::TryStopDev | Command::StartUserRecovery | Command::EndUserRecovery,
            libc::EBUSY,
        ) => "; another process still uses or serves the device",
        _ => "",
    }
}

/// A failure of a device. The device's state in the kernel is unchanged unless the message says
/// otherwise.
#[derive(Debug, thiserror::Error)]
pub enum DeviceError {
    #[error(transparent)]
    Control(#[from] ControlError),
    #[error("the reactor cannot serve a block device: {0}")]
    Reactor(#[from] SetupError),
    #[error("the descriptors of ublk device {device} cannot be mapped: {errno}")]
    Mapping { device: u32, errno: Errno },
    #[error("{name} = {value}: {rule}")]
    Config {
        name: &'static str,
        value: u64,
        rule: &'static str,
    },
    /// The driver refused a per-IO command. Requests on this tag would hang, so the process must
    /// exit and the next one must recover the device.
    #[error(
        "the driver refused a command of queue {queue} tag {tag} of ublk device {device}: {errno}; \
         restart this daemon, which then takes the device over without an IO error"
    )]
    Broken {
        device: u32,
        queue: u16,
        tag: u16,
        errno: Errno,
    },
    #[error("ublk device cannot be resized to {size_bytes} bytes: {rule}")]
    Resize { size_bytes: u64, rule: &'static str },
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_missing_module_names_the_command_that_loads_it() {
        assert!(
            ControlError::ModuleMissing
                .to_string()
                .contains("modprobe ublk_drv")
        );
    }

    #[test]
    fn every_refusal_names_command_device_and_reason() {
        let text = |command, device, code| {
            let errno = Errno(code);
            ControlError::Refused {
                command,
                device: DeviceName(device),
                errno,
            }
            .to_string()
        };
        let taken = text(Command::AddDev, 7, libc::EEXIST);
        assert!(
            taken.contains("add of device 7") && taken.contains("number is taken"),
            "{taken}"
        );
        let limit = text(Command::AddDev, crate::uapi::ANY_DEVICE, libc::EACCES);
        assert!(
            limit.contains("device new") && limit.contains("parameters/ublks_max"),
            "{limit}"
        );
        let rights = text(Command::StopDev, 1, libc::EPERM);
        assert!(rights.contains("CAP_SYS_ADMIN"), "{rights}");
        let plain = text(Command::SetParams, 1, libc::EINVAL);
        assert!(plain.ends_with("Invalid argument (os error 22)"), "{plain}");
    }
}
