//! Decides the steps that attach, detach and expand a volume.
//!
//! A volume is detached from an online host only after that host has released it. It is force-detached from a host that
//! is not reporting to metad, and the next host that attaches it fences the old one.

use super::{Code, Next};
use control_api::{HostView, Liveness, VolumeView};
use control_state::{Command, HostId, VolumeChange};

/// Returns the next step to attach a volume to a host. `asked` holds the requested volume and host, for error messages.
pub fn attach(
    volume: Option<&VolumeView>,
    host: Option<&HostView>,
    asked: (&str, &str),
) -> Next<Command, ()> {
    let Some(volume) = volume.filter(|v| !v.is_deleted()) else {
        return Next::not_found("volume", asked.0);
    };
    let Some(host) = host else {
        return Next::Refuse(
            Code::NotFound,
            format!(
                "there is no host {}; if the host was renamed, restart the pod ubs-csi-node on that node",
                asked.1
            ),
        );
    };
    let host_names = [&volume.held_by, &volume.desired_on];
    let elsewhere = |host_name: &&&String| !host_name.is_empty() && **host_name != &host.name;
    if let Some(other) = host_names.iter().find(elsewhere) {
        let name = &volume.name;
        return Next::Refuse(
            Code::FailedPrecondition,
            format!(
                "volume {name} is attached on {other}; it can be attached on only one host: stop the applications \
                 that use it there, or, if {other} is permanently lost, run `ubsctl volume force-detach {name}`"
            ),
        );
    }
    if volume.desired_on == host.name && volume.published_on == host.name {
        return Next::Done(());
    }
    match host.liveness {
        Liveness::Suspect | Liveness::Offline => Next::Refuse(
            Code::Unavailable,
            format!(
                "host {} is not reporting to metad; check that clientd is running there",
                host.name
            ),
        ),
        Liveness::Unknown if !host.standard => Next::Wait(format!(
            "host {} has not reported to the new leader of metad yet",
            host.name
        )),
        Liveness::Unknown | Liveness::Online => Next::Do(Command::ChangeVolume {
            volume: volume.id,
            change: VolumeChange::Publish(host.id),
        }),
    }
}

/// The host from which a volume is to be detached.
#[derive(Clone, Copy, Debug)]
pub enum DetachFrom<'a> {
    /// Whichever host has the volume.
    AnyHost,
    Host(&'a HostView),
}

impl DetachFrom<'_> {
    fn matches(self, host_name: &str) -> bool {
        match self {
            Self::AnyHost => !host_name.is_empty(),
            Self::Host(host) => host.name == host_name,
        }
    }

    const fn id(self) -> Option<HostId> {
        match self {
            Self::AnyHost => None,
            Self::Host(host) => Some(host.id),
        }
    }
}

/// Returns the host that a detach means if no host has the node's name. The host may have been renamed, so this is the
/// one on which the driver published the volume, or the one that is still releasing it. A volume that the operator
/// attached has no such host.
///
/// If the call is instead a late retry for a host that was removed, a pod on the returned host keeps its device:
/// clientd does not release a device that is in use.
pub fn host_of_unknown_node(volume: &VolumeView) -> Option<&str> {
    let releasing = Some(&volume.held_by).filter(|_| volume.desired_on.is_empty());
    let mut hosts = [Some(&volume.published_on), releasing]
        .into_iter()
        .flatten();
    hosts.find(|name| !name.is_empty()).map(String::as_str)
}

/// Returns the next step to detach a volume from a host. A late retry for a previous host does not detach the volume
/// from its current host.
pub fn detach(volume: Option<&VolumeView>, from: DetachFrom<'_>) -> Next<Command, ()> {
    let Some(volume) = volume else {
        return Next::Done(());
    };
    let release = |force| {
        let host = from.id();
        Next::Do(Command::ChangeVolume {
            volume: volume.id,
            change: VolumeChange::Release { host, force },
        })
    };
    if from.matches(&volume.published_on) || from.matches(&volume.desired_on) {
        return release(false);
    }
    if !from.matches(&volume.held_by) {
        return Next::Done(());
    }
    if volume.holder_liveness != Liveness::Online {
        return release(true); // metad refuses this if the host has reported recently
    }
    let (name, host) = (&volume.name, &volume.held_by);
    let note = volume.report.as_ref().map_or("", |r| r.note.as_str());
    let note = if note.is_empty() {
        String::new()
    } else {
        format!(" ({note})")
    };
    Next::Wait(format!(
        "{host} still has volume {name}{note}; stop the applications that use it there, or, if that is impossible, \
         run `ubsctl volume force-detach {name}`"
    ))
}

/// Returns the next step to expand a volume to at least `min_bytes`. The result is the volume's actual size.
pub fn expand(
    volume: Option<&VolumeView>,
    asked: &str,
    (min_bytes, max_bytes): (u64, u64),
) -> Next<Command, u64> {
    let Some(volume) = volume.filter(|v| !v.is_deleted()) else {
        return Next::not_found("volume", asked);
    };
    let size_bytes = volume.map.size_bytes();
    if size_bytes > max_bytes {
        return Next::Refuse(
            Code::OutOfRange,
            format!(
                "volume {} has {size_bytes} bytes and cannot shrink to {max_bytes}; raise the limit",
                volume.name
            ),
        );
    }
    if size_bytes >= min_bytes {
        return Next::Done(size_bytes);
    }
    super::create::grow(volume, min_bytes)
}
