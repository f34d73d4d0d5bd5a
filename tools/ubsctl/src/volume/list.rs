//! `ubsctl volume ls`: filters, sorts and lists volumes.

use super::parse_label;
use super::pool;
use crate::complete;
use crate::context::Context;
use crate::output::{Row, or_dash, print_list, size};
use crate::space;
use clap::ValueEnum;
use clap::builder::PossibleValuesParser;
use control_api::VolumeView;
use control_health::assessment::{Health, assess};
use control_state::Pool;
use documents::volume::{self, Volume};
use operations::Failure;
use operations::lookup::named;
use serde_json::json;
use shardmap::units::VolumeId;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use wildmatch::WildMatch;

/// The filters that `volume ls` and `top` share.
#[derive(clap::Args)]
pub(super) struct Selection {
    /// List only these volumes, given as names, UUIDs or patterns such as 'db-*'.
    #[arg(value_name = "VOLUME", add = complete::volumes())]
    volumes: Vec<String>,
    /// List only volumes in one of these states.
    #[arg(long, value_name = "STATE", value_delimiter = ',',
        value_parser = PossibleValuesParser::new(volume::STATES))]
    state: Vec<String>,
    /// List only volumes with one of these health values.
    #[arg(long, value_name = "HEALTH", value_delimiter = ',',
        value_parser = PossibleValuesParser::new(Health::ALL.map(Health::name)))]
    health: Vec<String>,
    /// List only volumes that are attached, or waiting to be attached, to this host.
    #[arg(long, value_name = "HOST", add = complete::hosts())]
    on: Option<String>,
    /// List only volumes with this label, such as app=web. May be repeated.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    labels: Vec<(String, String)>,
    /// List only the volumes of this pool.
    #[arg(long, add = complete::pools())]
    pool: Option<Pool>,
}

/// The arguments of `volume ls`.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    selection: Selection,
    /// List the deleted volumes that can still be restored, instead of the current ones.
    #[arg(long)]
    deleted: bool,
    /// Sort by this column.
    #[arg(long, value_name = "COLUMN", value_enum, default_value_t = Key::Name)]
    sort: Key,
    /// Reverse the sort order.
    #[arg(long)]
    reverse: bool,
    /// Show the space that each volume uses on all replicas. This queries the storage servers.
    #[arg(long)]
    used: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Key {
    /// Sort by name.
    Name,
    /// Sort by provisioned size.
    Size,
    /// Sort by used space. Implies --used.
    Used,
    /// Sort by state.
    State,
    /// Sort by health, the worst first.
    Health,
    /// Sort by the name of the host.
    Host,
}

/// Returns the host that has the volume attached, or else the host that has been asked to attach it.
fn host(v: &VolumeView) -> &str {
    match v.held_by.as_str() {
        "" => &v.desired_on,
        host => host,
    }
}

impl Selection {
    pub(super) fn wants(&self, v: &VolumeView) -> bool {
        let id = v.id.to_string();
        let is_named = |name: &String| {
            let name = name.trim();
            WildMatch::new(name).matches(&v.name) || name.eq_ignore_ascii_case(&id)
        };
        let state = volume::state(v);
        let has = |(key, value): &(String, String)| v.labels.get(key) == Some(value);
        self.pool.as_ref().is_none_or(|pool| *pool == v.pool)
            && (self.volumes.is_empty() || self.volumes.iter().any(is_named))
            && (self.state.is_empty()
                || state.split(',').any(|s| self.state.iter().any(|w| w == s)))
            && (self.health.is_empty() || self.health.iter().any(|w| w == volume::health(v)))
            && self.on.as_deref().is_none_or(|on| v.hosts().contains(&on))
            && self.labels.iter().all(has)
    }
}

pub(super) async fn run(context: &Context, args: &Args) -> Result<(), Failure> {
    let mut volumes = context.client.volumes(named("")).await?.list;
    volumes.retain(|v| v.is_restorable() == args.deleted && args.selection.wants(v));
    let (mut used, mut complete) = (None, Ok(()));
    if args.used || args.sort == Key::Used {
        let (bytes, end) = space::used(context, &volumes).await?;
        (used, complete) = (Some(bytes), end);
    }
    sort(&mut volumes, args.sort, used.as_ref());
    if args.reverse {
        volumes.reverse();
    }
    print(context, &volumes, used.as_ref());
    complete
}

fn sort(volumes: &mut [VolumeView], by: Key, used: Option<&BTreeMap<VolumeId, u64>>) {
    volumes.sort_by(|a, b| a.name.cmp(&b.name));
    let used = |v: &VolumeView| used.and_then(|used| used.get(&v.id)).copied();
    match by {
        Key::Name => {}
        Key::Size => volumes.sort_by_key(|v| v.map.size_bytes()),
        Key::Used => volumes.sort_by_key(used),
        Key::State => volumes.sort_by_key(volume::state),
        Key::Health => {
            volumes.sort_by_cached_key(|v| Reverse(assess(v).map(|found| found.health())))
        }
        Key::Host => volumes.sort_by(|a, b| host(a).cmp(host(b))),
    }
}

fn print(context: &Context, volumes: &[VolumeView], used: Option<&BTreeMap<VolumeId, u64>>) {
    let has_pools = volumes
        .iter()
        .any(|v| !v.pool.is_default() || v.changing_pool || !v.outside_pool.is_empty());
    let row = |v: &VolumeView| {
        let mut json = json!(Volume::from(v));
        let mut cells = vec![v.name.clone(), size(v.map.size_bytes())];
        if let Some(used) = used {
            let bytes = used.get(&v.id).copied();
            cells.push(bytes.map_or_else(|| "-".into(), size));
            json["usedBytes"] = bytes.into();
        }
        cells.push(volume::state(v));
        cells.push(volume::health(v).into());
        cells.push(volume::replicas(v));
        cells.push(or_dash(host(v)));
        let device = v.report.as_ref().map_or("", |r| &r.device);
        cells.push(or_dash(device));
        cells.extend(has_pools.then(|| pool::describe(v)));
        Row {
            name: v.name.clone(),
            cells,
            json,
        }
    };
    let mut columns = vec!["NAME", "SIZE"];
    columns.extend(used.map(|_| "USED"));
    columns.extend(["STATE", "HEALTH", "REPLICAS", "HOST", "DEVICE"]);
    columns.extend(has_pools.then_some("POOL"));
    print_list(
        context.format,
        "VolumeList",
        &columns,
        volumes.iter().map(row),
    );
}
