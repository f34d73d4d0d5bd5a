//! A bucket on an S3 server, through `aws-sdk-s3`.
//!
//! Each method of [`Bucket`] makes one attempt; [`bucket::Retrying`] retries. `sdk.rs` configures the SDK,
//! `transport.rs` applies the timeouts, and `errors.rs` turns failures into [`Fault`]s.

mod credentials;
mod errors;
mod listing;
mod range;
mod resolver;
mod sdk;
mod stall;
#[cfg(test)]
mod test;
mod tls;
mod transport;

use aws_sdk_s3::error::SdkError;
use aws_sdk_s3::types::{EncodingType, ServerSideEncryption, StorageClass};
use bucket::config::BucketConfig;
use bucket::{Bucket, Fault, Page, Part};
use bytes::Bytes;
use credentials::Provider;
use errors::{ErrorResponse, Failure};
use listing::{CompleteDocument, Listing};
use md5::{Digest as _, Md5};
use std::error::Error;
use std::io;
use std::time::Duration;
use tokio::sync::Semaphore;
use transport::Transport;

/// The maximum number of attempts to upload an object that the server receives corrupt.
const CORRUPT_ATTEMPTS_MAX: u32 = 3;
/// Larger uploads are hashed on another thread, and never occupy all connections.
const SMALL_UPLOAD_BYTES_MAX: usize = 256 << 10;

/// The client of one bucket.
#[derive(Debug)]
pub(crate) struct S3 {
    client: aws_sdk_s3::Client,
    credentials: Provider,
    bucket: String,
    /// The prefix of all keys, with a trailing slash.
    prefix: String,
    encryption: Option<ServerSideEncryption>,
    kms_key_id: Option<String>,
    storage_class: Option<StorageClass>,
    connections: Semaphore,
    /// Allows one fewer than `connections`. On a slow network an upload takes minutes, and a lease renewal cannot wait
    /// that long.
    large_uploads: Semaphore,
}

impl S3 {
    /// Creates the client. It reads the certificates, and sends no request.
    pub(crate) fn new(config: &BucketConfig) -> io::Result<Self> {
        Self::with_tick(config, stall::TICK)
    }

    fn with_tick(config: &BucketConfig, tick: Duration) -> io::Result<Self> {
        let transport = Transport::new(config, tick)?;
        let credentials = Provider::new(config, &transport)?;
        let connections = usize::from(config.connections);
        Ok(Self {
            client: sdk::client(config, transport, credentials.clone())?,
            credentials,
            bucket: config.bucket.clone(),
            prefix: format!("{}/", config.prefix),
            encryption: config.server_side_encryption.as_deref().map(Into::into),
            kms_key_id: config.kms_key_id.clone(),
            storage_class: config.storage_class.as_deref().map(Into::into),
            connections: Semaphore::new(connections),
            large_uploads: Semaphore::new(connections.saturating_sub(1).max(1)),
        })
    }

    fn key(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Sends a request when a connection is free. `what` describes the request in error messages.
    async fn send<T, E: Error + 'static>(
        &self,
        what: &str,
        request: impl Future<Output = Result<T, SdkError<E>>>,
    ) -> Result<T, Failure> {
        let permit = self.connections.acquire().await;
        let _permit = permit.expect("the semaphore is never closed");
        let failure = match request.await {
            Ok(output) => return Ok(output),
            Err(error) => Failure::of(what, &error),
        };
        if let Failure::Response(response) = &failure
            && response.is_expired_token()
            && self.credentials.discard().await
        {
            return Err(Failure::Fault(Fault::Transient(format!(
                "{what}: {response}"
            ))));
        }
        Err(failure)
    }

    async fn upload(
        &self,
        what: &str,
        name: &str,
        content: Bytes,
        if_absent: bool,
    ) -> Result<(), Failure> {
        let (digest, _permit) = if content.len() > SMALL_UPLOAD_BYTES_MAX {
            let content = content.clone();
            let digest = tokio::task::spawn_blocking(move || content_md5(&content)).await;
            let digest =
                digest.map_err(|e| Failure::Fault(Fault::Transient(format!("{what}: {e}"))))?;
            let permit = self.large_uploads.acquire().await;
            (digest, Some(permit.expect("the semaphore is never closed")))
        } else {
            (content_md5(&content), None)
        };
        let mut attempts = 0;
        loop {
            let request = self
                .client
                .put_object()
                .bucket(&self.bucket)
                .key(self.key(name))
                .body(content.clone().into())
                .content_md5(&digest)
                .set_if_none_match(if_absent.then(|| "*".to_owned()))
                .set_server_side_encryption(self.encryption.clone())
                .set_ssekms_key_id(self.kms_key_id.clone())
                .set_storage_class(self.storage_class.clone())
                // The signature covers Content-MD5, which covers the content. A second hash would add nothing.
                .customize()
                .disable_payload_signing();
            attempts += 1;
            match self.send(what, request.send()).await {
                Err(Failure::Response(response))
                    if response.is_corrupt_upload() && attempts < CORRUPT_ATTEMPTS_MAX => {}
                result => return result.map(drop),
            }
        }
    }

