//! Saves the last addresses of metad's members in a daemon's data directory, so that the daemon can start while DNS is
//! down. The file is only a cache: errors are logged, and invalid lines are ignored.

use crate::key_files::write_secret;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Each line has a `host:port` and its addresses, separated by spaces.
const FILE: &str = "metad-addresses";
const FILE_BYTES_MAX: u64 = 128 << 10;

/// The addresses are sets, so that a name server that rotates its answers causes no writes.
type Addresses = BTreeMap<String, BTreeSet<SocketAddr>>;

pub(super) struct AddressFile {
    path: PathBuf,
    saved: Addresses,
    /// The last write failed, and that was logged.
    has_failed: bool,
}

impl AddressFile {
    pub(super) fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let text = File::open(&path).and_then(|file| io::read_to_string(file.take(FILE_BYTES_MAX)));
        let text = text.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(path = %path.display(), %error, "cannot read the saved addresses of metad");
            }
            String::new()
        });
        let saved = text.lines().filter_map(parse_line).collect();
        Self {
            path,
            saved,
            has_failed: false,
        }
    }

    pub(super) const fn saved(&self) -> &Addresses {
        &self.saved
    }

    /// Replaces the file durably if the addresses have changed.
    pub(super) fn save(&mut self, mut addresses: Addresses) {
        addresses.retain(|_, sockets| !sockets.is_empty());
        if addresses == self.saved {
            return;
        }
        let mut text = String::new();
        for (name, sockets) in &addresses {
            let sockets: Vec<String> = sockets.iter().map(ToString::to_string).collect();
            text += &format!("{name} {}\n", sockets.join(" "));
        }
        match write_secret(&self.path, &text) {
            Ok(()) => (self.saved, self.has_failed) = (addresses, false),
            Err(error) => {
                if !std::mem::replace(&mut self.has_failed, true) {
                    tracing::warn!(%error, "cannot save the addresses of metad; the next start needs DNS");
                }
            }
        }
    }
}

fn parse_line(line: &str) -> Option<(String, BTreeSet<SocketAddr>)> {
    let (name, sockets) = line.split_once(' ')?;
    let sockets: Result<_, _> = sockets.split(' ').map(str::parse).collect();
    Some((name.to_owned(), sockets.ok()?))
}
