//! Benchmark T20: fio on a volume with three replicas through clientd's NBD server, compared with the quorum driver of
//! `qemu-storage-daemon` over three NBD servers.
//!
//! On both sides, the three servers run on the target CPU. fio and the daemon that replicates run on the load CPU.

use crate::cpu::{pinned, process_ns};
use crate::outcome::float;
use crate::suite::child::processors;
use crate::suite::cluster::{Cluster, REPLICAS, TIMEOUT, TIMEOUT_S, ensure_replicated};
use crate::suite::fio;
use crate::suite::paired::{self, Side};
use crate::suite::plan::Plan;
use crate::suite::prerequisites::{require_program, require_space};
use crate::suite::progress::progress;
use crate::suite::report::{Budget, Figures, Row, device_figures, iops_row};
use anyhow::{Context, Result, bail, ensure};
use std::net::TcpListener;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const QEMU: &str = "qemu-storage-daemon";
pub(crate) const IODEPTH: u64 = 32;
const AIM: f64 = 1.5;
const SAMPLE_S: f64 = 2.0;

pub(super) fn run(plan: &Plan) -> Budget {
    let (what, against) = ("fio over NBD, 3 replicas", "QEMU's quorum driver");
    Budget::measured("T20", what, against, rows(plan))
}

fn rows(plan: &Plan) -> Result<Vec<Row>> {
    let bytes = plan.quick_or(32 << 20, 512 << 20);
    let store_bytes = plan.quick_or(256 << 20, 1 << 30);
    require_program("fio")?;
    require_program(QEMU)?;
    require_space(&plan.scratch, REPLICAS * (store_bytes + bytes))?;
    let shape = ["--metads", "1", "--storageds", "3"];
    let cluster = Cluster::with_stores_of(store_bytes, &plan.scratch.join("nbd"), &shape)?;
    let ours = attach(&cluster, bytes)?;
    // The files of the quorum are deleted with the cluster's directory.
    let (mut daemons, theirs) = start_quorum(&cluster.dir, bytes)?;
    ours.fill()?;
    theirs.fill()?;
    let sampling = plan.sampling_of(SAMPLE_S);
    let mut rows = Vec::new();
    for rw in ["randwrite", "randread"] {
        progress(&format!("{rw} over NBD, through clientd and through QEMU"));
        let samples = paired::measure(sampling.pairs_count, |side| {
            let before = cluster.wait_until_idle()?;
            let export = if side == Side::A { &ours } else { &theirs };
            let (mut figures, ios) = export.sample(rw, sampling.runtime)?;
            if side == Side::A {
                let work = cluster.wait_until_idle()?.since(&before);
                if rw == "randwrite" {
                    ensure_replicated(&work, ios.saturating_sub(IODEPTH) * 4096)?;
                }
                figures.extend(device_figures(&work, ios));
            }
            // The quorum continues without a server that has ended.
            daemons.iter_mut().try_for_each(Daemon::ensure_running)?;
            anyhow::Ok(figures)
        })?;
        rows.push(iops_row(
            format!("{rw} 4k QD{IODEPTH}"),
            &samples,
            Some(AIM),
        ));
    }
    cluster.ctl(&["volume", "detach", "nbd", "--wait", "--timeout", TIMEOUT_S])?;
    Ok(rows)
}

/// An NBD export, and the processes behind it.
pub(crate) struct Export {
    /// The option that names the export to fio.
    uri_option: String,
    client: u32,
    servers: Vec<u32>,
}

impl Export {
    pub(crate) fn pids(&self) -> impl Iterator<Item = u32> {
        self.servers.iter().copied().chain([self.client])
    }

    /// Writes the whole export.
    pub(crate) fn fill(&self) -> Result<()> {
        let fill = [
            "--ioengine=nbd",
            &self.uri_option,
            "--rw=write",
            "--bs=128k",
            "--iodepth=8",
        ];
        fio::run(&fill).map(|_| ())
    }

    /// Runs one sample. Returns its figures and its number of requests.
    pub(crate) fn sample(&self, rw: &str, seconds: f64) -> Result<(Figures, u64)> {
        let cpu_ns = || {
            let servers = self.servers.iter().map(|pid| process_ns(*pid));
            anyhow::Ok([process_ns(self.client)?, servers.sum::<Result<u64>>()?])
        };
        let before = cpu_ns()?;
        let (rw, iodepth) = (format!("--rw={rw}"), format!("--iodepth={IODEPTH}"));
        let result = fio::run_for(
            seconds,
            &["--ioengine=nbd", &self.uri_option, &rw, &iodepth],
        )?;
        let after = cpu_ns()?;
        let us_per_io =
            |n: usize| float(after[n].saturating_sub(before[n])) / 1e3 / float(result.ios);
        let mut figures = result.figures(1);
        figures.insert("client_cpu_s_per_mio", us_per_io(0));
        figures.insert("target_cpu_s_per_mio", us_per_io(1));
        Ok((figures, result.ios))
    }
}

