//! Block devices for simulated hosts: loop devices on files. They require root.

use shardmap::units::{BLOCK_BYTES, VolumeId};
use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use testcluster::LoopDevice;

/// One loop device for each volume that is attached to a host.
#[derive(Debug)]
pub(super) struct Disks {
    pub(super) dir: PathBuf,
    pub(super) open: BTreeMap<VolumeId, LoopDevice>,
}

impl Disks {
    pub(super) fn device(&mut self, volume: VolumeId, size_blocks: u64) -> String {
        let path = self.dir.join(format!("{volume}.img"));
        let file = File::options().append(true).create(true).open(&path);
        let file = file.unwrap();
        let bytes = size_blocks * u64::from(BLOCK_BYTES);
        let grows = file.metadata().unwrap().len() < bytes;
        file.set_len(bytes).unwrap();
        let device = self
            .open
            .entry(volume)
            .or_insert_with(|| LoopDevice::over(&path));
        if grows {
            device.resize();
        }
        device.0.clone()
    }

    pub(super) fn close(&mut self, volume: VolumeId) {
        self.open.remove(&volume);
    }
}
