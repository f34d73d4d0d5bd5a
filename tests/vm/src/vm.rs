//! Boots a guest and runs scripts in it, optionally with power cuts or reboots between their parts.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use tempfile::TempDir;

use crate::kernel::Kernel;
use crate::qemu::{Accel, Files, Qemu};
use crate::spec::{GuestFile, Spec};
use crate::{image, klog};

/// A boot takes 10 s on a busy two-core machine. A guest that is not ready after this time is considered hung.
const BOOT_LIMIT: Duration = Duration::from_secs(90);
const KVM_BOOT_LIMIT: Duration = Duration::from_secs(15);
/// systemd and udev are slow under emulation, so a Debian guest gets a longer boot timeout.
const DEBIAN_BOOT_FACTOR: u32 = 4;
/// The timeout for stopping all units and unmounting everything, which is also slow under emulation.
const REBOOT_LIMIT: Duration = Duration::from_secs(240);
/// Emulated CPUs sometimes trap on code that the kernel has just patched ("Oops: int3"). Such a boot fails within
/// seconds, and on a slow machine it often happens twice in a row.
const BOOT_ATTEMPTS: usize = 5;
/// The guest enforces a script's time limit. The host waits this much longer before it declares the guest lost.
const GUEST_GRACE: Duration = Duration::from_secs(30);
/// The output of a script is truncated to this many bytes.
const OUTPUT_BYTES_MAX: usize = 16 << 20;
/// The guest directory that holds what earlier boots wrote to streams.
const STREAMS: &str = "/streams/";
/// The number of final console lines that are shown when a guest is lost.
const CONSOLE_TAIL_LINES: usize = 40;

/// The result of a script.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The exit code, which is 124 if the script exceeded its time limit.
    pub status: i32,
    /// Standard output and standard error, interleaved.
    pub output: String,
    /// What the kernel logged while the script ran.
    pub kernel_log: String,
    /// The lines of the kernel log that fail any test.
    pub kernel_errors: Vec<String>,
    pub took: Duration,
}

impl Outcome {
    /// Returns true if the exit code is 0 and the kernel logged no error.
    pub fn passed(&self) -> bool {
        self.status == 0 && self.kernel_errors.is_empty()
    }
}

/// A booted guest. Dropping it kills QEMU and removes its files.
#[derive(Debug)]
pub struct Vm {
    // Fields are dropped in order, so QEMU exits before its files are removed.
    _qemu: Qemu,
    control: UnixStream,
    bytes: Receiver<Vec<u8>>,
    pending: Vec<u8>,
    files: Files,
    scripts_run: u32,
    lost: bool,
    echo: bool,
    _folder: TempDir,
}

impl Vm {
    /// Boots `spec`, and retries if the guest does not report that it is ready.
    ///
    /// # Errors
    /// The image cannot be built, or all attempts failed. In that case the error includes the end of the console log.
    pub fn boot(kernel: &Kernel, spec: &Spec) -> Result<Self> {
        let mut spec = spec.clone();
        spec.name_disks()?;
        let mut attempts = Vec::new();
        for accel in Accel::to_try() {
            match accel {
                Accel::Kvm => attempts.push((accel, KVM_BOOT_LIMIT)),
                Accel::Emulated => attempts.extend([(accel, BOOT_LIMIT); BOOT_ATTEMPTS]),
            }
        }
        let mut last = None;
        let slower = spec.debian.as_ref().map_or(1, |_| DEBIAN_BOOT_FACTOR);
        for (accel, limit) in attempts {
            match Self::boot_once(kernel, &spec, accel, limit * slower) {
                Ok(vm) => return Ok(vm),
                Err(BootError::Fatal(reason)) => return Err(reason),
                Err(BootError::NoResponse(reason)) => {
                    eprintln!("vm: the guest did not boot ({accel:?}): {reason:#}");
                    last = Some(reason);
                }
            }
        }
        Err(last.context("no boot was attempted")?)
    }

