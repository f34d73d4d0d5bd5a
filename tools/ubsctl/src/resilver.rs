//! `ubsctl resilver …`: lists and follows resilvers, which copy missed data to out-of-sync replicas.

use crate::context::Context;
use crate::output::{Format, Row, print_line, print_list, size, time};
use clap::Subcommand;
use control_api::wall_clock::unix_ms;
use control_api::{
    Filter, Liveness, ResilverOutcome, ResilverReport, ResilverView, Resilvers, SliceView,
    VolumeView,
};
use control_health::admission::Admission;
use control_health::explain::{out_of_sync, restore_problems};
use control_health::listings::ClusterContext;
use control_health::problem::Problem;
use control_health::s3_replica;
use control_state::Phase;
use documents::resilver::{Resilver, eta_s, state};
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use operations::Failure;
use operations::lookup::named;
use serde_json::json;
use shardmap::units::{ReplicaId, VolumeId};
use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::Instant;

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// List the running resilvers, which copy missed data to out-of-sync replicas, and those that have finished since
    /// metad's leader last changed.
    #[command(visible_alias = "list")]
    Ls {
        /// Show the progress of the resilvers until every volume is fully replicated. Exits with code 4 if there is no
        /// progress for --timeout seconds, for example because a store stays offline.
        #[arg(long)]
        watch: bool,
    },
}

pub(crate) async fn run(verb: Verb, context: &Context) -> Result<(), Failure> {
    match verb {
        Verb::Ls { watch: true } => watch(context).await,
        Verb::Ls { watch: false } => ls(context).await,
    }
}

async fn ls(context: &Context) -> Result<(), Failure> {
    let all = context.client.resilvers(Filter::default()).await?;
    let rows = all.running.iter().chain(all.history.iter().rev()).map(row);
    let columns = &[
        "VOLUME", "TO", "STATE", "DONE", "TOTAL", "RATE", "ETA", "STARTED",
    ];
    print_list(context.format, "ResilverList", columns, rows);
    Ok(())
}

fn row(r: &ResilverView) -> Row {
    let report = r.report;
    Row {
        name: format!("{}/{}", r.volume_name, report.store),
        cells: vec![
            r.volume_name.clone(),
            r.store_name.clone(),
            state(r),
            size(report.done_bytes),
            size(report.total_bytes),
            format!("{}/s", size(report.bytes_per_s)),
            eta_s(&report).map_or_else(|| "-".to_owned(), eta),
            time(report.started_unix_ms),
        ],
        json: json!(Resilver::from(r)),
    }
}

/// Formats a remaining time: `45 s`, `3 min 5 s`, `2 h 7 min`.
pub(crate) fn eta(s: u64) -> String {
    match (s / 3600, s / 60 % 60, s % 60) {
        (0, 0, s) => format!("{s} s"),
        (0, min, s) => format!("{min} min {s} s"),
        (h, min, _) => format!("{h} h {min} min"),
    }
}

/// Formats the rate of a resilver and its remaining time, if that is known.
pub(crate) fn rate_and_eta(report: &ResilverReport) -> String {
    let left = eta_s(report).map(|s| format!(", {} left", eta(s)));
    format!("{}/s{}", size(report.bytes_per_s), left.unwrap_or_default())
}

/// Identifies a resilver by its volume, its target store and its start time.
type Key = (VolumeId, ReplicaId, u64);

fn key(r: &ResilverView) -> Key {
    (r.report.volume, r.report.store, r.report.started_unix_ms)
}

/// Shows the progress of resilvers until every volume is fully replicated.
async fn watch(context: &Context) -> Result<(), Failure> {
    let mut display = Watch::new(context.format);
    let watched = context.interrupts.during(display.follow(context)).await;
    watched.unwrap_or_else(|| {
        let text = "the resilvers continue in the background; see `ubsctl resilver ls`";
        Err(Failure::StillRunning(text.into()))
    })?;
    if context.format != Format::Table {
        return ls(context).await;
    }
    if display.shown.is_empty() {
        print_line("every volume is in sync: there is nothing to resilver");
    }
    Ok(())
}

/// Detects progress. A resilver that is merely expected, or that runs without copying anything, makes none.
#[derive(Default)]
struct Progress {
    /// The bytes that each listed resilver had copied when it was last seen.
    copied: BTreeMap<Key, u64>,
    /// The lowest number of waiting volumes so far.
    fewest_waiting: Option<usize>,
    comparisons: Vec<String>,
}

