//! `ubs-enroll` distributes the cluster key and identities to the pods of the Helm chart. The Kubernetes API carries
//! all messages, and authenticates both ends.
//!
//! ```text
//! Secret with the key     ◄─► key, issuer (in the pods of metad) ─► metad
//! Secrets with identities ◄── issuer
//! CertificateSigningRequest ◄─► issuer, node (in the pods of storaged and clientd)
//! ```
//!
//! It also performs the chart's other tasks that need that API: it guards drains and rolling updates, and collects the
//! inventories for a rebuild of metad.
//!
//! The modules `policy` and `drain_policy` make the decisions, and the other modules perform the IO.

mod api;
mod cluster_key;
mod drain_guard;
mod drain_policy;
mod inventory;
mod issuer;
mod node;
mod policy;
mod retry;
mod secret;
mod signing_request;

use anyhow::Result;
use clap::Parser;
use daemon::service;
use std::path::PathBuf;
use std::process::ExitCode;

/// Distribute the cluster key and identities to the pods of the Helm chart, and guard node drains.
#[derive(Debug, Parser)]
#[command(version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
    /// Read `token`, `ca.crt` and `namespace` of the pod's service account from this directory.
    #[arg(
        long,
        global = true,
        value_name = "DIR",
        default_value = "/var/run/secrets/ublkstor/account"
    )]
    account: PathBuf,
    /// Select which messages are logged, such as `info` or `debug`.
    #[arg(
        long,
        global = true,
        env = "UBS_LOG",
        default_value = "info",
        value_name = "FILTER"
    )]
    log: String,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Give a member of metad the cluster key before it starts. For a new cluster, create the key.
    Key(cluster_key::Member),
    /// Run beside a member of metad. While it is the leader, issue identities and keep the key's Secret current.
    Issuer(issuer::Options),
    /// Obtain the identity of this node's storaged or clientd, unless it has one.
    Node {
        /// The daemon's data directory.
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// Make node drains and rolling updates wait while a volume or metad's quorum needs the pod.
    DrainGuard(drain_guard::Options),
    /// Store the inventory of a storage server in a Secret, for the Job that rebuilds metad.
    Inventory {
        /// The output of `ubs-rescue inventory`, compressed with gzip.
        file: PathBuf,
        /// The name of the Secret, which must exist.
        #[arg(long, value_name = "NAME")]
        secret: String,
    },
}

async fn run(cli: Cli) -> Result<()> {
    let api = api::Api::new(cli.account)?;
    match cli.command {
        Command::Key(member) => member.prepare(&api).await,
        Command::Issuer(options) => match issuer::run(&api, &options).await {},
        Command::Node { data_dir } => node::enroll(&api, &data_dir).await,
        Command::DrainGuard(options) => drain_guard::run(&api, &options).await,
        Command::Inventory { file, secret } => inventory::store(&api, &file, &secret).await,
    }
}

fn run_until_stopped(cli: Cli) -> Result<()> {
    service::init_logging(&cli.log).map_err(anyhow::Error::msg)?;
    let is_service = matches!(cli.command, Command::Issuer(_));
    let handles_signals = matches!(cli.command, Command::DrainGuard(_));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    tokio::task::LocalSet::new().block_on(&runtime, async {
        tokio::select! {
            ended = run(cli) => ended,
            signal = service::stop_requested(), if !handles_signals => {
                let signal = signal?;
                anyhow::ensure!(is_service, "stopped by {signal} before the work was done");
                Ok(())
            }
        }
    })
}

fn main() -> ExitCode {
    service::abort_on_panic();
    match run_until_stopped(Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}
