//! Checks and prepares the devices of `ubsctl join --store`.

use crate::failure::Failure;
use crate::store::refusal;
use ::store::{PrepareError, PrepareOptions, Store};
use std::path::{Path, PathBuf};
use uuid::Uuid;

pub(super) fn is_same(a: &Path, b: &Path) -> bool {
    matches!((a.canonicalize(), b.canonicalize()), (Ok(a), Ok(b)) if a == b)
}

/// Refuses a device that cannot become a store, before the machine joins. A device that holds a store passes, because
/// only a machine that has joined can find out whether the store belongs to the cluster.
pub(super) fn check(paths: &[PathBuf], wipe: bool) -> Result<(), Failure> {
    for (i, path) in paths.iter().enumerate() {
        let shown = path.display();
        if matches!(path.try_exists(), Ok(false)) {
            return Err(Failure::NotFound(format!(
                "{shown} does not exist; name a block device or an existing file"
            )));
        }
        if paths[..i].iter().any(|other| is_same(other, path)) {
            return Err(Failure::usage(format!(
                "--store names {shown} twice; remove one"
            )));
        }
        match Store::check_unused(path) {
            Ok(()) => {}
            Err(PrepareError::Occupied { .. }) if wipe => {}
            Err(_) if Store::inspect(path).is_ok() => {}
            Err(error) => return Err(refusal(&error)),
        }
    }
    Ok(())
}

/// Prepares a device, and returns false if it is a store of this cluster already. Such a store is never erased: it may
/// hold replicas, even if an earlier attempt of this command prepared it.
pub(super) fn prepare(path: &Path, cluster: Uuid, wipe: bool) -> Result<bool, Failure> {
    if Store::inspect(path).is_ok_and(|info| info.cluster == cluster) {
        return Ok(false);
    }
    let options = PrepareOptions {
        wipe,
        ..PrepareOptions::new(cluster, Uuid::new_v4())
    };
    Store::prepare(path, &options).map_err(|error| refusal(&error))?;
    Ok(true)
}
