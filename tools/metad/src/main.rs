//! `metad`: a member of the control plane's Raft group, which stores the cluster's metadata.
//!
//! A new cluster needs no bootstrap command. When every `[[member]]` has started once with an empty data directory, the
//! member with the lowest ID creates the cluster. A member that finds its directory empty later neither creates another
//! cluster nor votes. It reports the problem and waits.
//!
//! If plaintext is not allowed, the member with the lowest ID first creates the cluster key, and the cluster is created
//! when the others have received it with `ubsctl join`.

mod config;
mod metadata_backups;
mod metadata_buckets;
mod metrics;
mod node_id;
mod page;
mod rebuild;
mod recovery_key;
mod restore;

use bucket::recovery_file::RecoveryFile;
use clap::Parser as _;
use config::MetadConfig;
use control_api::key_files::read_key_ring;
use control_node::{Node, NodeConfig, RecoverError, StartError, listen};
use daemon::config::Cli;
use daemon::service;
use dashboard::OnDemand;
use dashboard::survey::{self, Survey};
use metadata_backups::MetadataBackups;
use metadata_buckets::MetadataBuckets;
use recovery_key::RecoveryKey;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::rc::Rc;
use std::time::Instant;

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("cannot listen on {at}: {source}; is another metad running, or is the address wrong?")]
    Listen {
        at: SocketAddr,
        source: std::io::Error,
    },
    #[error("{0}")]
    Start(#[from] StartError),
    #[error("{0}")]
    Recover(#[from] RecoverError),
    #[error("{0}")]
    Restore(#[from] restore::Failure),
    #[error("{0}")]
    Rebuild(#[from] rebuild::Failure),
    #[error("cannot serve metrics on {at}: {source}; change metrics_listen")]
    Metrics {
        at: SocketAddr,
        source: std::io::Error,
    },
    #[error("{what}: {source}")]
    System {
        what: &'static str,
        source: std::io::Error,
    },
    #[error("consensus stopped: {0}; the log may be incomplete, see the lines above")]
    Consensus(String),
}

/// Run a member of the Raft group that stores a ublkstor cluster's metadata
#[derive(clap::Parser)]
#[command(name = "metad", version)]
#[command(group = clap::ArgGroup::new("recovery").args(["recover", "restore", "rebuild"]))]
struct CommandLine {
    #[command(flatten)]
    common: Cli,
    /// Recover the named cluster from this member alone, after quorum was lost permanently. Rewrites this member's data
    /// directory and exits. The member must be stopped.
    #[arg(long, value_name = "CLUSTER")]
    recover: Option<String>,
    /// With --recover: proceed even if this member was removed from the cluster. Use it only if all remaining members
    /// are lost permanently.
    #[arg(long, requires = "recover")]
    yes: bool,
    /// With --recover, --restore or --rebuild: keep both keys of an unfinished key rotation valid, instead of only the
    /// newer one. Never use it after `ubsctl security rekey --finish`, because it can make the retired key valid again.
    #[arg(long, requires = "recovery", conflicts_with_all = ["new_key", "drill"])]
    keep_previous_key: bool,
    #[command(flatten)]
    restore: restore::RestoreOptions,
    #[command(flatten)]
    rebuild: rebuild::RebuildOptions,
}

fn main() -> ExitCode {
    service::abort_on_panic();
    let CommandLine {
        common: cli,
        recover,
        yes,
        keep_previous_key,
        restore: wanted,
        rebuild,
    } = CommandLine::parse();
    let config: MetadConfig = match daemon::config::load_or_exit(&cli) {
        Ok(config) => config,
        Err(code) => return code,
    };
    // A wrong mode is a mistake in the setup, like an invalid configuration. Other errors are reported at the start.
    if let Err(error) = read_key_ring(&config.cluster_key_path())
        && error.is_exposed()
    {
        return usage(&error);
    }
    let recovery = match wanted
        .recovery_file
        .as_deref()
        .map(RecoveryFile::read)
        .transpose()
    {
        Ok(recovery) => recovery,
        Err(error) => return usage(&error),
    };
    // These would write a data directory with which the member cannot start.
    if (rebuild.is_requested() || wanted.cluster().is_some())
        && !wanted.new_key
        && recovery.is_none()
        && config.lacks_key()
    {
        return missing_key(&config);
    }
    let buckets = MetadataBuckets::new(&cli.config, config.bucket.clone(), recovery.as_ref());
    let metadata_backups = buckets.configured.as_ref();
    if let Err(error) = service::init_logging(&cli.log) {
        return usage(&error);
    }
    // Only a restore needs the bucket. The cluster must not depend on its backups.
    if let Some(Err(error)) = metadata_backups.map(MetadataBackups::open) {
        if wanted.cluster().is_some() {
            return usage(&error);
        }
        tracing::warn!("no metadata backups are made until this is corrected: {error}");
    }
    let node = NodeConfig {
        keeps_previous_key: keep_previous_key,
        ..config.node()
    };
    let work = async {
        match (&recover, wanted.cluster()) {
            (Some(cluster), _) => recover_alone(&node, cluster, yes).await,
            (None, Some(cluster)) => {
                let saved_key = recovery.as_ref().map(RecoveryFile::key_ring);
                Ok(restore::run(&node, metadata_backups, &wanted, (cluster, saved_key)).await?)
            }
            (None, None) if rebuild.is_requested() => {
                Ok(rebuild::run(&node, metadata_backups, &rebuild, wanted.new_key).await?)
            }
            (None, None) => run(&config, &buckets).await,
        }
    };
    run_to_end(work)
}

fn run_to_end(work: impl Future<Output = Result<(), Failure>>) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
    {
        Ok(runtime) => runtime,
        Err(e) => {
            eprintln!("metad: cannot start: {e}");
            return ExitCode::FAILURE;
        }
    };
    match tokio::task::LocalSet::new().block_on(&runtime, work) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            tracing::error!("{failure}");
            eprintln!("metad: {failure}");
            ExitCode::FAILURE
        }
    }
}

