//! Saves what storaged needs at its next start, such as the path of each store and the hosts that may connect. The
//! state is kept in the data directory, as text files with one entry per line.
//!
//! If a file is lost or outdated, metad and the clients supply what is missing, so files are renamed into place but not
//! synced. A failed write is only logged, because a full system disk must not stop the server.

use anyhow::{Context, Result};
use control_api::{SeenHistory, key_files};
use shardmap::level::Level;
use shardmap::units::{Nsid, OpenId, VolumeId};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use storaged_core::offload::SavedS3Slice;
use storaged_core::{SavedState, SliceBackups};
use uuid::Uuid;

/// Each line has a store's UUID, a space, and the path at which the store last opened.
const STORES: &str = "stores";
/// Each line has a store's UUID, a space, and its last open ID in hexadecimal.
const OPEN_IDS: &str = "lives";
/// Each line has the NQN of a host that may connect.
const HOSTS: &str = "hosts";
/// Each line describes an S3 slice: its NSID, its volume, its bucket, `present` or `removed`, and the name of a damaged
/// object if it has one. The fields are separated by spaces.
const S3_SLICES: &str = "s3-slices";
/// The cluster's UUID, a space, and the highest index of a list that its metad has sent. It reveals a reverted metad.
const LIST_INDEX: &str = "list-index";
/// The cluster's UUID, a space, and the highest level that it has had. A restored metad returns to that level.
const LEVEL: &str = "level";

/// Loads the saved state, which is empty at the first start. The access rules are loaded by [`crate::access_file`].
pub(crate) fn load(data_dir: &Path) -> Result<SavedState> {
    let store_of = |line: &str| {
        let (store, path) = line.split_once(' ')?;
        Some((PathBuf::from(path), store.parse().ok()?))
    };
    let open_id_of = |line: &str| {
        let (store, open_id) = line.split_once(' ')?;
        let open_id = u64::from_str_radix(open_id, 16).ok()?;
        Some((store.parse().ok()?, OpenId(open_id)))
    };
    Ok(SavedState {
        stores: read(data_dir, STORES)?
            .lines()
            .filter_map(store_of)
            .collect(),
        open_ids: read(data_dir, OPEN_IDS)?
            .lines()
            .filter_map(open_id_of)
            .collect(),
        hosts: read(data_dir, HOSTS)?.lines().map(str::to_owned).collect(),
        s3_slices: read(data_dir, S3_SLICES)?
            .lines()
            .filter_map(s3_slice_of)
            .collect(),
        slice_backups: SliceBackups::parse(&read(data_dir, SliceBackups::FILE)?),
        access: None,
    })
}

fn s3_slice_of(line: &str) -> Option<(Nsid, SavedS3Slice)> {
    let mut fields = line.split(' ');
    let nsid = Nsid(fields.next()?.parse().ok()?);
    let slice = SavedS3Slice {
        volume: VolumeId(fields.next()?.parse::<Uuid>().ok()?.into_bytes()),
        bucket: fields.next()?.to_owned(),
        removed: fields.next()? == "removed",
        damaged_object: fields.next().map(str::to_owned),
    };
    Some((nsid, slice))
}

pub(crate) fn save_s3_slices(data_dir: &Path, slices: &BTreeMap<Nsid, SavedS3Slice>) {
    let lines = slices.iter().map(|(nsid, slice)| {
        let volume = Uuid::from_bytes(slice.volume.0);
        let state = if slice.removed { "removed" } else { "present" };
        let damaged = slice
            .damaged_object
            .iter()
            .map(|object| format!(" {object}"));
        let damaged: String = damaged.collect();
        format!("{} {volume} {} {state}{damaged}\n", nsid.0, slice.bucket)
    });
    write(data_dir, S3_SLICES, &lines.collect::<String>());
}

pub(crate) fn save_stores(data_dir: &Path, stores: &BTreeMap<PathBuf, Uuid>) {
    let lines = stores.iter();
    let lines = lines.map(|(path, store)| format!("{store} {}\n", path.display()));
    write(data_dir, STORES, &lines.collect::<String>());
}

pub(crate) fn save_open_ids(data_dir: &Path, open_ids: &BTreeMap<Uuid, OpenId>) {
    let lines = open_ids.iter();
    let lines = lines.map(|(store, open_id)| format!("{store} {:016x}\n", open_id.0));
    write(data_dir, OPEN_IDS, &lines.collect::<String>());
}

