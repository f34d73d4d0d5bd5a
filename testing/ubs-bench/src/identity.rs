//! The `--identity` option of the commands that connect to metad.

use control_api::client::{ClientConfig, MetadClient};
use control_api::identity_file::{IdentityFile, IdentityFileError};
use std::path::Path;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct IdentityOption {
    /// Authenticate to metad with this identity of an administrator, or with the cluster key
    #[arg(long, value_name = "FILE", value_parser = open)]
    identity: Option<IdentityFile>,
}

fn open(path: &str) -> Result<IdentityFile, IdentityFileError> {
    IdentityFile::open(Path::new(path))
}

impl IdentityOption {
    pub(crate) fn client(&self, members: &[String]) -> MetadClient {
        let program = concat!("ubs-bench/", env!("CARGO_PKG_VERSION"));
        MetadClient::new(ClientConfig {
            credentials: self.identity.as_ref().and_then(IdentityFile::credentials),
            fail_when_denied: true,
            ..ClientConfig::new(members.to_vec(), program)
        })
    }
}
