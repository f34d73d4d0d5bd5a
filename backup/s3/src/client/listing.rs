//! Builds a [`Page`] from `ListObjectsV2` responses. A listing is complete or it is an error.

use aws_sdk_s3::config::interceptors::AfterDeserializationInterceptorContextRef;
use aws_sdk_s3::config::{ConfigBag, Intercept, RuntimeComponents};
use aws_sdk_s3::error::BoxError;
use aws_sdk_s3::operation::list_objects_v2::ListObjectsV2Output;
use aws_sdk_s3::types::{EncodingType, Object};
use bucket::{ObjectInfo, Page};
use percent_encoding::percent_decode_str;
use std::collections::BTreeSet;

/// Limits for one page. They end the listing of a server that never finishes.
const RESPONSES_MAX: usize = 100_000;
const OBJECTS_MAX: usize = 1_000_000;

/// The responses for one page. More than one is needed if a response is empty or not sorted.
#[derive(Debug)]
pub(super) struct Listing<'a> {
    /// The prefix of the bucket file, which is not part of the names.
    root: &'a str,
    prefix: &'a str,
    after: &'a str,
    objects: Vec<ObjectInfo>,
    sorted: bool,
    token: Option<String>,
    tokens_seen: BTreeSet<String>,
}

impl<'a> Listing<'a> {
    pub(super) fn new(root: &'a str, prefix: &'a str, after: &'a str) -> Self {
        Self {
            root,
            prefix,
            after,
            objects: Vec::new(),
            sorted: true,
            token: None,
            tokens_seen: BTreeSet::new(),
        }
    }

    /// Returns the token for the next request; `None` for the first.
    pub(super) fn continuation_token(&self) -> Option<String> {
        self.token.clone()
    }

    /// Adds a response. Returns the page, or `None` if another request is needed.
    pub(super) fn add(&mut self, output: &ListObjectsV2Output) -> Result<Option<Page>, String> {
        let encoded = output.encoding_type() == Some(&EncodingType::Url);
        for object in output.contents() {
            if let Some(found) = self.entry(object, encoded)? {
                self.sorted &= self
                    .objects
                    .last()
                    .is_none_or(|last| last.name < found.name);
                self.objects.push(found);
            }
        }
        let token = output
            .next_continuation_token()
            .filter(|token| !token.is_empty());
        let has_more = output.is_truncated().or(token.map(|_| true));
        let has_more =
            has_more.ok_or("the response does not say whether the listing is complete")?;
        // The caller continues after the last name. That skips nothing only if the server sorts by bytes.
        if !has_more || (self.sorted && !self.objects.is_empty()) {
            let mut found = std::mem::take(&mut self.objects);
            found.sort_by(|a, b| a.name.cmp(&b.name));
            found.dedup_by(|a, b| a.name == b.name);
            return Ok(Some(Page {
                objects: found,
                has_more,
            }));
        }
        let token = token.ok_or("the listing is truncated and has no continuation token")?;
        if !self.tokens_seen.insert(token.to_owned()) {
            return Err("the server repeats a continuation token".into());
        }
        if self.tokens_seen.len() > RESPONSES_MAX || self.objects.len() > OBJECTS_MAX {
            return Err(format!(
                "the listing has not ended after {} responses",
                self.tokens_seen.len()
            ));
        }
        self.token = Some(token.to_owned());
        Ok(None)
    }

    /// Returns `None` for entries that cannot be objects of ublkstor, such as the folder markers of web consoles.
    fn entry(&self, object: &Object, encoded: bool) -> Result<Option<ObjectInfo>, String> {
        let mut key = object.key().ok_or("an object has no key")?.to_owned();
        // Some servers encode keys and do not say so.
        if encoded || !key.starts_with(self.root) {
            match percent_decode_str(&key.replace('+', " ")).decode_utf8() {
                Ok(decoded) => key = decoded.into_owned(),
                Err(_) => return Ok(None),
            }
        }
        if key.ends_with('/') {
            return Ok(None);
        }
        let name = key
            .strip_prefix(self.root)
            .filter(|name| name.starts_with(self.prefix));
        let name = name.ok_or_else(|| {
            format!("the server returned {key:?}, which does not have the prefix")
        })?;
        if name == self.after {
            return Ok(None);
        }
        if name < self.after {
            return Err(format!(
                "the server returned {name:?} when asked for names after {:?}",
                self.after
            ));
        }
        let bytes = object.size().and_then(|size| u64::try_from(size).ok());
        Ok(Some(ObjectInfo {
            name: name.to_owned(),
            bytes: bytes.ok_or_else(|| format!("{key:?} has no size"))?,
            archived: object
                .storage_class()
                .is_some_and(|class| bucket::config::ARCHIVE_CLASSES.contains(&class.as_str())),
        }))
    }
}

/// Fails a listing whose XML is cut off or malformed. The SDK's parser returns the objects before the error as a
/// success.
#[derive(Debug)]
pub(super) struct CompleteDocument;

impl Intercept for CompleteDocument {
    fn name(&self) -> &'static str {
        "CompleteDocument"
    }

    fn read_after_deserialization(
        &self,
        context: &AfterDeserializationInterceptorContextRef<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        if context.output_or_error().is_err() {
            return Ok(());
        }
        let body = context.response().body().bytes().unwrap_or_default();
        for token in aws_smithy_xml::decode::Document::try_from(body)? {
            token?;
        }
        if !body.trim_ascii_end().ends_with(b"ListBucketResult>") {
            return Err("the listing is cut off".into());
        }
        Ok(())
    }
}