    fn boot_once(
        kernel: &Kernel,
        spec: &Spec,
        accel: Accel,
        limit: Duration,
    ) -> Result<Self, BootError> {
        let folder = tempfile::Builder::new().prefix("ubs-vm-").tempdir()?;
        let files = Files::in_folder(folder.path(), spec);
        if spec.root_image.is_none() {
            image::build(kernel, spec, folder.path(), &files.root_image)?;
        }
        for (disk, path) in spec.disks.iter().zip(&files.disks) {
            if disk.file.is_none() {
                File::create(path)?.set_len(disk.size_bytes)?;
            }
        }
        File::create(&files.console)?;
        let listener = UnixListener::bind(&files.control)?;
        let qemu = Qemu::start(kernel, spec, &files, accel)?;
        let (control, _) = listener.accept()?;
        drop(listener);
        let bytes = read_in_background(control.try_clone()?)?;
        let mut vm = Self {
            _qemu: qemu,
            control,
            bytes,
            pending: Vec::new(),
            files,
            scripts_run: 0,
            lost: false,
            echo: false,
            _folder: folder,
        };
        match vm.read_until(b"READY\n", Instant::now() + limit, false) {
            Ok(_) => Ok(vm),
            Err(reason) => Err(BootError::NoResponse(vm.with_console(&reason))),
        }
    }

    /// Sets whether the output of scripts is also copied to standard output while they run.
    pub fn echo(&mut self, on: bool) {
        self.echo = on;
    }

    /// Returns true if the guest died or stopped responding. It cannot run further scripts.
    pub fn is_lost(&self) -> bool {
        self.lost
    }

    /// Returns the console log so far: the boot messages and all later kernel output.
    pub fn console(&self) -> String {
        fs::read(&self.files.console).map_or_else(
            |reason| format!("(no console log: {reason})"),
            |bytes| String::from_utf8_lossy(&bytes).into_owned(),
        )
    }

    /// Runs a shell script as root, for at most `limit`.
    ///
    /// All processes in the script's session are killed when it ends. Whatever it loaded, mounted or created remains
    /// for the next script of this boot.
    ///
    /// # Errors
    /// The guest died or did not respond. The error includes the output so far and the end of the console log.
    pub fn run(&mut self, script: &str, limit: Duration) -> Result<Outcome> {
        if self.lost {
            bail!("the guest was lost earlier");
        }
        let began = Instant::now();
        let deadline = began + limit + GUEST_GRACE;
        self.scripts_run += 1;
        let nonce = format!("end-{}-{}", std::process::id(), self.scripts_run);
        let result = self.exchange(script, &nonce, limit, deadline);
        let (status, output, kernel_log) = match result {
            Ok(parts) => parts,
            Err(reason) => {
                self.lost = true;
                return Err(self.with_console(&reason));
            }
        };
        let kernel_errors = klog::kernel_errors(&kernel_log)
            .into_iter()
            .map(str::to_owned)
            .collect();
        Ok(Outcome {
            status,
            output,
            kernel_log,
            kernel_errors,
            took: began.elapsed(),
        })
    }

    /// Runs a script until it requests a power cut or reboots. The guest is unusable afterwards, and the caller cuts
    /// the power by dropping it.
    ///
    /// # Errors
    /// As [`Vm::run`].
    fn run_until_cut(&mut self, script: &str, limit: Duration) -> Result<String> {
        let began = Instant::now();
        let deadline = began + limit + GUEST_GRACE;
        self.send(script, "part", limit)?;
        let output = self.read_until(b"\n@", deadline, self.echo);
        let output = output.map_err(|reason| self.with_console(&reason))?;
        let output = String::from_utf8_lossy(&output).into_owned();
        match self.read_until(b"\n", deadline, false)?.as_slice() {
            b"cut" => {}
            b"reboot" => self.wait_for_exit()?,
            _ => bail!("the script ended before it cut the power or rebooted: {output}"),
        }
        self.lost = true;
        Ok(output)
    }