impl Progress {
    /// Returns whether a resilver has copied data since the previous call.
    fn has_copied(&mut self, all: &Resilvers) -> bool {
        let listed = all.history.iter().chain(&all.running);
        let now = listed.map(|r| (key(r), r.report.done_bytes)).collect();
        let before = std::mem::replace(&mut self.copied, now);
        let mut copied = self.copied.iter();
        copied.any(|(key, bytes)| *bytes > 0 && before.get(key) != Some(bytes))
    }

    /// Returns whether fewer volumes wait than ever before, or a comparison of replicas has advanced.
    fn has_advanced(&mut self, waiting_volumes: &Waiting) -> bool {
        let waiting = waiting_volumes.reasons.len();
        let are_fewer = self.fewest_waiting.is_none_or(|fewest| waiting < fewest);
        if are_fewer {
            self.fewest_waiting = Some(waiting);
        }
        let before = std::mem::replace(&mut self.comparisons, waiting_volumes.comparisons.clone());
        are_fewer || before != self.comparisons
    }
}

/// The state of the `--watch` display.
struct Watch {
    shown: BTreeMap<Key, ResilverDisplay>,
    screen: MultiProgress,
    bars: bool,
    /// The reason that was last printed for each waiting volume.
    reasons: BTreeMap<VolumeId, String>,
    /// False if the output is a document or a list of names, which is printed only at the end.
    is_table: bool,
}

impl Watch {
    fn new(format: Format) -> Self {
        Self {
            shown: BTreeMap::new(),
            screen: MultiProgress::with_draw_target(ProgressDrawTarget::stdout()),
            bars: format == Format::Table && std::io::stdout().is_terminal(),
            reasons: BTreeMap::new(),
            is_table: format == Format::Table,
        }
    }

    async fn follow(&mut self, context: &Context) -> Result<(), Failure> {
        let (mut version, mut progress) = (0, Progress::default());
        let mut deadline = Instant::now() + context.timeout;
        loop {
            let all = next_list(context, version, deadline).await?;
            version = all.version;
            self.show(&all);
            let mut has_progressed = progress.has_copied(&all);
            if all.running.is_empty() {
                let waiting_volumes = Waiting::of(context, &all).await?;
                if waiting_volumes.reasons.is_empty() {
                    return Ok(());
                }
                has_progressed |= progress.has_advanced(&waiting_volumes);
                self.print_reasons(waiting_volumes.reasons);
            }
            if has_progressed {
                deadline = Instant::now() + context.timeout;
            } else if Instant::now() >= deadline {
                return Err(self.timed_out(context, &all));
            }
        }
    }

    fn timed_out(&self, context: &Context, all: &Resilvers) -> Failure {
        let stalled = |r: &ResilverView| {
            let (volume, store) = (&r.volume_name, &r.store_name);
            format!(
                "the resilver of volume {volume} to {store} is stalled, see `ubsctl volume explain {volume}`"
            )
        };
        let reasons: Vec<String> = if all.running.is_empty() {
            self.reasons.values().cloned().collect()
        } else {
            all.running.iter().map(stalled).collect()
        };
        Failure::StillRunning(format!(
            "no resilver has made progress for {} s: {}",
            context.timeout.as_secs(),
            reasons.join("; ")
        ))
    }

    fn show(&mut self, all: &Resilvers) {
        if !self.is_table {
            return;
        }
        for r in &all.running {
            let (bars, screen) = (self.bars, &self.screen);
            let shown = self.shown.entry(key(r));
            shown
                .or_insert_with(|| ResilverDisplay::new(r, bars, screen))
                .update(r);
        }
        end_finished(&mut self.shown, all);
    }

    /// Prints the reason why each volume waits, if it has changed.
    fn print_reasons(&mut self, now: BTreeMap<VolumeId, String>) {
        for (volume, text) in &now {
            if !self.is_table || self.reasons.get(volume) == Some(text) {
                continue;
            }
            // Print above the progress bars, if there are any.
            if !self.bars || self.screen.println(text).is_err() {
                print_line(text);
            }
        }
        self.reasons = now;
    }
}

