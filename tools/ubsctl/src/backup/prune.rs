//! `ubsctl backup delete` and `prune`.

use super::find::{Kept, Which, volume};
use super::turn::{Terminal, at_work, claim};
use super::{Remote, Safe};
use crate::context::{Context, Globals};
use crate::failure::Failure;
use crate::find::named;
use crate::output::{Format, document, remark, say, size, time};
use backup::format::{Address, Job, Place, Reading, Swept, Turn};
use control_api::VolumeView;
use serde_json::json;

/// Points that volumes of the cluster are restored from, and how these are called.
struct Needed(Vec<(Job, String)>);

impl Needed {
    /// Those that were deleted need them, too: they can come back.
    fn by_any(cluster: &[VolumeView], place: Place) -> Result<Self, Failure> {
        let restored = cluster.iter().filter(|v| !v.restores_from.is_empty());
        let mut all = Vec::new();
        for volume in restored {
            let from: Result<Address, String> = volume.restores_from.parse();
            let from = from.map_err(Failure::error)?;
            if from.place == place {
                all.push((from.job, volume.name.clone()));
            }
        }
        Ok(Self(all))
    }

    fn by(&self, job: Job) -> Option<&str> {
        let mut all = self.0.iter();
        all.find(|(needed, _)| *needed == job)
            .map(|(_, volume)| volume.as_str())
    }

    fn refuse(&self, kept: &Kept, jobs: &[Job]) -> Result<(), Failure> {
        let needed = jobs.iter().find_map(|job| Some((job, self.by(*job)?)));
        needed.map_or(Ok(()), |(job, volume)| {
            Err(Failure::Unsafe(format!(
                "volume {volume} is being restored from {}@{}, and would lose what has not come yet; `ubsctl resilver ls` \
                 shows how far it is",
                kept.name, job.number
            )))
        })
    }
}

async fn volumes(context: &Context) -> Result<Vec<VolumeView>, Failure> {
    Ok(context.client.volumes(named("")).await?.list)
}

pub(super) async fn delete(
    globals: &Globals,
    safe: &Safe,
    wanted: &[Which],
    yes: bool,
) -> Result<(), Failure> {
    if let Some(which) = wanted.iter().find(|which| which.point.is_none()) {
        let volume = &which.volume;
        return Err(Failure::usage(format!(
            "{volume} does not name a point; use {volume}@NUMBER, as `ubsctl backup ls` shows it"
        )));
    }
    if !yes {
        let names: Vec<String> = wanted.iter().map(ToString::to_string).collect();
        return Err(Failure::Unsafe(format!(
            "what only {} has is lost with it; say --yes",
            names.join(", ")
        )));
    }
    let cluster = async { volumes(&Context::new(globals)?).await };
    let cluster = cluster.await.unwrap_or_else(|why| {
        remark(&format!(
            "ubsctl: no cluster says which volumes are called so now, and whether one is being restored from these: {why}"
        ));
        Vec::new()
    });
    for which in wanted {
        let kept = volume(safe, &which.volume, &cluster).await?;
        let needed = Needed::by_any(&cluster, kept.place)?;
        let choose = |all: &[Job]| {
            let one = which.of(all, &safe.name)?;
            needed.refuse(&kept, &[one])?;
            Ok(vec![one])
        };
        change(safe, &kept, "backup delete", choose)
            .await?
            .print(&kept, globals.format());
    }
    Ok(())
}

pub(super) async fn run(
    context: &Context,
    safe: &Safe,
    wanted: &str,
    keep: u32,
) -> Result<(), Failure> {
    let cluster = volumes(context).await?;
    let kept = volume(safe, wanted, &cluster).await?;
    let needed = Needed::by_any(&cluster, kept.place)?;
    let choose = |all: &[Job]| {
        let old = older(all, keep);
        needed.refuse(&kept, old)?;
        Ok(old.to_vec())
    };
    let done = change(safe, &kept, "backup prune", choose).await?;
    done.print(&kept, context.format);
    Ok(())
}

