//! Runs SPDK as a baseline. Its programs must already be built, in the directory that `UBS_SPDK` names.

use super::child::{Endpoint, Sampling, Workload, processors};
use super::report::Figures;
use crate::cpu::{pinned, process_ns};
use crate::outcome::{Outcome, float};
use anyhow::{Context, Result, bail};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const NQN: &str = "nqn.2016-06.io.spdk:bench";
/// The memory for each SPDK program in MiB, in addition to its namespaces. The machine may have no huge pages.
const MEMORY_MIB: u64 = 768;
/// The timeout for a target to start listening.
const START: Duration = Duration::from_secs(30);
/// The time for which an idle target in interrupt mode is observed, and the CPU time that it may use meanwhile.
const IDLE: Duration = Duration::from_millis(200);
const IDLE_CPU_MAX: Duration = Duration::from_millis(20);

/// The programs of an SPDK build.
#[derive(Clone, Debug)]
pub(crate) struct Spdk {
    target: PathBuf,
    perf: PathBuf,
    bdevperf: PathBuf,
}

/// The storage that a target serves, and how it waits for work.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Kind {
    /// A prefilled file, served in interrupt mode and without data digests. The first data digest would start a poller
    /// that never stops.
    File,
    /// This many in-memory namespaces, served in polling mode.
    Memory(usize),
}

/// A running SPDK target. It is suspended with `SIGSTOP` between measurements, because a polling target would take CPU
/// time from the server that it is compared with.
#[derive(Debug)]
pub(crate) struct Target {
    child: Child,
    at: Endpoint,
    /// The file that it serves, which is deleted with the target.
    file: Option<PathBuf>,
}

impl Spdk {
    /// Finds the build that `UBS_SPDK` names. Returns `None` if the variable is not set.
    pub(crate) fn find() -> Result<Option<Self>> {
        let Some(dir) = std::env::var_os("UBS_SPDK").map(PathBuf::from) else {
            return Ok(None);
        };
        let program = |path: &str| {
            let path = dir.join("build").join(path);
            if !path.is_file() {
                bail!(
                    "UBS_SPDK: there is no {}; build SPDK in that directory first",
                    path.display()
                );
            }
            Ok(path)
        };
        Ok(Some(Self {
            target: program("bin/nvmf_tgt")?,
            perf: program("bin/spdk_nvme_perf")?,
            bdevperf: program("examples/bdevperf")?,
        }))
    }