/// Creates a volume, and attaches it through clientd.
pub(in crate::suite) fn attach(cluster: &Cluster, bytes: u64) -> Result<Export> {
    let client = cluster.move_clientd_to_load_cpu()?;
    cluster.create_volume("nbd", bytes, &[])?;
    let uri = cluster.attach_over_nbd("nbd")?;
    let servers = cluster.storageds.iter().map(|pid| pid.parse());
    Ok(Export {
        uri_option: format!("--uri={uri}"),
        client,
        servers: servers.collect::<Result<_, _>>()?,
    })
}

/// Starts three NBD servers with a file each, and a daemon that exports their quorum on a Unix socket.
fn start_quorum(dir: &Path, bytes: u64) -> Result<(Vec<Daemon>, Export)> {
    // In QEMU's options, a comma is a separator unless it is doubled.
    let escaped = |path: &Path| path.display().to_string().replace(',', ",,");
    let (mut daemons, mut nodes) = (Vec::new(), Vec::new());
    // A read goes to one server, as in ublkstor, instead of to all three for a vote. A write waits for all three.
    let mut quorum = "driver=quorum,node-name=disk,vote-threshold=1,read-pattern=fifo".to_owned();
    for leg in 0..REPLICAS {
        let name = format!("leg{leg}");
        let file = dir.join(format!("{name}.img"));
        std::fs::File::create_new(&file)?.set_len(bytes)?;
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let port = listener.local_addr()?.port();
        // Some versions of QEMU leave Nagle's algorithm on, which delays replies. Connections inherit this option.
        rustix::net::sockopt::set_tcp_nodelay(&listener, true)?;
        // With native AIO, the kernel copies to and from tmpfs during submission, as it does for ublkstor.
        let disk = format!(
            "driver=file,node-name=disk,filename={},aio=native,cache.direct=on",
            escaped(&file)
        );
        daemons.push(Daemon::start(
            dir,
            &name,
            processors().0,
            &[disk],
            listener.into(),
        )?);
        nodes.push(format!(
            "driver=nbd,node-name={name},export=disk,server.type=inet,server.host=127.0.0.1,server.port={port}"
        ));
        quorum = format!("{quorum},children.{leg}={name}");
    }
    nodes.push(quorum);
    let socket = dir.join("quorum.sock");
    let listener = UnixListener::bind(&socket).with_context(|| socket.display().to_string())?;
    let client = Daemon::start(dir, "quorum", processors().1, &nodes, listener.into())?;
    let export = Export {
        uri_option: format!("--uri=nbd+unix:///disk?socket={}", socket.display()),
        client: client.child.id(),
        servers: daemons.iter().map(|daemon| daemon.child.id()).collect(),
    };
    daemons.push(client);
    Ok((daemons, export))
}

/// A running `qemu-storage-daemon`, which is killed on drop.
struct Daemon {
    child: Child,
    log: PathBuf,
}

impl Daemon {
    /// Starts a daemon that exports the node `disk` on a listening socket, and waits until it is ready.
    fn start(
        dir: &Path,
        name: &str,
        cpu: usize,
        nodes: &[String],
        listener: OwnedFd,
    ) -> Result<Self> {
        let [pidfile, log] = ["pid", "log"].map(|kind| dir.join(format!("{name}.{kind}")));
        let mut command = Command::new(QEMU);
        command.args(nodes.iter().flat_map(|node| ["--blockdev", node]));
        command.args(["--nbd-server", "addr.type=fd,addr.str=0"]);
        command.args(["--export", "type=nbd,id=export,node-name=disk,writable=on"]);
        command.arg("--pidfile").arg(&pidfile);
        command.stdin(listener).stdout(Stdio::null());
        command.stderr(std::fs::File::create(&log)?);
        let child = pinned(cpu, || command.spawn())?.context(QEMU)?;
        let mut daemon = Self { child, log };
        let began = Instant::now();
        // The daemon writes this file after it has created its exports.
        while !pidfile.exists() {
            daemon.ensure_running()?;
            ensure!(
                began.elapsed() < TIMEOUT,
                "{QEMU} did not start within {TIMEOUT_S} s"
            );
            std::thread::sleep(Duration::from_millis(20));
        }
        Ok(daemon)
    }

    fn ensure_running(&mut self) -> Result<()> {
        if let Some(status) = self.child.try_wait()? {
            let log = std::fs::read_to_string(&self.log)?;
            bail!("{QEMU} ended with {status}: {}", log.trim());
        }
        Ok(())
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        if let Err(reason) = self.child.kill().and_then(|()| self.child.wait()) {
            eprintln!("ubs-bench: cannot kill {QEMU}: {reason}");
        }
    }
}
