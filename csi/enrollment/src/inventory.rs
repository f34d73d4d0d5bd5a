//! Passes the inventory of a storage server to the Job that rebuilds metad.

use crate::api::Api;
use crate::secret::SecretEntry;
use anyhow::{Context as _, Result, ensure};
use std::fs::File;
use std::io::Read as _;
use std::path::Path;

/// Kubernetes refuses a larger Secret.
const BYTES_MAX: u64 = 1 << 20;

pub(crate) async fn store(api: &Api, file: &Path, secret: &str) -> Result<()> {
    let (name, mut bytes) = (file.display(), Vec::new());
    let read = File::open(file).and_then(|file| file.take(BYTES_MAX + 1).read_to_end(&mut bytes));
    let length = read.with_context(|| format!("cannot read {name}"))?;
    ensure!(
        length as u64 <= BYTES_MAX,
        "{name} exceeds the 1 MiB that the Secret {secret} can hold; run `ubs-rescue inventory` and `metad --rebuild` \
         on the nodes instead"
    );
    let entry = SecretEntry::read(api, secret, "inventory.json.gz").await?;
    entry.replace(api, &bytes).await?;
    tracing::info!("stored the inventory in the Secret {secret}");
    Ok(())
}