/// Waits for a list of resilvers that differs from `version`. At the deadline, returns the current list.
async fn next_list(
    context: &Context,
    version: u64,
    deadline: Instant,
) -> Result<Resilvers, Failure> {
    let filter = Filter {
        name: String::new(),
        version,
    };
    let changed = context.client.resilvers(filter);
    match tokio::time::timeout_at(deadline.into(), changed).await {
        Ok(changed) => Ok(changed?),
        Err(_) => Ok(context.client.resilvers(Filter::default()).await?),
    }
}

/// The volumes that are not fully replicated while no resilver is running.
#[derive(Default)]
struct Waiting {
    /// The reason for each volume.
    reasons: BTreeMap<VolumeId, String>,
    /// The progress notes of the volumes whose replicas are being compared.
    comparisons: Vec<String>,
}

impl Waiting {
    async fn of(context: &Context, resilvers: &Resilvers) -> Result<Self, Failure> {
        let volumes = context.client.volumes(named("")).await?.list;
        let stores = context.client.stores(named("")).await?.list;
        let stores = &stores;
        let admission = &Admission::of(&context.client.daemons().await?);
        let cluster = ClusterContext {
            resilvers,
            stores,
            admission,
            now_unix_ms: unix_ms(),
        };
        let mut it = Self::default();
        let is_active = |v: &&VolumeView| matches!(v.phase, Phase::Ready | Phase::RollingBack);
        for v in volumes.iter().filter(is_active).filter(|v| !v.open_access) {
            if !v.restores_from.is_empty() {
                it.reasons.insert(v.id, restore(v, cluster));
                continue;
            }
            let out: Vec<&SliceView> = v.slices.iter().filter(|s| !s.in_sync).collect();
            let mut problems = s3_replica::problems(v, unix_ms());
            problems.extend(out.iter().map(|s| out_of_sync(v, s, cluster)));
            // No holder takes an offline store of a detached volume out of sync.
            let offline = v
                .slices
                .iter()
                .filter(|s| s.in_sync && s.liveness == Liveness::Offline);
            problems.extend(offline.map(|s| {
                let remedy = format!("start its server, or see `ubsctl store show {}`", s.store);
                Problem::new(format!("{} is offline", s.store), remedy)
            }));
            if problems.is_empty() {
                continue;
            }
            let mut text = format!("volume {}", v.name);
            for problem in problems {
                text += &format!(": {}; {}", problem.description, problem.remedy);
            }
            let note = v.report.as_ref().map_or("", |r| &r.note);
            // storaged and clientd begin their reconciliation note with this word. Release 0.2 relies on it too.
            if note.starts_with("comparing") {
                text += &format!("; {note}");
                it.comparisons.push(note.to_owned());
            }
            it.reasons.insert(v.id, text);
        }
        Ok(it)
    }
}

/// Explains why the instant restore of a volume is not fetching data.
fn restore(v: &VolumeView, cluster: ClusterContext<'_>) -> String {
    let mut text = format!("volume {}", v.name);
    let problems = restore_problems(v, cluster);
    for problem in &problems {
        text += &format!(": {}; {}", problem.description, problem.remedy);
    }
    if problems.is_empty() {
        text += ": its restore from the backup is about to start";
    }
    text
}

fn end_finished(shown: &mut BTreeMap<Key, ResilverDisplay>, all: &Resilvers) {
    for (key_shown, shown) in shown {
        if shown.ended || all.running.iter().any(|r| key(r) == *key_shown) {
            continue;
        }
        match all.history.iter().find(|r| key(r) == *key_shown) {
            Some(r) => {
                shown.update(r);
                shown.end(&outcome_text(r));
            }
            None => shown.end(
                "ended with an unknown result, because the daemon that ran it is not reporting",
            ),
        }
    }
}

fn outcome_text(r: &ResilverView) -> String {
    let took_ms = r
        .report
        .ended_unix_ms
        .saturating_sub(r.report.started_unix_ms);
    match r.report.outcome {
        ResilverOutcome::Complete => {
            format!("complete: {} in {} ms", size(r.report.done_bytes), took_ms)
        }
        ResilverOutcome::Failed | ResilverOutcome::Running => "aborted; it will be retried".into(),
    }
}

/// The display of one resilver: a progress bar on a terminal, and otherwise a line whenever the percentage changes.
struct ResilverDisplay {
    bar: Option<ProgressBar>,
    title: String,
    last_percent: Option<u64>,
    ended: bool,
}

