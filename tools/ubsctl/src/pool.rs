//! `ubsctl pool ls`: lists the pools, the named groups of stores to which volumes are confined.

use crate::context::Context;
use crate::output::{Row, print_list, size};
use clap::Subcommand;
use documents::pool::{Pool, volume_count};
use operations::Failure;
use operations::lookup::named;
use serde_json::json;

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// List the pools, with their capacity.
    #[command(
        visible_alias = "list",
        after_help = "A pool exists while a store belongs to it. To choose the pool of a store, set `pool` in its \
        [[store]] in storaged.toml, or use `ubsctl store add DEVICE --pool POOL`."
    )]
    Ls,
}

pub(crate) async fn ls(context: &Context) -> Result<(), Failure> {
    let pools = context.client.pools().await?;
    let volumes = context.client.volumes(named("")).await?.list;
    let rows = pools.iter().map(|p| Row {
        name: p.pool.to_string(),
        cells: vec![
            p.pool.to_string(),
            p.stores.to_string(),
            p.servers.to_string(),
            size(p.size_bytes),
            size(p.used_bytes),
            size(p.provisioned_bytes),
            volume_count(p, &volumes).to_string(),
        ],
        json: json!(Pool::of(p, &volumes)),
    });
    let columns = &[
        "NAME",
        "STORES",
        "SERVERS",
        "SIZE",
        "USED",
        "PROVISIONED",
        "VOLUMES",
    ];
    print_list(context.format, "PoolList", columns, rows);
    Ok(())
}
