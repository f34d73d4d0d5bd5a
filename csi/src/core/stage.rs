//! Decides the steps that stage a volume on a node: as a file system at the staging path, or as a raw block device.
//!
//! | observed state | next step |
//! |---|---|
//! | the device has failed | unmount, close the mapping, then request a new device |
//! | the volume is being detached | unmount, close the mapping, and wait |
//! | an NBD export instead of a block device | refuse |
//! | no device yet | wait |
//! | mounted or mapped from a previous device | unmount, close the mapping |
//! | mounted | grow the file system to the size of its device, unless it is read-only |
//! | to be encrypted, and not open | set up or open LUKS; see `encryption_step` |
//! | never given to a pod | format, record that in metad, then mount |
//! | a file system that the driver created | check and mount it |
//! | unknown content, or previously a raw device | mount the file system that is detected, or refuse |
//!
//! A failure is always an error and never a reason to format, because an unreadable device looks blank.

use super::{Code, Next};
use control_api::VolumeHealth;
use control_api::host::HeldVolume;
use control_state::Content;
use shardmap::units::Epoch;

/// A file system that the driver can create.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fs {
    /// `ext4`, the default.
    Ext4,
    /// `xfs`.
    Xfs,
}

impl Fs {
    /// Parses the name of a file system. An empty name selects the default.
    pub fn read(name: &str) -> Result<Self, String> {
        match name {
            "" | "ext4" => Ok(Self::Ext4),
            "xfs" => Ok(Self::Xfs),
            _ => Err(format!(
                "the driver does not support the file system {name:?}; use ext4 or xfs (csi.storage.k8s.io/fstype)"
            )),
        }
    }

    /// Returns the type name that `mount` uses.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ext4 => "ext4",
            Self::Xfs => "xfs",
        }
    }

    const fn content(self, is_encrypted: bool) -> Content {
        match (self, is_encrypted) {
            (Self::Ext4, false) => Content::Ext4,
            (Self::Ext4, true) => Content::LuksExt4,
            (Self::Xfs, false) => Content::Xfs,
            (Self::Xfs, true) => Content::LuksXfs,
        }
    }
}

/// The major and minor number of a block device. The kernel does not reuse a number while a mount or a mapping still
/// refers to the device.
pub type DeviceNumber = (u32, u32);

#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    /// The file system, or `None` for a raw block device.
    pub fs: Option<Fs>,
    pub encrypted: bool,
    /// Whether the call includes a passphrase.
    pub has_key: bool,
}

/// The LUKS mapping: the device through which an encrypted volume is read and written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mapping {
    /// The device number of the mapping itself.
    pub number: DeviceNumber,
    /// Whether the mapping is on top of the volume's current device.
    pub is_current: bool,
}

/// The observed state of a volume on a node.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// The state that clientd reports, or `None` if clientd does not know the volume.
    pub volume: Option<HeldVolume>,
    /// The volume's block device, if it exists.
    pub device: Option<DeviceNumber>,
    /// The volume's LUKS mapping, if one is open.
    pub mapping: Option<Mapping>,
    /// The device whose file system is mounted at the staging path.
    pub mounted: Option<DeviceNumber>,
    /// Whether that file system is mounted read-only, so that it cannot grow.
    pub is_read_only: bool,
    /// The steps that this call has completed.
    pub done: Done,
}

/// The steps that a call has completed and need not repeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Done {
    /// This call has written a new LUKS header.
    pub encrypted: bool,
    /// This call has created a file system.
    pub formatted: bool,
    /// The content that metad has recorded. clientd may not have received it yet.
    pub recorded: Option<Content>,
    /// The detected type of the device's content: `None` before probing, and empty if nothing was recognized.
    pub found: Option<String>,
    /// The file system was checked.
    pub checked: bool,
    /// The file system has been grown to the size of its device.
    pub grown: bool,
    /// This call has requested a replacement for the device of this epoch.
    pub renewed: Option<Epoch>,
}

