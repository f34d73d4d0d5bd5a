//! Builds QEMU's command line and runs it, so that the process never outlives the harness.

use std::fs::File;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::{self, JoinHandle};

use anyhow::{Context, Result};
use rustix::io::Errno;
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};

use crate::image::ROOT_PARTUUID;
use crate::kernel::Kernel;
use crate::spec::Spec;

pub(crate) const PROGRAM: &str = "qemu-system-x86_64";

/// How the guest's CPU is virtualized.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Accel {
    Emulated,
    Kvm,
}

impl Accel {
    /// Returns the accelerators to try, in order. The existence of `/dev/kvm` is not enough: nested KVM under a
    /// paravirtual hypervisor hangs or is very slow. KVM is tried only if the host has loaded a module for hardware
    /// virtualization, or if `UBS_VM_ACCEL=kvm` is set.
    pub(crate) fn to_try() -> Vec<Self> {
        let asked = std::env::var("UBS_VM_ACCEL").unwrap_or_default();
        let modules = std::fs::read_to_string("/proc/modules").unwrap_or_default();
        let hardware = modules
            .lines()
            .any(|l| l.starts_with("kvm_intel ") || l.starts_with("kvm_amd "));
        let usable = File::options()
            .read(true)
            .write(true)
            .open("/dev/kvm")
            .is_ok();
        match asked.as_str() {
            "tcg" => vec![Self::Emulated],
            "kvm" => vec![Self::Kvm],
            _ if usable && hardware && !modules.contains("kvm_pvm") => {
                vec![Self::Kvm, Self::Emulated]
            }
            _ => vec![Self::Emulated],
        }
    }

    fn argument(self) -> &'static str {
        match self {
            Self::Emulated => "tcg,thread=multi",
            Self::Kvm => "kvm",
        }
    }

    /// Returns the guest's CPU model. The emulator executes `rep movsb` byte by byte, and the kernel and the C library
    /// use it to copy and clear memory if the CPU advertises it as fast. Emulation therefore hides those features.
    fn processor(self) -> &'static str {
        match self {
            Self::Emulated => "max,-erms,-fsrm",
            Self::Kvm => "max",
        }
    }
}

/// The files of one boot. By default they are in its scratch directory.
#[derive(Debug)]
pub(crate) struct Files {
    pub(crate) root_image: PathBuf,
    pub(crate) disks: Vec<PathBuf>,
    pub(crate) streams: Vec<PathBuf>,
    pub(crate) console: PathBuf,
    pub(crate) control: PathBuf,
    pub(crate) stderr: PathBuf,
}

impl Files {
    pub(crate) fn in_folder(dir: &Path, spec: &Spec) -> Self {
        let default_path = |d: &crate::spec::Disk| dir.join(format!("disk-{}.raw", d.serial));
        Self {
            root_image: spec
                .root_image
                .clone()
                .unwrap_or_else(|| dir.join("root.img")),
            disks: spec
                .disks
                .iter()
                .map(|d| d.file.clone().unwrap_or_else(|| default_path(d)))
                .collect(),
            streams: spec
                .streams
                .iter()
                .map(|name| spec.streams_in.as_deref().unwrap_or(dir).join(name))
                .collect(),
            console: dir.join("console.log"),
            control: dir.join("ctl"),
            stderr: dir.join("qemu.stderr"),
        }
    }
}

/// A running QEMU. Dropping it kills the process and waits for it.
#[derive(Debug)]
pub(crate) struct Qemu {
    pidfd: rustix::fd::OwnedFd,
    reaper: Option<JoinHandle<()>>,
}

impl Qemu {
    /// Starts QEMU. When it exits, a thread connects to the control socket to wake a pending accept.
    pub(crate) fn start(kernel: &Kernel, spec: &Spec, files: &Files, accel: Accel) -> Result<Self> {
        let mut command = command_line(kernel, spec, files, accel);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&files.stderr)?);
        let control = files.control.clone();
        let (started, starting) = std::sync::mpsc::channel();
        // The kernel kills QEMU when the thread that started it exits, so that thread must live as long as QEMU.
        let reaper = thread::Builder::new()
            .name("qemu-reaper".into())
            .spawn(move || {
                let child = command.spawn();
                reap(child, &started, &control);
            })?;
        let pid = starting
            .recv()
            .context("the reaper thread is gone")?
            .context("cannot start QEMU")?;
        let pidfd = pidfd_open(pid, PidfdFlags::empty()).context("pidfd_open")?;
        Ok(Self {
            pidfd,
            reaper: Some(reaper),
        })
    }
}

