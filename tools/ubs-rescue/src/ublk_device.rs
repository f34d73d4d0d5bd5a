//! Creates a ublk device with libublk, serves it until a signal arrives, and deletes it.
//!
//! The calling thread serves the requests. A second thread starts the device, waits for signals and stops the device,
//! because the kernel sends requests during both commands. It uses `ublk::Control`, which can refuse to stop a device
//! that is in use, and whose errors include the remedy.

use crate::failure::Failure;
use crate::output::{eprint, warn};
use crate::threads::{catch, new_runtime, spawn};
use crate::ublk_queue::{self, Handler, IO_BYTES_MAX, describe};
use libublk::UblkFlags;
use libublk::ctrl::{UblkCtrl, UblkCtrlBuilder};
use libublk::io::UblkDev;
use libublk::sys::ublk_params;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind};
use tokio::sync::oneshot;
use ublk::control::block_path;
use ublk::{Control, ControlError, DeviceInfo, DeviceState};

/// The upper half of the owner tag of our devices. The lower half is the process ID. clientd takes over or deletes only
/// a device whose whole tag equals the one that it derives from its host and a volume.
const OWNER: u64 = u32::from_be_bytes(*b"UBSR") as u64;
/// The maximum wait for the driver to delete a device, in steps of `DELETE_POLL`.
const DELETE_POLLS_MAX: u32 = 300;
const DELETE_POLL: Duration = Duration::from_millis(100);

impl From<ControlError> for Failure {
    fn from(error: ControlError) -> Self {
        Self::Error(error.to_string())
    }
}

/// Checks that this process can create devices, and deletes those that a killed ubs-rescue has left in the driver.
pub(crate) fn prepare_driver() -> Result<(), Failure> {
    let is_running = |pid| Path::new(&format!("/proc/{pid}")).exists();
    for device in Control::open()?.list()? {
        if is_leftover(&device, is_running) {
            delete(device.id, device.owner_tag)?;
        }
    }
    Ok(())
}

fn is_leftover(device: &DeviceInfo, is_running: impl Fn(u64) -> bool) -> bool {
    let (owner, pid) = (
        device.owner_tag >> 32,
        device.owner_tag & u64::from(u32::MAX),
    );
    owner == OWNER && device.state == DeviceState::Dead && !is_running(pid)
}

fn own_tag() -> u64 {
    OWNER << 32 | u64::from(std::process::id())
}

/// Creates a device and serves it until it has been stopped. `on_ready` runs on another thread as soon as the block
/// device exists, and receives its path. Its result is dropped when the device has been stopped.
pub(crate) fn serve<T>(
    params: &ublk_params,
    queue_depth: u16,
    handler: &mut impl Handler,
    on_ready: impl FnOnce(PathBuf) -> Result<T, Failure> + Send + 'static,
) -> Result<(), Failure> {
    // From here on, a signal cannot end the process before it has deleted the device.
    let runtime = new_runtime()?;
    let signals = StopSignals::catch(&runtime)?;
    let builder = UblkCtrlBuilder::default()
        .depth(queue_depth)
        .io_buf_bytes(IO_BYTES_MAX)
        .ctrl_target_flags(own_tag())
        .dev_flags(UblkFlags::UBLK_DEV_F_ADD_DEV);
    let added = builder.build().map_err(|error| {
        Failure::Error(format!(
            "cannot create a ublk device: {}; run as root, and check the device limit in \
             /sys/module/ublk_drv/parameters/ublks_max",
            describe(&error)
        ))
    })?;
    // libublk's own deletion would block for as long as any program has the device open.
    added.disown();
    let id = added.dev_info().dev_id;
    let supervisor =
        move |queue_ended| runtime.block_on(supervise(id, signals, queue_ended, on_ready));
    let served = run(&added, params, handler, supervisor);
    served.and(delete(id, own_tag()))
}

/// Serves the device's queue on this thread, and runs `supervisor` on another.
fn run(
    added: &UblkCtrl,
    params: &ublk_params,
    handler: &mut impl Handler,
    supervisor: impl FnOnce(oneshot::Receiver<()>) -> Result<(), Failure> + Send + 'static,
) -> Result<(), Failure> {
    let failed = |error| {
        Failure::Error(format!(
            "cannot serve {}: {}",
            added.get_bdev_path(),
            describe(&error)
        ))
    };
    added.set_params(params).map_err(failed)?;
    let device = UblkDev::new("ubs-rescue".into(), |_| Ok(()), added).map_err(failed)?;
    let queue = ublk_queue::Queue::open(&device).map_err(failed)?;
    let (running, queue_ended) = oneshot::channel();
    let supervisor = spawn("supervisor", move || supervisor(queue_ended))?;
    // After an error the supervisor may be blocked in the driver until the process exits, so it is not joined.
    queue.serve(handler).map_err(failed)?;
    drop(running);
    supervisor.join().expect("a panic aborts the process")
}

