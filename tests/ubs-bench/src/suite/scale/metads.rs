//! Starts three metad members on loopback from a generated cluster state, for the scale benchmarks. It also provides
//! probes that measure a member's response times and network traffic from outside the process.

use anyhow::{Context, Result, bail};
use control_api::MemberAddress;
use control_api::client::{ClientConfig, MetadClient};
use control_api::key_files::write_key_ring;
use control_node::{NodeConfig, prepare_directory};
use control_state::State;
use rustix::process::{Pid, Signal, kill_process};
use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};
use trust::KeyRing;

/// Low enough that several Raft snapshots are taken during a measurement.
const SNAPSHOT_ENTRIES: u64 = 500;
/// The timeout for a restarted member to catch up.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Creates a metad client like that of `ubsctl`, with long timeouts.
pub(super) fn client(members: &[String]) -> MetadClient {
    let mut config = ClientConfig::new(
        members.to_vec(),
        concat!("ubs-bench/", env!("CARGO_PKG_VERSION")),
    );
    config.answer_timeout_ms = 60_000;
    config.deadline_ms = 120_000;
    MetadClient::new(config)
}

/// The metad processes, which are killed on drop.
pub(super) struct MetadCluster {
    program: PathBuf,
    dir: PathBuf,
    pub(super) addresses: Vec<String>,
    processes: Vec<Option<Child>>,
    /// A copy of the cluster key, if the cluster has one.
    key_path: Option<PathBuf>,
}

impl MetadCluster {
    /// Starts three members, each with a copy of `state`.
    pub(super) async fn start(dir: &Path, state: &State) -> Result<Self> {
        Self::start_with_key(dir, state, None).await
    }

    pub(super) async fn start_with_key(
        dir: &Path,
        state: &State,
        ring: Option<&KeyRing>,
    ) -> Result<Self> {
        let program = std::env::current_exe()?.with_file_name("metad");
        if !program.exists() {
            bail!("{} is not built", program.display());
        }
        let free = free_addresses()?;
        let (listen, metrics) = free.split_at(3);
        let mut metads = Self {
            program,
            dir: dir.to_owned(),
            addresses: listen.iter().map(ToString::to_string).collect(),
            processes: Vec::new(),
            key_path: None,
        };
        let members: Vec<MemberAddress> = (1..)
            .zip(&metads.addresses)
            .map(|(id, address)| MemberAddress {
                id,
                address: address.clone(),
            })
            .collect();
        for (member, metrics) in members.iter().zip(metrics) {
            let data_dir = dir.join(member.id.to_string());
            let config = NodeConfig::new(member.id, &data_dir, members.clone());
            prepare_directory(&config, state.clone()).await?;
            if let Some(ring) = ring {
                write_key_ring(metads.key_path.insert(config.cluster_key_path()), ring)?;
            }
            std::fs::write(
                metads.config(member.id),
                configuration(member, &members, &data_dir, *metrics)?,
            )?;
        }
        for number in 0..members.len() {
            let started = metads.spawn(number)?;
            metads.processes.push(Some(started));
        }
        Ok(metads)
    }

    fn config(&self, id: u64) -> PathBuf {
        self.dir.join(format!("{id}.toml"))
    }

