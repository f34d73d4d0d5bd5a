//! Creates, reconnects, resizes and disconnects the devices of the kernel's NBD driver. Except for [`Device::list`],
//! these calls can wait for the device's IO, so they must not run on the reactor that serves it.

use super::error::Error;
use super::netlink::{Attributes, Family};
use crate::exports::ExportSpec;
use crate::limits::PIECE_BYTES_MAX;
use crate::proto::handshake::transmission_flags;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, retry_on_intr};
use rustix::net::sockopt::set_socket_send_buffer_size_force;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

// From linux/nbd-netlink.h and linux/nbd.h.
const CMD_CONNECT: u8 = 1;
const CMD_DISCONNECT: u8 = 2;
const CMD_RECONFIGURE: u8 = 3;
const ATTR_INDEX: u16 = 1;
const ATTR_SIZE_BYTES: u16 = 2;
const ATTR_BLOCK_SIZE_BYTES: u16 = 3;
const ATTR_SERVER_FLAGS: u16 = 5;
const ATTR_CLIENT_FLAGS: u16 = 6;
const ATTR_SOCKETS: u16 = 7;
const ATTR_DEAD_CONN_TIMEOUT: u16 = 8;
const ATTR_BACKEND_IDENTIFIER: u16 = 10;
const SOCK_ITEM: u16 = 1;
const SOCK_FD: u16 = 1;
const CFLAG_DESTROY_ON_DISCONNECT: u64 = 1 << 0;
const CFLAG_DISCONNECT_ON_CLOSE: u64 = 1 << 1;

const SYSFS: &str = "/sys/devices/virtual/block";
const SYSFS_SECTOR_BYTES: u64 = 512;

/// How long requests wait for a new connection before they fail: a year.
const RECONNECT_WAIT_S: u64 = 365 * 24 * 3600;
/// The interval at which the kernel examines an unanswered request, and repeats it if the connection has been replaced.
/// The driver's own timeout stays unset, because it would close a connection whose requests are merely slow.
const RESEND_INTERVAL_MS: u32 = 1000;
/// How long a stop waits for short-lived users of the device, such as udev.
const STOP_WAIT: Duration = Duration::from_secs(3);
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How many unused numbers a creation tries. Another program can take one at the same moment.
const NUMBER_ATTEMPTS: usize = 8;

/// The send buffer for requests, which holds several large ones.
const REQUEST_BUFFER_BYTES: usize = 512 << 10;
/// The send buffer for replies. It holds the replies to all 128 requests of the driver's queue, so that the server
/// never stops reading because a reply is unread. That would be a deadlock: the driver's receiver can wait for its
/// timer, the timer for a sender, and the sender for the server. The memory is used only in that situation.
const REPLY_BUFFER_BYTES: usize = 2 * 128 * PIECE_BYTES_MAX as usize;

/// The kernels whose driver resizes a device without waiting for its requests. Later ones wait while they hold the lock
/// that a reconnect needs, so a server that died meanwhile would block all devices until a reboot. A probe would run
/// that same risk.
const KERNELS_WITH_SAFE_RESIZE: [&str; 2] = ["5.15.", "6.1."];

/// Checks that this process can reach the driver and configure its devices.
pub fn check_driver() -> Result<(), Error> {
    driver()?;
    socket_pair()?;
    match rustix::fs::access(SYSFS, rustix::fs::Access::WRITE_OK) {
        // The directory appears with the first device.
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(errno) => Err(Error::SettingsReadOnly(errno.into())),
    }
}

fn driver() -> Result<Family, Error> {
    Family::named("nbd").map_err(|errno| match errno {
        Errno::NOENT => Error::ModuleMissing,
        _ => Error::call("reach the nbd driver over netlink", errno),
    })
}

/// Keeps this process from giving a number to a new device. The driver disconnects by number alone, so the number must
/// not be reused after its identifier was checked.
fn lock_numbers() -> MutexGuard<'static, ()> {
    static NUMBERS: Mutex<()> = Mutex::new(());
    NUMBERS.lock().expect("no thread panics with this lock")
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Device {
    /// The N of `/dev/nbdN`.
    pub number: u32,
    /// The name that the creator gave to this use of the number. The kernel keeps it until the device is disconnected
    /// and its last user has closed it.
    pub identifier: String,
}

