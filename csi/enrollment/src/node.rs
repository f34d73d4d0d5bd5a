//! Obtains the identity of a storaged or a clientd, in an init container. The private key never leaves the node.

use crate::api::Api;
use crate::retry;
use crate::signing_request::SigningRequest;
use anyhow::{Context as _, Result, bail};
use control_api::key_files::{self, IDENTITY_FILE};
use std::fs::DirBuilder;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use trust::Identity;

pub(crate) async fn enroll(api: &Api, data_dir: &Path) -> Result<()> {
    let path = data_dir.join(IDENTITY_FILE);
    if key_files::read_key_or_identity(&path)?.is_some() {
        return Ok(());
    }
    let created = DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(data_dir);
    created.with_context(|| format!("cannot create {}", data_dir.display()))?;
    let earlier = daemon::identity::Identity::load(data_dir)?;
    let key = key_files::pending_key(&path)?;
    let request = retry::until_success(async || SigningRequest::create(api, &key).await).await;
    let certificates = retry::until_success(async || poll(api, &request).await).await;
    let certificates =
        certificates.with_context(|| format!("the request {} was not granted", request.name()))?;
    let identity =
        Identity::new(key, &certificates).context("the issued certificate is invalid")?;

    let (uuid, cluster) = (
        identity.name().uuid,
        earlier.as_ref().and_then(|earlier| earlier.cluster),
    );
    if let Some(earlier) = earlier.filter(|earlier| earlier.uuid != uuid && cluster.is_some()) {
        bail!(
            "{} belongs to server {}, but this node's name has the UUID {uuid}; if the server was removed or belongs \
             to another cluster, delete that directory on the node",
            data_dir.display(),
            earlier.uuid
        );
    }
    daemon::identity::Identity { uuid, cluster }.save(data_dir)?;
    key_files::write_identity(&path, &identity)?;
    tracing::info!(name = %identity.name(), "stored the identity in {}", path.display());
    Ok(())
}

/// Fails while the request has no answer. The inner result is the answer.
async fn poll(api: &Api, request: &SigningRequest) -> Result<Result<String>> {
    let Some(request) = request.reload(api).await? else {
        return Ok(Err(anyhow::anyhow!("it was deleted")));
    };
    if let Some(reason) = request.refusal() {
        return Ok(Err(anyhow::anyhow!("{reason}")));
    }
    let reason = request.reason_for_waiting();
    let reason = reason.unwrap_or("the container `issuer` of metad's leader has not answered yet");
    let waiting = || {
        format!(
            "waiting for the CertificateSigningRequest {}: {reason}",
            request.name()
        )
    };
    request.certificates().with_context(waiting).map(Ok)
}