    fn spawn(&self, number: usize) -> Result<Child> {
        let config = self.config(number as u64 + 1);
        let log = File::options()
            .create(true)
            .append(true)
            .open(config.with_extension("log"))?;
        let mut command = Command::new(&self.program);
        command.arg("--config").arg(config);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log);
        command.spawn().context("cannot start metad")
    }

    /// Returns the index of the leader.
    pub(super) async fn leader(&self, client: &MetadClient) -> Result<usize> {
        let id = client.cluster().await?.leader.id;
        Ok(usize::try_from(id)? - 1)
    }

    pub(super) fn pid(&self, number: usize) -> Option<u32> {
        self.processes[number].as_ref().map(Child::id)
    }

    /// Kills a member with SIGKILL.
    pub(super) fn kill(&mut self, number: usize) -> Result<()> {
        let mut child = self.processes[number]
            .take()
            .context("the member is not running")?;
        let pid = Pid::from_child(&child);
        kill_process(pid, Signal::KILL)?;
        child.wait()?;
        Ok(())
    }

    /// Restarts a member. Returns the time until it has applied everything that was committed before the restart.
    pub(super) async fn restart(
        &mut self,
        number: usize,
        client: &MetadClient,
    ) -> Result<Duration> {
        let wanted = client.cluster().await?.applied_index;
        let began = Instant::now();
        self.processes[number] = Some(self.spawn(number)?);
        let address = &self.addresses[number];
        while began.elapsed() < TIMEOUT {
            let all = client.member_statuses().await;
            let status = all.into_iter().find(|(at, _)| at == address);
            if status.is_some_and(|(_, s)| s.is_ok_and(|s| s.applied_index >= wanted)) {
                return Ok(began.elapsed());
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        bail!("the restarted member has not caught up after {TIMEOUT:?}")
    }
}

/// Returns free ports, each on its own loopback address. Outgoing connections use 127.0.0.1, where they could take the
/// port of a stopped member.
fn free_addresses() -> Result<Vec<SocketAddr>> {
    let at = |last| TcpListener::bind(SocketAddr::from(([127, 0, 0, last], 0)));
    let all: Vec<TcpListener> = (2..8).map(at).collect::<Result<_, _>>()?;
    let addresses = all.iter().map(TcpListener::local_addr);
    Ok(addresses.collect::<Result<_, _>>()?)
}

impl Drop for MetadCluster {
    fn drop(&mut self) {
        for child in self.processes.iter_mut().flatten() {
            if let Err(reason) = child.kill().and_then(|()| child.wait()) {
                eprintln!("ubs-bench: cannot kill a metad: {reason}");
            }
        }
    }
}

fn configuration(
    member: &MemberAddress,
    members: &[MemberAddress],
    data_dir: &Path,
    metrics: SocketAddr,
) -> Result<String> {
    let mut text = format!(
        "node_id = {}\nlisten = \"{}\"\nmetrics_listen = \"{metrics}\"\ndata_dir = \"{}\"\n\
         [raft]\nsnapshot_entries = {SNAPSHOT_ENTRIES}\n",
        member.id,
        member.address,
        data_dir.display(),
    );
    for MemberAddress { id, address } in members {
        write!(text, "[[member]]\nid = {id}\naddress = \"{address}\"\n")?;
    }
    Ok(text)
}

/// The process that runs the mock daemons. It is killed on drop.
pub(super) struct MockDaemons(Child);

impl MockDaemons {
    pub(super) fn start(metads: &MetadCluster, size: super::state::Size) -> Result<Self> {
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["crowd", "--metad", &metads.addresses.join(",")]);
        for (option, value) in [
            ("--servers", size.servers),
            ("--stores", size.stores),
            ("--hosts", size.hosts),
        ] {
            command.args([option, &value.to_string()]);
        }
        if let Some(path) = &metads.key_path {
            command.arg("--cluster-key").arg(path);
        }
        let mut child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let output = child.stdout.take().context("no output")?;
        let mock_daemons = Self(child);
        let mut line = String::new();
        BufReader::new(output).read_line(&mut line)?;
        if line.trim() != "ready" {
            bail!("the mock daemons did not start");
        }
        Ok(mock_daemons)
    }
}

impl Drop for MockDaemons {
    fn drop(&mut self) {
        // Closing its standard input stops the process. Kill it too, in case it does not react.
        drop(self.0.stdin.take());
        if let Err(reason) = self.0.kill().and_then(|()| self.0.wait()) {
            eprintln!("ubs-bench: cannot kill the mock daemons: {reason}");
        }
    }
}

