//! Prints running and planned moves: the table of `ubsctl moves`, and the progress lines of commands that wait for
//! moves.

use crate::context::Context;
use crate::output::{Format, Row, eprint_line, or_dash, print_list, size};
use crate::resilver::eta;
use control_api::{Liveness, MoveStage, MoveView, StoreView};
use control_state::AdminState;
use documents::moves::{Move, eta_s, state};
use operations::Failure;
use operations::lookup::named;
use serde_json::json;
use shardmap::map::FREE_SLOT;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// The minimum time between two progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of offline stores that are listed by name.
const LISTED_MAX: usize = 8;

/// Prints the moves, and the offline stores that will be replaced.
pub(crate) async fn ls(context: &Context) -> Result<(), Failure> {
    let client = &context.client;
    print(context, &client.moves(BTreeSet::new(), false).await?);
    if context.format == Format::Table {
        let stores = client.stores(named("")).await?.list;
        let after_s = client.cluster().await?.space.replace_after_s;
        pending_replacements(&stores, after_s)
            .iter()
            .for_each(|l| eprint_line(l));
    }
    Ok(())
}

/// Describes the offline stores whose replacement timeout has not expired yet.
fn pending_replacements(stores: &[StoreView], after_s: u64) -> Vec<String> {
    let used = stores
        .iter()
        .filter(|s| s.slices > 0 && s.admin_state != AdminState::Draining);
    let offline = used.filter_map(|s| Some((s, s.replaced_in_s.filter(|s| *s > 0)?)));
    let offline: Vec<(&StoreView, u64)> = offline.collect();
    let describe = |(store, in_s): &(&StoreView, u64)| {
        let (id, server, left) = (store.id, &store.server_name, eta(*in_s));
        let state = match store.liveness {
            Liveness::Online => "faulted",
            Liveness::Unknown | Liveness::Suspect | Liveness::Offline => "offline",
        };
        format!(
            "{id} on {server} is {state}: its replicas will be rebuilt on other stores in {left}"
        )
    };
    let mut lines: Vec<String> = offline.iter().take(LISTED_MAX).map(describe).collect();
    if offline.len() > LISTED_MAX {
        lines.push(format!("and {} more", offline.len() - LISTED_MAX));
    }
    if offline.iter().any(|(_, in_s)| *in_s > after_s) {
        lines.push(
            "stores on several servers failed at about the same time, so the timeout is longer"
                .into(),
        );
    } else if let [(only, _)] = offline[..] {
        lines.push(format!(
            "if it is permanently lost, install a new disk and run `ubsctl store replace {0} DEVICE`, or run \
             `ubsctl store give-up {0} && ubsctl store evacuate {0}`",
            only.id
        ));
    }
    lines
}

/// Prints the progress on standard error when it has changed.
#[derive(Default)]
pub(super) struct Progress {
    printed: Option<(Instant, String)>,
}

impl Progress {
    pub(super) fn report(&mut self, context: &Context, left: &[MoveView]) {
        let line = progress_line(left);
        let has_changed =
            |(at, text): &(Instant, String)| *text != line && at.elapsed() >= PROGRESS_INTERVAL;
        if context.format == Format::Table && self.printed.as_ref().is_none_or(has_changed) {
            eprint_line(&line);
            self.printed = Some((Instant::now(), line));
        }
    }
}

/// Returns a progress line with the number of remaining moves and the details of one, preferably the largest running
/// move.
fn progress_line(left: &[MoveView]) -> String {
    let count = format!("moves remaining: {}", left.len());
    let rank = |m: &&MoveView| (m.stage == MoveStage::Running, m.total_bytes);
    let Some(m) = left.iter().rev().max_by_key(rank) else {
        return count;
    };
    let to = Some(&m.to_name).filter(|to| !to.is_empty());
    let to = to.map(|to| format!(" to {to}")).unwrap_or_default();
    let details: Vec<String> = [Some(state(m)), copied(m), note(m)]
        .into_iter()
        .flatten()
        .collect();
    format!("{count}; {}{to}: {}", m.volume_name, details.join(", "))
}

pub(super) fn print(context: &Context, moves: &[MoveView]) {
    let columns = &["VOLUME", "FROM", "TO", "SIZE", "STATE", "COPIED", "NOTE"];
    print_list(context.format, "MoveList", columns, moves.iter().map(row));
}

fn copied(m: &MoveView) -> Option<String> {
    let percent = (m.copied_bytes.min(m.total_bytes) * 100).checked_div(m.total_bytes);
    percent.map(|percent| format!("{percent} %"))
}

fn note(m: &MoveView) -> Option<String> {
    let left = eta_s(m).map(|s| format!("{} left at {}/s", eta(s), size(m.bytes_per_s)));
    left.or_else(|| Some(m.note.clone()).filter(|note| !note.is_empty()))
}

fn row(m: &MoveView) -> Row {
    Row {
        name: match m.from {
            from if from == FREE_SLOT.real_id() => m.volume_name.clone(),
            from => format!("{}/{from}", m.volume_name),
        },
        cells: vec![
            m.volume_name.clone(),
            or_dash(&m.from_name),
            or_dash(&m.to_name),
            size(m.bytes),
            state(m),
            or_dash(&copied(m).unwrap_or_default()),
            or_dash(&note(m).unwrap_or_default()),
        ],
        json: json!(Move::from(m)),
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use control_health::fixtures::store;
    use shardmap::units::{StoreId, VolumeId};

    #[test]
    fn offline_stores_are_listed_with_the_reason_for_a_longer_timeout() {
        let offline = |replaced_in_s, slices| StoreView {
            replaced_in_s,
            slices,
            ..store(0, 0)
        };
        let not_listed = [offline(None, 1), offline(Some(0), 1), offline(Some(60), 0)];
        assert_eq!(pending_replacements(&not_listed, 3_600), [""; 0]);
        let one = pending_replacements(&[offline(Some(185), 1)], 3_600).join("\n");
        assert!(one.contains("on other stores in 3 min 5 s"), "{one}");
        assert!(
            one.contains("store evacuate") && !one.contains("several"),
            "{one}"
        );
        let many = pending_replacements(&vec![offline(Some(9_000), 1); 10], 3_600).join("\n");
        assert!(
            many.contains("and 2 more\nstores on several servers"),
            "{many}"
        );
        assert!(many.starts_with("store-3 on s3 is faulted: "), "{many}");
        assert!(
            !many.contains("give-up"),
            "it is not known which store is lost"
        );
    }

    #[test]
    fn progress_shows_a_running_move_or_else_why_a_move_waits() {
        let waits = MoveView {
            volume: VolumeId([1; 16]),
            volume_name: "mail".into(),
            from: StoreId(1),
            from_name: "store-1 on s1".into(),
            to: None,
            to_name: String::new(),
            bytes: 1 << 30,
            stage: MoveStage::Waits,
            note: "after others".into(),
            copied_bytes: 0,
            total_bytes: 0,
            bytes_per_s: 0,
        };
        let runs = MoveView {
            volume_name: "db".into(),
            to_name: "store-4 on s4".into(),
            stage: MoveStage::Running,
            copied_bytes: 10 << 20,
            total_bytes: 40 << 20,
            bytes_per_s: 1 << 20,
            ..waits.clone()
        };
        assert_eq!(
            progress_line(&[waits.clone(), runs]),
            "moves remaining: 2; db to store-4 on s4: running, 25 %, 30 s left at 1.0 MiB/s"
        );
        assert_eq!(
            progress_line(&[waits]),
            "moves remaining: 1; mail: waits, after others"
        );
    }
}
