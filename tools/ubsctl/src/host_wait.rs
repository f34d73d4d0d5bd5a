//! `ubsctl host wait`: waits until a host can attach volumes, for example before a hypervisor starts its guests.

use crate::complete;
use crate::context::{Context, Globals};
use crate::join::args::hostname;
use crate::join::config_file::read_unless_example;
use crate::output::{Format, document, print_line};
use control_api::HostView;
use control_health::readiness::awaited;
use documents::host::Host;
use operations::Failure;
use operations::lookup::named;
use serde_json::json;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Name, ID or UUID of the host [default: the `name` in this machine's clientd.toml, or else its host name]
    #[arg(value_name = "HOST", add = complete::hosts())]
    host: Option<String>,
    /// Wait only for the replicas of this volume. Can be repeated [default: all volumes]
    #[arg(long = "volume", value_name = "VOLUME", add = complete::volumes())]
    volumes: Vec<String>,
}

pub(crate) async fn run(args: Args, globals: &Globals, context: &Context) -> Result<(), Failure> {
    let name = match args.host {
        Some(name) => name,
        None => this_host(globals)?,
    };
    let mut last = String::new();
    let until_ready = async {
        loop {
            let reason = match check(context, &name, &args.volumes).await {
                Err(Failure::Unreachable(reason) | Failure::StillRunning(reason)) => reason,
                ended @ (Ok(_) | Err(_)) => return ended,
            };
            if reason != last {
                context.observer.notice(&format!("waiting: {reason}"));
                last = reason;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let Some(host) = context.wait_for(until_ready).await.transpose()? else {
        if last.is_empty() {
            last = "metad has not answered; see `ubsctl cluster status`".to_owned();
        }
        return Err(Failure::StillRunning(format!(
            "host {name} cannot attach volumes yet: {last}"
        )));
    };
    match context.format {
        Format::Table => print_line(&format!("host {} can attach volumes", host.name)),
        Format::Json => document("Host", json!(Host::from(&host))),
        Format::Name => print_line(&host.name),
    }
    Ok(())
}

fn this_host(globals: &Globals) -> Result<String, Failure> {
    let config = read_unless_example(&globals.daemon_config("clientd"))?;
    Ok(config.and_then(|it| it.name).unwrap_or_else(hostname))
}

async fn check(context: &Context, host: &str, volumes: &[String]) -> Result<HostView, Failure> {
    let host = context.host(host).await?;
    let volumes = match volumes {
        [] => context.client.volumes(named("")).await?.list,
        some => context.volumes(some).await?,
    };
    match awaited(&host, &volumes) {
        Some(reason) => Err(Failure::StillRunning(reason)),
        None => Ok(host),
    }
}
