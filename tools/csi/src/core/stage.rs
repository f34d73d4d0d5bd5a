//! From a volume that a node is to have to a file system at the staging path, or to a device that a pod may have.
//!
//! | seen | next |
//! |---|---|
//! | the device has failed | unmount, close the mapping, then another device |
//! | the volume is to go | unmount, close the mapping, and wait |
//! | an NBD export instead of a block device | refuse |
//! | no device yet | wait |
//! | mounted, or mapped, from another device than the present one | unmount, close the mapping |
//! | mounted | grow the file system to its device |
//! | to be encrypted, and not open | `cover` |
//! | never given to anybody | format, record that, then mount |
//! | a file system of ours | check and mount it |
//! | unknown, or used as a device before | mount what is found there, else refuse |
//!
//! A failure is an error, and never a reason to format: a device that cannot be read looks blank.

use super::{Code, Next};
use control_api::VolumeHealth;
use control_api::host::HeldVolume;
use control_state::Content;
use shardmap::units::Epoch;

/// A file system that the driver makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fs {
    /// `ext4`, the usual one.
    Ext4,
    /// `xfs`.
    Xfs,
}

impl Fs {
    /// Reads its name; empty: the usual one.
    pub fn read(name: &str) -> Result<Self, String> {
        match name {
            "" | "ext4" => Ok(Self::Ext4),
            "xfs" => Ok(Self::Xfs),
            _ => Err(format!(
                "the driver makes no file system {name:?}; use ext4 or xfs (csi.storage.k8s.io/fstype)"
            )),
        }
    }

    /// As `mount` calls it.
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

/// Major and minor number of a block device. The kernel does not use one again as long as a mount or a mapping has the
/// device.
pub type Number = (u32, u32);

#[derive(Clone, Copy, Debug)]
pub struct Wanted {
    /// `None`: the device itself.
    pub fs: Option<Fs>,
    pub encrypted: bool,
    /// The call has brought a key.
    pub has_key: bool,
}

/// The device through which an encrypted volume is read and written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mapping {
    /// Its own.
    pub number: Number,
    /// It lies over the volume's present device.
    pub is_current: bool,
}

/// What there is of a volume on a node.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// What clientd says; `None`: it knows nothing of the volume.
    pub volume: Option<HeldVolume>,
    /// Its device, if that is there.
    pub device: Option<Number>,
    /// What was opened of it.
    pub mapping: Option<Mapping>,
    /// The device whose file system is mounted at the staging path.
    pub mounted: Option<Number>,
    /// What this call has done.
    pub done: Done,
}

/// What a call has done and need not do again.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Done {
    /// It is encrypted anew, which is not recorded.
    pub encrypted: bool,
    /// A new file system is there, and not recorded.
    pub formatted: bool,
    /// metad knows this; clientd may not have heard of it.
    pub recorded: Option<Content>,
    /// What is on the device: `None`: not looked; empty: nothing that is known.
    pub found: Option<String>,
    /// The file system was checked.
    pub checked: bool,
    /// It is as large as its device.
    pub grown: bool,
    /// Another device was asked for in place of the one that was here under this epoch.
    pub renewed: Option<Epoch>,
}

