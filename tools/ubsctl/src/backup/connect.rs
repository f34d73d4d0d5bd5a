//! Opens the bucket and the cluster that a `backup` command works on.

use crate::context::{Context, Globals};
use crate::failure::Failure;
use crate::output::eprint_line;
use backup::jobs::{MetadCluster, Repository};

/// The `--bucket` option.
#[derive(clap::Args)]
pub(crate) struct BucketArg {
    /// Use the S3 bucket that is configured in /etc/ublkstor/buckets/BUCKET.toml.
    #[arg(long, value_name = "BUCKET")]
    pub(super) bucket: String,
}

pub(super) fn open_bucket(name: &str, globals: &Globals) -> Result<Repository, Failure> {
    Ok(Repository::open(
        bucket_s3::connect,
        &globals.buckets(),
        name,
        globals.timeout_duration(),
        |text| eprint_line(&format!("ubsctl: {text}")),
    )?)
}

pub(super) fn cluster(context: &Context) -> MetadCluster {
    MetadCluster {
        client: context.client.clone(),
        timeout: context.timeout,
    }
}
