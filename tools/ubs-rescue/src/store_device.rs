//! `ubs-rescue store-device`: a block device that passes its requests through to a store's disk.

mod disk;
mod link;
mod monitor;
mod pass_through;

use crate::failure::Failure;
use crate::output::print_line;
use crate::ublk_device;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use daemon::service;
use disk::Disk;
use link::Link;
use monitor::Monitor;
use pass_through::PassThrough;
use rescue::store_device::{Faults, Kind};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

const QUEUE_DEPTH: u16 = 128;

pub(crate) const NOTES: &str = "Examples:\n  \
    ubs-rescue store-device /dev/sdb --link /run/store-sdb --metrics-listen 127.0.0.1:9704\n  \
    ubs-rescue store-device /dev/sdb --link /run/store-sdb --delay 50 --only flushes\nThe command prints the path \
    of the device, and runs until it receives SIGINT or SIGTERM. It needs root privileges and the kernel module \
    ublk_drv.";

#[derive(clap::Args)]
#[command(group(clap::ArgGroup::new("faults").multiple(true)))]
pub(crate) struct Args {
    /// The block device to pass requests to. No other program may be using it.
    disk: PathBuf,
    /// Create a symbolic link to the new device at this path, for use in storaged.toml.
    #[arg(long, value_name = "PATH")]
    link: Option<PathBuf>,
    /// Serve latency histograms and error counters for Prometheus at http://ADDRESS/metrics.
    #[arg(long, value_name = "ADDRESS")]
    metrics_listen: Option<SocketAddr>,
    /// Delay each request by this many milliseconds.
    #[arg(long, value_name = "MS", group = "faults", value_parser = clap::value_parser!(u64).range(1..=600_000))]
    delay: Option<u64>,
    /// Fail this percentage of the requests with an IO error. They do not reach the disk.
    #[arg(long, value_name = "PERCENT", group = "faults", value_parser = clap::value_parser!(u8).range(1..=100))]
    fail: Option<u8>,
    /// Delay or fail only these kinds of request, separated by commas [default: all]
    #[arg(long, value_name = "KINDS", requires = "faults", value_delimiter = ',', value_parser = kind_parser())]
    only: Vec<Kind>,
    /// Start with --delay and --fail turned off. SIGUSR1 turns them on, and SIGUSR2 turns them off.
    #[arg(long, requires = "faults")]
    faults_off: bool,
}

fn kind_parser() -> impl TypedValueParser<Value = Kind> {
    PossibleValuesParser::new(Kind::ALL.map(Kind::name)).map(|name| {
        let found = Kind::ALL.into_iter().find(|kind| kind.name() == name);
        found.expect("clap has checked the name")
    })
}

impl Args {
    fn faults(&self) -> Faults {
        let kinds = match self.only.is_empty() {
            true => Kind::ALL.into(),
            false => self.only.clone(),
        };
        Faults::new(
            kinds,
            Duration::from_millis(self.delay.unwrap_or(0)),
            self.fail.unwrap_or(0),
        )
    }
}

pub(crate) fn run(args: &Args) -> Result<(), Failure> {
    service::abort_on_panic();
    let disk = Disk::open(&args.disk)?;
    let link = args.link.as_deref().map(link::check).transpose()?;
    protect_process(link.as_deref())?;
    ublk_device::prepare_driver()?;
    let monitor = Arc::new(Monitor::new(!args.faults_off));
    monitor.start(args.metrics_listen)?;
    let params = disk.params();
    let mut handler = PassThrough::new(disk, args.faults(), monitor, QUEUE_DEPTH);
    ublk_device::serve(&params, QUEUE_DEPTH, &mut handler, move |device| {
        let link = link.map(|path| Link::create(path, &device)).transpose()?;
        print_line(&device.to_string_lossy())?;
        service::notify_ready(&format!("serving {}", device.display()));
        Ok(link)
    })
}

/// The device is in the write-back path of any volume that is attached on this machine.
fn protect_process(link: Option<&Path>) -> Result<(), Failure> {
    let notify_socket = service::notify_socket();
    let needed: Vec<&Path> = link.into_iter().chain(notify_socket.as_deref()).collect();
    let protected = ublk::protect_process(&needed);
    protected
        .map_err(|error| Failure::Error(format!("a store device needs root privileges: {error}")))
}
