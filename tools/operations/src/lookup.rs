//! Looks up volumes, servers, stores and hosts by name, ID or UUID prefix.

use crate::{Failure, Session};
use control_api::client::MetadError;
use control_api::{Filter, HostView, ServerView, StoreView, Versioned, VolumeView};
use control_state::{Phase, Subject};
use shardmap::units::VolumeId;
pub use transfer::named;
use uuid::Uuid;

/// The shortest accepted UUID prefix, which is the first group of a UUID. A shorter one could be meant as a name.
const UUID_DIGITS_MIN: usize = 8;

/// Returns the volume that a command waits for, or fails if another command has deleted it permanently.
pub fn not_deleted<'v>(
    volume: Option<&'v VolumeView>,
    name: &str,
) -> Result<&'v VolumeView, Failure> {
    let volume = volume.filter(|v| v.phase != Phase::Deleting);
    volume.ok_or_else(|| deleted_meanwhile(name))
}

/// Converts the result of a lookup to `None` if the object does not exist.
pub fn optional<T>(found: Result<T, Failure>) -> Result<Option<T>, Failure> {
    match found {
        Err(Failure::NotFound(_)) => Ok(None),
        found => found.map(Some),
    }
}

pub fn deleted_meanwhile(volume: &str) -> Failure {
    Failure::NotFound(format!(
        "volume {volume} was deleted while this command waited; see `ubsctl events`"
    ))
}

impl Session {
    /// Returns the current state of a volume, or `None` if it no longer exists.
    pub async fn volume_by_id(&self, id: VolumeId) -> Result<Option<VolumeView>, MetadError> {
        let found = self.client.volumes(named(&id.to_string())).await?;
        // Another volume may have this ID as its name.
        Ok(found.list.into_iter().find(|v| v.id == id))
    }

    /// Returns the volume that has exactly this name now. Deleted volumes do not reserve their names.
    pub async fn live_volume(&self, name: &str) -> Result<Option<VolumeView>, Failure> {
        let mut found = self.client.volumes(named(name)).await?.list.into_iter();
        Ok(found.find(|v| v.name == name && !v.is_deleted()))
    }

    pub async fn volume(&self, name: &str) -> Result<VolumeView, Failure> {
        let fetch = |filter| self.client.volumes(filter);
        let uuid = |v: &VolumeView| (Uuid::from_bytes(v.id.0), v.name.clone());
        find("volume", name, fetch, uuid).await
    }

    /// Returns the volume whose snapshot a view shows, and the name of that snapshot. A new volume may have taken the
    /// name of a deleted one, so the slices that the view reads decide.
    pub async fn shown_by<'v>(
        &self,
        view: &'v VolumeView,
    ) -> Result<(VolumeView, &'v str), Failure> {
        let none = || Failure::not_found("snapshot", &view.shows);
        let (name, snapshot) = view.shows.split_once('@').ok_or_else(none)?;
        let is_read = |nsid| view.slices.iter().any(|slice| slice.nsid == nsid);
        let mut all = self.client.volumes(named(name)).await?.list.into_iter();
        let shown = all.find(|v| v.shows.is_empty() && v.slices.iter().any(|s| is_read(s.nsid)));
        Ok((shown.ok_or_else(none)?, snapshot))
    }

    /// Looks up several volumes and removes duplicates. An unknown name thus fails a command before it changes any
    /// volume.
    pub async fn volumes(&self, names: &[String]) -> Result<Vec<VolumeView>, Failure> {
        let mut found: Vec<VolumeView> = Vec::new();
        for name in names {
            let volume = self.volume(name).await?;
            if found.iter().all(|other| other.id != volume.id) {
                found.push(volume);
            }
        }
        Ok(found)
    }

    /// Finds the volume with this name or, if there is none, the most recently deleted volume that had the name.
    pub async fn volume_of_events(&self, volume: &str) -> Result<Subject, Failure> {
        let unknown = match self.volume(volume).await {
            Ok(found) => return Ok(Subject::Volume(found.id)),
            Err(failure @ Failure::NotFound(_)) => failure,
            Err(failure) => return Err(failure),
        };
        let gone = format!("volume {} is gone", volume.trim());
        let events = self.client.events(0, false).await?;
        let last = events.iter().rfind(|e| e.text == gone);
        last.map(|e| e.subject).ok_or(unknown)
    }

    pub async fn server(&self, name: &str) -> Result<ServerView, Failure> {
        let fetch = |filter| self.client.servers(filter);
        find("server", name, fetch, |s: &ServerView| {
            (s.uuid, s.name.clone())
        })
        .await
    }

    pub async fn store(&self, name: &str) -> Result<StoreView, Failure> {
        let fetch = |filter| self.client.stores(filter);
        find("store", name, fetch, |s: &StoreView| {
            (s.uuid, s.id.to_string())
        })
        .await
    }

    /// Looks up a host by name, ID or UUID.
    pub async fn host(&self, name: &str) -> Result<HostView, Failure> {
        let fetch = |filter| self.client.hosts(filter);
        find("host", name, fetch, |h: &HostView| (h.uuid, h.name.clone())).await
    }
}