impl Done {
    /// Returns whether this call has encrypted or formatted the volume without recording that in metad yet. The next
    /// call would repeat that work, so if it takes longer than a call's timeout, no call would ever finish.
    pub const fn is_unrecorded(&self) -> bool {
        (self.encrypted || self.formatted) && self.recorded.is_none()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Unmount the staging path.
    Unmount,
    Close,
    /// Ask clientd for a new device.
    Renew,
    /// Close any mapping and write a new LUKS header, provided that metad confirms that no pod can have written to the
    /// volume.
    Encrypt,
    Open,
    /// Create a file system, provided that metad confirms that no pod can have written to the volume.
    Format(Fs),
    /// Record the volume's content type in metad, before a pod gets the volume.
    Record(Content),
    Probe,
    /// Check the file system and repair the effects of a power loss.
    Check(Fs),
    /// Mount the file system at the staging path.
    Mount(Fs),
    /// Grow the mapping and the file system to the size of the device.
    Grow,
}

pub fn stage(wanted: Wanted, seen: &Observed) -> Next<Action, ()> {
    let Some(volume) = &seen.volume else {
        return Next::Wait(
            "clientd has not been asked to attach the volume on this host; `ubsctl volume show` shows where it \
             should be attached"
                .to_owned(),
        );
    };
    let has_failed = volume.report.health == VolumeHealth::Failed;
    if (has_failed || !volume.wanted)
        && let Some(action) = release_step(seen)
    {
        return Next::Do(action);
    }
    if has_failed && volume.epoch != Epoch(0) && seen.done.renewed != Some(volume.epoch) {
        return Next::Do(Action::Renew);
    }
    let reported = &volume.report.device;
    if volume.wanted && !reported.is_empty() && !reported.starts_with('/') {
        return Next::Refuse(Code::FailedPrecondition, not_a_block_device(reported));
    }
    let Some(device) = seen.device.filter(|_| volume.wanted && !has_failed) else {
        return Next::Wait(wait_reason(volume));
    };
    let shown = seen.mapping.map_or(device, |mapping| mapping.number);
    let is_old = seen.mapping.is_some_and(|mapping| !mapping.is_current)
        || seen.mounted.is_some_and(|mounted| mounted != shown);
    if is_old && let Some(action) = release_step(seen) {
        return Next::Do(action);
    }
    if seen.mounted.is_some() && wanted.fs.is_some() {
        return if seen.done.grown || seen.is_read_only {
            Next::Done(())
        } else {
            Next::Do(Action::Grow)
        };
    }
    let content = seen.done.recorded.unwrap_or(volume.content);
    if let Some(next) = encryption_step(wanted, content, seen) {
        return next;
    }
    match (wanted.fs, seen.mapping) {
        (Some(fs), _) => mount(fs, content, seen),
        (None, None) if content == Content::Raw => Next::Done(()),
        (None, Some(_)) if content == Content::LuksRaw => Next::Done(()),
        (None, None) => Next::Do(Action::Record(Content::Raw)),
        (None, Some(_)) => Next::Do(Action::Record(Content::LuksRaw)),
    }
}

fn not_a_block_device(uri: &str) -> String {
    format!(
        "this node serves the volume as the NBD export {uri}, and a pod needs a block device; enable ublk or \
         nbd.devices in the node's clientd.toml, and do not attach the volume with `--via nbd` or `--via nbd-tcp`"
    )
}

/// Returns the next step to release a device, from the top down: first the mount, then the mapping.
fn release_step(seen: &Observed) -> Option<Action> {
    let unmount = seen.mounted.map(|_| Action::Unmount);
    unmount.or(seen.mapping.map(|_| Action::Close))
}

/// Explains why a volume has no usable device.
fn wait_reason(volume: &HeldVolume) -> String {
    let note = &volume.report.note;
    let reason = if !volume.wanted {
        "it is being detached from this host"
    } else if note.is_empty() {
        "clientd is attaching it"
    } else {
        note
    };
    format!("the volume has no device yet: {reason}")
}

/// Returns whether a volume is encrypted, or `None` if its content is unknown or it has never been written.
pub const fn is_encrypted(content: Content) -> Option<bool> {
    match content {
        Content::Unknown | Content::Empty => None,
        Content::Ext4 | Content::Xfs | Content::Raw => Some(false),
        Content::LuksExt4 | Content::LuksXfs | Content::LuksRaw => Some(true),
    }
}

/// Returns the next step to set up and open LUKS. Returns `None` if the mapping is open, or if the volume is not
/// encrypted.
///
/// A volume that no pod has used gets a new LUKS header in every call until its content is recorded, because an earlier
/// call may have died partway.
fn encryption_step(wanted: Wanted, content: Content, seen: &Observed) -> Option<Next<Action, ()>> {
    if !is_encrypted(content).unwrap_or(wanted.encrypted) {
        return if wanted.encrypted {
            Some(Next::Refuse(
                Code::FailedPrecondition,
                "the class requests encryption, but the volume holds unencrypted data, which encrypting it would \
                 destroy; copy the data to a new volume"
                    .to_owned(),
            ))
        } else {
            seen.mapping.map(|_| Next::Do(Action::Close))
        };
    }
    let is_new = content == Content::Empty && !seen.done.encrypted;
    match seen.mapping {
        Some(_) if !is_new => None,
        _ if wanted.has_key => Some(Next::Do(if is_new { Action::Encrypt } else { Action::Open })),
        Some(_) => Some(Next::Wait(
            "clientd has not received the volume's content type from metad yet".to_owned(),
        )),
        None => Some(Next::Refuse(
            Code::InvalidArgument,
            "the volume is encrypted, and the call has no key; set the class to a Secret that has a passphrase \
             (csi.storage.k8s.io/node-stage-secret-name and node-publish-secret-name)"
                .to_owned(),
        )),
    }
}

/// Returns the next step to mount a device that exists and is not mounted.
fn mount(wanted: Fs, content: Content, seen: &Observed) -> Next<Action, ()> {
    let there = |fs| {
        let action = if seen.done.checked {
            Action::Mount(fs)
        } else {
            Action::Check(fs)
        };
        Next::Do(action)
    };
    match content {
        Content::Empty if seen.done.formatted => {
            Next::Do(Action::Record(wanted.content(seen.mapping.is_some())))
        }
        Content::Empty => Next::Do(Action::Format(wanted)),
        Content::Ext4 | Content::LuksExt4 => there(Fs::Ext4),
        Content::Xfs | Content::LuksXfs => there(Fs::Xfs),
        Content::Unknown | Content::Raw | Content::LuksRaw => match seen.done.found.as_deref() {
            None => Next::Do(Action::Probe),
            Some("ext4") => there(Fs::Ext4),
            Some("xfs") => there(Fs::Xfs),
            Some(other) => Next::Refuse(Code::FailedPrecondition, no_file_system(other)),
        },
    }
}

fn no_file_system(found: &str) -> String {
    let found = if found.is_empty() {
        "no known signature".to_owned()
    } else {
        found.to_owned()
    };
    format!(
        "{found} was found on the volume, instead of ext4 or xfs; it is not formatted, because an application may \
         have written to it: if its data is not needed, attach it with ubsctl and create an ext4 or xfs file system \
         manually"
    )
}
