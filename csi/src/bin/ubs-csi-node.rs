//! The CSI node plugin. It provides block devices and file systems to the pods of a host when kubelet asks for them.

use clap::Parser;
use daemon::service;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;
use ubs_csi::core::topology::TopologyKey;
use ubs_csi::{Service, node};

/// Run the CSI node plugin, which provides volumes to the pods of this host.
#[derive(Debug, Parser)]
#[command(version)]
struct Cli {
    #[command(flatten)]
    service: Service,
    /// Connect to this host's clientd at this socket.
    #[arg(
        long,
        env = "UBS_HOST",
        default_value = "/run/ublkstor/clientd/host.sock"
    )]
    host: PathBuf,
    /// Label the node with this topology key.
    #[arg(long, env = "UBS_TOPOLOGY_KEY", value_enum, default_value = "shared")]
    topology_key: TopologyKey,
    /// Report this node name as topology, so that a local volume is created on the server with the same name.
    #[arg(long, env = "UBS_NODE_NAME", value_name = "NAME")]
    node_name: Option<String>,
    /// Trim each mounted file system at this interval, which frees the space of deleted files. 0 disables this.
    #[arg(
        long,
        env = "UBS_TRIM_INTERVAL",
        value_name = "SECONDS",
        default_value = "86400"
    )]
    trim_interval: u32,
}

fn main() -> ExitCode {
    service::abort_on_panic();
    let cli = Cli::parse();
    let trim_interval = Duration::from_secs(cli.trim_interval.into());
    // kubelet uses the socket, so its directory is on the host and outlives the pod.
    let trim_list = cli.service.endpoint.0.with_extension("trim");
    cli.service.run(|| {
        node::services(
            cli.host,
            cli.topology_key,
            cli.node_name,
            trim_interval,
            trim_list,
        )
    })
}

#[cfg(test)]
mod test {
    use clap::CommandFactory as _;

    #[test]
    fn the_interface_keeps_the_options() {
        let command = super::Cli::command().name("ubs-csi-node");
        interface::assert_compatible("ubs-csi-node.txt", &interface::command_line(&command));
    }
}
