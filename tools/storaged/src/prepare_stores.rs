//! `storaged --prepare-stores`: examines and formats the configured stores, as [`storaged_core::preparation`] decides.

use crate::config::{StoragedConfig, StoreConfig};
use crate::{control, metad_client, overlapping_devices, saved_state};
use anyhow::{Context as _, Result};
use daemon::dir_lock::DirLock;
use daemon::identity::Identity;
use shardmap::zeroes::is_zero;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use storaged_core::preparation::{Action, Content, PathSettings, choose};
use store::{PrepareError, PrepareOptions, Store};
use tokio::task::LocalSet;
use uuid::Uuid;

/// The exit code if a device was refused for safety, as in `ubsctl`.
const EXIT_REFUSED: u8 = 3;
/// A device is blank if it has no known signature, and this many bytes at each end are zero.
const BLANK_BYTES: u64 = 1 << 20;
/// The file in the data directory that lists each path that has held a store, one per line. Unlike the saved state of
/// storaged, it is durable and never loses an entry.
const PREPARED_PATHS: &str = "prepared-paths";

/// Prepares every store that can be prepared, even if another one is refused.
pub(crate) fn run(config: &StoragedConfig) -> Result<ExitCode> {
    let data_dir = &config.data_dir;
    let _own = DirLock::acquire(data_dir)?;
    let cluster = cluster_of(config)?;
    let mut known = read_prepared_paths(data_dir)?;
    known.extend(saved_state::load(data_dir)?.stores.into_keys());
    let (mut has_refused, mut has_failed) = (false, false);
    for store in &config.stores {
        let settings = PathSettings {
            may_create: store.create_bytes.is_some(),
            may_wipe: store.wipe,
            has_held_store: known.contains(&store.path),
        };
        let path = store.path.display();
        match choose(examine(&store.path, cluster), settings) {
            Action::Keep => {
                println!("{path}: already a store of this cluster");
                known.insert(store.path.clone());
            }
            Action::Format { wipe } => match format(store, cluster, wipe) {
                Ok(uuid) => {
                    let verb = if wipe {
                        "wiped, and prepared"
                    } else {
                        "prepared"
                    };
                    println!("{path}: {verb} as store {uuid}");
                    known.insert(store.path.clone());
                }
                Err(error) => {
                    eprintln!("storaged: {error}");
                    has_failed |= !settings.has_held_store;
                }
            },
            Action::Warn(reason) => eprintln!("storaged: warning: {path} is unchanged: {reason}"),
            Action::Refuse(reason) => {
                eprintln!("storaged: {path} is unchanged: {reason}");
                has_refused = true;
            }
            Action::Fail(reason) => {
                eprintln!("storaged: {path} is unchanged: {reason}");
                has_failed = true;
            }
        }
        write_prepared_paths(data_dir, &known)?;
    }
    Ok(match (has_refused, has_failed) {
        (true, _) => ExitCode::from(EXIT_REFUSED),
        (false, true) => ExitCode::FAILURE,
        (false, false) => ExitCode::SUCCESS,
    })
}

/// Returns the cluster's UUID. At the first start of a server, waits for metad.
fn cluster_of(config: &StoragedConfig) -> Result<Uuid> {
    let mut identity = Identity::load_or_create(&config.data_dir)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let certificate = metad_client::read_certificate(config, identity.uuid)?;
    let client = metad_client::new(config, &certificate);
    LocalSet::new().block_on(&runtime, async {
        tokio::select! {
            cluster = control::learn_cluster(&client, &mut identity, &config.data_dir) => cluster,
            // The first process of a container ignores signals for which it has no handler.
            signal = daemon::service::stop_requested() => {
                anyhow::bail!("stopped by {} while waiting for metad; no store was prepared", signal?)
            }
        }
    })
}

fn examine(path: &Path, cluster: Uuid) -> Content {
    let content = examine_device(path, cluster);
    if !matches!(content, Content::Blank | Content::Foreign(_)) {
        return content;
    }
    match overlapping_devices::of(path) {
        Ok(others) => find_store(&others).unwrap_or(content),
        Err(error) => Content::Unreadable(format!(
            "cannot list its partitions in /sys/dev/block: {error}"
        )),
    }
}

/// Looks for a store on the devices that would be overwritten together with another one.
fn find_store(overlapping: &[PathBuf]) -> Option<Content> {
    overlapping.iter().find_map(|other| {
        let path = other.display();
        match Store::inspect(other) {
            Err(PrepareError::NotAStore { .. }) => None,
            Ok(_)
            | Err(
                PrepareError::Version { .. }
                | PrepareError::SuperblockCorrupt { .. }
                | PrepareError::SegmentTableCorrupt { .. },
            ) => Some(Content::Protected(format!(
                "it overlaps the store on {path}; correct the path, or erase that store first"
            ))),
            Err(error) => Some(Content::Unreadable(format!(
                "it overlaps {path}, which cannot be examined: {error}"
            ))),
        }
    })
}

fn examine_device(path: &Path, cluster: Uuid) -> Content {
    let erase = format!(
        "to erase it, run `ubsctl store prepare --wipe {}`",
        path.display()
    );
    match Store::inspect(path) {
        Ok(info) if info.cluster == cluster => Content::OwnStore,
        Ok(info) => Content::Protected(format!(
            "it is a store of another cluster, {}; {erase}",
            info.cluster
        )),
        Err(PrepareError::Absent { .. }) => Content::Absent,
        Err(PrepareError::NotAStore { .. }) => examine_other_content(path, &erase),
        Err(
            error @ (PrepareError::Version { .. }
            | PrepareError::SuperblockCorrupt { .. }
            | PrepareError::SegmentTableCorrupt { .. }),
        ) => Content::Protected(error.to_string()),
        Err(error) => Content::Unreadable(error.to_string()),
    }
}