impl Drop for Qemu {
    fn drop(&mut self) {
        match pidfd_send_signal(&self.pidfd, Signal::KILL) {
            Ok(()) | Err(Errno::SRCH) => {} // SRCH: it has already exited
            Err(reason) => eprintln!("vm: cannot kill QEMU: {reason}"),
        }
        if let Some(reaper) = self.reaper.take() {
            drop(reaper.join());
        }
    }
}

fn reap(
    child: std::io::Result<Child>,
    started: &std::sync::mpsc::Sender<std::io::Result<Pid>>,
    control: &Path,
) {
    match child {
        Ok(mut child) => {
            let pid = Pid::from_child(&child);
            drop(started.send(Ok(pid)));
            drop(child.wait());
            // Wake an accept that still waits for the QEMU that has exited. Without a listener this fails harmlessly.
            drop(UnixStream::connect(control));
        }
        Err(reason) => drop(started.send(Err(reason))),
    }
}

fn command_line(kernel: &Kernel, spec: &Spec, files: &Files, accel: Accel) -> Command {
    let mut qemu = Command::new("setpriv");
    qemu.args(["--pdeathsig", "KILL", PROGRAM]);
    qemu.args([
        "-M",
        "q35",
        "-accel",
        accel.argument(),
        "-cpu",
        accel.processor(),
    ]);
    qemu.args([
        "-smp",
        &spec.cpus.to_string(),
        "-m",
        &format!("{}M", spec.memory_bytes >> 20),
    ]);
    qemu.args([
        "-nodefaults",
        "-no-user-config",
        "-display",
        "none",
        "-no-reboot",
    ]);
    qemu.arg("-serial")
        .arg(format!("file:{}", files.console.display()));
    qemu.arg("-kernel").arg(kernel.vmlinuz());
    let init = match spec.debian {
        // Skip the first-boot units, which take half a minute under emulation.
        Some(_) => "/sbin/init systemd.condition_first_boot=0 systemd.condition_needs_update=0",
        None => "/init",
    };
    qemu.arg("-append").arg(format!(
        "root=PARTUUID={ROOT_PARTUUID} rootwait rw init={init} console=ttyS0 loglevel=5 panic=-1 \
         mitigations=off nowatchdog no_timer_check"
    ));
    let root = files.root_image.display();
    let keep = match spec.root_image {
        Some(_) => "off",
        None => "on",
    };
    qemu.arg("-drive").arg(format!(
        "if=none,id=root,file={root},format=raw,snapshot={keep}"
    ));
    qemu.args(["-device", "nvme,drive=root,serial=root"]);
    for (index, (disk, file)) in spec.disks.iter().zip(&files.disks).enumerate() {
        let file = file.display();
        qemu.arg("-drive").arg(format!(
            "if=none,id=d{index},file={file},format=raw,discard=unmap"
        ));
        qemu.arg("-device").arg(format!(
            "nvme,drive=d{index},serial={},logical_block_size={1},physical_block_size={1}",
            disk.serial, disk.block_bytes
        ));
    }
    qemu.args(["-device", "virtio-serial-pci"]);
    qemu.arg("-chardev")
        .arg(format!("socket,id=ctl,path={}", files.control.display()));
    qemu.args(["-device", "virtserialport,chardev=ctl,name=ubs.ctl"]);
    for (index, (name, file)) in spec.streams.iter().zip(&files.streams).enumerate() {
        let file = file.display();
        qemu.arg("-chardev")
            .arg(format!("file,id=s{index},path={file},append=on"));
        qemu.arg("-device")
            .arg(format!("virtserialport,chardev=s{index},name={name}"));
    }
    qemu
}
