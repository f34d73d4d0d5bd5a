//! Points by the names that people give them.
//!
//! A name means the volume that has it now, if the cluster was asked and has one. Otherwise it means the one volume in the
//! bucket that was called so when its last point was made.

use super::Safe;
use crate::failure::Failure;
use crate::output::time;
use backup::format::{Job, Place, Point, Stored, newest, places, points};
use control_api::VolumeView;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use std::fmt;
use uuid::Uuid;

/// Volumes that are asked for at a time.
const ASKED_MAX: usize = 8;

/// A point as people name it: of a volume that need not exist any more.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Which {
    pub(super) volume: String,
    /// Without it the newest.
    pub(super) point: Option<Called>,
}

/// What tells a point from others of its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Called {
    Number(u32),
    /// If others have the number, too: two machines have given it at the same time.
    Job(Job),
}

impl std::str::FromStr for Called {
    type Err = ();

    fn from_str(text: &str) -> Result<Self, ()> {
        let number = text.parse().map(Self::Number);
        number.or_else(|_| text.parse().map(Self::Job).map_err(drop))
    }
}

impl fmt::Display for Called {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => write!(f, "{number}"),
            Self::Job(job) => write!(f, "{job}"),
        }
    }
}

impl Called {
    /// What names a point and no other one of these.
    pub(super) fn only(job: Job, all: impl Iterator<Item = Job>) -> Self {
        match all.filter(|other| other.number == job.number).count() {
            0 | 1 => Self::Number(job.number),
            _ => Self::Job(job),
        }
    }

    fn means(self, job: Job) -> bool {
        match self {
            Self::Number(number) => job.number == number,
            Self::Job(wanted) => job == wanted,
        }
    }
}

impl std::str::FromStr for Which {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (volume, point) = match text.split_once('@') {
            None => (text, Some(None)),
            Some((volume, point)) => (volume, point.parse().ok().map(Some)),
        };
        match point {
            Some(point) if !volume.is_empty() => Ok(Self {
                volume: volume.to_owned(),
                point,
            }),
            _ => Err(format!(
                "{text:?} does not name a point; use VOLUME@NUMBER, as `ubsctl backup ls` shows it"
            )),
        }
    }
}

impl fmt::Display for Which {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.point {
            Some(point) => write!(f, "{}@{point}", self.volume),
            None => write!(f, "{}", self.volume),
        }
    }
}

/// A volume in the bucket, by its name when its last point was made.
pub(super) struct Kept {
    pub(super) place: Place,
    pub(super) name: String,
    /// When its newest point was made; zero if that cannot be read.
    newest_unix_ms: u64,
    nameless: Option<String>,
}

impl Kept {
    /// One that the cluster has.
    pub(super) fn of(place: Place, name: String) -> Self {
        Self {
            place,
            name,
            newest_unix_ms: 0,
            nameless: None,
        }
    }

    /// What names it and no other one of these.
    pub(super) fn only_name(&self, all: &[Self]) -> String {
        match all.iter().filter(|kept| kept.name == self.name).count() {
            0 | 1 => self.name.clone(),
            _ => self.place.volume.to_string(),
        }
    }
}

pub(super) async fn volumes(safe: &Safe) -> Result<Vec<Kept>, Failure> {
    let look = |place: Place| async move {
        let newest = newest(&safe.bucket, &place, &safe.vault).await?;
        let kept = newest.map(|stored| match stored.point {
            Ok(point) => Kept {
                place,
                name: point.volume.name,
                newest_unix_ms: point.snapshot.created_unix_ms,
                nameless: None,
            },
            // Its uuid still names it.
            Err(why) => Kept {
                nameless: Some(why.to_string()),
                ..Kept::of(place, place.volume.to_string())
            },
        });
        Ok::<_, Failure>(kept)
    };
    let places = places(&safe.bucket).await?;
    let found = stream::iter(places).map(look).buffered(ASKED_MAX);
    let found: Vec<Option<Kept>> = found.try_collect().await?;
    Ok(found.into_iter().flatten().collect())
}