/// Examines a device that has no valid superblock.
fn examine_other_content(path: &Path, erase: &str) -> Content {
    match Store::check_unused(path) {
        Ok(()) => match has_zeroed_ends(path) {
            Ok(true) => Content::Blank,
            Ok(false) => Content::Foreign("unknown data".into()),
            Err(error) => Content::Unreadable(format!("cannot read it: {error}")),
        },
        Err(PrepareError::Occupied { what, .. }) if what.contains("ublkstor") => {
            Content::Protected(format!("it is a damaged store; {erase}"))
        }
        Err(PrepareError::Occupied { what, .. }) => Content::Foreign(what.into()),
        Err(error @ PrepareError::InUse { .. }) => Content::Protected(error.to_string()),
        Err(error) => Content::Unreadable(error.to_string()),
    }
}

fn has_zeroed_ends(path: &Path) -> io::Result<bool> {
    let mut file = File::open(path)?;
    let size = io::Seek::seek(&mut file, io::SeekFrom::End(0))?;
    let length = size.min(BLANK_BYTES);
    let mut bytes = vec![0; usize::try_from(length).expect("at most 1 MiB")];
    for offset in [0, size - length] {
        file.read_exact_at(&mut bytes, offset)?;
        if !is_zero(&bytes[..]) {
            return Ok(false);
        }
    }
    Ok(true)
}

fn format(config: &StoreConfig, cluster: Uuid, wipe: bool) -> Result<Uuid, PrepareError> {
    let options = PrepareOptions {
        size_bytes: config.create_bytes.map(input::size::whole_blocks),
        wipe,
        ..PrepareOptions::new(cluster, Uuid::new_v4())
    };
    let info = Store::prepare(&config.path, &options)?;
    if let Some(warning) = Store::torn_write_warning(&config.path) {
        tracing::warn!("{warning}");
    }
    Ok(info.store)
}

fn read_prepared_paths(data_dir: &Path) -> Result<BTreeSet<PathBuf>> {
    let text = saved_state::read(data_dir, PREPARED_PATHS)?;
    Ok(text.lines().map(PathBuf::from).collect())
}

fn write_prepared_paths(data_dir: &Path, paths: &BTreeSet<PathBuf>) -> Result<()> {
    // An unchanged list is not written, so that a full system disk does not prevent a restart.
    if read_prepared_paths(data_dir)? == *paths {
        return Ok(());
    }
    let path = data_dir.join(PREPARED_PATHS);
    let write = || -> io::Result<()> {
        let draft = path.with_extension("new");
        let mut file = File::create(&draft)?;
        for path in paths {
            writeln!(file, "{}", path.display())?;
        }
        file.sync_all()?;
        std::fs::rename(&draft, &path)?;
        File::open(data_dir)?.sync_all()
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod test {
    use super::*;
    use std::process::Command;

    const CLUSTER: Uuid = Uuid::from_u128(1);

    fn prepare(path: &Path, size_bytes: Option<u64>) {
        let options = PrepareOptions {
            size_bytes,
            wipe: true,
            ..PrepareOptions::new(CLUSTER, Uuid::new_v4())
        };
        Store::prepare(path, &options).unwrap();
    }

    fn overlaps_store(content: Option<Content>) -> bool {
        matches!(content, Some(Content::Protected(reason)) if reason.contains("overlaps the store"))
    }

    #[test]
    fn an_overlapping_device_that_may_be_a_store_prevents_formatting() {
        let dir = tempfile::tempdir().unwrap();
        let [other, store, absent] = ["other", "store", "absent"].map(|n| dir.path().join(n));
        std::fs::write(&other, [1; 1024]).unwrap();
        prepare(&store, Some(48 << 20));
        assert_eq!(find_store(std::slice::from_ref(&other)), None);
        assert!(overlaps_store(find_store(&[other, store])));
        let content = find_store(&[absent]);
        assert!(matches!(content, Some(Content::Unreadable(_))));
    }

    fn output_of(program: &str, args: &[&str]) -> String {
        let ended = Command::new(program).args(args).output().unwrap();
        assert!(ended.status.success(), "{program} {args:?}: {ended:?}");
        String::from_utf8(ended.stdout).unwrap().trim().to_owned()
    }

    struct LoopDevice(String);

    impl Drop for LoopDevice {
        fn drop(&mut self) {
            output_of("losetup", &["--detach", &self.0]);
        }
    }

    mod as_root {
        use super::*;

        #[test]
        #[ignore = "needs root and loop devices"]
        fn a_store_protects_its_disk_and_the_partitions_within_it() {
            let file = tempfile::NamedTempFile::new().unwrap();
            file.as_file().set_len(128 << 20).unwrap();
            let image = file.path().to_str().unwrap();
            let options = ["--find", "--show", "--partscan", image];
            let device = LoopDevice(output_of("losetup", &options));
            // Two partitions of 48 MiB each.
            output_of("addpart", &[&device.0, "1", "4096", "98304"]);
            output_of("addpart", &[&device.0, "2", "102400", "98304"]);
            let [disk, first, second] =
                ["", "p1", "p2"].map(|suffix| PathBuf::from(format!("{}{suffix}", device.0)));
            assert_eq!(examine(&disk, CLUSTER), Content::Blank);

            prepare(&first, None);
            assert_eq!(examine(&first, CLUSTER), Content::OwnStore);
            assert_eq!(examine(&second, CLUSTER), Content::Blank);
            assert!(overlaps_store(Some(examine(&disk, CLUSTER))));

            prepare(&disk, None);
            assert_eq!(examine(&disk, CLUSTER), Content::OwnStore);
            assert!(overlaps_store(Some(examine(&second, CLUSTER))));
        }
    }
}
