//! The CSI controller plugin. It creates, attaches and snapshots volumes for the Kubernetes sidecars.

use clap::Parser;
use control_api::client::{ClientConfig, MetadClient};
use control_api::identity_file::IdentityFile;
use daemon::service;
use input::Address;
use std::path::PathBuf;
use std::process::ExitCode;
use ubs_csi::{Service, controller};

/// Run the CSI controller, which manages volumes and snapshots for Kubernetes.
#[derive(Debug, Parser)]
#[command(version)]
struct Cli {
    #[command(flatten)]
    service: Service,
    /// Connect to these metad members (host:port, separated by commas).
    #[arg(long, env = "UBS_METAD", value_delimiter = ',', required = true)]
    metad: Vec<Address>,
    /// Authenticate to metad with this identity file, which `ubsctl join` creates from a token of the role csi.
    #[arg(long, env = "UBS_IDENTITY", value_name = "FILE")]
    identity: Option<PathBuf>,
}

/// How long a call waits for metad before it fails and reports that metad is unreachable.
const ANSWER_MS: u64 = 10_000;

fn main() -> ExitCode {
    service::abort_on_panic();
    let cli = Cli::parse();
    let members = cli.metad.iter().map(ToString::to_string).collect();
    let mut config = ClientConfig::new(members, concat!("ubs-csi/", env!("CARGO_PKG_VERSION")));
    config.deadline_ms = ANSWER_MS;
    let identity = match cli.identity.as_deref().map(IdentityFile::open).transpose() {
        Ok(identity) => identity,
        Err(error) => {
            eprintln!("error: {error}");
            return ExitCode::FAILURE;
        }
    };
    config.credentials = identity.as_ref().and_then(IdentityFile::credentials);
    cli.service.run(|| {
        let client = MetadClient::new(config);
        if let Some(identity) = identity {
            identity.spawn_renewal(&client);
        }
        controller::services(client)
    })
}

#[cfg(test)]
mod test {
    use clap::CommandFactory as _;

    #[test]
    fn the_interface_keeps_the_options() {
        let command = super::Cli::command().name("ubs-csi-controller");
        interface::assert_compatible("ubs-csi-controller.txt", &interface::command_line(&command));
    }
}