fn missing_key(config: &MetadConfig) -> ExitCode {
    usage(&format!(
        "listen = {}: {}; if the key is lost, add --new-key, after which every machine and person has to join again",
        config.listen,
        config::MISSING_KEY
    ))
}

fn usage(error: &dyn std::fmt::Display) -> ExitCode {
    eprintln!("error: {error}");
    ExitCode::from(daemon::config::EXIT_USAGE)
}

async fn recover_alone(config: &NodeConfig, cluster: &str, confirmed: bool) -> Result<(), Failure> {
    let key = RecoveryKey::load(config, false).map_err(StartError::from)?;
    let recovered = control_node::recover(config, cluster, confirmed).await?;
    println!(
        "member {} is now the only member of cluster {cluster}. Start it, then start the other members with empty \
         data directories: they are admitted within minutes, unless an upgrade is unfinished (`ubsctl upgrade \
         check`). Then run `ubsctl doctor` to list the remaining steps. The previous data is in {}",
        config.id,
        recovered.old_data.display()
    );
    key.print_next_steps(&recovered.keys);
    Ok(())
}

async fn run(config: &MetadConfig, buckets: &MetadataBuckets) -> Result<(), Failure> {
    let at = config.listen;
    let listener = listen(at).map_err(|source| Failure::Listen { at, source })?;
    control_api::resolver::save_addresses_in(&config.data_dir);
    let node = Node::start(config.node(), listener).await?;
    if !at.ip().is_loopback() && node.accepts_plaintext() {
        tracing::warn!(%at, "the RPC is not encrypted (allow_plaintext_network)");
    }
    tracing::info!(%at, id = config.node_id, data_dir = %config.data_dir.display(), "serving");
    service::notify_ready(&describe(&node));
    let outcome = tokio::select! {
        signal = service::stop_requested() => match signal {
            Ok(signal) => {
                tracing::info!(signal, "stopping");
                Ok(())
            }
            Err(source) => Err(Failure::System { what: "cannot wait for signals", source }),
        },
        reason = node.failed() => Err(Failure::Consensus(reason)),
        failure = serve_metrics(config, &node, buckets) => Err(failure),
        () = run_metadata_backups(config, &node, buckets) => Ok(()),
        () = follow_status(&node) => Ok(()),
    };
    service::notify_stopping();
    if outcome.is_ok() {
        node.step_down().await;
    }
    node.stop().await;
    outcome
}