impl Device {
    /// Lists the devices that have an identifier, including those of other programs.
    pub fn list() -> Result<Vec<Self>, Error> {
        let failure = |cause| Error::call(format!("list {SYSFS}"), cause);
        let entries = match std::fs::read_dir(SYSFS) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries.map_err(failure)?,
        };
        let mut devices = Vec::new();
        for entry in entries {
            let name = entry.map_err(failure)?.file_name();
            let number = name.to_str().and_then(|name| name.strip_prefix("nbd"));
            if let Some(number) = number.and_then(|number| number.parse().ok()) {
                devices.extend(Self::find(number)?);
            }
        }
        Ok(devices)
    }

    /// Returns the device with this number, if [`Self::list`] would list it.
    pub fn find(number: u32) -> Result<Option<Self>, Error> {
        let identifier = read_setting(number, "backend")?;
        Ok(identifier.map(|identifier| Self { number, identifier }))
    }

    /// Creates a device, which disappears when it is disconnected. Also returns the server's end of its connection.
    ///
    /// The driver's idle devices are left alone, because they keep their permissions and settings from user to user.
    pub fn create(identifier: String, spec: &ExportSpec) -> Result<(Self, OwnedFd), Error> {
        check_driver()?;
        let (ours, kernels) = socket_pair()?;
        let flags = transmission_flags(spec.geometry());
        let (driver, _numbers) = (driver()?, lock_numbers());
        let mut refusal = Errno::BUSY;
        let unused = (0..u32::MAX).filter(|number| !setting_path(*number, "").exists());
        for number in unused.take(NUMBER_ATTEMPTS) {
            let request = socket_attribute(&kernels)
                .u32(ATTR_INDEX, number)
                .string(ATTR_BACKEND_IDENTIFIER, &identifier)
                .u64(ATTR_SIZE_BYTES, spec.size_bytes)
                .u64(ATTR_BLOCK_SIZE_BYTES, spec.sector_bytes.into())
                .u64(ATTR_SERVER_FLAGS, flags.into())
                .u64(ATTR_CLIENT_FLAGS, CFLAG_DESTROY_ON_DISCONNECT)
                .u64(ATTR_DEAD_CONN_TIMEOUT, RECONNECT_WAIT_S);
            match driver.call(CMD_CONNECT, &request) {
                Ok(_) => return Ok((Self { number, identifier }, ours)),
                Err(errno) => refusal = errno,
            }
            // EINVAL means that the previous device with this number is still being removed.
            if !matches!(refusal, Errno::BUSY | Errno::EXIST | Errno::INVAL) {
                break;
            }
        }
        Err(Error::call("create an NBD device", refusal))
    }

    pub fn path(&self) -> PathBuf {
        format!("/dev/nbd{}", self.number).into()
    }

    pub fn size_bytes(&self) -> Result<u64, Error> {
        let sectors = read_setting(self.number, "size")?.and_then(|text| text.parse::<u64>().ok());
        Ok(sectors.ok_or(Error::Disconnected(self.number))? * SYSFS_SECTOR_BYTES)
    }

    /// Replaces a connection that has ended, and returns the server's end of the new one.
    pub fn reconnect(&self) -> Result<OwnedFd, Error> {
        let (ours, kernels) = socket_pair()?;
        // The previous server may have died during a stop, so reset the flags.
        let request =
            socket_attribute(&kernels).u64(ATTR_CLIENT_FLAGS, CFLAG_DESTROY_ON_DISCONNECT);
        self.reconfigure("reconnect", request)?;
        // If the driver has not noticed the end of the old connection yet, it drops the socket and reports success.
        drop(kernels);
        let mut hangup = [PollFd::new(&ours, PollFlags::RDHUP)];
        match retry_on_intr(|| poll(&mut hangup, Some(&Timespec::default()))) {
            Ok(0) => Ok(ours),
            Ok(_) => Err(Error::StillConnected(self.number)),
            Err(errno) => Err(self.failure("reconnect", errno)),
        }
    }

    /// Applies the queue settings that the server relies on, and announces the device to udev.
    pub fn configure(&self) -> Result<(), Error> {
        let settings = [
            ("queue/io_timeout", RESEND_INTERVAL_MS.to_string()),
            // With a scheduler, a request whose transmission a signal interrupts can get another tag, and older drivers
            // then match its reply to the wrong request.
            ("queue/scheduler", "none".to_owned()),
            // The kernel understands only simple replies, which cannot report an error after their first piece.
            ("queue/max_sectors_kb", (PIECE_BYTES_MAX >> 10).to_string()),
        ];
        let mut script = String::new();
        for (name, value) in settings {
            let current = read_setting(self.number, name)?.unwrap_or_default();
            if current != value && !current.contains(&format!("[{value}]")) {
                let path = setting_path(self.number, name);
                script += &format!("echo {value} > {}\n", path.display());
            }
        }
        if !script.is_empty() {
            // The device is new, and the kernel reads its partition table only at the first open.
            script += &self.open_command();
            self.run_in_child("configure", &script)?;
        }
        self.announce()
    }

    /// Makes udev examine the device again.
    fn announce(&self) -> Result<(), Error> {
        let written = std::fs::write(setting_path(self.number, "uevent"), "change");
        written.map_err(|cause| self.failure("announce", cause))
    }

    pub fn resize(&self, size_bytes: u64) -> Result<(), Error> {
        let release = rustix::system::uname()
            .release()
            .to_string_lossy()
            .into_owned();
        if !KERNELS_WITH_SAFE_RESIZE
            .iter()
            .any(|safe| release.starts_with(safe))
        {
            return Err(Error::UnsafeResize(release));
        }
        let request = Attributes::default().u64(ATTR_SIZE_BYTES, size_bytes);
        self.reconfigure("resize", request)
    }

    /// Disconnects the device unless a program has it open.
    ///
    /// The driver is told to disconnect at the last close, and the device is then opened and closed once. So the kernel
    /// itself decides whether there is another user, and no program can open the device after that decision.
    pub fn stop(&self) -> Result<(), Error> {
        let set_flags = |flags: u64| {
            let request =
                Attributes::default().u64(ATTR_CLIENT_FLAGS, flags | CFLAG_DESTROY_ON_DISCONNECT);
            self.reconfigure("stop", request)
        };
        let waited = set_flags(CFLAG_DISCONNECT_ON_CLOSE).and_then(|()| self.wait_for_last_close());
        match set_flags(0) {
            Err(Error::Disconnected(_)) => Ok(()),
            reset => waited.and(reset).and(Err(Error::InUse(self.number))),
        }
    }

    fn wait_for_last_close(&self) -> Result<(), Error> {
        self.run_in_child("open", &self.open_command())?;
        let deadline = Instant::now() + STOP_WAIT;
        while self.exists()? && Instant::now() < deadline {
            std::thread::sleep(STOP_POLL_INTERVAL);
        }
        Ok(())
    }

    /// Disconnects the device even if it is in use. Its waiting and future requests fail.
    pub fn disconnect(&self) -> Result<(), Error> {
        let (driver, _numbers) = (driver()?, lock_numbers());
        if !self.exists()? {
            return Ok(());
        }
        let request = Attributes::default().u32(ATTR_INDEX, self.number);
        let done = driver.call(CMD_DISCONNECT, &request);
        let done = done.map_err(|errno| self.failure("disconnect", errno));
        // Both steps fail if the last user has closed the device meanwhile.
        match done.and_then(|_| self.announce()) {
            Err(error) if self.exists()? => Err(error),
            Ok(()) | Err(_) => Ok(()),
        }
    }

    fn exists(&self) -> Result<bool, Error> {
        Ok(read_setting(self.number, "backend")?.as_ref() == Some(&self.identifier))
    }

    fn reconfigure(&self, verb: &str, changes: Attributes) -> Result<(), Error> {
        // The driver compares the identifiers too, but not if the number now belongs to a device that has none.
        if !self.exists()? {
            return Err(Error::Disconnected(self.number));
        }
        let request = changes
            .u32(ATTR_INDEX, self.number)
            .string(ATTR_BACKEND_IDENTIFIER, &self.identifier);
        match driver()?.call(CMD_RECONFIGURE, &request) {
            Ok(_) => Ok(()),
            Err(Errno::INVAL) => Err(Error::Disconnected(self.number)),
            Err(errno) => Err(self.failure(verb, errno)),
        }
    }

    /// Runs shell commands that may wait uninterruptibly for the device's IO. If a thread of the server waited like
    /// that, a killed server could not exit, and no successor could complete the IO.
    fn run_in_child(&self, verb: &str, script: &str) -> Result<(), Error> {
        let output = Command::new("/bin/sh").args(["-ec", script]).output();
        let output = output.map_err(|cause| self.failure("start /bin/sh for", cause))?;
        if output.status.success() {
            return Ok(());
        }
        let message = String::from_utf8_lossy(output.stderr.trim_ascii());
        Err(self.failure(verb, io::Error::other(message)))
    }

    /// Returns the shell command that opens and closes the device.
    fn open_command(&self) -> String {
        format!(": < {}", self.path().display())
    }

    fn failure(&self, verb: &str, cause: impl Into<io::Error>) -> Error {
        Error::call(format!("{verb} {}", self.path().display()), cause)
    }
}