async fn supervise<T>(
    id: u32,
    mut signals: StopSignals,
    queue_ended: oneshot::Receiver<()>,
    on_ready: impl FnOnce(PathBuf) -> Result<T, Failure>,
) -> Result<(), Failure> {
    let lifetime = async {
        let mut control = Control::open()?;
        control.start(id)?;
        let _guard = on_ready(block_path(id))?;
        signals.next().await;
        stop_when_unused(&mut control, id, &mut signals).await
    };
    let result = tokio::select! {
        result = lifetime => result,
        _ = queue_ended => {
            return Err(Failure::Error(format!("another program has stopped {}", block_path(id).display())));
        }
    };
    // The queue's thread returns only when the device has been stopped.
    if let Err(failure) = &result
        && let Err(error) = Control::open().and_then(|mut control| control.stop(id, true))
    {
        eprint(&format!("ubs-rescue: {failure}\nubs-rescue: {error}\n"));
        std::process::exit(1);
    }
    result
}

/// Stops the device as soon as no program uses it, or by force at the next signal.
async fn stop_when_unused(
    control: &mut Control,
    id: u32,
    signals: &mut StopSignals,
) -> Result<(), Failure> {
    let mut has_explained = false;
    loop {
        match control.stop(id, false) {
            Err(ControlError::InUse { .. }) if has_explained => {}
            Err(in_use @ ControlError::InUse { .. }) => {
                warn(&format!(
                    "{in_use}; the device is removed after that, or at once at the next signal"
                ));
                has_explained = true;
            }
            stopped => return Ok(stopped?),
        }
        if tokio::time::timeout(Duration::from_secs(1), signals.next())
            .await
            .is_ok()
        {
            return Ok(control.stop(id, true)?);
        }
    }
}

/// Deletes a stopped device, if it still has this owner tag.
///
/// The driver removes the device at once, but completes the command only when all programs have closed the block
/// device. This function waits only for the removal.
fn delete(id: u32, owner_tag: u64) -> Result<(), Failure> {
    let (sender, receiver) = mpsc::channel();
    let delete_if_owned = move || {
        let mut control = Control::open()?;
        let is_owned = |device: &DeviceInfo| (device.id, device.owner_tag) == (id, owner_tag);
        match control.list()?.iter().any(is_owned) {
            true => control.delete(id),
            false => Ok(()),
        }
    };
    spawn("delete", move || sender.send(delete_if_owned()).is_ok())?;
    let in_sysfs = PathBuf::from(format!("/sys/class/ublk-char/ublkc{id}"));
    for _ in 0..DELETE_POLLS_MAX {
        let result = receiver.recv_timeout(DELETE_POLL);
        if !in_sysfs.exists() {
            return Ok(());
        }
        if let Ok(result) = result {
            return Ok(result?);
        }
    }
    Err(Failure::Error(format!(
        "the driver has not deleted ublk device {id}; see `dmesg | grep -i ublk`"
    )))
}

/// SIGINT and SIGTERM.
struct StopSignals([Signal; 2]);

impl StopSignals {
    fn catch(runtime: &Runtime) -> Result<Self, Failure> {
        Ok(Self([
            catch(runtime, SignalKind::interrupt())?,
            catch(runtime, SignalKind::terminate())?,
        ]))
    }

    async fn next(&mut self) {
        let [interrupt, terminate] = &mut self.0;
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn only_our_stopped_devices_without_a_process_are_leftovers() {
        let device = |owner_tag, state| DeviceInfo {
            id: 0,
            state,
            queue_count: 1,
            queue_depth: 1,
            daemon_pid: None,
            owner_tag,
            flags: 0,
        };
        let is_this_process = |pid| pid == u64::from(std::process::id());
        assert!(is_leftover(
            &device(own_tag() + 1, DeviceState::Dead),
            is_this_process
        ));
        for (owner_tag, state) in [
            (own_tag(), DeviceState::Dead),
            (own_tag() + 1, DeviceState::Live),
            (0x1234_5678_0000_0001, DeviceState::Dead),
            (0, DeviceState::Dead),
        ] {
            assert!(!is_leftover(&device(owner_tag, state), is_this_process));
        }
    }
}
