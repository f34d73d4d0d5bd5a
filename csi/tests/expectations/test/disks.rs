//! Block devices for simulated hosts: loop devices on files. They require root.

use shardmap::units::{BLOCK_BYTES, VolumeId};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::path::PathBuf;
use std::process::Command;

/// One loop device for each volume that is attached to a host.
#[derive(Debug)]
pub(super) struct Disks {
    pub(super) dir: PathBuf,
    pub(super) open: BTreeMap<VolumeId, String>,
}

fn losetup(args: &[&OsStr]) -> String {
    let ended = Command::new("losetup").args(args).output().unwrap();
    let reason = String::from_utf8_lossy(&ended.stderr);
    assert!(ended.status.success(), "losetup {args:?}: {reason}");
    String::from_utf8(ended.stdout).unwrap().trim().to_owned()
}

impl Disks {
    pub(super) fn device(&mut self, volume: VolumeId, size_blocks: u64) -> String {
        let path = self.dir.join(format!("{volume}.img"));
        let file = File::options().append(true).create(true).open(&path);
        let file = file.unwrap();
        let bytes = size_blocks * u64::from(BLOCK_BYTES);
        let grows = file.metadata().unwrap().len() < bytes;
        file.set_len(bytes).unwrap();
        if let Some(device) = self.open.get(&volume) {
            if grows {
                losetup(&["--set-capacity".as_ref(), device.as_ref()]);
            }
            return device.clone();
        }
        let device = losetup(&["--find".as_ref(), "--show".as_ref(), path.as_os_str()]);
        self.open.insert(volume, device.clone());
        device
    }

    pub(super) fn close(&mut self, volume: VolumeId) {
        if let Some(device) = self.open.remove(&volume) {
            losetup(&["--detach".as_ref(), device.as_ref()]);
        }
    }
}

impl Drop for Disks {
    fn drop(&mut self) {
        while let Some((volume, _)) = self.open.first_key_value() {
            let volume = *volume;
            self.close(volume);
        }
    }
}