    /// Starts a target whose namespaces have `size` bytes each. Its file, configuration and log go to `dir`.
    pub(crate) fn serve(&self, kind: Kind, dir: &Path, size: u64) -> Result<Target> {
        // This assumes that no other process takes the port before the target starts.
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        let name = format!("spdk-{port}");
        let config = dir.join(format!("{name}.json"));
        let file = dir.join(format!("{name}.img"));
        std::fs::write(&config, served(kind, &file, port, size).to_string())?;
        let mut command = Command::new(&self.target);
        let held = match kind {
            Kind::File => 0,
            Kind::Memory(namespaces) => namespaces as u64 * (size >> 20),
        };
        command.args(memory(MEMORY_MIB + held));
        command.arg("-c").arg(&config);
        command.arg("-r").arg(dir.join(format!("{name}.sock")));
        command
            .args(["-m", &format!("[{}]", processors().0)])
            .args(SHARED_MACHINE_ARGS);
        let file = matches!(kind, Kind::File).then_some(file);
        if let Some(file) = &file {
            std::fs::File::create(file)?.set_len(size)?;
            command.arg("--interrupt-mode");
        }
        let log = std::fs::File::create(dir.join(format!("{name}.log")))?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?);
        let child = command.stderr(log).spawn().context("nvmf_tgt")?;
        let at = Endpoint {
            unpinned: false,
            address: format!("127.0.0.1:{port}"),
            nqn: subsystem(port),
            pid: child.id(),
        };
        let mut target = Target { child, at, file };
        target.wait(dir, &name)?;
        if target.file.is_some() {
            target.at.fill(target.digest_options())?;
        }
        target.suspend()?;
        Ok(target)
    }

    /// Measures the IOPS of SPDK's initiator, on the load CPU, against any target.
    pub(crate) fn initiator(
        &self,
        at: &Endpoint,
        what: Workload,
        sampling: Sampling,
    ) -> Result<f64> {
        let (host, port) = at.address.split_once(':').context("host:port")?;
        let to = format!(
            "trtype:TCP adrfam:IPv4 traddr:{host} trsvcid:{port} subnqn:{} hostnqn:{NQN}:host",
            at.nqn
        );
        let mut command = Command::new(&self.perf);
        command.args(["-r", &to, "-c", &format!("[{}]", processors().1)]);
        // ublkstor's initiator uses both digests by default.
        command.args(["--enable-tcp-hdgst", "--enable-tcp-ddgst"]);
        total_iops(&mut command, what, sampling)
    }

    /// Measures a mirror (raid1) over all namespaces of the targets, each of which has `namespaces`.
    pub(crate) fn mirror(
        &self,
        targets: &[Target],
        namespaces: usize,
        dir: &Path,
        what: Workload,
        sampling: Sampling,
    ) -> Result<Figures> {
        let config = dir.join("spdk-mirror.json");
        let legs: Vec<&Endpoint> = targets.iter().map(|target| &target.at).collect();
        let polls = targets.iter().any(Target::polls);
        std::fs::write(&config, mirrored(&legs, namespaces, polls)?.to_string())?;
        let mut command = Command::new(&self.bdevperf);
        command.arg("-c").arg(&config).args(["-T", "mirror"]);
        command.arg("-r").arg(dir.join("spdk-mirror.sock"));
        command
            .args(["-m", &format!("[{}]", processors().1)])
            .args(SHARED_MACHINE_ARGS);
        let cpu_ns = || {
            legs.iter()
                .map(|at| process_ns(at.pid))
                .sum::<Result<u64>>()
        };
        let before_ns = cpu_ns()?;
        targets.iter().try_for_each(|t| t.signal(Signal::CONT))?;
        let iops = total_iops(&mut command, what, sampling);
        // A mirror continues without a leg whose target has crashed, and is then faster.
        for at in &legs {
            TcpStream::connect(&at.address).context("an SPDK target ended during the load")?;
        }
        targets.iter().try_for_each(Target::suspend)?;
        let iops = iops?;
        let mut figures = Figures::from([("iops", iops)]);
        // A polling target also uses its CPU while the load starts and stops.
        if !polls {
            let cpu_us = float(cpu_ns()?.saturating_sub(before_ns)) / 1e3;
            figures.insert(
                "target_cpu_s_per_mio",
                cpu_us / (iops * whole_seconds(sampling)),
            );
        }
        Ok(figures)
    }
}

impl Target {
    /// Resumes the target for the duration of `measure`.
    pub(crate) fn measured<T>(&self, measure: impl FnOnce(&Endpoint) -> Result<T>) -> Result<T> {
        self.signal(Signal::CONT)?;
        let found = measure(&self.at);
        self.suspend()?;
        found
    }

    /// Measures one sample with our load generator.
    pub(crate) fn sample(&self, what: Workload, sampling: Sampling) -> Result<Outcome> {
        self.measured(|at| at.sample(what, sampling, self.digest_options()))
    }

    fn polls(&self) -> bool {
        self.file.is_none()
    }