impl Done {
    /// Whether the next call would make anew what this one has made. If that takes longer than a call may last, no
    /// call would ever come to an end.
    pub const fn is_unrecorded(&self) -> bool {
        (self.encrypted || self.formatted) && self.recorded.is_none()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deed {
    /// Take what is mounted at the staging path away.
    Unmount,
    Close,
    /// Ask clientd for another device.
    Renew,
    /// Encrypt the volume anew, if metad says now that nobody can have written to it; a mapping is closed before.
    Encrypt,
    Open,
    /// Make a file system, if metad says now that nobody can have written to the volume.
    Format(Fs),
    /// Let metad know what the volume holds, before a pod gets it.
    Record(Content),
    Find,
    /// Repair what a power cut leaves.
    Check(Fs),
    /// At the staging path.
    Mount(Fs),
    /// Let the mapping and the file system have all of the device.
    Grow,
}

pub fn stage(wanted: Wanted, seen: &Seen) -> Next<Deed, ()> {
    let Some(volume) = &seen.volume else {
        return Next::Wait(
            "clientd has not heard that the volume is to be on this host; `ubsctl volume show` says where it is wanted"
                .to_owned(),
        );
    };
    let has_failed = volume.report.health == VolumeHealth::Failed;
    if (has_failed || !volume.wanted)
        && let Some(deed) = take_away(seen)
    {
        return Next::Do(deed);
    }
    if has_failed && volume.epoch != Epoch(0) && seen.done.renewed != Some(volume.epoch) {
        return Next::Do(Deed::Renew);
    }
    let reported = &volume.report.device;
    if volume.wanted && !reported.is_empty() && !reported.starts_with('/') {
        return Next::Refuse(Code::FailedPrecondition, not_a_block_device(reported));
    }
    let Some(device) = seen.device.filter(|_| volume.wanted && !has_failed) else {
        return Next::Wait(waits(volume));
    };
    let shown = seen.mapping.map_or(device, |mapping| mapping.number);
    let is_old = seen.mapping.is_some_and(|mapping| !mapping.is_current)
        || seen.mounted.is_some_and(|mounted| mounted != shown);
    if is_old && let Some(deed) = take_away(seen) {
        return Next::Do(deed);
    }
    if seen.mounted.is_some() && wanted.fs.is_some() {
        return if seen.done.grown {
            Next::Done(())
        } else {
            Next::Do(Deed::Grow)
        };
    }
    let content = seen.done.recorded.unwrap_or(volume.content);
    if let Some(next) = cover(wanted, content, seen) {
        return next;
    }
    match (wanted.fs, seen.mapping) {
        (Some(fs), _) => mount(fs, content, seen),
        (None, None) if content == Content::Raw => Next::Done(()),
        (None, Some(_)) if content == Content::LuksRaw => Next::Done(()),
        (None, None) => Next::Do(Deed::Record(Content::Raw)),
        (None, Some(_)) => Next::Do(Deed::Record(Content::LuksRaw)),
    }
}

fn not_a_block_device(uri: &str) -> String {
    format!(
        "this node serves the volume as the NBD export {uri}, and a pod needs a block device; enable ublk in the \
         node's clientd.toml, and do not attach the volume with `--via nbd` or `--via nbd-tcp`"
    )
}

/// What is here of a device that is to go: from above to below.
fn take_away(seen: &Seen) -> Option<Deed> {
    let unmount = seen.mounted.map(|_| Deed::Unmount);
    unmount.or(seen.mapping.map(|_| Deed::Close))
}

/// Why a volume has no device that can be used.
fn waits(volume: &HeldVolume) -> String {
    let note = &volume.report.note;
    let why = if !volume.wanted {
        "it is to leave this host"
    } else if note.is_empty() {
        "clientd is attaching it"
    } else {
        note
    };
    format!("the volume has no device yet: {why}")
}

/// Whether a volume is encrypted; `None`: nobody knows, or nobody has written to it.
pub const fn is_encrypted(content: Content) -> Option<bool> {
    match content {
        Content::Unknown | Content::Unmade => None,
        Content::Ext4 | Content::Xfs | Content::Raw => Some(false),
        Content::LuksExt4 | Content::LuksXfs | Content::LuksRaw => Some(true),
    }
}

/// What is missing until an encrypted volume is open; `None`: nothing, or it is not encrypted.
///
/// One that nobody has had is encrypted anew until its content is recorded: a call may have died in between.
fn cover(wanted: Wanted, content: Content, seen: &Seen) -> Option<Next<Deed, ()>> {
    if !is_encrypted(content).unwrap_or(wanted.encrypted) {
        return if wanted.encrypted {
            Some(Next::Refuse(
                Code::FailedPrecondition,
                "the volume is to be encrypted, and what it holds is not; it is not encrypted anew, because that would \
                 lose it: copy it to a new volume"
                    .to_owned(),
            ))
        } else {
            seen.mapping.map(|_| Next::Do(Deed::Close))
        };
    }
    let is_new = content == Content::Unmade && !seen.done.encrypted;
    match seen.mapping {
        Some(_) if !is_new => None,
        _ if wanted.has_key => Some(Next::Do(if is_new { Deed::Encrypt } else { Deed::Open })),
        Some(_) => Some(Next::Wait(
            "clientd has not heard yet what the volume holds".to_owned(),
        )),
        None => Some(Next::Refuse(
            Code::InvalidArgument,
            "the volume is encrypted, and the call has no key; let the class name a Secret that has a passphrase \
             (csi.storage.k8s.io/node-stage-secret-name and node-publish-secret-name)"
                .to_owned(),
        )),
    }
}

/// The device is there, and nothing is mounted.
fn mount(wanted: Fs, content: Content, seen: &Seen) -> Next<Deed, ()> {
    let there = |fs| {
        let deed = if seen.done.checked {
            Deed::Mount(fs)
        } else {
            Deed::Check(fs)
        };
        Next::Do(deed)
    };
    match content {
        Content::Unmade if seen.done.formatted => {
            Next::Do(Deed::Record(wanted.content(seen.mapping.is_some())))
        }
        Content::Unmade => Next::Do(Deed::Format(wanted)),
        Content::Ext4 | Content::LuksExt4 => there(Fs::Ext4),
        Content::Xfs | Content::LuksXfs => there(Fs::Xfs),
        Content::Unknown | Content::Raw | Content::LuksRaw => match seen.done.found.as_deref() {
            None => Next::Do(Deed::Find),
            Some("ext4") => there(Fs::Ext4),
            Some("xfs") => there(Fs::Xfs),
            Some(other) => Next::Refuse(Code::FailedPrecondition, no_file_system(other)),
        },
    }
}

fn no_file_system(found: &str) -> String {
    let found = if found.is_empty() {
        "nothing that is known".to_owned()
    } else {
        found.to_owned()
    };
    format!(
        "{found} was found on the volume, and no file system of ours; it is not formatted, because somebody may have \
         written to it: if it is of no use, attach it with ubsctl and make an ext4 or xfs by hand"
    )
}
