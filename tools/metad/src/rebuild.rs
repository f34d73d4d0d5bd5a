//! `metad --rebuild FILE...`: disaster recovery from inventories of the stores, after all members and all metadata
//! backups were lost.

use crate::metadata_backups::MetadataBackups;
use crate::recovery_key::RecoveryKey;
use crate::restore;
use control_api::key_files::KeyFileError;
use control_api::wall_clock::unix_ms;
use control_node::{MetadataBackup, NodeConfig, Restore, RestoreError, SignatureError};
use control_rebuild::inventory::BYTES_MAX;
use control_rebuild::{InputError, Inventory, InventoryFile, Options, Refused, rebuild};
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};

/// The rebuild options.
#[derive(Debug, clap::Args)]
pub(crate) struct RebuildOptions {
    /// Rebuild the cluster's metadata from these files of `ubs-rescue inventory`, one for each storage server, after
    /// all members and all metadata backups were lost. Fills this member's data directory and exits. The data
    /// directories of all members must be empty.
    #[arg(long, value_name = "FILE", num_args = 1.., group = "total_loss", conflicts_with_all = ["recover", "restore"])]
    rebuild: Vec<PathBuf>,
    /// With --rebuild: only print which volumes would be recovered, and change nothing.
    #[arg(long, requires = "rebuild")]
    dry_run: bool,
    /// With --rebuild: continue although inventories are missing or volumes cannot be recovered. The slices of those
    /// volumes stay on the stores.
    #[arg(long, requires = "rebuild")]
    partial: bool,
    /// With --rebuild: recover a volume although a missing replica may have newer data. Use it only if that replica is
    /// permanently lost.
    #[arg(long, requires = "rebuild")]
    accept_stale: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum Failure {
    #[error("cannot read {file}: {source}")]
    Unreadable { file: String, source: io::Error },
    #[error("{0}")]
    Input(#[from] InputError),
    #[error("cannot print the report: {0}; nothing was changed")]
    Report(io::Error),
    #[error("nothing was changed: {0}")]
    Refused(#[from] Refused),
    #[error("{0}")]
    Key(#[from] KeyFileError),
    #[error("the rebuilt metadata cannot be used: {0}")]
    Signature(#[from] SignatureError),
    #[error("{0}")]
    Restore(#[from] RestoreError),
    #[error("{0}; if the bucket is permanently lost, remove `bucket` from the configuration")]
    Bucket(#[from] restore::Failure),
}

impl RebuildOptions {
    pub(crate) const fn is_requested(&self) -> bool {
        !self.rebuild.is_empty()
    }
}

/// Prints the report of a rebuild and, unless this is a dry run, writes its state into the data directory.
pub(crate) async fn run(
    config: &NodeConfig,
    metadata_backups: Option<&MetadataBackups>,
    requested: &RebuildOptions,
    new_key: bool,
) -> Result<(), Failure> {
    let files = requested.rebuild.iter().map(|path| read(path));
    let files: Vec<InventoryFile> = files.collect::<Result<_, _>>()?;
    let options = Options {
        cluster_name: config.cluster_name.clone(),
        now_unix_ms: unix_ms(),
        partial: requested.partial,
        accept_stale: requested.accept_stale,
    };
    let rebuilt = rebuild(&files, &options)?;
    writeln!(io::stdout(), "{}", rebuilt.report).map_err(Failure::Report)?;
    let state = rebuilt.state?;
    if requested.dry_run {
        return writeln!(io::stdout(), "dry run: nothing was changed").map_err(Failure::Report);
    }
    let mut image = MetadataBackup::of_rebuilt_state(state);
    // The stores do not record the security mode. With a key, the safe assumption is that TLS was required.
    let key = RecoveryKey::load(config, new_key)?;
    if let Some(ring) = &key.ring {
        image = image.with_new_key(ring)?;
    }
    let restore = Restore::prepare(config, image).await?;
    // A later restore takes the backup with the highest lineage, which must be one of the rebuilt cluster.
    let lineage = match metadata_backups {
        Some(bucket) => {
            let how = format!("rebuilt from the stores by member {}", config.id);
            restore::reserve_lineage(bucket, &restore, rebuilt.report.cluster, &how).await?
        }
        None => restore.lineage(0)?,
    };
    key.save()?;
    let valid = restore.begin(lineage).await?;
    println!(
        "member {} is now the only member of cluster {}. Start it, then the other members with empty data \
         directories, then storaged and clientd everywhere, and run `ubsctl doctor`. The stores do not record names, \
         labels, schedules or sector sizes: before you attach a volume that had 512-byte sectors, run `ubsctl volume \
         set VOLUME --sector-size 512 --yes`",
        config.id, config.cluster_name
    );
    key.print_next_steps(&valid);
    Ok(())
}

fn read(path: &Path) -> Result<InventoryFile, Failure> {
    let name = path.display().to_string();
    let mut bytes = Vec::new();
    let read = File::open(path).and_then(|file| file.take(BYTES_MAX + 1).read_to_end(&mut bytes));
    let read = read.and_then(|length| match length as u64 > BYTES_MAX {
        true => Err(io::Error::other("it is too large to be an inventory")),
        false => Ok(()),
    });
    if let Err(source) = read {
        return Err(Failure::Unreadable { file: name, source });
    }
    match Inventory::from_json(&trust::saved_text::to_utf8(&bytes)) {
        Ok(inventory) => Ok(InventoryFile { name, inventory }),
        Err(source) => Err(InputError::Invalid { file: name, source }.into()),
    }
}