    /// Waits for QEMU to exit, which it does instead of rebooting the guest.
    fn wait_for_exit(&mut self) -> Result<()> {
        let deadline = Instant::now() + REBOOT_LIMIT;
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.bytes.recv_timeout(left) {
                Ok(_) => {}
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => {
                    let reason = anyhow::anyhow!("the guest did not reboot in time");
                    return Err(self.with_console(&reason));
                }
            }
        }
        let console = self.console();
        let kernel_errors = klog::kernel_errors(&console);
        if !kernel_errors.is_empty() {
            let reason = anyhow::anyhow!("before the reboot: {kernel_errors:?}");
            return Err(self.with_console(&reason));
        }
        Ok(())
    }

    fn send(&mut self, script: &str, nonce: &str, limit: Duration) -> Result<()> {
        let head = format!("RUN {nonce} {} {}\n", script.len(), limit.as_secs().max(1));
        self.control
            .write_all(head.as_bytes())
            .and_then(|()| self.control.write_all(script.as_bytes()))
            .context("cannot send to the guest")
    }

    fn exchange(
        &mut self,
        script: &str,
        nonce: &str,
        limit: Duration,
        deadline: Instant,
    ) -> Result<(i32, String, String)> {
        self.send(script, nonce, limit)?;
        let mut output = self.read_until(format!("\n@{nonce} ").as_bytes(), deadline, self.echo)?;
        let trailer = self.read_until(b"\n", deadline, false)?;
        let trailer = String::from_utf8_lossy(&trailer).into_owned();
        let (status, log_bytes) = parse_trailer(&trailer)
            .with_context(|| format!("unexpected trailer from the guest: {trailer:?}"))?;
        let log = self.read_exactly(log_bytes, deadline)?;
        output.truncate(OUTPUT_BYTES_MAX);
        let text = String::from_utf8_lossy(&output).into_owned();
        Ok((status, text, String::from_utf8_lossy(&log).into_owned()))
    }

    /// Returns the bytes before `marker`, and consumes the marker. With `echo`, also prints them as they arrive.
    fn read_until(&mut self, marker: &[u8], deadline: Instant, echo: bool) -> Result<Vec<u8>> {
        let mut searched = 0; // no marker begins before this
        loop {
            let found = self.pending[searched..]
                .windows(marker.len())
                .position(|w| w == marker);
            let tail = self.pending.len().saturating_sub(marker.len() - 1);
            let end = found.map_or(tail.max(searched), |at| searched + at);
            if echo {
                let mut out = std::io::stdout();
                let shown = out.write_all(&self.pending[searched..end]);
                shown
                    .and_then(|()| out.flush())
                    .context("standard output")?;
            }
            if found.is_some() {
                let rest = self.pending.split_off(end + marker.len());
                let mut before = std::mem::replace(&mut self.pending, rest);
                before.truncate(end);
                return Ok(before);
            }
            searched = end;
            self.receive(deadline)?;
        }
    }

    fn read_exactly(&mut self, count_bytes: usize, deadline: Instant) -> Result<Vec<u8>> {
        while self.pending.len() < count_bytes {
            self.receive(deadline)?;
        }
        let rest = self.pending.split_off(count_bytes);
        Ok(std::mem::replace(&mut self.pending, rest))
    }

    fn receive(&mut self, deadline: Instant) -> Result<()> {
        let left = deadline.saturating_duration_since(Instant::now());
        match self.bytes.recv_timeout(left) {
            Ok(bytes) => {
                self.pending.extend_from_slice(&bytes);
                Ok(())
            }
            Err(RecvTimeoutError::Timeout) => {
                bail!("the guest stopped responding; {}", self.pending_output())
            }
            Err(RecvTimeoutError::Disconnected) => {
                bail!("the guest died; {}", self.pending_output())
            }
        }
    }

    fn pending_output(&self) -> String {
        format!(
            "its last output: {}",
            String::from_utf8_lossy(&self.pending)
        )
    }

    fn with_console(&self, reason: &anyhow::Error) -> anyhow::Error {
        let console = self.console();
        let lines: Vec<&str> = console.lines().collect();
        let tail = lines[lines.len().saturating_sub(CONSOLE_TAIL_LINES)..].join("\n");
        let stderr = fs::read_to_string(&self.files.stderr).unwrap_or_default();
        anyhow::anyhow!("{reason:#}\n--- console ---\n{tail}\n--- qemu ---\n{stderr}")
    }
}

