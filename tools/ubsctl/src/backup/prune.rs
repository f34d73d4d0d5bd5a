//! `ubsctl backup delete` and `prune`.

use super::cluster;
use super::terminal::Terminal;
use crate::context::{Context, Globals};
use crate::failure::Failure;
use crate::output::{Format, document, remark, say, size};
use backup::jobs::find::BackupName;
use backup::jobs::{self, Cluster as _, Deleted, Process, Repository, keep_newest};
use serde_json::json;

pub(super) async fn delete(
    globals: &Globals,
    repository: &Repository,
    names: &[BackupName],
    yes: bool,
) -> Result<(), Failure> {
    if let Some(name) = names.iter().find(|name| name.id.is_none()) {
        return Err(Failure::usage(format!(
            "{name} does not name a backup; use {name}@NUMBER, as `ubsctl backup ls` shows it"
        )));
    }
    if !yes {
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        return Err(Failure::Unsafe(format!(
            "data that exists only in {} will be lost; to confirm, say --yes",
            names.join(", ")
        )));
    }
    let reach = async {
        let cluster = cluster(&Context::new(globals)?);
        cluster.uuid().await?;
        Ok::<_, Failure>(cluster)
    };
    let cluster = reach.await.inspect_err(|why| {
        remark(&format!(
            "ubsctl: continuing without a cluster, so current volume names and running restores are unknown: {why}"
        ));
    });
    let process = Process(Terminal::default());
    for name in names {
        let deleted = jobs::delete(repository, cluster.as_ref().ok(), &process, name).await?;
        print(&deleted, globals.format());
    }
    Ok(())
}

pub(super) async fn run(
    context: &Context,
    repository: &Repository,
    volume: &str,
    keep: u32,
) -> Result<(), Failure> {
    let (process, newest) = (Process(Terminal::default()), keep_newest(keep));
    let deleted = jobs::prune(repository, &cluster(context), &process, volume, &newest).await?;
    print(&deleted, context.format);
    Ok(())
}

fn print(deleted: &Deleted, format: Format) {
    let names = deleted.names();
    let (bytes, objects) = (deleted.freed_bytes, deleted.freed_objects);
    let freed = format!("freed {} in {objects} objects", size(bytes));
    match format {
        Format::Table if names.is_empty() => {
            say(&format!("no backup of {} deleted; {freed}", deleted.volume));
        }
        Format::Table => say(&format!("{} deleted; {freed}", names.join(", "))),
        Format::Json => document(
            "BackupDeletion",
            json!({ "deleted": names, "freedBytes": bytes, "freedObjects": objects }),
        ),
        Format::Name => names.iter().for_each(|name| say(name)),
    }
}
