//! `ubsctl events`: lists or follows the cluster's event log.

use crate::complete;
use crate::context::Context;
use crate::output::{Format, Row, document_of_stream, print_line, print_list, time};
use control_state::EventRecord;
use documents::event::Event;
use operations::Failure;
use serde_json::json;

/// The arguments of `events`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Show only the events after the one with this number in the INDEX column.
    #[arg(long, default_value_t = 0, value_name = "INDEX")]
    after: u64,
    /// Show only the events of this volume, including its snapshots and resilvers. Works for deleted volumes too.
    #[arg(long, value_name = "VOLUME", add = complete::volumes())]
    volume: Option<String>,
    /// Keep running and print new events as they occur. With -o json, each line is one document.
    #[arg(long)]
    follow: bool,
}

pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let only = match &args.volume {
        Some(volume) => Some(context.volume_of_events(volume).await?),
        None => None,
    };
    let wanted = |e: &EventRecord| only.is_none_or(|only| e.subject == only);
    if args.follow {
        return follow(args.after, context, wanted).await;
    }
    let mut events = context.client.events(args.after, false).await?;
    events.retain(wanted);
    let rows = events.iter().map(|e| Row {
        name: e.index.to_string(),
        cells: vec![
            e.index.to_string(),
            time(e.at_unix_ms),
            e.kind.clone(),
            e.text.clone(),
        ],
        json: json!(Event::from(e)),
    });
    let columns = &["INDEX", "TIME", "KIND", "EVENT"];
    print_list(context.format, "EventList", columns, rows);
    Ok(())
}

async fn follow(
    mut after: u64,
    context: &Context,
    wanted: impl Fn(&EventRecord) -> bool,
) -> Result<(), Failure> {
    loop {
        for e in context.client.events(after, true).await? {
            after = e.index;
            if !wanted(&e) {
                continue;
            }
            match context.format {
                Format::Table => {
                    print_line(&format!("{} {} {}", e.index, time(e.at_unix_ms), e.text))
                }
                Format::Json => document_of_stream("Event", json!(Event::from(&e))),
                Format::Name => print_line(&e.index.to_string()),
            }
        }
    }
}