/// Finds an object by the name or ID that metad knows, or else by a UUID or UUID prefix in any common notation. `uuid`
/// returns the UUID and the name of an object.
async fn find<V>(
    kind: &str,
    name: &str,
    fetch: impl AsyncFn(Filter) -> Result<Versioned<V>, MetadError>,
    uuid: impl Fn(&V) -> (Uuid, String),
) -> Result<V, Failure> {
    let name = name.trim();
    let none = || Failure::not_found(kind, name);
    if name.is_empty() {
        return Err(Failure::usage(format!(
            "the {kind} name is empty; see `ubsctl {kind} ls`"
        )));
    }
    if let Some(found) = fetch(named(name)).await?.list.into_iter().next() {
        return Ok(found);
    }
    let Some(digits) = uuid_digits(name) else {
        return Err(none());
    };
    let mut all = fetch(named("")).await?.list;
    all.retain(|v| uuid(v).0.simple().to_string().starts_with(&digits));
    if all.len() > 1 {
        let names: Vec<String> = all.iter().map(|v| uuid(v).1).collect();
        return Err(Failure::usage(format!(
            "the UUIDs of {} begin with {name}; give a longer prefix",
            names.join(", ")
        )));
    }
    all.pop().ok_or_else(none)
}

/// Returns the hexadecimal digits of a UUID, or of a prefix that is long enough.
fn uuid_digits(text: &str) -> Option<String> {
    let text = text.to_ascii_lowercase();
    let text = text
        .trim_start_matches("urn:uuid:")
        .trim_matches(['{', '}']);
    let digits: String = text.chars().filter(|c| *c != '-').collect();
    let plain = digits.chars().all(|c| c.is_ascii_hexdigit());
    (plain && digits.len() >= UUID_DIGITS_MIN).then_some(digits)
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn uuids_are_recognized_in_every_notation_and_names_are_not() {
        let digits = "2cd2c43ba90a45c1a8cd86b33ab273b5";
        for text in [
            "2CD2C43B-A90A-45C1-A8CD-86B33AB273B5",
            "{2cd2c43b-a90a-45c1-a8cd-86b33ab273b5}",
            "urn:uuid:2cd2c43b-a90a-45c1-a8cd-86b33ab273b5",
        ] {
            assert_eq!(uuid_digits(text).as_deref(), Some(digits));
        }
        assert_eq!(uuid_digits("2cd2c43b-a9").as_deref(), Some("2cd2c43ba9"));
        for name in ["cafe", "decade", "data-2cd2c43b", "12345678x"] {
            assert_eq!(uuid_digits(name), None, "{name}");
        }
    }
}
