//! Played daemons: thousands of them watch and report as storageds and clientds do, and have nothing to do.

use anyhow::{Context, Result};
use clap::Args;
use control_api::client::{ClientConfig, MetadClient, MetadError};
use control_api::{ReportContents, Reporter, StoreReport, VolumeHealth, VolumeReport};
use control_state::HostId;
use rustix::process::{Resource, getrlimit, setrlimit};
use shardmap::units::{ServerId, StoreId};
use std::io::Read as _;
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

/// Daemons that connect in one millisecond.
const BURST: u32 = 2;

/// Which daemons there are.
#[derive(Clone, Debug, Args)]
pub(crate) struct CrowdOptions {
    /// Members of metad
    #[arg(long, required = true, value_delimiter = ',')]
    metad: Vec<String>,
    /// Servers from 2 up to this one; the first one is played by who measures
    #[arg(long)]
    servers: u32,
    /// Stores, dealt over all servers
    #[arg(long)]
    stores: u32,
    /// Hosts from 1 up to this one
    #[arg(long)]
    hosts: u32,
}

/// Lets this process, and those that it starts, have as many connections as it may.
pub(super) fn allow_connections() -> Result<()> {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).context("cannot have more open files")
}

/// Plays them until standard input ends; says `ready` when metad has answered all.
pub(crate) fn play(options: &CrowdOptions) -> Result<()> {
    allow_connections()?;
    let (ended, mut input) = tokio::sync::mpsc::channel::<()>(1);
    std::thread::spawn(move || {
        // However it ends, nobody needs us any more.
        drop(std::io::stdin().read_to_end(&mut Vec::new()));
        drop(ended);
    });
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let set = tokio::task::LocalSet::new();
    set.block_on(&runtime, async {
        let (answered, mut answers) = unbounded_channel();
        let servers = (2..=options.servers).map(|id| Reporter::Server(ServerId(id)));
        let hosts = (1..=options.hosts).map(|id| Reporter::Host(HostId(id)));
        let all: Vec<Reporter> = servers.chain(hosts).collect();
        for (number, daemon) in (0u32..).zip(&all) {
            let life = live(options.clone(), *daemon, answered.clone());
            tokio::task::spawn_local(async move {
                if let Err(why) = life.await {
                    eprintln!("ubs-bench: a played daemon gave up: {why}");
                }
            });
            if number.is_multiple_of(BURST) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
        for _ in &all {
            answers.recv().await.context("a played daemon is gone")?;
        }
        println!("ready");
        input.recv().await;
        Ok(())
    })
}

async fn live(
    options: CrowdOptions,
    who: Reporter,
    answered: UnboundedSender<()>,
) -> Result<(), MetadError> {
    let program = match who {
        Reporter::Server(_) => concat!("storaged/", env!("CARGO_PKG_VERSION")),
        Reporter::Host(_) => concat!("clientd/", env!("CARGO_PKG_VERSION")),
    };
    let mut config = ClientConfig::new(options.metad.clone(), program);
    config.deadline_ms = 120_000;
    let client = MetadClient::new(config);
    let reports = client.reporter(who);
    let mut after = 0;
    loop {
        let contents;
        (after, contents) = match who {
            Reporter::Server(server) => {
                let index = client.watch_slices(server, after).await?.index;
                (index, stores_of(&options, server))
            }
            Reporter::Host(host) => {
                let desire = client.watch_attachments(host, after).await?;
                let volumes = desire.volumes.iter().map(|v| VolumeReport {
                    volume: v.volume,
                    health: VolumeHealth::Online,
                    device: "/dev/ublkb0".into(),
                    note: String::new(),
                });
                let contents = ReportContents {
                    volumes: volumes.collect(),
                    ..ReportContents::default()
                };
                (desire.index, contents)
            }
        };
        reports.update(contents);
        answered.send(()).ok(); // only the first one is waited for
    }
}

fn stores_of(options: &CrowdOptions, server: ServerId) -> ReportContents {
    let step = usize::try_from(options.servers).expect("a few");
    let stores = (server.0..=options.stores).step_by(step);
    let report = |store| StoreReport {
        store: StoreId(store),
        used_bytes: 1 << 40,
        size_bytes: 20_000 << 30,
        ..StoreReport::default()
    };
    ReportContents {
        stores: stores.map(report).collect(),
        ..ReportContents::default()
    }
}