pub(crate) fn save_hosts(data_dir: &Path, nqns: &[String]) {
    write(data_dir, HOSTS, &nqns.join("\n"));
}

/// Each value is zero if its file is missing, was torn by a crash, or belongs to another cluster.
pub(crate) fn load_history(data_dir: &Path, cluster: Uuid) -> Result<SeenHistory> {
    Ok(SeenHistory {
        list_index: load_number(data_dir, LIST_INDEX, cluster)?,
        level: Level(load_number(data_dir, LEVEL, cluster)?),
    })
}

fn load_number<T: FromStr + Default>(data_dir: &Path, file: &str, cluster: Uuid) -> Result<T> {
    let text = read(data_dir, file)?;
    let number = text.trim().strip_prefix(&format!("{cluster} "));
    Ok(number.and_then(|it| it.parse().ok()).unwrap_or_default())
}

/// Adds the index and the level of a desired state to `seen`, and saves them. A restored metad may have a lower level.
pub(crate) fn extend_history(
    data_dir: &Path,
    cluster: Uuid,
    seen: &mut SeenHistory,
    index: u64,
    level: Level,
) {
    seen.list_index = index;
    write(data_dir, LIST_INDEX, &format!("{cluster} {index}\n"));
    if level > seen.level {
        seen.level = level;
        write(data_dir, LEVEL, &format!("{cluster} {}\n", level.0));
    }
}

/// This file is synced, because it is needed when metad cannot supply it.
pub(crate) async fn save_slice_backups(data_dir: &Path, backups: SliceBackups) {
    let path = data_dir.join(SliceBackups::FILE);
    let write = move || key_files::write_secret(&path, &backups.to_string());
    let written = tokio::task::spawn_blocking(write).await;
    if let Err(error) = written.expect("file IO does not panic") {
        tracing::warn!(%error, "cannot save the backups of the slices, which a rebuild of metad needs");
    }
}

pub(crate) fn read(data_dir: &Path, file: &str) -> Result<String> {
    let path = data_dir.join(file);
    match std::fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
        read => read.with_context(|| format!("cannot read {}", path.display())),
    }
}

fn write(data_dir: &Path, file: &str, text: &str) {
    let (path, draft) = (data_dir.join(file), data_dir.join(format!("{file}.new")));
    let written = std::fs::write(&draft, text).and_then(|()| std::fs::rename(&draft, &path));
    if let Err(error) = written {
        tracing::warn!(path = %path.display(), %error, "cannot save state for the next start");
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn saved_state_is_loaded_again() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        assert_eq!(load(dir).unwrap(), SavedState::default());
        let [one, two] = [1, 2].map(Uuid::from_u128);
        let s3_slice = |removed, damaged_object: Option<&str>| SavedS3Slice {
            volume: VolumeId([7; 16]),
            bucket: "site".into(),
            removed,
            damaged_object: damaged_object.map(str::to_owned),
        };
        let saved = SavedState {
            s3_slices: BTreeMap::from([
                (Nsid(3), s3_slice(true, None)),
                (Nsid(4), s3_slice(false, Some("a/vol/b/c/p00000001"))),
            ]),
            stores: BTreeMap::from([
                (PathBuf::from("/dev/sdb"), one),
                (PathBuf::from("/srv/with space.img"), two),
            ]),
            open_ids: BTreeMap::from([(one, OpenId(u64::MAX)), (two, OpenId(7))]),
            hosts: vec!["nqn.a".to_owned(), "nqn.b".to_owned()],
            slice_backups: SliceBackups::default(),
            access: None,
        };
        save_stores(dir, &saved.stores);
        save_open_ids(dir, &saved.open_ids);
        save_hosts(dir, &saved.hosts);
        save_s3_slices(dir, &saved.s3_slices);
        assert_eq!(load(dir).unwrap(), saved);
        let mut seen = SeenHistory::default();
        extend_history(dir, one, &mut seen, 6, Level(15));
        extend_history(dir, one, &mut seen, 7, Level(13));
        assert_eq!((seen.list_index, seen.level), (7, Level(15)));
        assert_eq!(load_history(dir, one).unwrap(), seen);
        assert_eq!(load_history(dir, two).unwrap(), SeenHistory::default());
    }
}
