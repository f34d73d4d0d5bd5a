//! `ubsctl backup run`: makes the backups that the cluster wants. It may run on several machines: who comes first makes
//! one, and the others see that it is made.

use super::create::{End, back_up};
use super::{open_bucket, overdue};
use crate::context::{Context, Globals};
use crate::failure::Failure;
use crate::find::named;
use crate::output::remark;
use backup::jobs::{CreateOptions, JobError, keep_newest, machine};
use control_api::wall_clock::unix_ms;
use control_api::{BackupView, VolumeView};
use control_state::{Command, Subject};
use futures::FutureExt as _;
use shardmap::units::VolumeId;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// Between two looks at what is due.
const LOOK: Duration = Duration::from_secs(20);
/// Before one is tried again that has failed here.
const AGAIN: Duration = Duration::from_secs(300);

/// A volume and a bucket.
type Key = (VolumeId, String);

struct Scheduler<'a> {
    globals: &'a Globals,
    context: Context,
    /// By the clock of this machine, which nobody sets: a wrong time must not make backups without end, for which older
    /// ones are given up.
    not_before: BTreeMap<Key, Instant>,
    /// Buckets that this machine has no file of.
    unknown: BTreeSet<String>,
}

pub(super) async fn run(globals: &Globals, once: bool) -> Result<(), Failure> {
    let mut scheduler = Scheduler {
        globals,
        context: Context::new(globals)?,
        not_before: BTreeMap::new(),
        unknown: BTreeSet::new(),
    };
    loop {
        let done = scheduler.round().await;
        if once {
            return done.map(|wanted| {
                if wanted == 0 {
                    remark("ubsctl: no volume is to be backed up by itself; see `ubsctl backup schedule --help`");
                }
            });
        }
        if let Err(why) = done {
            remark(&format!("ubsctl: {why}"));
        }
        tokio::time::sleep(LOOK).await;
    }
}

impl Scheduler<'_> {
    /// Makes what is due, the latest first; the last thing that has failed is told. Gives how many schedules there are.
    async fn round(&mut self) -> Result<usize, Failure> {
        let volumes = self.context.client.volumes(named("")).await?.list;
        let wanted = volumes.iter().filter(|volume| !volume.is_deleted());
        let wanted = wanted.flat_map(|volume| volume.backups.iter().map(move |b| (volume, b)));
        let wanted: Vec<_> = wanted.filter(|(_, b)| b.every_s > 0).collect();
        let due = wanted.iter().filter(|(_, b)| b.is_due(unix_ms()));
        let mut due: Vec<_> = due.collect();
        due.sort_by_key(|(_, backups)| backups.next_unix_ms());
        let mut last = Ok(wanted.len());
        for (volume, backups) in due {
            if let Err(why) = self.make(volume, backups).await {
                last = Err(why);
            }
        }
        last
    }

    async fn make(&mut self, volume: &VolumeView, backups: &BackupView) -> Result<(), Failure> {
        let bucket = backups.bucket.clone();
        let key = (volume.id, bucket.clone());
        if self
            .not_before
            .get(&key)
            .is_some_and(|at| Instant::now() < *at)
        {
            return Ok(());
        }
        let safe = match open_bucket(&bucket, self.globals) {
            Ok(safe) => safe,
            Err(why) => return self.cannot(volume, backups, why).await,
        };
        self.unknown.remove(&backups.bucket);
        // While others were made, somebody else may have made this one.
        let id = volume.id.to_string();
        let now = self.context.volume(&id).await?;
        let mut now = now.backups.iter().filter(|b| b.bucket == backups.bucket);
        let Some(wanted) = now.find(|b| b.is_due(unix_ms())) else {
            return Ok(());
        };
        let newest = keep_newest(wanted.keep);
        let mut options = CreateOptions::new(uuid::Uuid::from_bytes(volume.id.0));
        if wanted.keep > 0 {
            options.retention = Some(&newest);
        }
        let still_wanted = async {
            let now = self.context.client.volumes(named(&id)).await?.list;
            let mut all = now.iter().flat_map(|volume| &volume.backups);
            Ok::<_, JobError>(all.any(|b| b.bucket == safe.name && b.is_due(unix_ms())))
        };
        options.still_wanted = still_wanted.boxed_local();
        let ended = back_up(&self.context, &safe, &volume.name, options).await;
        let pause = match &ended {
            Ok(End::Made(_)) => Duration::from_secs(wanted.every_s) * 9 / 10,
            Ok(End::Busy(_) | End::NotWanted) => LOOK,
            Err(_) => AGAIN,
        };
        self.not_before.insert(key, Instant::now() + pause);
        let (text, why) = match ended {
            Ok(End::Made(Ok(())) | End::Busy(_) | End::NotWanted) => return Ok(()),
            Ok(End::Made(Err(why))) => {
                let text = format!("to bucket {} from {}: {why}", safe.name, machine());
                (text, why)
            }
            Err(why) => (overdue::failure(&safe.name, &machine(), &why), why),
        };
        self.note(volume.id, &text).await;
        Err(why)
    }

    /// This machine has no good file of the bucket. Another one may have it, and makes the backup in time.
    async fn cannot(
        &mut self,
        volume: &VolumeView,
        backups: &BackupView,
        why: Failure,
    ) -> Result<(), Failure> {
        if overdue::is_overdue(backups, unix_ms()) {
            let key = (volume.id, backups.bucket.clone());
            self.not_before.insert(key, Instant::now() + AGAIN);
            let text = overdue::failure(&backups.bucket, &machine(), &why);
            self.note(volume.id, &text).await;
        }
        match self.unknown.insert(backups.bucket.clone()) {
            true => Err(why),
            false => Ok(()),
        }
    }

    /// Lets people read it among the events.
    async fn note(&self, volume: VolumeId, text: &str) {
        let text = text[..text.floor_char_boundary(512)].to_owned();
        let subject = Subject::Volume(volume);
        if let Err(why) = self
            .context
            .client
            .command(Command::Note { subject, text })
            .await
        {
            remark(&format!("ubsctl: no event is made of that: {why}"));
        }
    }
}
