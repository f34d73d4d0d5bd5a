//! Checks the `--to` argument of `ubsctl snapshot import`, and refuses to create a file if the operator probably meant
//! a volume, a device or standard output.

use crate::context::Context;
use crate::failure::Failure;
use crate::lookup::named;
use control_state::check_name;
use std::path::Path;
use std::time::Duration;

/// Imports also run on machines that cannot reach the cluster, so metad is not awaited for long.
const METAD_TIMEOUT: Duration = Duration::from_secs(3);

/// Refuses a device that does not exist. Creating it would put a regular file into /dev, which is in memory.
pub(crate) fn refuse_missing_device(path: &Path) -> Result<(), Failure> {
    if path.starts_with("/dev") && !path.starts_with("/dev/shm") && !path.exists() {
        return Err(Failure::NotFound(format!(
            "there is no device {}; check the name, or attach the volume first",
            path.display()
        )));
    }
    Ok(())
}

pub(super) fn refuse_standard_output(path: &Path) -> Result<(), Failure> {
    if path == Path::new("-") {
        return Err(Failure::usage(
            "cannot write the image to standard output; name a file or a block device, or use `ubsctl volume export \
             VOLUME@NAME --to -`",
        ));
    }
    Ok(())
}

/// Refuses a new file that has the name of a volume. If metad does not answer, a name with an extension is taken for
/// a file.
pub(crate) async fn refuse_volume(context: &Context, path: &Path) -> Result<(), Failure> {
    let name = path.to_string_lossy();
    if path.exists() || check_name("volume", &name).is_err() {
        return Ok(());
    }
    let volumes = tokio::time::timeout(METAD_TIMEOUT, context.client.volumes(named(&name)));
    let is = match volumes.await {
        Ok(Ok(found)) if found.list.is_empty() => return Ok(()),
        Ok(Ok(_)) => "is",
        Ok(Err(_)) | Err(_) if path.extension().is_some() => return Ok(()),
        Ok(Err(_)) | Err(_) => "may be",
    };
    Err(Failure::usage(format!(
        "{name} {is} the name of a volume, but --to takes a file or a block device; to import into the volume, attach \
         it and name its device; to create a file, write --to ./{name}"
    )))
}
