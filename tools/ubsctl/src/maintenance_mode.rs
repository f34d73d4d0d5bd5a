//! `ubsctl server can-stop` and `maintenance`: check that volumes stay available and metad keeps its quorum if a set of
//! servers is stopped, and put servers in maintenance mode.

use crate::complete;
use crate::context::Context;
use crate::duration::parse_seconds;
use crate::output::note_changed;
use crate::output::{Format, document, print_line, time};
use clap::Args;
use control_api::VolumeView;
use control_health::guards::stop;
use control_health::text::some_names;
use operations::Failure;
use operations::lookup::named;
use operations::maintenance::{self, quorum_objection, set_mode};
use serde_json::json;
use shardmap::units::ServerId;

/// The maximum number of reasons that are listed. Further reasons are only counted.
const LISTED_MAX: usize = 5;

/// The arguments of `server maintenance`.
#[derive(Args)]
pub(crate) struct Maintenance {
    /// Names, IDs or UUIDs of the servers.
    #[arg(required = true, value_name = "SERVER", add = complete::servers())]
    servers: Vec<String>,
    /// End maintenance mode automatically after this time, such as 2h or 30m.
    #[arg(long = "for", value_name = "TIME", value_parser = parse_seconds, required_unless_present = "end")]
    for_s: Option<u64>,
    /// End maintenance mode.
    #[arg(long, conflicts_with = "for_s")]
    end: bool,
    #[command(flatten)]
    quorum: QuorumOptions,
}

#[derive(Args)]
pub(crate) struct QuorumOptions {
    /// Assume that the members of metad whose machine is unknown do not run on the machines that stop.
    #[arg(long)]
    assume_separate_metad: bool,
}

pub(crate) async fn set_maintenance(context: &Context, args: &Maintenance) -> Result<(), Failure> {
    let mut all = Vec::new();
    for name in &args.servers {
        all.push(context.server(name).await?);
    }
    let until_unix_ms =
        maintenance::end_time(context, &all, args.for_s, args.quorum.assume_separate_metad).await?;
    note_changed(
        all.iter()
            .any(|server| server.maintenance_until_unix_ms != until_unix_ms),
    );
    let what = match until_unix_ms {
        0 => "is no longer in maintenance mode".into(),
        until => format!(
            "is in maintenance mode and may be stopped until {}",
            time(until)
        ),
    };
    let steps = all.iter().map(|server| {
        let sentence = format!("server {} {what}", server.name);
        (set_mode(server, until_unix_ms), sentence)
    });
    context.run_all(steps.collect()).await
}

pub(crate) async fn can_stop(
    context: &Context,
    names: &[String],
    options: &QuorumOptions,
) -> Result<(), Failure> {
    let mut stopped = Vec::new();
    for name in names {
        stopped.push(context.server(name).await?);
    }
    let servers = context.client.servers(named("")).await?.list;
    let volumes = context.client.volumes(named("")).await?.list;
    let stores = context.client.stores(named("")).await?.list;

    let ids: Vec<ServerId> = stopped.iter().map(|s| s.id).collect();
    let paused = servers.iter().filter(|s| s.maintenance_until_unix_ms > 0);
    let unavailable: Vec<ServerId> = ids.iter().copied().chain(paused.map(|s| s.id)).collect();
    let concerned = stop::affected(&volumes, &ids);
    let mut objections = Vec::from_iter(stop::adoption_objection(&stores, &ids));
    objections.extend(
        concerned
            .clone()
            .filter_map(|v| stop::objection(v, &unavailable)),
    );
    objections.extend(
        quorum_objection(
            context,
            &servers,
            &unavailable,
            options.assume_separate_metad,
        )
        .await,
    );
    if objections.is_empty() {
        let single: Vec<&VolumeView> = concerned
            .filter(|v| stop::keeps_one_copy(v, &unavailable))
            .collect();
        let names: Vec<&str> = single.iter().map(|v| v.name.as_str()).collect();
        match context.format {
            Format::Table if single.is_empty() => {
                print_line("yes: all volumes and metad would stay available")
            }
            Format::Table => print_line(&format!(
                "yes: all volumes and metad would stay available, but some data of {} would have only one replica",
                some_names(&single)
            )),
            Format::Json => document("CanStop", json!({ "canStop": true, "oneCopyLeft": names })),
            Format::Name => stopped.iter().for_each(|s| print_line(&s.name)),
        }
        return Ok(());
    }
    let more = objections.len().saturating_sub(LISTED_MAX);
    objections.truncate(LISTED_MAX);
    if more > 0 {
        objections.push(format!("and {more} more"));
    }
    Err(Failure::Unsafe(format!("no: {}", objections.join("; "))))
}
