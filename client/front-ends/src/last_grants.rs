//! Keeps the newest grant of each device and export in `runtime_dir`. With it, a restarted clientd reclaims the
//! volume from a restored metad. An outdated file does no harm, because metad and rule K4 check its epoch.

use crate::takeover_state::delete;
use host::{LastGrant, Request};
use serde::{Deserialize, Serialize};
use shardmap::device::Via;
use shardmap::units::{Epoch, VolumeId};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

#[derive(Serialize, Deserialize)]
struct Record {
    epoch: u64,
    via: Via,
    ticket: Vec<u8>,
    /// 0 for the disk of a virtual machine. Release 0.4 saved only those.
    #[serde(default)]
    held_since: u64,
}

#[derive(Clone, Debug)]
pub struct LastGrants {
    dir: PathBuf,
}

impl LastGrants {
    pub(crate) fn new(dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
        }
    }

    /// Returns the files for the disk of a virtual machine and for another device. They differ because release 0.4
    /// takes every grant that it finds for that of a disk.
    fn paths(&self, volume: VolumeId) -> [PathBuf; 2] {
        ["grant", "device-grant"].map(|extension| self.dir.join(format!("{volume}.{extension}")))
    }

    pub fn load(&self, volume: VolumeId) -> Option<LastGrant> {
        let paths = self.paths(volume);
        let grants = paths.iter().filter_map(|path| Self::read(volume, path));
        grants.max_by_key(|grant| grant.epoch)
    }

    fn read(volume: VolumeId, path: &Path) -> Option<LastGrant> {
        let text = std::fs::read_to_string(path);
        match text.and_then(|text| toml::from_str::<Record>(&text).map_err(io::Error::other)) {
            Ok(record) => Some(LastGrant {
                epoch: Epoch(record.epoch),
                via: record.via,
                ticket: record.ticket,
                held_since: Epoch(record.held_since),
            }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::error!(%volume, %error, "cannot read the last grant of a device");
                None
            }
        }
    }

    /// Updates the file for a request that is about to be sent to a reactor.
    pub fn on_request(&self, volume: VolumeId, request: &Request) {
        let last = if let Request::AttachForVm(grant, _) | Request::Resume(grant, _) = request {
            LastGrant::of(grant, true)
        } else if let Request::Attach(grant) | Request::TakeOver(grant) = request {
            LastGrant::of(grant, false)
        } else if let Request::Ticket(ticket) = request {
            let ticket = ticket.clone();
            self.load(volume).map(|last| LastGrant { ticket, ..last })
        } else {
            None
        };
        if let Some(last) = last {
            self.save(volume, last);
        }
    }

    pub fn forget(&self, volume: VolumeId) {
        if let Err(error) = self.paths(volume).iter().try_for_each(|path| delete(path)) {
            tracing::error!(%volume, %error, "cannot delete the last grant of a device");
        }
    }

    fn save(&self, volume: VolumeId, last: LastGrant) {
        let record = Record {
            epoch: last.epoch.0,
            via: last.via,
            ticket: last.ticket,
            held_since: last.held_since.0,
        };
        let mut paths = self.paths(volume);
        if record.held_since != 0 {
            paths.reverse();
        }
        let [own, other] = paths;
        if let Err(error) = replace(&own, &record).and_then(|()| delete(&other)) {
            tracing::error!(%volume, %error, "cannot save the grant; do not restart clientd during a restore of metad");
        }
    }
}

/// Replaces a file atomically. Only its owner can read the ticket.
fn replace(path: &Path, record: &Record) -> io::Result<()> {
    let text = toml::to_string(record).map_err(io::Error::other)?;
    let new = path.with_extension("grant-new");
    let mut file = std::fs::File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&new)?;
    file.write_all(text.as_bytes())?;
    std::fs::rename(new, path)
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::stored::{new_runtime_dir, runtime_dirs_since};

    fn last_grant(ticket: &[u8], held_since: u64) -> LastGrant {
        LastGrant {
            epoch: Epoch(5),
            via: Via::Nbd,
            ticket: ticket.to_vec(),
            held_since: Epoch(held_since),
        }
    }

    #[test]
    fn a_new_ticket_is_saved_only_together_with_a_grant() {
        let dir = tempfile::tempdir().unwrap();
        let (grants, volume) = (LastGrants::new(dir.path()), VolumeId([7; 16]));
        let renewal = Request::Ticket(vec![2]);
        grants.save(volume, last_grant(&[], 3));
        grants.on_request(volume, &renewal);
        assert_eq!(grants.load(volume), Some(last_grant(&[2], 3)));
        grants.forget(volume);
        grants.on_request(volume, &renewal);
        assert_eq!(grants.load(volume), None);
    }

    #[test]
    fn release_0_4_finds_only_the_grant_of_a_disk() {
        let dir = tempfile::tempdir().unwrap();
        let (grants, volume) = (LastGrants::new(dir.path()), VolumeId([7; 16]));
        for held_since in [0, 3, 0] {
            grants.save(volume, last_grant(&[], held_since));
            assert_eq!(grants.load(volume), Some(last_grant(&[], held_since)));
            let path = dir.path().join(format!("{volume}.grant"));
            assert_eq!(path.exists(), held_since == 0);
        }
    }

    #[test]
    fn grants_of_earlier_releases_are_read() {
        for dir in runtime_dirs_since("0.4") {
            let grant = LastGrants::new(&dir).load(VolumeId([9; 16]));
            assert_eq!(grant, Some(last_grant(&[1, 255], 0)));
        }
    }

    #[test]
    #[ignore = "makes the data of a release: tests/stored/make.sh"]
    fn stored_data() {
        LastGrants::new(&new_runtime_dir()).save(VolumeId([9; 16]), last_grant(&[1, 255], 0));
    }
}
