//! Checks the `--to` argument of `ubsctl snapshot import`, and refuses to create a file if the operator probably meant
//! a volume, a device or standard output.

use crate::cluster::{Cluster, named};
use backup::jobs::JobError;
use control_state::check_name;
use std::path::Path;
use std::time::Duration;

/// Imports also run on machines that cannot reach the cluster, so metad is not awaited for long.
const METAD_TIMEOUT: Duration = Duration::from_secs(3);

/// Refuses a device that does not exist. Creating it would put a regular file into /dev, which is in memory.
pub(crate) fn refuse_missing_device(path: &Path) -> Result<(), JobError> {
    if path.starts_with("/dev") && !path.starts_with("/dev/shm") && !path.exists() {
        return Err(JobError::NotFound(format!(
            "there is no device {}; check the name, or attach the volume first",
            path.display()
        )));
    }
    Ok(())
}

pub(crate) fn refuse_standard_output(path: &Path) -> Result<(), JobError> {
    if path == Path::new("-") {
        return Err(JobError::Usage(
            "cannot write the image to standard output; name a file or a block device, or use `ubsctl volume export \
             VOLUME@NAME --to -`".into(),
        ));
    }
    Ok(())
}

/// Refuses a new file that has the name of a volume. If metad does not answer, a name with an extension is taken for
/// a file.
pub async fn refuse_volume(cluster: Cluster<'_>, path: &Path) -> Result<(), JobError> {
    let name = path.to_string_lossy();
    if path.exists() || check_name("volume", &name).is_err() {
        return Ok(());
    }
    let volumes = tokio::time::timeout(METAD_TIMEOUT, cluster.client.volumes(named(&name)));
    let is = match volumes.await {
        Ok(Ok(found)) if found.list.is_empty() => return Ok(()),
        Ok(Ok(_)) => "is",
        Ok(Err(_)) | Err(_) if path.extension().is_some() => return Ok(()),
        Ok(Err(_)) | Err(_) => "may be",
    };
    Err(JobError::Usage(format!(
        "{name} {is} the name of a volume, but --to takes a file or a block device; to import into the volume, attach \
         it and name its device; to create a file, write --to ./{name}"
    )))
}