/// All volumes that were called so, or had this uuid: one at least.
pub(super) async fn volumes_called(safe: &Safe, wanted: &str) -> Result<Vec<Kept>, Failure> {
    called(volumes(safe).await?, wanted, &safe.name)
}

fn called(mut found: Vec<Kept>, wanted: &str, bucket: &str) -> Result<Vec<Kept>, Failure> {
    let nameless = found.iter().find_map(|kept| kept.nameless.clone());
    let uuid = Uuid::try_parse(wanted).ok();
    found.retain(|kept| kept.name == wanted || Some(kept.place.volume) == uuid);
    if found.is_empty() {
        let but = nameless.map_or(String::new(), |why| {
            format!(", as far as names can be read ({why})")
        });
        return Err(Failure::NotFound(format!(
            "bucket {bucket} has no point of a volume {wanted}{but}; see `ubsctl backup ls --bucket {bucket}`"
        )));
    }
    Ok(found)
}

/// `cluster`: its volumes, as far as it was asked.
pub(super) async fn volume(
    safe: &Safe,
    wanted: &str,
    cluster: &[VolumeView],
) -> Result<Kept, Failure> {
    the_one(volumes(safe).await?, wanted, (&safe.name, cluster))
}

fn the_one(
    all: Vec<Kept>,
    wanted: &str,
    (bucket, cluster): (&str, &[VolumeView]),
) -> Result<Kept, Failure> {
    let mut cluster = cluster.iter();
    let now = cluster.find(|v| v.name == wanted && !v.is_deleted());
    let Some(now) = now else {
        let mut found = called(all, wanted, bucket)?;
        return match found.len() {
            1 => Ok(found.remove(0)),
            _ => Err(Failure::usage(format!(
                "bucket {bucket} has points of several volumes that were called {wanted}; name one by its uuid: {}",
                by_uuid(found)
            ))),
        };
    };
    let id = Uuid::from_bytes(now.id.0);
    if let Some(kept) = all.iter().find(|kept| kept.place.volume == id) {
        return Ok(Kept::of(kept.place, now.name.clone()));
    }
    let others = called(all, wanted, bucket)?;
    Err(Failure::NotFound(format!(
        "bucket {bucket} has no point of the volume that is called {wanted} now, only of others that were called so; name \
         one of these by its uuid: {}",
        by_uuid(others)
    )))
}

/// The newest first.
fn by_uuid(mut all: Vec<Kept>) -> String {
    all.sort_by_key(|kept| std::cmp::Reverse(kept.newest_unix_ms));
    let which = all.iter().map(|kept| {
        let newest = time(kept.newest_unix_ms);
        format!("{} (newest point: {newest})", kept.place.volume)
    });
    which.collect::<Vec<_>>().join(", ")
}

/// The point, and where it is.
pub(super) async fn point(
    safe: &Safe,
    which: &Which,
    cluster: &[VolumeView],
) -> Result<(Kept, Stored), Failure> {
    let kept = volume(safe, &which.volume, cluster).await?;
    let mut all = points(&safe.bucket, &kept.place, &safe.vault).await?;
    let jobs: Vec<Job> = all.iter().map(|stored| stored.job).collect();
    let job = which.of(&jobs, &safe.name)?;
    let at = all.iter().position(|stored| stored.job == job);
    Ok((kept, all.swap_remove(at.expect("one of these"))))
}

impl Which {
    /// The one that is meant of these, which are in their order.
    pub(super) fn of(&self, all: &[Job], bucket: &str) -> Result<Job, Failure> {
        let meant = all.iter().copied();
        let meant = meant.filter(|job| self.point.is_none_or(|point| point.means(*job)));
        let meant: Vec<Job> = meant.collect();
        let volume = &self.volume;
        match meant[..] {
            [.., newest] if self.point.is_none() || meant.len() == 1 => Ok(newest),
            [] => Err(Failure::NotFound(format!(
                "there is no point {self} in bucket {bucket}; see `ubsctl backup ls {volume} --bucket {bucket}`"
            ))),
            _ => {
                let names = meant.iter().map(|job| format!("{volume}@{job}"));
                Err(Failure::usage(format!(
                    "bucket {bucket} has several points {self}, as two machines made one at the same time; say which: {} \
                     (`ubsctl backup show` tells of when each is)",
                    names.collect::<Vec<_>>().join(", ")
                )))
            }
        }
    }
}