/// Returns the server's end and the kernel's end of a new connection.
fn socket_pair() -> Result<(OwnedFd, OwnedFd), Error> {
    let failure = |cause| Error::call("create the socket pair of an NBD device", cause);
    let (ours, kernels) = UnixStream::pair().map_err(failure)?;
    for (end, bytes) in [
        (&ours, REPLY_BUFFER_BYTES),
        (&kernels, REQUEST_BUFFER_BYTES),
    ] {
        set_socket_send_buffer_size_force(end, bytes)
            .map_err(|errno| Error::BufferRefused(errno.into()))?;
    }
    Ok((ours.into(), kernels.into()))
}

fn socket_attribute(socket: &OwnedFd) -> Attributes {
    let item = Attributes::default().u32(SOCK_FD, socket.as_raw_fd().cast_unsigned());
    let list = Attributes::default().nested(SOCK_ITEM, &item);
    Attributes::default().nested(ATTR_SOCKETS, &list)
}

fn setting_path(number: u32, name: &str) -> PathBuf {
    Path::new(SYSFS).join(format!("nbd{number}/{name}"))
}

/// Reads a sysfs file of a device. Returns `None` if the file is missing or is being removed.
fn read_setting(number: u32, name: &str) -> Result<Option<String>, Error> {
    let path = setting_path(number, name);
    match std::fs::read(&path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(bytes.trim_ascii()).into())),
        Err(cause) => match Errno::from_io_error(&cause) {
            Some(Errno::NOENT | Errno::NODEV) => Ok(None),
            _ => Err(Error::call(format!("read {}", path.display()), cause)),
        },
    }
}
