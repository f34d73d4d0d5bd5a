//! Configures the AWS SDK's S3 client. Every setting comes from the bucket's configuration file or is fixed here.

use super::credentials::Provider;
use super::transport::Transport;
use aws_sdk_s3::config::endpoint::{Endpoint, EndpointFuture, Params, ResolveEndpoint};
use aws_sdk_s3::config::retry::RetryConfig;
use aws_sdk_s3::config::timeout::TimeoutConfig;
use aws_sdk_s3::config::{
    BehaviorVersion, IdentityCache, Region, RequestChecksumCalculation, ResponseChecksumValidation,
    StalledStreamProtectionConfig,
};
use aws_smithy_runtime_api::client::http::{SharedHttpConnector, http_client_fn};
use aws_smithy_types::endpoint::EndpointAuthScheme;
use bucket::config::BucketConfig;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use std::io;

/// The characters that are percent-encoded in a URL or a form.
pub(super) const RESERVED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

pub(super) fn client(
    config: &BucketConfig,
    transport: Transport,
    credentials: Provider,
) -> io::Result<aws_sdk_s3::Client> {
    let connector = SharedHttpConnector::new(transport);
    let sdk = aws_sdk_s3::Config::builder()
        .behavior_version(BehaviorVersion::v2026_12_14())
        .http_client(http_client_fn(move |_, _| connector.clone()))
        .endpoint_resolver(FixedEndpoint::new(config)?)
        // The SDK requires a region that is a DNS label. Requests are signed for the region in `FixedEndpoint`.
        .region(Region::from_static("us-east-1"))
        .credentials_provider(credentials)
        // The provider has its own cache.
        .identity_cache(IdentityCache::no_cache())
        // `Retrying` retries, and `Transport` times out.
        .retry_config(RetryConfig::disabled())
        .timeout_config(TimeoutConfig::disabled())
        .stalled_stream_protection(StalledStreamProtectionConfig::disabled())
        // Several providers refuse the checksum headers that the SDK sends by default.
        .request_checksum_calculation(RequestChecksumCalculation::WhenRequired)
        .response_checksum_validation(ResponseChecksumValidation::WhenRequired)
        .disable_s3_express_session_auth(true)
        .disable_multi_region_access_points(true)
        // A wrong clock is reported to the operator.
        .disable_clock_skew_correction(true);
    Ok(aws_sdk_s3::Client::from_conf(sdk.build()))
}

/// Sends every request to the configured server. The SDK's own rules give some bucket names a special meaning, and
/// refuse region names that other servers accept.
#[derive(Debug)]
struct FixedEndpoint(Endpoint);

impl FixedEndpoint {
    fn new(config: &BucketConfig) -> io::Result<Self> {
        let signing = EndpointAuthScheme::with_capacity("sigv4", 3)
            .put("disableDoubleEncoding", true)
            .put("signingName", "s3")
            .put("signingRegion", config.region.clone());
        let url = bucket_url(config);
        if let Err(error) = url.parse::<http::Uri>() {
            return Err(io::Error::other(format!(
                "{url} is not a valid URL ({error}); correct `bucket`, or set `path_style = true`"
            )));
        }
        Ok(Self(
            Endpoint::builder().url(url).auth_scheme(signing).build(),
        ))
    }
}

pub(super) fn bucket_url(config: &BucketConfig) -> String {
    let BucketConfig {
        endpoint, bucket, ..
    } = config;
    if config.path_style {
        format!("{endpoint}/{}", utf8_percent_encode(bucket, RESERVED))
    } else {
        endpoint.replacen("://", &format!("://{bucket}."), 1)
    }
}

impl ResolveEndpoint for FixedEndpoint {
    fn resolve_endpoint<'a>(&'a self, _: &'a Params) -> EndpointFuture<'a> {
        EndpointFuture::ready(Ok(self.0.clone()))
    }
}
