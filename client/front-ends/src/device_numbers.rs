//! Stable device numbers: the N of each volume's `/dev/ublkbN`. A volume keeps its number across reboots for as long as
//! it is attached to this host, because users mount devices by that path.

use crate::error::{Error, cannot};
use shardmap::units::VolumeId;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Sender};
use uuid::Uuid;

/// The file in the data directory. Each line has a volume's UUID, a space and the number.
const FILE: &str = "devices";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeviceNumbers(BTreeMap<VolumeId, u32>);

impl DeviceNumbers {
    /// Loads the numbers that the previous clientd saved. There are none before the first start.
    pub fn load(data_dir: &Path) -> Result<Self, Error> {
        let path = data_dir.join(FILE);
        let text = match std::fs::read_to_string(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            text => text.map_err(cannot("read", &path))?,
        };
        let line = |line: &str| {
            let (volume, number) = line.split_once(' ')?;
            let volume = volume.parse::<Uuid>().ok()?;
            Some((VolumeId(volume.into_bytes()), number.parse().ok()?))
        };
        Ok(Self(text.lines().filter_map(line).collect()))
    }

    fn save(&self, data_dir: &Path) -> Result<(), String> {
        let (path, draft) = (data_dir.join(FILE), data_dir.join("devices.new"));
        let lines = self.0.iter().map(|(volume, n)| format!("{volume} {n}\n"));
        let write = || {
            let mut file = File::create(&draft)?;
            file.write_all(lines.collect::<String>().as_bytes())?;
            file.sync_all()?;
            std::fs::rename(&draft, &path)
        };
        write().map_err(|error| format!("cannot write {}: {error}", path.display()))
    }

    /// Chooses the number for a new device: the volume's previous number if it is free, or else the first free number
    /// that is not recorded for another volume.
    pub(crate) fn choose(&self, volume: VolumeId, is_free: impl Fn(u32) -> bool) -> u32 {
        if let Some(had) = self.0.get(&volume).filter(|n| is_free(**n)) {
            return *had;
        }
        let reserved: BTreeSet<u32> = self.0.values().copied().collect();
        let free = (0..).find(|n| !reserved.contains(n) && is_free(*n));
        free.expect("the kernel has fewer devices than there are numbers")
    }

    pub(crate) fn get(&self, volume: VolumeId) -> Option<u32> {
        self.0.get(&volume).copied()
    }

    /// Records a volume's number. Returns false if it is unchanged.
    pub fn set(&mut self, volume: VolumeId, number: u32) -> bool {
        self.0.insert(volume, number) != Some(number)
    }

    /// Forgets the volumes that are no longer wanted. Returns false if there were none.
    pub fn retain(&mut self, wanted: impl Fn(VolumeId) -> bool) -> bool {
        let before = self.0.len();
        self.0.retain(|volume, _| wanted(*volume));
        self.0.len() != before
    }
}

/// Saves the numbers to the data directory on a thread of its own, because code that serves volumes must never wait for
/// the system disk. The newest numbers are written last.
#[derive(Debug)]
pub struct NumberWriter(Sender<DeviceNumbers>);

impl NumberWriter {
    pub fn start(data_dir: PathBuf) -> std::io::Result<Self> {
        let (to_keep, numbers) = mpsc::channel::<DeviceNumbers>();
        let keep = move || {
            while let Ok(next) = numbers.recv() {
                let newest = numbers.try_iter().last().unwrap_or(next);
                if let Err(error) = newest.save(&data_dir) {
                    tracing::warn!(
                        error,
                        "cannot save the device numbers; they may change after a reboot"
                    );
                }
            }
        };
        std::thread::Builder::new()
            .name("numbers".to_owned())
            .spawn(keep)?;
        Ok(Self(to_keep))
    }

    pub fn save(&self, numbers: &DeviceNumbers) {
        // The thread ends only with the process.
        drop(self.0.send(numbers.clone()));
    }
}

/// Returns the N of `/dev/ublkbN`.
pub fn number_of(device: &str) -> Option<u32> {
    device.strip_prefix("/dev/ublkb")?.parse().ok()
}

#[cfg(test)]
mod test {
    use super::*;

    const DB: VolumeId = VolumeId([1; 16]);
    const LOGS: VolumeId = VolumeId([2; 16]);

    #[test]
    fn volumes_get_their_numbers_back_in_any_attach_order() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(
            DeviceNumbers::load(dir.path()).unwrap(),
            DeviceNumbers::default()
        );
        let mut numbers = DeviceNumbers::default();
        assert!(numbers.set(LOGS, 0) && numbers.set(DB, 1) && !numbers.set(DB, 1));
        numbers.save(dir.path()).unwrap();
        let numbers = DeviceNumbers::load(dir.path()).unwrap();
        let free = |_| true;
        assert_eq!(numbers.choose(DB, free), 1);
        assert_eq!(numbers.choose(LOGS, free), 0);
        assert_eq!(numbers.choose(VolumeId([3; 16]), free), 2);
        // An unrelated device has the number, so the volume gets another one.
        assert_eq!(numbers.choose(DB, |n| n != 1), 2);
    }

    #[test]
    fn a_volume_that_is_no_longer_wanted_releases_its_number() {
        let mut numbers = DeviceNumbers(BTreeMap::from([(LOGS, 0), (DB, 1)]));
        assert!(numbers.retain(|volume| volume == DB));
        assert!(!numbers.retain(|volume| volume == DB));
        assert_eq!(numbers.choose(LOGS, |_| true), 0);
    }

    #[test]
    fn a_device_has_the_number_in_its_path() {
        assert_eq!(number_of("/dev/ublkb12"), Some(12));
        assert_eq!(number_of(""), None);
    }
}