/// `data@12`.
pub(super) fn full_name(point: &Point, number: u32) -> String {
    format!("{}@{number}", point.volume.name)
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::explain::test::volume;
    use shardmap::units::VolumeId;

    fn kept(volume: u128, name: &str) -> Kept {
        let (cluster, volume) = (Uuid::nil(), Uuid::from_u128(volume));
        Kept::of(Place { cluster, volume }, name.into())
    }

    fn there(volume_id: u128, name: &str) -> VolumeView {
        VolumeView {
            id: VolumeId(volume_id.to_be_bytes()),
            name: name.into(),
            ..volume([true; 3])
        }
    }

    #[test]
    fn a_name_means_the_volume_that_has_it_now_and_never_a_deleted_namesake() {
        let find = |all: Vec<Kept>, wanted: &str, cluster: &[VolumeView]| {
            let found = the_one(all, wanted, ("site", cluster));
            found.map(|kept| (kept.place.volume.as_u128(), kept.name))
        };
        let new = [there(2, "data")];
        let refused = find(vec![kept(1, "data")], "data", &new).unwrap_err();
        assert_eq!(refused.exit_code(), 5);
        let uuid = Uuid::from_u128(1).to_string();
        assert!(refused.to_string().contains(&uuid), "{refused}");
        assert_eq!(find(vec![kept(1, "data")], &uuid, &new).unwrap().0, 1);
        let both = || vec![kept(1, "data"), kept(2, "data")];
        assert_eq!(find(both(), "data", &new).unwrap().0, 2);
        // It has another name in the bucket until its next backup.
        let renamed = [there(1, "old"), there(2, "data")];
        let found = find(both(), "old", &renamed).unwrap();
        assert_eq!(found, (1, "old".into()));
    }

    #[test]
    fn a_name_that_no_volume_has_now_means_the_only_one_that_had_it() {
        let find = |all: Vec<Kept>| {
            let gone = VolumeView {
                phase: control_state::Phase::Deleting,
                ..there(3, "data")
            };
            the_one(all, "data", ("site", &[gone]))
        };
        assert!(find(vec![kept(1, "data"), kept(2, "w")]).is_ok());
        let several = find(vec![kept(1, "data"), kept(2, "data")]).err().unwrap();
        assert_eq!(several.exit_code(), 2);
        assert_eq!(find(vec![kept(2, "w")]).err().unwrap().exit_code(), 5);
    }

    #[test]
    fn points_are_named_by_volume_and_number() {
        for text in ["data", "data@12", "data@0000000c-00000000000000ff"] {
            assert_eq!(text.parse::<Which>().unwrap().to_string(), text);
        }
        for text in ["", "@1", "data@", "data@mon", "data@-1"] {
            assert!(text.parse::<Which>().is_err(), "{text}");
        }
    }

    #[test]
    fn of_two_points_with_one_number_none_is_guessed() {
        let job = |number, random| Job { number, random };
        let all = [job(13, 5), job(14, 1), job(14, 2)];
        let find = |text: &str| text.parse::<Which>().unwrap().of(&all, "site");
        assert_eq!(find("w").unwrap(), all[2]);
        assert_eq!(find("w@13").unwrap(), all[0]);
        assert_eq!(find("w@15").unwrap_err().exit_code(), 5);
        let refused = find("w@14").unwrap_err();
        assert_eq!(refused.exit_code(), 2);
        for job in &all[1..] {
            let name = format!("w@{}", Called::only(*job, all.iter().copied()));
            assert!(refused.to_string().contains(&name), "{refused}");
            assert_eq!(find(&name).unwrap(), *job);
        }
        let first = Called::only(all[0], all.iter().copied());
        assert_eq!(first, Called::Number(13));
    }
}