const BAR: &str = "{prefix}  [{bar:30}] {percent:>3} %  {bytes}/{total_bytes}  {msg}";

impl ResilverDisplay {
    fn new(r: &ResilverView, bars: bool, screen: &MultiProgress) -> Self {
        let title = format!("{} to {}", r.volume_name, r.store_name);
        let bar = bars.then(|| {
            let style =
                ProgressStyle::with_template(BAR).unwrap_or_else(|_| ProgressStyle::default_bar());
            let bar = screen.add(ProgressBar::new(r.report.total_bytes));
            bar.set_style(style.progress_chars("=> "));
            bar.set_prefix(title.clone());
            bar
        });
        Self {
            bar,
            title,
            last_percent: None,
            ended: false,
        }
    }

    fn update(&mut self, r: &ResilverView) {
        let report = r.report;
        let rate = rate_and_eta(&report);
        if let Some(bar) = &self.bar {
            bar.set_length(report.total_bytes);
            bar.set_position(report.done_bytes);
            bar.set_message(rate);
            return;
        }
        let percent = report.done_bytes * 100 / report.total_bytes.max(1);
        if self.last_percent == Some(percent) {
            return;
        }
        self.last_percent = Some(percent);
        let (done, total) = (size(report.done_bytes), size(report.total_bytes));
        let filled = usize::try_from(percent.min(100) * 30 / 100).unwrap_or(30);
        print_line(&format!(
            "{}  [{:30}] {percent:>3} %  {done} of {total}, {rate}",
            self.title,
            "=".repeat(filled)
        ));
    }

    fn end(&mut self, how: &str) {
        self.ended = true;
        match &self.bar {
            Some(bar) => bar.abandon_with_message(how.to_owned()),
            None => print_line(&format!("{}: {how}", self.title)),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use control_health::fixtures::{EMPTY_CLUSTER, volume};

    #[test]
    fn an_instant_restore_without_errors_is_expected_to_start() {
        let text = restore(&volume([true; 3]), EMPTY_CLUSTER);
        assert!(text.contains("about to start"), "{text}");
    }

    #[test]
    fn only_copied_data_counts_as_progress() {
        let mut progress = Progress::default();
        let mut has_copied = |started_unix_ms, done_bytes| {
            let running = vec![ResilverView {
                volume_name: "v".into(),
                store_name: "store-1 on s1".into(),
                report: ResilverReport {
                    volume: VolumeId([1; 16]),
                    store: ReplicaId(1),
                    started_unix_ms,
                    done_bytes,
                    total_bytes: 100,
                    bytes_per_s: 1,
                    outcome: ResilverOutcome::Running,
                    ended_unix_ms: 0,
                    generation: shardmap::units::Generation(0),
                },
            }];
            progress.has_copied(&Resilvers {
                running,
                ..EMPTY_CLUSTER.resilvers.clone()
            })
        };
        assert!(has_copied(1, 10) && has_copied(1, 20));
        assert!(!has_copied(1, 20), "stalled");
        assert!(!has_copied(2, 0), "restarted");
        assert!(has_copied(2, 5));
    }

    #[test]
    fn only_a_resilver_that_advances_has_a_remaining_time() {
        for (outcome, bytes_per_s, cell, seconds) in [
            (ResilverOutcome::Running, 10, "1 min 31 s", Some(91)),
            (ResilverOutcome::Running, 0, "-", None),
            (ResilverOutcome::Failed, 10, "-", None),
        ] {
            let row = row(&ResilverView {
                volume_name: "v".into(),
                store_name: "store-1 on s1".into(),
                report: ResilverReport {
                    volume: VolumeId([1; 16]),
                    store: ReplicaId(1),
                    started_unix_ms: 1,
                    done_bytes: 99,
                    total_bytes: 1000,
                    bytes_per_s,
                    outcome,
                    ended_unix_ms: 0,
                    generation: shardmap::units::Generation(0),
                },
            });
            assert_eq!(row.cells[6], cell);
            assert_eq!(row.json["etaSeconds"].as_u64(), seconds);
        }
    }

    #[test]
    fn the_remaining_time_has_at_most_two_units() {
        assert_eq!(
            [0, 45, 185, 7_625].map(eta),
            ["0 s", "45 s", "3 min 5 s", "2 h 7 min"]
        );
    }
}
