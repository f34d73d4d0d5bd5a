//! Reads and writes one entry of a Secret. The chart creates the Secrets, so a pod needs access only by name.

use crate::api::{Api, text};
use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::Method;
use serde_json::json;

pub(crate) struct SecretEntry {
    path: String,
    entry: &'static str,
    version: String,
    /// Empty if the Secret does not have the entry.
    pub(crate) value: String,
}

impl SecretEntry {
    pub(crate) async fn read(api: &Api, name: &str, entry: &'static str) -> Result<Self> {
        let path = format!("/api/v1/namespaces/{}/secrets/{name}", api.namespace()?);
        let secret = api.request(Method::GET, &path, None).await?;
        let secret = secret.with_context(|| {
            format!("the Secret {name} does not exist; create it, or upgrade the release")
        })?;
        let bytes = STANDARD.decode(text(&secret["data"][entry]))?;
        Ok(Self {
            path,
            entry,
            version: text(&secret["metadata"]["resourceVersion"]).to_owned(),
            value: String::from_utf8_lossy(&bytes).into_owned(),
        })
    }

    /// Fails if the Secret has changed since it was read, so only one of several concurrent writers succeeds.
    pub(crate) async fn replace(self, api: &Api, value: &impl AsRef<[u8]>) -> Result<()> {
        let patch = json!({
            "metadata": { "resourceVersion": self.version },
            "data": { self.entry: STANDARD.encode(value) },
        });
        api.write(Method::PATCH, &self.path, &patch).await.map(drop)
    }
}
