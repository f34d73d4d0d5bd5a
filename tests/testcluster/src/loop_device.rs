//! Loop devices, for the tests that run as root.

use std::path::Path;
use std::process::Command;

fn losetup(args: &[&str]) -> String {
    let output = Command::new("losetup").args(args).output().unwrap();
    assert!(output.status.success(), "losetup {args:?}: {output:?}");
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

/// The path of a loop device, which is detached on drop.
#[derive(Debug)]
pub struct LoopDevice(pub String);

impl LoopDevice {
    pub fn over(file: &Path) -> Self {
        Self(losetup(&["--find", "--show", file.to_str().unwrap()]))
    }

    /// Gives the device the current size of its file.
    pub fn resize(&self) {
        losetup(&["--set-capacity", &self.0]);
    }
}

impl Drop for LoopDevice {
    fn drop(&mut self) {
        losetup(&["--detach", &self.0]);
    }
}
