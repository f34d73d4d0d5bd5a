//! Classifies failed requests: which are retried, and what the operator must do about the others.

use aws_sdk_s3::error::SdkError;
use aws_smithy_runtime_api::client::orchestrator::HttpResponse;
use aws_smithy_types::date_time::{DateTime, Format};
use aws_smithy_xml::decode::{Document, try_data};
use bucket::Fault;
use std::error::Error;
use std::time::SystemTime;
use std::{fmt, io, iter};

/// A larger difference between the clocks is reported as the cause of a refusal.
const CLOCK_SKEW_MAX_S: i64 = 300;
/// Text from the server is cut off after this many characters.
const MESSAGE_CHARS_MAX: usize = 200;
const PROXY_REMEDY: &str = "correct the user name and password in `proxy` in the bucket file";

/// Error codes for an exceeded quota or a full disk.
const FULL: &[&str] = &[
    "QuotaExceeded",
    "InsufficientCapacity",
    "InsufficientStorage",
    "XMinioStorageFull",
    "XMinioAdminBucketQuotaExceeded",
];

/// A failed request.
#[derive(Debug)]
pub(super) enum Failure {
    /// The server answered with an error status. Its meaning may depend on the request.
    Response(ErrorResponse),
    Fault(Fault),
}

impl Failure {
    pub(super) fn of<E: Error + 'static>(what: &str, error: &SdkError<E>) -> Self {
        match error.raw_response() {
            Some(response) if !response.status().is_success() => {
                Self::Response(ErrorResponse::read(response))
            }
            Some(_) => Self::Fault(Fault::Transient(format!(
                "{what}: the response is not valid S3 ({}); check `endpoint` in the bucket file",
                describe(error)
            ))),
            None => Self::Fault(without_response(what, error)),
        }
    }

    /// Converts the failure to a fault. See [`ErrorResponse::fault`].
    pub(super) fn fault(self, what: &str, name: Option<&str>) -> Fault {
        match self {
            Self::Response(response) => response.fault(what, name),
            Self::Fault(fault) => fault,
        }
    }
}