/// A TCP proxy to a member, which counts the bytes that the member sends.
pub(super) struct CountingProxy {
    pub(super) address: String,
    received: Arc<AtomicU64>,
}

impl CountingProxy {
    pub(super) fn to(member: &str) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
        let received = Arc::new(AtomicU64::new(0));
        let (counted, member) = (Arc::clone(&received), member.to_owned());
        // The thread runs until the process exits.
        std::thread::spawn(move || {
            for near in listener.incoming().flatten() {
                if let Err(reason) = join(near, &member, &counted) {
                    eprintln!("ubs-bench: cannot connect to {member}: {reason}");
                }
            }
        });
        Ok(Self { address, received })
    }

    pub(super) fn received(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }
}

fn join(near: TcpStream, member: &str, counted: &Arc<AtomicU64>) -> std::io::Result<()> {
    let far = TcpStream::connect(member)?;
    near.set_nodelay(true)?;
    far.set_nodelay(true)?;
    let (near_again, far_again) = (near.try_clone()?, far.try_clone()?);
    let uncounted = Arc::new(AtomicU64::new(0));
    let counted = Arc::clone(counted);
    std::thread::spawn(move || forward(near, far, &uncounted));
    std::thread::spawn(move || forward(far_again, near_again, &counted));
    Ok(())
}

/// Copies and counts bytes until either side closes.
fn forward(mut from: TcpStream, mut to: TcpStream, counted: &AtomicU64) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(len @ 1..) = from.read(&mut buffer) {
        counted.fetch_add(len as u64, Ordering::Relaxed);
        if to.write_all(&buffer[..len]).is_err() {
            return;
        }
    }
}

/// Measures stalls of a member's thread, by repeatedly sending a query that it answers immediately.
pub(super) struct Probe {
    stop: Arc<AtomicU64>,
    thread: std::thread::JoinHandle<Result<Vec<Duration>>>,
}

impl Probe {
    pub(super) fn begin(address: &str, pid: u32) -> Self {
        let stop = Arc::new(AtomicU64::new(0));
        let (ended, address) = (Arc::clone(&stop), address.to_owned());
        let thread = std::thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            tokio::task::LocalSet::new().block_on(&runtime, measure_stalls(&address, pid, &ended))
        });
        Self { stop, thread }
    }

    /// Stops the probe, and returns the longest and the median response time.
    pub(super) fn end(self) -> Result<(Duration, Duration)> {
        self.stop.store(1, Ordering::Relaxed);
        let found = self.thread.join().ok().context("the probe panicked")?;
        let mut found = found?;
        found.sort_unstable();
        let longest = found.last().context("nothing was measured")?;
        Ok((*longest, found[found.len() / 2]))
    }
}

/// Collects response times until `ended` is set. Subtracts the time that either thread waited for a CPU.
async fn measure_stalls(address: &str, pid: u32, ended: &AtomicU64) -> Result<Vec<Duration>> {
    let client = client(&[address.to_owned()]);
    let waited = || -> Result<u64> {
        Ok(waited_ns(&format!("/proc/{pid}/task/{pid}/schedstat"))?
            + waited_ns("/proc/thread-self/schedstat")?)
    };
    client.ask(&control_api::Question::MemberStatus).await?;
    let mut found = Vec::new();
    while ended.load(Ordering::Relaxed) == 0 {
        let (began, before) = (Instant::now(), waited()?);
        client.ask(&control_api::Question::MemberStatus).await?;
        let waited = Duration::from_nanos(waited()? - before);
        found.push(began.elapsed().saturating_sub(waited));
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    Ok(found)
}

/// Returns the total time that a thread has waited in the run queue.
fn waited_ns(path: &str) -> Result<u64> {
    let text = std::fs::read_to_string(path).with_context(|| path.to_owned())?;
    let second = text
        .split_whitespace()
        .nth(1)
        .context("cannot parse schedstat")?;
    Ok(second.parse()?)
}
