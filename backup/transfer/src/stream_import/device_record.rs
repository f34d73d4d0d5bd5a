//! Remembers which snapshot this machine has last imported onto a block device, so that a skipped stream is noticed
//! even if the next one has no sample of its changes.
//!
//! A device has no space for the record, and its path can later name another disk. The record of a complete import
//! therefore applies only while the device still has the first blocks that the import wrote.

use super::base::first_difference;
use crate::file_io::cannot;
use crate::observer::Observer;
use crate::stream::{BaseSample, Header};
use backup::jobs::JobError;
use serde::{Deserialize, Serialize};
use shardmap::units::{BLOCK_BYTES, Lba};
use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

const SAMPLES_MAX: usize = 64;
const RECORD_BYTES_MAX: u64 = 65_536;

#[derive(Debug, Serialize, Deserialize)]
struct Record {
    since: u32,
    generation: u32,
    /// `VOLUME@NAME`, for messages.
    snapshot: String,
    is_complete: bool,
    written: Vec<BaseSample>,
}

/// The record of one volume on one device.
#[derive(Debug)]
pub(super) struct DeviceRecord {
    path: PathBuf,
    /// The first blocks that this import has written.
    written: Vec<BaseSample>,
}

/// Returns the directory of this user's records.
pub(super) fn directory() -> PathBuf {
    let variable = |name| std::env::var_os(name).filter(|it| !it.is_empty());
    let home = variable("HOME").filter(|_| !rustix::process::geteuid().is_root());
    let state = variable("XDG_STATE_HOME").map(PathBuf::from);
    let state = state.or_else(|| home.map(|home| Path::new(&home).join(".local/state")));
    state
        .unwrap_or_else(|| "/var/lib".into())
        .join("ublkstor/imports")
}

impl DeviceRecord {
    pub(super) fn new(directory: &Path, device: &Path, stream: &Header) -> Self {
        let device = device.to_string_lossy().replace('/', "-");
        Self {
            path: directory.join(format!("{}{device}", stream.volume)),
            written: Vec::new(),
        }
    }

    fn read(&self) -> Option<Record> {
        let file = File::open(&self.path).ok()?;
        serde_json::from_reader(file.take(RECORD_BYTES_MAX)).ok()
    }

    /// Says why the device does not hold the base of an incremental stream, if the record shows that.
    fn objection(&self, device: &Path, stream: &Header) -> Option<String> {
        let record = self.read()?;
        if !record.is_complete {
            let is_repeated =
                (record.since, record.generation) == (stream.since, stream.generation);
            return (!is_repeated)
                .then(|| format!("the import of {} did not finish", record.snapshot));
        }
        // The stream also has the changes of the snapshots between its base and its own.
        if (stream.since..=stream.generation).contains(&record.generation) {
            return None;
        }
        // A read beyond the end of another disk fails.
        let is_same_disk = !record.written.is_empty()
            && matches!(first_difference(device, &record.written), Ok(None));
        is_same_disk.then(|| format!("it was last given {}", record.snapshot))
    }

    /// Refuses an incremental stream that does not follow the last import, unless the operator insists.
    pub(super) fn check(
        &self,
        device: &Path,
        stream: &Header,
        overwrite: bool,
        observer: &dyn Observer,
    ) -> Result<(), JobError> {
        let Some(reason) = self.objection(device, stream) else {
            return Ok(());
        };
        let base = format!("{}@{}", stream.volume_name, stream.since_name);
        let problem = format!("{} does not hold {base}: {reason}", device.display());
        if overwrite {
            observer.notice(&format!("{problem}; continuing because of --overwrite"));
            return Ok(());
        }
        Err(JobError::Unsafe(format!(
            "{problem}; import the streams in order, up to {base} first, or add --overwrite if another machine or user has done that"
        )))
    }

    pub(super) fn on_written(&mut self, lba: Lba, bytes: &[u8]) {
        if self.written.len() < SAMPLES_MAX {
            let block = &bytes[..BLOCK_BYTES as usize];
            self.written.push(BaseSample::of(lba, block));
        }
    }

    /// Records the start or the end of an import. If that fails, an older record can only cause a refusal.
    pub(super) fn save(&self, stream: &Header, is_complete: bool, observer: &dyn Observer) {
        if let Err(failure) = self.write(stream, is_complete) {
            observer.notice(&format!(
                "{failure}; the next import cannot check its base, or needs --overwrite"
            ));
        }
    }

    fn write(&self, stream: &Header, is_complete: bool) -> Result<(), JobError> {
        let record = Record {
            since: stream.since,
            generation: stream.generation,
            snapshot: format!("{}@{}", stream.volume_name, stream.name),
            is_complete,
            written: self.written.clone(),
        };
        let directory = self.path.parent().expect("it was joined");
        let file = fs::create_dir_all(directory).and_then(|()| File::create(&self.path));
        let written = file.and_then(|mut file| {
            file.write_all(&serde_json::to_vec(&record)?)?;
            file.sync_all()
        });
        written.map_err(|e| cannot("write", &self.path, e))
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::observer::test::Silent;

    fn stream(since: u32) -> Header {
        Header {
            volume: uuid::Uuid::from_u128(7),
            size_blocks: 1,
            since,
            generation: since + 1,
            created_unix_ms: 5,
            volume_name: "data".into(),
            name: format!("s{}", since + 1),
            since_name: format!("s{since}"),
            base_samples: Vec::new(),
        }
    }

    #[test]
    fn a_stream_must_follow_the_last_import_onto_the_same_disk() {
        let dir = tempfile::tempdir().unwrap();
        let device = dir.path().join("disk");
        let mut record = DeviceRecord::new(dir.path(), &device, &stream(0));
        let accepted = |record: &DeviceRecord, overwrite| {
            [0, 1, 2, 3].map(|since| {
                record
                    .check(&device, &stream(since), overwrite, &Silent)
                    .is_ok()
            })
        };
        assert_eq!(accepted(&record, false), [true; 4]);
        record.save(&stream(1), false, &Silent);
        assert_eq!(accepted(&record, false), [false, true, false, false]);
        let full = Header {
            since: 0,
            ..stream(1)
        };
        record.save(&full, false, &Silent);
        assert_eq!(accepted(&record, false), [false; 4]);
        record.save(&stream(1), true, &Silent);
        assert_eq!(
            accepted(&record, false),
            [true; 4],
            "nothing identifies the disk"
        );
        fs::write(&device, [1; 4096]).unwrap();
        record.on_written(Lba(0), &[1; 4096]);
        record.save(&stream(1), true, &Silent);
        assert_eq!(accepted(&record, false), [false, true, true, false]);
        assert_eq!(accepted(&record, true), [true; 4]);
        let differential = Header {
            since: 1,
            ..stream(3)
        };
        record
            .check(&device, &differential, false, &Silent)
            .unwrap();
        fs::write(&device, [2; 4096]).unwrap();
        assert_eq!(accepted(&record, false), [true; 4], "it is another disk");
    }
}