    fn digest_options(&self) -> &'static [&'static str] {
        if self.polls() {
            &[]
        } else {
            &["--ddgst=false"]
        }
    }

    /// Suspends the idle target. Fails if it polls in interrupt mode: targets that share a CPU would then wait for each
    /// other's time slices, and any ratio to them would be meaningless.
    fn suspend(&self) -> Result<()> {
        if !self.polls() {
            check_sleeps(self.at.pid).context("an SPDK target polls in interrupt mode")?;
        }
        self.signal(Signal::STOP)
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = i32::try_from(self.child.id())?;
        Ok(kill_process(
            Pid::from_raw(pid).context("a process id")?,
            signal,
        )?)
    }

    fn wait(&mut self, dir: &Path, name: &str) -> Result<()> {
        let began = Instant::now();
        while TcpStream::connect(&self.at.address).is_err() {
            if let Some(code) = self.child.try_wait()? {
                let log = std::fs::read_to_string(dir.join(format!("{name}.log")))?;
                bail!("nvmf_tgt ended with {code}: {}", log.trim());
            }
            if began.elapsed() > START {
                bail!("nvmf_tgt did not listen within {} s", START.as_secs());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        if let Err(reason) = self.child.kill().and_then(|()| self.child.wait()) {
            eprintln!("ubs-bench: cannot kill nvmf_tgt: {reason}");
        }
        if let Some(file) = &self.file
            && let Err(reason) = std::fs::remove_file(file)
        {
            eprintln!("ubs-bench: {}: {reason}", file.display());
        }
    }
}

fn check_sleeps(pid: u32) -> Result<()> {
    let before_ns = process_ns(pid)?;
    std::thread::sleep(IDLE);
    let used = Duration::from_nanos(process_ns(pid)?.saturating_sub(before_ns));
    if used > IDLE_CPU_MAX {
        bail!("process {pid} used {used:.0?} of CPU time in {IDLE:?} without a load");
    }
    Ok(())
}

fn memory(mib: u64) -> [String; 3] {
    ["--no-huge", "-s", &mib.to_string()].map(str::to_owned)
}

/// Options for SPDK's servers: they share CPUs with other processes, need no PCI device, and must leave nothing in
/// `/dev/shm`.
const SHARED_MACHINE_ARGS: [&str; 4] = [
    "--no-pci",
    "--disable-cpumask-locks",
    "--num-trace-entries",
    "0",
];

/// Returns the duration of a sample of SPDK's load generators, which accept only whole seconds.
fn whole_seconds(sampling: Sampling) -> f64 {
    sampling.runtime.ceil().max(1.0)
}

/// Runs one of SPDK's load generators, and returns its total IOPS.
fn total_iops(command: &mut Command, what: Workload, sampling: Sampling) -> Result<f64> {
    let bytes = crate::options::parse_bytes(what.bs).map_err(anyhow::Error::msg)?;
    let seconds = whole_seconds(sampling).to_string();
    command.args(memory(MEMORY_MIB));
    command.args(["-q", &what.iodepth.to_string(), "-o", &bytes.to_string()]);
    command.args(["-w", what.rw, "-t", &seconds]);
    let done = pinned(processors().1, || command.stdin(Stdio::null()).output())??;
    let message = String::from_utf8_lossy(&done.stdout);
    let iops = total(&message).filter(|iops| done.status.success() && *iops > 0.0);
    iops.with_context(|| {
        let errors = String::from_utf8_lossy(&done.stderr);
        format!(
            "SPDK's load has no result ({}): {}",
            done.status,
            errors.trim()
        )
    })
}

/// Parses the first figure of the last line `Total : IOPS ...`.
fn total(message: &str) -> Option<f64> {
    let line = message
        .lines()
        .rev()
        .find(|line| line.trim_start().starts_with("Total"))?;
    let figures = line.split_once(':')?.1;
    figures.split_whitespace().next()?.parse().ok()
}

fn method(name: &str, params: Value) -> Value {
    json!({ "method": name, "params": params })
}

/// Returns the NQN of the target on a port. Each target has its own, so that a host does not take two of them for paths
/// to the same subsystem.
fn subsystem(port: u16) -> String {
    format!("{NQN}{port}")
}

fn served(kind: Kind, file: &Path, port: u16, size: u64) -> Value {
    let nqn = subsystem(port);
    let (disks, names): (Vec<Value>, Vec<String>) = match kind {
        Kind::File => {
            let disk = json!({ "name": "m0", "filename": file, "block_size": 4096 });
            (vec![method("bdev_aio_create", disk)], vec!["m0".into()])
        }
        Kind::Memory(namespaces) => (0..namespaces)
            .map(|n| {
                let name = format!("m{n}");
                let disk = json!({ "name": name, "num_blocks": size / 4096, "block_size": 4096 });
                (method("bdev_malloc_create", disk), name)
            })
            .unzip(),
    };
    let mut nvmf = vec![
        method("nvmf_create_transport", json!({ "trtype": "TCP" })),
        method(
            "nvmf_create_subsystem",
            json!({ "nqn": nqn, "allow_any_host": true, "serial_number": "BENCH" }),
        ),
    ];
    for name in names {
        let namespace = json!({ "nqn": nqn, "namespace": { "bdev_name": name } });
        nvmf.push(method("nvmf_subsystem_add_ns", namespace));
    }
    let listen = json!({ "trtype": "TCP", "adrfam": "IPv4", "traddr": "127.0.0.1", "trsvcid": port.to_string() });
    nvmf.push(method(
        "nvmf_subsystem_add_listener",
        json!({ "nqn": nqn, "listen_address": listen }),
    ));
    json!({ "subsystems": [
        { "subsystem": "bdev", "config": disks },
        { "subsystem": "nvmf", "config": nvmf },
    ]})
}

/// Returns the configuration of a mirror over the namespaces of several targets.
fn mirrored(targets: &[&Endpoint], namespaces: usize, data_digests: bool) -> Result<Value> {
    let (mut config, mut disks) = (Vec::new(), Vec::new());
    for (index, at) in targets.iter().enumerate() {
        let (host, port) = at.address.split_once(':').context("host:port")?;
        let name = format!("leg{index}");
        disks.extend((1..=namespaces).map(|n| format!("{name}n{n}")));
        let attach = json!({
            "name": name, "trtype": "TCP", "adrfam": "IPv4", "traddr": host, "trsvcid": port, "subnqn": at.nqn,
            "hdgst": true, "ddgst": data_digests,
        });
        config.push(method("bdev_nvme_attach_controller", attach));
    }
    let mirror = json!({ "name": "mirror", "raid_level": "raid1", "base_bdevs": disks });
    config.push(method("bdev_raid_create", mirror));
    Ok(json!({ "subsystems": [{ "subsystem": "bdev", "config": config }] }))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn iops_are_parsed_from_the_total_line() {
        let message = "Device : IOPS MiB/s\n x : 1.0 2.0\n=====\n Total : 234567.89 916.28 136.2\n";
        assert_eq!(total(message), Some(234_567.89));
        assert_eq!(total("no such device"), None);
    }

    #[test]
    fn a_mirror_has_a_leg_for_each_namespace_of_each_target() {
        let at = Endpoint {
            address: "127.0.0.1:4420".into(),
            ..Endpoint::default()
        };
        let legs = |targets: &[&Endpoint], namespaces| {
            let config = mirrored(targets, namespaces, true).unwrap();
            config["subsystems"][0]["config"][targets.len()]["params"]["base_bdevs"].clone()
        };
        assert_eq!(legs(&[&at], 3), json!(["leg0n1", "leg0n2", "leg0n3"]));
        assert_eq!(legs(&[&at; 3], 1), json!(["leg0n1", "leg1n1", "leg2n1"]));
    }

    #[test]
    fn memory_is_served_as_the_requested_number_of_namespaces() {
        let config = served(Kind::Memory(3), Path::new("unused"), 4420, 1 << 20);
        let [disks, nvmf] = [0, 1].map(|n| &config["subsystems"][n]["config"]);
        assert_eq!(disks.as_array().map(Vec::len), Some(3));
        assert_eq!(disks[2]["params"]["num_blocks"], json!(256));
        assert_eq!(nvmf[4]["params"]["namespace"]["bdev_name"], json!("m2"));
    }
}