/// Checks the bucket before a cluster is created, and then uploads metadata backups. Never returns.
async fn run_metadata_backups(config: &MetadConfig, node: &Rc<Node>, buckets: &MetadataBuckets) {
    if config.cluster_exists {
        node.allow_bootstrap(Err(format!(
            "the data directory is empty, and cluster_exists is set, so this member waits until the others admit it; if \
             all have lost their data, restore cluster {} with `metad --restore`",
            config.cluster_name
        )));
    } else if config.creates_the_cluster()
        && let Some(backups) = &buckets.configured
    {
        backups
            .check_before_bootstrap(node, &config.cluster_name)
            .await;
    }
    buckets.run_uploads(node, config.node_id).await;
}

/// Serves the metrics, the probes and the dashboard. Returns only if they cannot be served.
async fn serve_metrics(
    config: &MetadConfig,
    node: &Rc<Node>,
    buckets: &MetadataBuckets,
) -> Failure {
    let at = config.metrics_listen;
    let members = config.member.iter().map(|m| m.address.clone());
    let client = page::client(members.collect());
    let current_client = || {
        if let Some(credentials) = node.dashboard_credentials() {
            client.set_credentials(credentials);
        }
        &client
    };
    let surveys = OnDemand::<Survey>::default();
    let take_survey = async || Survey::take(current_client()).await;
    let gather = || async {
        let began = Instant::now();
        let mut registry = metrics::gather(node, buckets);
        if node.leads()
            && let Some(findings) = survey::findings_for_scrape(&surveys, began.elapsed()).await
        {
            metrics::add_findings(&mut registry, &findings);
        }
        registry
    };
    let page = async |path: &str, peer: SocketAddr| {
        if let Some(answer) = daemon::probes::answer(path, async || node.readiness()).await {
            return Some(answer);
        }
        let is_private = !node.accepts_plaintext() && !config.public_dashboard;
        if let Some(refusal) = page::refusal(is_private, peer) {
            return Some(refusal);
        }
        page::at(path, current_client(), &surveys).await
    };
    let served = tokio::select! {
        served = daemon::metrics::serve_with_peer_pages(at, gather, page) => served,
        never = surveys.run(take_survey) => match never {},
    };
    match served {
        Ok(()) => std::future::pending().await,
        Err(source) => Failure::Metrics { at, source },
    }
}

/// Updates the service manager's status line whenever the member's status changes. Never returns.
async fn follow_status(node: &Node) {
    let mut reported = describe(node);
    loop {
        node.status_changed().await;
        let now = describe(node);
        if now != reported {
            tracing::info!("{now}");
            service::notify_status(&now);
            reported = now;
        }
    }
}

fn describe(node: &Node) -> String {
    let status = node.status();
    let id = status.info.id;
    let what = match (status.role.as_str(), status.leader, status.note.as_str()) {
        (_, _, note) if !note.is_empty() => note.to_owned(),
        ("leader", ..) => format!(
            "leads {} members, term {}",
            status.members.len(),
            status.term
        ),
        (role, 0, _) => format!("{role} without a leader, term {}", status.term),
        (role, leader, _) => format!("{role} of member {leader}, term {}", status.term),
    };
    format!("member {id}: {what}")
}

#[cfg(test)]
mod test {
    use clap::CommandFactory as _;

    #[test]
    fn the_reference_describes_the_options() {
        interface::reference::check_daemon_options(
            super::CommandLine::command(),
            super::Cli::command(),
        )
        .unwrap();
    }

    #[test]
    fn the_interface_keeps_the_options() {
        let command = super::CommandLine::command();
        interface::assert_compatible("metad.txt", &interface::command_line(&command));
    }
}
