//! `ubsctl top`: shows the IO rates that the hosts report for their volumes.

use super::io_limits;
use super::list::Selection;
use crate::context::Context;
use crate::failure::Failure;
use crate::lookup::named;
use crate::output::{Format, Row, print_line, print_list, size, table};
use control_api::{VolumeRates, VolumeView};
use documents::volume;
use serde_json::json;
use std::cmp::Reverse;
use std::time::Duration;

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Moves the cursor to the top left corner, and erases the screen.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[J";
const COLUMNS: [&str; 9] = [
    "NAME",
    "HOST",
    "R-IOPS",
    "W-IOPS",
    "READ/S",
    "WRITE/S",
    "LATENCY",
    "THROTTLED",
    "LIMITS",
];

/// The arguments of `top`.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    selection: Selection,
    /// Sort by this column.
    #[arg(long, value_name = "COLUMN", value_enum, default_value_t = Key::Iops)]
    sort: Key,
    /// Print the table once, even on a terminal.
    #[arg(long)]
    once: bool,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Key {
    /// Sort by reads and writes per second, the highest first.
    Iops,
    /// Sort by bytes per second, the highest first.
    Bytes,
    /// Sort by mean latency, the highest first.
    Latency,
    /// Sort by the time spent waiting for a limit, the highest first.
    Throttled,
    /// Sort by name.
    Name,
}

pub(crate) async fn run(context: &Context, args: &Args) -> Result<(), Failure> {
    let terminal = console::Term::stdout();
    if args.once || context.format != Format::Table || !terminal.is_term() {
        print_list(
            context.format,
            "VolumeRatesList",
            &COLUMNS,
            rows(context, args).await?,
        );
        return Ok(());
    }
    let ended = context.interrupts.during(refresh(context, args, &terminal));
    ended.await.unwrap_or(Ok(()))
}

async fn refresh(context: &Context, args: &Args, terminal: &console::Term) -> Result<(), Failure> {
    loop {
        let rows = rows(context, args).await?;
        // The last line holds the cursor.
        let height = usize::from(terminal.size().0).saturating_sub(1);
        let text = table(&COLUMNS, rows.iter().take(height).map(|row| &row.cells));
        let visible = Vec::from_iter(text.lines().take(height)).join("\n");
        print_line(&format!("{CLEAR_SCREEN}{visible}"));
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

async fn rows(context: &Context, args: &Args) -> Result<Vec<Row>, Failure> {
    let mut volumes = context.client.volumes(named("")).await?.list;
    volumes.retain(|v| !v.held_by.is_empty() && args.selection.wants(v));
    volumes.sort_by_cached_key(|v| (Reverse(rank(v.rates(), args.sort)), v.name.clone()));
    Ok(volumes.iter().map(row).collect())
}

/// Returns the value to sort by. The volumes of a silent host rank below idle ones.
fn rank(rates: Option<VolumeRates>, key: Key) -> Option<u64> {
    match key {
        Key::Iops => Some(rates?.iops()),
        Key::Bytes => Some(rates?.bytes_per_s()),
        Key::Latency => Some(rates?.latency_us()),
        Key::Throttled => Some(rates?.throttled_ms_per_s),
        Key::Name => None,
    }
}

fn row(v: &VolumeView) -> Row {
    let mut cells = vec![v.name.clone(), v.held_by.clone()];
    cells.extend(rate_cells(v.rates()));
    cells.push(io_limits::describe(v));
    let mut json = json!({
        "name": v.name,
        "id": v.id.to_string(),
        "host": v.held_by,
        "pool": v.pool.name(),
        "rates": volume::rates(v),
    });
    volume::add_limits(&mut json, v);
    Row {
        name: v.name.clone(),
        cells,
        json,
    }
}

fn rate_cells(rates: Option<VolumeRates>) -> [String; 6] {
    let Some(rates) = rates else {
        return ["-"; 6].map(String::from);
    };
    let latency_us = rates.latency_us();
    [
        rates.read_iops.to_string(),
        rates.write_iops.to_string(),
        size(rates.read_bytes_per_s),
        size(rates.write_bytes_per_s),
        format!("{}.{:03} ms", latency_us / 1000, latency_us % 1000),
        format!("{} %", volume::throttled_percent(&rates)),
    ]
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn a_silent_host_does_not_look_idle() {
        let idle = Some(VolumeRates::default());
        assert_eq!(rate_cells(None), ["-"; 6]);
        assert_eq!(rate_cells(idle)[0], "0");
        assert!(rank(None, Key::Iops) < rank(idle, Key::Iops));
        assert_eq!(rank(None, Key::Name), rank(idle, Key::Name));
    }
}
