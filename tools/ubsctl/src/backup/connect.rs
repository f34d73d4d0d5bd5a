//! Opens the bucket and the cluster that a `backup` command works on.

use crate::context::{Context, Globals};
use crate::identity;
use crate::output::eprint_line;
use backup::jobs::{MetadCluster, Repository};
use bucket::BucketSources;
use bucket::recovery_file::RecoveryFile;
use control_api::client::MetadError;
use operations::Failure;
use operations::backups::only_bucket;
use std::path::PathBuf;

/// The options that select a bucket.
#[derive(clap::Args)]
pub(crate) struct BucketArg {
    /// Use this bucket of `ubsctl bucket ls` [default: the only one]
    #[arg(long, value_name = "BUCKET")]
    bucket: Option<String>,
    /// Take the bucket's credentials and key from this recovery file, instead of asking metad.
    #[arg(long, value_name = "FILE")]
    recovery_file: Option<PathBuf>,
}

impl BucketArg {
    /// Returns the name of the bucket, and where its settings are. A bucket file needs no cluster.
    pub(crate) async fn locate(
        &self,
        globals: &Globals,
    ) -> Result<(BucketSources, String), Failure> {
        let sources = globals.buckets();
        if let Some(path) = &self.recovery_file {
            RecoveryFile::read(path)?.share_with(&sources);
        } else if !self
            .bucket
            .as_ref()
            .is_some_and(|name| sources.has_file(name))
            && identity::find(globals)?.is_some()
        {
            let names = Vec::from_iter(self.bucket.clone());
            let secrets = Context::new(globals)?.client.bucket_secrets(names, 0).await;
            sources.share(&secrets.map_err(without_cluster)?.texts());
        }
        let known = sources.names();
        let is_known = self
            .bucket
            .as_ref()
            .map_or(!known.is_empty(), |name| known.contains(name));
        if !is_known && self.recovery_file.is_none() && has_only_daemon_identity(globals) {
            return Err(Failure::Forbidden(
                "this machine has no file for the bucket, and the identities of its daemons may not use the buckets of the \
                 cluster; run the command as root on a member of metad, or join with `ubsctl token backup`"
                    .into(),
            ));
        }
        let name = self
            .bucket
            .clone()
            .map_or_else(|| only_bucket(&known, "--bucket"), Ok)?;
        Ok((sources, name))
    }

    pub(super) async fn open(&self, globals: &Globals) -> Result<Repository, Failure> {
        let (sources, name) = self.locate(globals).await?;
        open_in(&sources, &name, globals)
    }
}

fn has_only_daemon_identity(globals: &Globals) -> bool {
    matches!(
        (
            identity::find(globals),
            identity::find_with_daemons(globals)
        ),
        (Ok(None), Ok(Some(_)))
    )
}

fn without_cluster(error: MetadError) -> Failure {
    if !matches!(error, MetadError::Unreachable { .. }) {
        return error.into();
    }
    Failure::Unreachable(format!(
        "{error}; to use a bucket without the cluster, add --recovery-file, or name its bucket file with --bucket"
    ))
}

pub(super) fn open_in(
    sources: &BucketSources,
    name: &str,
    globals: &Globals,
) -> Result<Repository, Failure> {
    let warn = |text: &str| eprint_line(&format!("ubsctl: {text}"));
    Ok(Repository::open(
        bucket_s3::connect,
        sources,
        name,
        globals.timeout_duration(),
        warn,
    )?)
}

pub(super) fn cluster(context: &Context) -> MetadCluster {
    MetadCluster {
        client: context.client.clone(),
        timeout: context.timeout,
    }
}
