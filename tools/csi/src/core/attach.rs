//! On which host a volume is.
//!
//! A volume is taken from a host that lives only when that has let it go, and from one that metad does not hear by
//! force: the next host fences it.

use super::{Code, Next};
use control_api::{HostView, Liveness, VolumeView};
use control_state::{Command, HostId, VolumeChange};

/// Towards a volume on a host. `asked`: names, for sentences.
pub fn attach(
    volume: Option<&VolumeView>,
    host: Option<&HostView>,
    asked: (&str, &str),
) -> Next<Command, ()> {
    let Some(volume) = volume.filter(|v| !v.is_deleted()) else {
        return Next::not_found("volume", asked.0);
    };
    let Some(host) = host else {
        return Next::not_found("host", asked.1);
    };
    let places = [&volume.held_by, &volume.desired_on];
    let elsewhere = |place: &&&String| !place.is_empty() && **place != &host.name;
    if let Some(other) = places.iter().find(elsewhere) {
        let name = &volume.name;
        return Next::Refuse(
            Code::FailedPrecondition,
            format!(
                "volume {name} is attached on {other}; it can be on one host: end what uses it there, or, if {other} \
                 is gone for good, `ubsctl volume force-detach {name}`"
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
                "metad does not hear host {}; see that clientd runs there",
                host.name
            ),
        ),
        Liveness::Unknown if !host.standard => Next::Wait(format!(
            "metad has not heard host {} since its leader changed",
            host.name
        )),
        Liveness::Unknown | Liveness::Online => Next::Do(Command::ChangeVolume {
            volume: volume.id,
            change: VolumeChange::Publish(host.id),
        }),
    }
}

/// From where a volume is to go.
#[derive(Clone, Copy, Debug)]
pub enum Place<'a> {
    /// Wherever it is.
    Anywhere,
    Host(&'a HostView),
}

impl Place<'_> {
    fn means(self, place: &str) -> bool {
        match self {
            Self::Anywhere => !place.is_empty(),
            Self::Host(host) => host.name == place,
        }
    }

    const fn id(self) -> Option<HostId> {
        match self {
            Self::Anywhere => None,
            Self::Host(host) => Some(host.id),
        }
    }
}

/// Towards a volume that is not on a host. A late repeat for a host that had it before takes it from nobody.
pub fn detach(volume: Option<&VolumeView>, from: Place<'_>) -> Next<Command, ()> {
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
    if from.means(&volume.published_on) || from.means(&volume.desired_on) {
        return release(false);
    }
    if !from.means(&volume.held_by) {
        return Next::Done(());
    }
    if volume.holder_liveness != Liveness::Online {
        return release(true); // refused as long as metad has heard the host lately
    }
    let (name, host) = (&volume.name, &volume.held_by);
    let note = volume.report.as_ref().map_or("", |r| r.note.as_str());
    let note = if note.is_empty() {
        String::new()
    } else {
        format!(" ({note})")
    };
    Next::Wait(format!(
        "{host} still has volume {name}{note}; end what uses it there, or, if that is impossible, `ubsctl volume \
         force-detach {name}`"
    ))
}

/// Towards a volume of at least this size; answers with the size that it has.
pub fn expand(
    volume: Option<&VolumeView>,
    asked: &str,
    (least_bytes, most_bytes): (u64, u64),
) -> Next<Command, u64> {
    let Some(volume) = volume.filter(|v| !v.is_deleted()) else {
        return Next::not_found("volume", asked);
    };
    let size_bytes = volume.map.size_bytes();
    if size_bytes > most_bytes {
        return Next::Refuse(
            Code::OutOfRange,
            format!(
                "volume {} has {size_bytes} bytes and does not shrink to {most_bytes}; raise the limit",
                volume.name
            ),
        );
    }
    if size_bytes >= least_bytes {
        return Next::Done(size_bytes);
    }
    super::create::grow(volume, least_bytes)
}