/// Gives up all points but the newest ones, and those that volumes are restored from.
pub(super) async fn all_but(
    context: &Context,
    safe: &Safe,
    kept: &Kept,
    keep: u32,
) -> Result<Deleted, Failure> {
    let needed = Needed::by_any(&volumes(context).await?, kept.place)?;
    let choose = |all: &[Job]| {
        let old = older(all, keep).iter().copied();
        Ok(old.filter(|job| needed.by(*job).is_none()).collect())
    };
    change(safe, kept, "backup prune", choose).await
}

/// All but the newest ones.
fn older(all: &[Job], keep: u32) -> &[Job] {
    let keep = usize::try_from(keep).unwrap_or(usize::MAX);
    &all[..all.len().saturating_sub(keep)]
}

/// Points that were given up, and what came free.
pub(super) struct Deleted {
    pub(super) names: Vec<String>,
    swept: Swept,
}

impl Deleted {
    fn print(&self, kept: &Kept, format: Format) {
        let Self { names, swept } = self;
        for reading in &swept.read {
            remark(&format!("ubsctl: {}", still_read(kept, reading)));
        }
        match format {
            Format::Table if names.is_empty() => {
                say(&format!("nothing of {} is to be given up", kept.name));
            }
            Format::Table => say(&format!(
                "{} deleted; {} in {} objects came free",
                names.join(", "),
                size(swept.bytes),
                swept.objects
            )),
            Format::Json => document(
                "BackupDeletion",
                json!({ "deleted": names, "freedBytes": swept.bytes, "freedObjects": swept.objects }),
            ),
            Format::Name => names.iter().for_each(|name| say(name)),
        }
    }
}

/// Says why a point that was given up needs room.
fn still_read(kept: &Kept, reading: &Reading) -> String {
    let reader = reading.reader.as_ref();
    let who = reader.map_or_else(|| "somebody".into(), ToString::to_string);
    let until = match reading.until_unix_ms {
        0 => String::new(),
        ms => format!(", or after {} if nothing more is heard of it", time(ms)),
    };
    format!(
        "{who} still reads {}@{}, which is given up; what it needs is deleted by a later backup or prune when that has \
         ended{until}",
        kept.name, reading.job.number
    )
}

/// Gives up what is chosen of the points, the oldest first, and deletes what nobody needs any more.
async fn change(
    safe: &Safe,
    kept: &Kept,
    what: &str,
    choose: impl Fn(&[Job]) -> Result<Vec<Job>, Failure>,
) -> Result<Deleted, Failure> {
    let turn = Turn::take(&safe.bucket, kept.place, (&claim(what), 0), &Terminal).await?;
    let done = at_work(&turn, work(safe, &turn, choose)).await;
    // Also after an error: whoever comes next would wait for us.
    let given_back = turn.give_back().await;
    let (jobs, swept) = done?;
    given_back?;
    let names = jobs
        .iter()
        .map(|job| format!("{}@{}", kept.name, job.number));
    let names = names.collect();
    Ok(Deleted { names, swept })
}

async fn work(
    safe: &Safe,
    turn: &Turn<'_, Remote>,
    choose: impl Fn(&[Job]) -> Result<Vec<Job>, Failure>,
) -> Result<(Vec<Job>, Swept), Failure> {
    let jobs = choose(&turn.complete())?;
    turn.give_up(jobs.iter().copied()).await?;
    let swept = if jobs.is_empty() && !turn.has_leftovers() {
        Swept::default()
    } else {
        turn.sweep(&safe.vault, &Terminal).await?
    };
    Ok((jobs, swept))
}

#[cfg(test)]
mod test {
    use super::*;
    use uuid::Uuid;

    #[test]
    fn a_point_that_a_volume_is_restored_from_is_refused_and_the_volume_named() {
        let job = |number| Job { number, random: 7 };
        let needed = Needed(vec![(job(2), "data".into())]);
        let place = Place {
            cluster: Uuid::nil(),
            volume: Uuid::nil(),
        };
        let kept = Kept::of(place, "old".into());
        let all = [job(1), job(2), job(3)];
        assert!(needed.refuse(&kept, older(&all, 2)).is_ok());
        let why = needed.refuse(&kept, older(&all, 1)).unwrap_err();
        let why = why.to_string();
        assert!(
            why.contains("volume data") && why.contains("old@2"),
            "{why}"
        );
    }
}
