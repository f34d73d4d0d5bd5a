//! The VM test harness: boots a Debian cloud kernel under QEMU in seconds and runs scripts in the guest.
//!
//! The harness manages the kernel cache, the root image of each boot and the QEMU process. When a [`Vm`] is dropped or
//! its process dies, nothing keeps running and only the kernel cache remains. A kernel error (panic, BUG, WARNING, hung
//! task) fails the script during which it appeared, whatever the script's exit code. Scripts must wait for events, not
//! for a fixed time.
//!
//! ```no_run
//! use std::time::Duration;
//! let kernel = vmtest::kernel::resolve(vmtest::kernel::Suite::from_env())?;
//! let mut vm = vmtest::Vm::boot(&kernel, &vmtest::Spec::default())?;
//! let seen = vm.run("uname -r", Duration::from_secs(30))?;
//! assert!(seen.passed(), "{}", seen.output);
//! # anyhow::Ok(())
//! ```

mod debian;
pub mod image;
pub mod kernel;
pub mod klog;
mod qemu;
pub mod script;
pub mod spec;
mod tools;
mod vm;

pub use spec::{Disk, Spec};
pub use vm::{Outcome, Vm, run_with_cuts};

use workspace_features as _;

/// Returns the reason why this machine cannot run VM tests, with the remedy, or `None` if it can.
///
/// This checks only the architecture and the installed programs. [`kernel::resolve`] reports a kernel that cannot be
/// downloaded.
pub fn missing_programs() -> Option<String> {
    if std::env::consts::ARCH != "x86_64" {
        return Some(format!(
            "the VM harness supports only x86_64, and this machine is {}",
            std::env::consts::ARCH
        ));
    }
    let needed = [
        (qemu::PROGRAM, "qemu-system-x86"),
        ("busybox", "busybox-static"),
        ("mke2fs", "e2fsprogs"),
        ("modprobe", "kmod"),
        ("depmod", "kmod"),
        ("xz", "xz-utils"),
        ("dpkg", "dpkg"),
        ("setpriv", "util-linux"),
        ("ldd", "libc-bin"),
        ("strip", "binutils"),
    ];
    let missing: Vec<String> = needed
        .iter()
        .filter(|(program, _)| tools::find_program(program).is_none())
        .map(|(program, package)| format!("{program} (package {package})"))
        .collect();
    (!missing.is_empty()).then(|| {
        format!(
            "not installed: {}; `make deps` installs it",
            missing.join(", ")
        )
    })
}
