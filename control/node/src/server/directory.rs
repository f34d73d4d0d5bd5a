//! Opens a metad member's data directory. A directory that was reverted to an old image, for example by a VM snapshot,
//! is moved aside, because the member has forgotten votes and log entries that it acknowledged.

use super::config::{NodeConfig, StartError, check_levels, check_marker};
use super::marker::{self, Marker};
use super::recover;
use crate::raft::log::LogStore;
use crate::raft::machine::Machine;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

pub(super) struct Directory {
    /// `None` if the directory belongs to no member yet.
    pub(super) marker: Option<Marker>,
    pub(super) log: LogStore,
    pub(super) machine: Machine,
    /// A reverted directory was moved aside, and the member has not been admitted again yet.
    pub(super) was_reverted: bool,
}

impl Directory {
    /// Opens or creates the directory. Refuses one that belongs to another member or has an unsupported level.
    pub(super) fn open(config: &NodeConfig) -> Result<Self, StartError> {
        let dir = &config.data_dir;
        let data = |source| StartError::Data {
            dir: dir.display().to_string(),
            source,
        };
        fs::create_dir_all(dir).map_err(data)?;
        recover::install_recovered(dir).map_err(data)?;
        let marker = Marker::read(dir).map_err(data)?;
        let was_reverted = marker.is_none() && finish_move_aside(dir).map_err(data)?;
        let log = LogStore::open(&dir.join("log"), config.log_map_bytes).map_err(data)?;
        let machine = Machine::open(&dir.join("state"), config.state_map_bytes).map_err(data)?;
        let log = log.purge_after_snapshot(&machine);
        check_marker(marker.as_ref(), config, &log, dir)?;
        check_levels(config, &log, &machine, dir)?;
        Ok(Self {
            marker,
            log,
            machine,
            was_reverted,
        })
    }

    pub(super) fn close(&self) {
        self.log.close();
        self.machine.close();
    }
}

const ASIDE: &str = "set-back-";

fn aside(dir: &Path, which: u32) -> PathBuf {
    dir.join(format!("{ASIDE}{which}"))
}

/// Returns the number of the newest directory that was moved aside, or 0 if there is none. The operator may delete
/// these directories in any order.
fn newest_aside(dir: &Path) -> io::Result<u32> {
    let mut newest = 0;
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let which = name.to_str().and_then(|name| name.strip_prefix(ASIDE));
        let which = which.and_then(|which| which.parse().ok());
        newest = newest.max(which.unwrap_or_default());
    }
    Ok(newest)
}

/// Durably moves the marker aside, which makes the directory blank. The log and the state are moved at the next open.
pub(super) fn move_aside(dir: &Path) -> io::Result<PathBuf> {
    let old = aside(dir, newest_aside(dir)?.saturating_add(1));
    fs::create_dir(&old)?;
    fs::rename(dir.join(marker::FILE), old.join(marker::FILE))?;
    File::open(&old)?.sync_all()?;
    File::open(dir)?.sync_all()?;
    Ok(old)
}

/// Moves the log and the state next to the newest marker that was moved aside, also after a crash in between. Returns
/// whether there is such a marker.
fn finish_move_aside(dir: &Path) -> io::Result<bool> {
    let old = aside(dir, newest_aside(dir)?);
    if !old.join(marker::FILE).exists() {
        return Ok(false);
    }
    for part in ["log", "state"] {
        let (from, to) = (dir.join(part), old.join(part));
        if from.exists() && !to.exists() {
            fs::rename(&from, &to)?;
            File::open(dir)?.sync_all()?;
        }
    }
    Ok(true)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_directory_is_moved_aside_completely_and_only_once() {
        let temp = tempfile::TempDir::new().unwrap();
        let dir = temp.path();
        let fill = |what: &str| {
            for part in ["log", "state"] {
                fs::create_dir_all(dir.join(part)).unwrap();
                fs::write(dir.join(part).join("data"), what).unwrap();
            }
        };
        assert!(!finish_move_aside(dir).unwrap());
        for (which, what) in [(1, "first"), (2, "second"), (3, "third")] {
            fill(what);
            fs::write(dir.join(marker::FILE), what).unwrap();
            assert_eq!(move_aside(dir).unwrap(), aside(dir, which));
            // The member crashes after moving only the log.
            fs::rename(dir.join("log"), aside(dir, which).join("log")).unwrap();
            assert!(finish_move_aside(dir).unwrap());
            fill("of the next incarnation");
            assert!(finish_move_aside(dir).unwrap());
            for part in ["log", "state"] {
                let kept = aside(dir, which).join(part).join("data");
                assert_eq!(fs::read_to_string(kept).unwrap(), what);
            }
            if which == 2 {
                fs::remove_dir_all(aside(dir, 1)).unwrap();
            }
        }
    }
}
