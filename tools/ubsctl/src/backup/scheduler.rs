//! Implements `ubsctl backup run` and `ubsctl schedule run`, which make scheduled backups and snapshots on this machine
//! by calling the scheduler of the `backup` crate, and print the results.

use super::{cluster, create};
use crate::context::{Context, Globals};
use crate::interrupt::stop_signal;
use crate::output::note_changed;
use crate::output::{Format, eprint_line, print_detail};
use backup::jobs::{CreatedBackup, Observer, Process};
use backup::schedule::core::Task;
use backup::schedule::{Event, Listener, RealEnvironment, Runner};
use bucket::BucketSources;
use control_api::client::MetadClient;
use operations::Failure;
use serde_json::json;
use std::time::{Duration, Instant};

/// An observer that prints only warnings. Several backups run at once, so none of them gets a progress bar.
#[derive(Debug)]
struct Warnings;

impl Observer for Warnings {
    fn warning(&self, text: &str) {
        eprint_line(&format!("ubsctl: {text}"));
    }
}

struct Printer<'a>(&'a Context);

impl Listener for Printer<'_> {
    fn event(&self, event: Event<'_>) {
        match event {
            Event::Warning(text) => Warnings.warning(text),
            Event::Snapshot {
                task,
                name,
                deleted,
            } => print_snapshot(self.0.format, task, name, deleted),
        }
    }

    fn backup(&self, created: &CreatedBackup) {
        note_changed(true);
        create::print(self.0, created);
    }
}

fn print_snapshot(format: Format, task: &Task, name: &str, deleted: &[String]) {
    note_changed(true);
    let full_name = format!("{}@{name}", task.volume_name);
    let mut pairs = vec![("snapshot", full_name.clone())];
    if !deleted.is_empty() {
        pairs.push(("deleted", deleted.join(", ")));
    }
    let json = json!({
        "volume": task.volume_name,
        "volumeId": task.volume.to_string(),
        "name": name,
        "schedule": task.name,
        "deleted": deleted,
    });
    print_detail(format, "ScheduledSnapshot", &full_name, &pairs, json);
}

fn environment<'a>(
    context: &'a Context,
    buckets: BucketSources,
) -> RealEnvironment<Process<Warnings>, Printer<'a>> {
    RealEnvironment {
        cluster: cluster(context),
        buckets,
        connect: bucket_s3::connect,
        runtime: Process(Warnings),
        listener: Printer(context),
        started: Instant::now(),
    }
}

/// Fetches the buckets that metad holds, and returns their revision. That is 0 if there is nothing to watch yet. After an
/// error the schedules with bucket files still run, and the others report their missing bucket.
async fn fetch_buckets(client: &MetadClient, buckets: &BucketSources, after: u64) -> u64 {
    let secrets = client.bucket_secrets(Vec::new(), after).await;
    let secrets = secrets.inspect_err(|error| {
        Warnings.warning(&format!("cannot get the buckets from metad: {error}"))
    });
    secrets.map_or(0, |secrets| {
        let revision = secrets.revision;
        buckets.share(&secrets.texts());
        revision
    })
}

async fn follow_buckets(client: MetadClient, buckets: BucketSources, mut revision: u64) {
    const RETRY_PAUSE: Duration = Duration::from_secs(10);
    loop {
        if revision == 0 {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        revision = fetch_buckets(&client, &buckets, revision).await;
    }
}

pub(super) async fn run(globals: &Globals, once: bool) -> Result<(), Failure> {
    let context = Context::new(globals)?;
    if once {
        return run_once(&context, globals, None).await;
    }
    if let Some(identity) = context.identity.clone() {
        let warn = |text: &str| Warnings.warning(text);
        tokio::task::spawn_local(identity.keep_current(context.client.clone(), warn));
    }
    let (buckets, stop) = (globals.buckets(), stop_signal()?);
    if context.identity.is_some() {
        let revision = fetch_buckets(&context.client, &buckets, 0).await;
        tokio::task::spawn_local(follow_buckets(
            context.client.clone(),
            buckets.clone(),
            revision,
        ));
    }
    Runner::new(&environment(&context, buckets)).run(stop).await;
    Ok(())
}

/// Performs the runs that are due, or all runs of the schedule `forced`.
pub(crate) async fn run_once(
    context: &Context,
    globals: &Globals,
    forced: Option<&str>,
) -> Result<(), Failure> {
    let buckets = globals.buckets();
    if context.identity.is_some() {
        fetch_buckets(&context.client, &buckets, 0).await;
    }
    note_changed(false);
    let environment = environment(context, buckets);
    let summary = Runner::new(&environment)
        .run_once(forced, stop_signal()?)
        .await;
    let mut summary =
        summary.ok_or_else(|| Failure::error("interrupted before all runs were complete"))??;
    if let Some(name) = forced {
        if summary.tasks == 0 {
            return Err(Failure::error(format!(
                "schedule {name} covers no volume; see `ubsctl schedule show {name}`"
            )));
        }
        summary.failures.append(&mut summary.busy);
    } else if summary.tasks == 0 {
        eprint_line("ubsctl: no schedule covers any volume; see `ubsctl schedule create --help`");
    }
    let Some(last) = summary.failures.pop() else {
        return summary
            .obstacles
            .pop()
            .map_or(Ok(()), |reason| Err(Failure::usage(reason)));
    };
    for failure in &summary.failures {
        eprint_line(&format!("ubsctl: {failure}"));
    }
    Err(Failure::error(last))
}