    /// Checks whether an object exists by listing it, which also works where a GET of a missing object is denied.
    async fn exists(&self, name: &str) -> Result<bool, Fault> {
        let page = self.list(name, "").await?;
        Ok(page.objects.iter().any(|found| found.name == name))
    }

    /// Determines whether a denied GET means a missing object. Some servers answer 403 instead of 404 if the access key
    /// may list only below a prefix.
    async fn missing_or_denied(&self, what: &str, name: &str, response: &ErrorResponse) -> Fault {
        match self.exists(name).await {
            Ok(false) => Fault::NotFound(name.to_owned()),
            Err(fault @ Fault::Transient(_)) => fault,
            Ok(true) | Err(_) => response.fault(what, Some(name)),
        }
    }

    async fn put_object(&self, name: &str, content: Bytes, if_absent: bool) -> Result<(), Fault> {
        let what = format!("writing {name}");
        let result = match self.upload(&what, name, content.clone(), if_absent).await {
            // The server has no conditional writes. Check first; two writers may then both succeed.
            Err(Failure::Response(response)) if if_absent && response.is_not_implemented() => {
                if self.exists(name).await? {
                    return Err(Fault::AlreadyExists(name.to_owned()));
                }
                self.upload(&what, name, content, false).await
            }
            Err(Failure::Response(response)) if if_absent && response.is_precondition_failed() => {
                return Err(Fault::AlreadyExists(name.to_owned()));
            }
            result => result,
        };
        result.map_err(|failure| failure.fault(&what, None))
    }
}

impl Bucket for S3 {
    async fn put(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.put_object(name, content, false).await
    }

    async fn put_if_absent(&self, name: &str, content: Bytes) -> Result<(), Fault> {
        self.put_object(name, content, true).await
    }

    async fn get(&self, name: &str, part: Part) -> Result<Bytes, Fault> {
        if range::is_empty(&part) {
            return Ok(Bytes::new());
        }
        let what = format!("reading {name}");
        let request = self
            .client
            .get_object()
            .bucket(&self.bucket)
            .key(self.key(name));
        let request = request.set_range(range::header(&part));
        let output = match self.send(&what, request.send()).await {
            Ok(output) => output,
            Err(Failure::Response(response)) if response.is_access_denied() => {
                return Err(self.missing_or_denied(&what, name, &response).await);
            }
            Err(failure) => return Err(failure.fault(&what, Some(name))),
        };
        // The transport has read the body into one buffer, so this neither waits nor copies.
        let body = output.body.collect().await;
        let body = body.map_err(|e| Fault::Transient(format!("{what}: {e}")))?;
        range::extract(
            name,
            part,
            output.content_range.as_deref(),
            body.into_bytes(),
        )
    }

    async fn list(&self, prefix: &str, after: &str) -> Result<Page, Fault> {
        let what = format!("listing {}", self.key(prefix));
        let mut listing = Listing::new(&self.prefix, prefix, after);
        loop {
            let token = listing.continuation_token();
            let start_after = (token.is_none() && !after.is_empty()).then(|| self.key(after));
            let request = self
                .client
                .list_objects_v2()
                .bucket(&self.bucket)
                .prefix(self.key(prefix))
                .encoding_type(EncodingType::Url)
                .set_start_after(start_after)
                .set_continuation_token(token)
                .customize()
                .interceptor(CompleteDocument);
            let output = self.send(&what, request.send()).await;
            let output = output.map_err(|failure| failure.fault(&what, None))?;
            match listing.add(&output) {
                Ok(Some(page)) => return Ok(page),
                Ok(None) => {}
                Err(reason) => {
                    let remedy = "use a server that implements ListObjectsV2 as Amazon S3 does";
                    return Err(Fault::refused(format!("{what}: {reason}"), remedy));
                }
            }
        }
    }

    async fn delete(&self, name: &str) -> Result<(), Fault> {
        let what = format!("deleting {name}");
        let request = self
            .client
            .delete_object()
            .bucket(&self.bucket)
            .key(self.key(name));
        let result = self.send(&what, request.send()).await;
        match result.map_err(|failure| failure.fault(&what, Some(name))) {
            Ok(_) | Err(Fault::NotFound(_)) => Ok(()),
            Err(fault) => Err(fault),
        }
    }
}

fn content_md5(content: &[u8]) -> String {
    aws_smithy_types::base64::encode(Md5::digest(content))
}