/// Classifies a request that got no response.
pub(super) fn without_response(what: &str, error: &(dyn Error + 'static)) -> Fault {
    // The credentials provider has classified its failure already.
    if let Some(fault) = causes(error).find_map(|cause| cause.downcast_ref::<Fault>()) {
        return fault.clone();
    }
    let cause = describe(error);
    let message = format!("{what}: {cause}");
    let tls = causes(error).find_map(|cause| cause.downcast_ref::<rustls::Error>());
    if let Some(rustls::Error::InvalidCertificate(reason)) = tls {
        let remedy = if *reason == rustls::CertificateError::UnknownIssuer {
            "set `ca_file` in the bucket file to the certificate of the server's CA, or install ca-certificates"
        } else {
            "check the server's certificate, `endpoint` and `ca_file` in the bucket file, and the clock of this machine"
        };
        return Fault::refused(message, remedy);
    }
    // The HTTP client does not export the type of this error.
    if cause.contains("proxy authorization required") {
        return Fault::refused(message, PROXY_REMEDY);
    }
    Fault::Transient(message)
}

/// Iterates over an error and its causes. `io::Error::source` skips the error that it wraps, so that one is taken
/// directly.
fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |&error| {
        match error.downcast_ref::<io::Error>() {
            Some(error) => error.get_ref().map(|inner| inner as &(dyn Error + 'static)),
            None => error.source(),
        }
    })
}

/// Formats the two innermost causes. The outer ones only name layers of the SDK.
fn describe(error: &(dyn Error + 'static)) -> String {
    let mut texts: Vec<String> = causes(error)
        .map(|cause| printable(&cause.to_string()))
        .collect();
    texts.dedup();
    texts[texts.len().saturating_sub(2)..].join(": ")
}

fn printable(text: &str) -> String {
    text.chars()
        .filter(|c| !c.is_control())
        .take(MESSAGE_CHARS_MAX)
        .collect()
}

/// Returns the text of the first XML element with this name in a response.
pub(super) fn element(response: &HttpResponse, name: &str) -> Option<String> {
    let mut document = Document::try_from(response.body().bytes()?).ok()?;
    while !document.next_start_element()?.matches(name) {}
    Some(try_data(&mut document).ok()?.trim().to_owned())
}

/// A response with an error status.
#[derive(Clone, Debug)]
pub(super) struct ErrorResponse {
    status: u16,
    /// Empty if the body is not an S3 error document, as when a proxy has answered.
    code: String,
    message: String,
    /// The local clock minus the server's, if the server sent its time.
    ahead_s: Option<i64>,
}

impl ErrorResponse {
    pub(super) fn read(response: &HttpResponse) -> Self {
        let text = |name| printable(&element(response, name).unwrap_or_default());
        let date = response.headers().get("date");
        let date = date.and_then(|date| DateTime::from_str(date, Format::HttpDate).ok());
        Self {
            status: response.status().as_u16(),
            code: text("Code"),
            message: text("Message"),
            ahead_s: date.map(|date| DateTime::from(SystemTime::now()).secs() - date.secs()),
        }
    }

    pub(super) fn is_corrupt_upload(&self) -> bool {
        self.code == "BadDigest"
    }

    pub(super) fn is_expired_token(&self) -> bool {
        [
            "ExpiredToken",
            "TokenRefreshRequired",
            "InvalidToken",
            "InvalidTokenId",
        ]
        .contains(&self.code.as_str())
    }

    pub(super) fn is_not_implemented(&self) -> bool {
        self.status == 501 || self.code == "NotImplemented"
    }

    pub(super) fn is_precondition_failed(&self) -> bool {
        self.status == 412
    }

    pub(super) fn is_access_denied(&self) -> bool {
        self.status == 403 && self.code == "AccessDenied"
    }

    /// Returns whether the same request may succeed later without a change by the operator.
    pub(super) fn is_transient(&self) -> bool {
        let codes = [
            "RequestTimeout",
            "SlowDown",
            "IncompleteBody",
            "Throttling",
            "IDPCommunicationError",
        ];
        // 409: another client is writing the same key.
        matches!(self.status, 408 | 409 | 425 | 429 | 500 | 502..)
            || codes.contains(&self.code.as_str())
    }

    fn is_full(&self) -> bool {
        // Garage and Backblaze B2 use the code AccessDenied, and give the reason only in the message.
        let message = self.message.to_lowercase();
        let says_full = ["quota is reached", "quota exceeded", "storage cap exceeded"]
            .iter()
            .any(|text| message.contains(text));
        self.status == 507
            || FULL.contains(&self.code.as_str())
            || (self.status == 403 && says_full)
    }

    /// Classifies the response as a fault. `what` describes the request. `name` is the object, if the request needs one
    /// that exists.
    pub(super) fn fault(&self, what: &str, name: Option<&str>) -> Fault {
        let message = format!("{what}: {self}");
        match (self.status, self.code.as_str(), name) {
            (404, "NoSuchKey", Some(name)) => Fault::NotFound(name.to_owned()),
            (_, "InvalidObjectState", Some(name)) => Fault::Archived(name.to_owned()),
            (416, _, Some(_)) => Fault::TooShort(message),
            (_, "NoSuchBucket", _) => Fault::refused(
                message,
                "create the bucket, or correct `bucket` or `endpoint` in the bucket file",
            ),
            _ if self.is_full() => Fault::Full(message),
            // A proxy without a route answers 404 too. That says nothing about the object.
            (404, ..) => Fault::Transient(format!(
                "{message}, which is not an answer of S3 about an object; check `endpoint` in the bucket file"
            )),
            _ if self.is_transient() => Fault::Transient(message),
            _ => Fault::refused(message, self.remedy()),
        }
    }

    fn remedy(&self) -> String {
        if let (401 | 403, Some(ahead_s)) = (self.status, self.ahead_s)
            && ahead_s.abs() > CLOCK_SKEW_MAX_S
        {
            let direction = if ahead_s > 0 { "ahead of" } else { "behind" };
            return format!(
                "the clock of this machine is {} s {direction} the server's: set it",
                ahead_s.abs()
            );
        }
        let remedy = match (self.status, self.code.as_str()) {
            (_, "RequestTimeTooSkewed") => "set the clock of this machine, or that of the server",
            (_, "InvalidAccessKeyId") => "correct `access_key_id` in the bucket file",
            (_, "SignatureDoesNotMatch") => {
                "correct `secret_access_key` or `region` in the bucket file"
            }
            (_, "InvalidStorageClass") => "correct `storage_class` in the bucket file",
            (_, "BadDigest") => {
                "every upload arrives corrupt: test the memory and the network of this machine"
            }
            _ if self.is_expired_token() => "renew `session_token` and its keys in the bucket file",
            _ if self.code.starts_with("KMS.")
                || self.message.to_lowercase().contains("encryption") =>
            {
                "correct `server_side_encryption` or `kms_key_id` in the bucket file, or the policy of the KMS key"
            }
            (301 | 302 | 307 | 308, _)
            | (_, "AuthorizationHeaderMalformed" | "IllegalLocationConstraintException") => {
                "correct `region` or `endpoint` in the bucket file"
            }
            (407, _) => PROXY_REMEDY,
            (401 | 403, _) => {
                "allow this key to read, write, list and delete below `prefix`, or correct `bucket`, \
                 `access_key_id` or `secret_access_key` in the bucket file"
            }
            _ => {
                "the server does not accept this request; check that `endpoint` in the bucket file is an S3 server"
            }
        };
        remedy.to_owned()
    }
}

impl fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.status)?;
        if !self.code.is_empty() {
            write!(f, " {}", self.code)?;
        }
        if !self.message.is_empty() {
            write!(f, " ({})", self.message.trim_end_matches('.'))?;
        }
        Ok(())
    }
}