/// Runs each part of a script in its own boot. Between two parts is either a clean reboot or a power cut, which kills
/// QEMU and loses what the guest has not written. Disks, streams and the root disk of a Debian guest persist.
///
/// # Errors
/// As [`Vm::boot`] and [`Vm::run`], or a part other than the last ends without a power cut or a reboot.
pub fn run_with_cuts(
    kernel: &Kernel,
    spec: &Spec,
    parts: &[String],
    limit: Duration,
    echo: bool,
) -> Result<Outcome> {
    let began = Instant::now();
    let (last, cut) = parts.split_last().context("a script without parts")?;
    let kept = tempfile::Builder::new().prefix("ubs-kept-").tempdir()?;
    let mut spec = spec.clone();
    spec.name_disks()?;
    spec.streams_in = Some(kept.path().to_owned());
    for disk in spec.disks.iter_mut().filter(|d| d.file.is_none()) {
        let path = kept.path().join(format!("{}.raw", disk.serial));
        File::create(&path)?.set_len(disk.size_bytes)?;
        disk.file = Some(path);
    }
    if spec.debian.is_some() {
        let root = kept.path().join("root.img");
        image::build(kernel, &spec, kept.path(), &root)?;
        spec.root_image = Some(root);
    }
    let mut output = String::new();
    for part in cut {
        let mut vm = Vm::boot(kernel, &spec)?;
        vm.echo(echo);
        output.push_str(&vm.run_until_cut(part, limit)?);
        output.push_str("\n-- the next boot --\n");
        drop(vm);
        spec.files.retain(|f| !f.target.starts_with(STREAMS));
        for name in &spec.streams {
            spec.files.push(GuestFile {
                source: kept.path().join(name),
                target: format!("{STREAMS}{name}"),
            });
        }
    }
    let mut vm = Vm::boot(kernel, &spec)?;
    vm.echo(echo);
    let mut seen = vm.run(last, limit)?;
    seen.output.insert_str(0, &output);
    seen.took = began.elapsed();
    Ok(seen)
}

/// Why a boot attempt failed. Only a `NoResponse` guest is worth another attempt.
enum BootError {
    NoResponse(anyhow::Error),
    Fatal(anyhow::Error),
}

impl<E: Into<anyhow::Error>> From<E> for BootError {
    fn from(reason: E) -> Self {
        Self::Fatal(reason.into())
    }
}

/// Starts a thread that forwards bytes as they arrive. The channel closes when QEMU exits.
fn read_in_background(mut from: UnixStream) -> Result<Receiver<Vec<u8>>> {
    let (sender, receiver) = channel();
    thread::Builder::new()
        .name("vm-reader".into())
        .spawn(move || {
            let mut chunk = vec![0; 64 << 10];
            while let Ok(count @ 1..) = from.read(&mut chunk) {
                if sender.send(chunk[..count].to_vec()).is_err() {
                    break;
                }
            }
        })?;
    Ok(receiver)
}

/// Parses the exit code and the length of the kernel log from a trailer such as `rc=3 log=120`.
fn parse_trailer(text: &str) -> Option<(i32, usize)> {
    let (status, log) = text.trim().split_once(' ')?;
    Some((
        status.strip_prefix("rc=")?.parse().ok()?,
        log.strip_prefix("log=")?.parse().ok()?,
    ))
}

#[cfg(test)]
mod test {
    use super::parse_trailer;

    #[test]
    fn trailer_holds_the_exit_code_and_the_log_length() {
        assert_eq!(parse_trailer("rc=124 log=17"), Some((124, 17)));
        assert_eq!(parse_trailer("rc=0"), None);
        assert_eq!(parse_trailer("rc=x log=1"), None);
    }
}
