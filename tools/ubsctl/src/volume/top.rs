//! `ubsctl top`: shows the IO rates that the hosts report for their volumes.

use super::io_limits;
use super::list::Selection;
use crate::context::Context;
use crate::output::{Format, Row, print_line, print_list, size, table};
use control_api::{VolumeRates, VolumeView};
use documents::volume;
use operations::Failure;
use operations::lookup::named;
use serde_json::json;
use std::cmp::Reverse;
use std::pin::pin;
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

/// The columns that a narrow terminal omits, in this order.
const OPTIONAL_COLUMNS: [&str; 2] = ["LIMITS", "HOST"];
/// The spaces after each column of a table.
const COLUMN_GAP: usize = 2;
const NAME_WIDTH_MIN: usize = 11;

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
        let request = rows(context, args);
        let erase = || print_line(&format!("{CLEAR_SCREEN}waiting for metad to answer"));
        let rows = notify_if_late(request, REFRESH_INTERVAL, erase).await?;
        let (height, width) = terminal.size();
        // The last line holds the cursor.
        let height = usize::from(height).saturating_sub(1);
        let mut cells = Vec::from_iter(rows.into_iter().take(height).map(|row| row.cells));
        let columns = fit(&mut cells, width.into());
        let text = table(&columns, cells.iter());
        let visible = Vec::from_iter(text.lines().take(height)).join("\n");
        print_line(&format!("{CLEAR_SCREEN}{visible}"));
        tokio::time::sleep(REFRESH_INTERVAL).await;
    }
}

/// Waits for a request, and calls `notify` once it has taken longer than `limit`.
async fn notify_if_late<T>(
    request: impl Future<Output = T>,
    limit: Duration,
    notify: impl FnOnce(),
) -> T {
    let mut request = pin!(request);
    if let Ok(answer) = tokio::time::timeout(limit, request.as_mut()).await {
        return answer;
    }
    notify();
    request.await
}

/// Omits columns and then shortens the names, so that each volume takes one line. Returns the remaining columns.
fn fit(rows: &mut [Vec<String>], width: usize) -> Vec<&'static str> {
    let mut columns = COLUMNS.to_vec();
    let mut widths = Vec::from_iter(COLUMNS.iter().enumerate().map(|(index, column)| {
        let cells = rows.iter().map(|row| row[index].len());
        cells.fold(column.len(), usize::max) + COLUMN_GAP
    }));
    for optional in OPTIONAL_COLUMNS {
        if widths.iter().sum::<usize>() > width
            && let Some(index) = columns.iter().position(|column| *column == optional)
        {
            columns.remove(index);
            widths.remove(index);
            for row in rows.iter_mut() {
                row.remove(index);
            }
        }
    }
    let taken = widths[1..].iter().sum::<usize>() + COLUMN_GAP;
    let name_width = width.saturating_sub(taken).max(NAME_WIDTH_MIN);
    for row in rows {
        shorten(&mut row[0], name_width);
    }
    columns
}

/// Replaces the middle of a long name with `*`, which makes it a pattern for `volume ls`.
fn shorten(name: &mut String, width: usize) {
    if name.len() > width && name.is_ascii() {
        let middle = width / 2..name.len() - (width - 1) / 2;
        name.replace_range(middle, "*");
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
    let json = json!({
        "name": v.name,
        "id": v.id.to_string(),
        "host": v.held_by,
        "pool": v.pool.name(),
        "rates": volume::Rates::of(v),
    });
    let json = documents::merged(json, volume::Limits::from(v));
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

    #[test]
    fn a_kubernetes_volume_takes_one_line_of_a_narrow_terminal() {
        let mut cells = vec!["0".to_owned(); COLUMNS.len()];
        cells[0] = "pvc-7acfae77-a28d-4747-8a74-0312ecad14a1".into();
        let mut rows = [cells.clone()];
        assert_eq!(fit(&mut rows, 109), COLUMNS);
        assert_eq!(rows[0], cells);
        let columns = fit(&mut rows, 80);
        assert_eq!(columns[1..], COLUMNS[2..8]);
        assert_eq!(rows[0].len(), columns.len());
        assert_eq!(rows[0][0], "pvc-7acfae77*0312ecad14a1");
    }

    #[test]
    fn a_late_answer_is_announced_and_still_awaited() {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_time().build().unwrap().block_on(async {
            let (sender, answer) = futures::channel::oneshot::channel();
            let late = notify_if_late(answer, Duration::ZERO, || sender.send(1).unwrap());
            assert_eq!(late.await, Ok(1));
            notify_if_late(async {}, Duration::ZERO, || {
                panic!("the answer is not late")
            })
            .await;
        });
    }
}
