//! Decides the steps that attach, detach and expand a volume.
//!
//! A volume is detached from an online host only after that host has released it. It is force-detached from a host that
//! is not reporting to metad, and the next host that attaches it fences the old one.
//!
//! The disk of a migrating guest can be published on a second host. Only the first host prepares its content, because
//! that needs an epoch, which the standby lacks.

use super::{Code, Next};
use control_api::{HostView, Liveness, VolumeView};
use control_state::{Command, Content, HostId, VmRequest, VolumeChange};

/// What a claim uses its volume for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usage {
    Pod,
    /// The disk of a virtual machine that stays on one host.
    Guest,
    /// The disk of a virtual machine that has two hosts during a live migration (ReadWriteMany).
    MigratingGuest,
}

impl Usage {
    fn request(self, host: HostId) -> VolumeChange {
        match self {
            Self::Pod => VolumeChange::Publish(host),
            Self::Guest | Self::MigratingGuest => VolumeChange::AttachForVm(VmRequest {
                migrate: self == Self::MigratingGuest,
                publish: true,
                ..VmRequest::new(host)
            }),
        }
    }
}

/// Returns the hosts that the volume was published on, even if an operator has detached it since. Otherwise the
/// external attacher would attach it again.
pub fn published(volume: &VolumeView) -> Vec<String> {
    match &volume.pair {
        Some(pair) => pair.published_on.clone(),
        None if volume.published_on.is_empty() => Vec::new(),
        None => vec![volume.published_on.clone()],
    }
}

/// Returns the hosts that should have the volume, and have not been asked to release it.
fn desired(volume: &VolumeView) -> Vec<&str> {
    let mut hosts = volume.hosts();
    match &volume.pair {
        Some(pair) => hosts.retain(|host| !pair.leaving.iter().any(|leaving| leaving == host)),
        None => hosts.retain(|host| *host == volume.desired_on),
    }
    hosts
}

/// Returns the next step to attach a volume to a host. `asked` holds the requested volume and host, for error messages.
pub fn attach(
    volume: Option<&VolumeView>,
    host: Option<&HostView>,
    asked: (&str, &str),
    usage: Usage,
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
    if let Some(next) = conflict(volume, &host.name, usage) {
        return next;
    }
    if desired(volume).contains(&host.name.as_str()) && published(volume).contains(&host.name) {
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
            change: usage.request(host.id),
        }),
    }
}

/// Returns a refusal or a wait if the volume's other hosts prevent an attach on this one.
fn conflict(volume: &VolumeView, host: &str, usage: Usage) -> Option<Next<Command, ()>> {
    let name = &volume.name;
    let mut others = volume.hosts();
    others.retain(|other| *other != host);
    let is_staged = matches!(volume.content, Content::Raw | Content::LuksRaw);
    match (others.as_slice(), usage) {
        ([], _) => None,
        ([_], Usage::MigratingGuest) if is_staged || volume.pair.is_some() => None,
        ([other], Usage::MigratingGuest) => Some(Next::Wait(format!(
            "volume {name} can have a second host as soon as {other} has staged it; see the events of the pod there"
        ))),
        ([other], Usage::Pod | Usage::Guest) => Some(Next::Refuse(
            Code::FailedPrecondition,
            format!(
                "volume {name} is attached on {other}; it can be attached on only one host: stop the applications \
                 that use it there, or, if {other} is permanently lost, run `ubsctl volume force-detach {name}`"
            ),
        )),
        ([first, second, ..], _) => Some(Next::Refuse(
            Code::FailedPrecondition,
            format!(
                "volume {name} is attached on {first} and {second}, and cannot have a third host; wait until that \
                 migration has ended"
            ),
        )),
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
pub fn host_of_unknown_node<'a>(
    volume: &'a VolumeView,
    node: &str,
) -> Result<Option<&'a str>, String> {
    if let Some(pair) = &volume.pair {
        return Err(format!(
            "there is no host {node}, and volume {} is attached on both {} and {}; give the renamed host its \
             previous name, or stop the virtual machine",
            volume.name, pair.source, pair.target
        ));
    }
    let releasing = volume.desired_on.is_empty().then_some(&volume.held_by);
    let mut hosts = [Some(&volume.published_on), releasing]
        .into_iter()
        .flatten();
    Ok(hosts.find(|name| !name.is_empty()).map(String::as_str))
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
    if published(volume).iter().any(|host| from.matches(host))
        || desired(volume).into_iter().any(|host| from.matches(host))
    {
        return release(false);
    }
    let Some(host) = volume.hosts().into_iter().find(|host| from.matches(host)) else {
        return Next::Done(());
    };
    let standby = volume.pair.as_ref().filter(|pair| pair.standby == host);
    let liveness = standby.map_or(volume.holder_liveness, |pair| pair.standby_liveness);
    if liveness != Liveness::Online {
        return release(true); // metad refuses this if the host has reported recently
    }
    let name = &volume.name;
    let selector = if volume.pair.is_some() {
        format!(" --from {host}")
    } else {
        String::new()
    };
    let note = volume.report_of(host).map_or("", |r| r.note.as_str());
    let note = if note.is_empty() {
        String::new()
    } else {
        format!(" ({note})")
    };
    Next::Wait(format!(
        "{host} still has volume {name}{note}; stop the applications that use it there, or, if that is impossible, \
         run `ubsctl volume force-detach {name}{selector}`"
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
