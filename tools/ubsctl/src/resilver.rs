//! `ubsctl resilver …`: lists and follows resilvers, which copy missed data to out-of-sync replicas.

use crate::context::Context;
use crate::explain::{not_restored, out_of_sync};
use crate::failure::Failure;
use crate::find::named;
use crate::output::{Format, Row, print_list, say, size, time};
use crate::room::lacks_room;
use crate::survey::Around;
use clap::Subcommand;
use control_api::{
    Filter, Liveness, ResilverOutcome, ResilverView, Resilvers, SliceView, VolumeView,
};
use control_state::Phase;
use documents::resilver::{eta_s, state, to_json};
use indicatif::{MultiProgress, ProgressBar, ProgressDrawTarget, ProgressStyle};
use shardmap::units::{StoreId, VolumeId};
use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::Instant;

#[derive(Subcommand)]
pub(crate) enum Verb {
    /// List the running resilvers, and those that have finished since metad's leader last changed.
    #[command(visible_alias = "list")]
    Ls {
        /// Follow the resilvers until every volume is fully replicated. Exits with code 4 if no resilver can start
        /// within --timeout, for example because a store stays offline.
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
        json: to_json(r),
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

/// Identifies a resilver by its volume, its target store and its start time.
type Key = (VolumeId, StoreId, u64);

fn key(r: &ResilverView) -> Key {
    (r.report.volume, r.report.store, r.report.started_unix_ms)
}

/// Shows the progress of resilvers until every volume is fully replicated.
async fn watch(context: &Context) -> Result<(), Failure> {
    let mut seen = Seen::new(context.format);
    let watched = context.interrupts.during(seen.follow(context)).await;
    watched.unwrap_or_else(|| {
        let text = "resilvers go on without being watched; see `ubsctl resilver ls`";
        Err(Failure::StillGoing(text.into()))
    })
}

/// The state of the `--watch` display.
struct Seen {
    shown: BTreeMap<Key, Shown>,
    screen: MultiProgress,
    bars: bool,
    /// The reason that was last printed for each waiting volume.
    said: BTreeMap<VolumeId, String>,
    /// Since when no resilver has been running or has been expected to start.
    stuck_since: Option<Instant>,
}

impl Seen {
    fn new(format: Format) -> Self {
        Self {
            shown: BTreeMap::new(),
            screen: MultiProgress::with_draw_target(ProgressDrawTarget::stdout()),
            bars: format == Format::Table && std::io::stdout().is_terminal(),
            said: BTreeMap::new(),
            stuck_since: None,
        }
    }

    async fn follow(&mut self, context: &Context) -> Result<(), Failure> {
        let mut version = 0;
        loop {
            let all = match self.news(context, version).await? {
                Some(all) => all,
                None => context.client.resilvers(Filter::default()).await?,
            };
            version = all.version;
            for r in &all.running {
                let (bars, screen) = (self.bars, &self.screen);
                let shown = self.shown.entry(key(r));
                shown
                    .or_insert_with(|| Shown::new(r, bars, screen))
                    .update(r);
            }
            end_finished(&mut self.shown, &all);
            if !all.running.is_empty() {
                self.stuck_since = None;
                continue;
            }
            let missing = Missing::of(context, &all).await?;
            if missing.said.is_empty() {
                if self.shown.is_empty() {
                    say("every volume is in sync: there is nothing to resilver");
                }
                return Ok(());
            }
            self.tell(missing.said);
            if missing.comes {
                self.stuck_since = None;
            } else if self.stuck_since.get_or_insert_with(Instant::now).elapsed() >= context.timeout
            {
                let left: Vec<&str> = self.said.values().map(String::as_str).collect();
                return Err(Failure::StillGoing(format!(
                    "not every volume is whole: {}",
                    left.join("; ")
                )));
            }
        }
    }

    /// Waits for a list of resilvers that differs from `version`. Returns `None` if the timeout since `stuck_since`
    /// expires first.
    async fn news(&self, context: &Context, version: u64) -> Result<Option<Resilvers>, Failure> {
        let filter = Filter {
            name: String::new(),
            version,
        };
        let news = context.client.resilvers(filter);
        let Some(since) = self.stuck_since else {
            return Ok(Some(news.await?));
        };
        let left = context.timeout.saturating_sub(since.elapsed());
        let news = tokio::time::timeout(left, news).await;
        news.map_or(Ok(None), |news| news.map(Some).map_err(Into::into))
    }

    /// Prints the reason why each volume waits, if it has changed.
    fn tell(&mut self, now: BTreeMap<VolumeId, String>) {
        for (volume, text) in &now {
            if self.said.get(volume) == Some(text) {
                continue;
            }
            // Print above the progress bars, if there are any.
            if !self.bars || self.screen.println(text).is_err() {
                say(text);
            }
        }
        self.said = now;
    }
}

/// The volumes that are not fully replicated while no resilver is running. `said` has the reason for each, and `comes`
/// is true if a resilver or restore is expected to start.
struct Missing {
    said: BTreeMap<VolumeId, String>,
    comes: bool,
}

impl Missing {
    async fn of(context: &Context, resilvers: &Resilvers) -> Result<Self, Failure> {
        let volumes = context.client.volumes(named("")).await?.list;
        let stores = context.client.stores(named("")).await?.list;
        let stores = &stores;
        let around = Around { resilvers, stores };
        let mut it = Self {
            said: BTreeMap::new(),
            comes: false,
        };
        let there = |v: &&VolumeView| matches!(v.phase, Phase::Ready | Phase::RollingBack);
        for v in volumes.iter().filter(there).filter(|v| !v.open_access) {
            if !v.restores_from.is_empty() {
                let (text, comes) = restore(v, around);
                it.comes |= comes;
                it.said.insert(v.id, text);
                continue;
            }
            let out: Vec<&SliceView> = v.slices.iter().filter(|s| !s.in_sync).collect();
            if out.is_empty() {
                continue;
            }
            let somebody = !v.held_by.is_empty() || !v.maintained_by.is_empty();
            let may_come = |s: &&SliceView| {
                s.liveness < Liveness::Suspect && lacks_room(v, s, around).is_none()
            };
            it.comes |= somebody && out.iter().any(may_come);
            let mut text = format!("volume {}", v.name);
            for matter in out.iter().map(|s| out_of_sync(v, s, around)) {
                text += &format!(": {}; {}", matter.what, matter.cure);
            }
            let note = v.report.as_ref().map_or("", |r| &r.note);
            if note.starts_with("comparing") {
                text += &format!("; {note}");
            }
            it.said.insert(v.id, text);
        }
        Ok(it)
    }
}

/// Explains why the instant restore of a volume is not fetching data, and returns whether it is expected to start.
fn restore(v: &VolumeView, around: Around<'_>) -> (String, bool) {
    let mut text = format!("volume {}", v.name);
    let troubles = not_restored(v, around);
    for matter in &troubles {
        text += &format!(": {}; {}", matter.what, matter.cure);
    }
    if troubles.is_empty() {
        text += ": what it is restored from is about to come";
    }
    let is_there = |s: &SliceView| s.liveness < Liveness::Suspect;
    (text, troubles.is_empty() && v.slices.iter().all(is_there))
}

fn end_finished(shown: &mut BTreeMap<Key, Shown>, all: &Resilvers) {
    for (key_shown, shown) in shown {
        if shown.ended || all.running.iter().any(|r| key(r) == *key_shown) {
            continue;
        }
        match all.history.iter().find(|r| key(r) == *key_shown) {
            Some(r) => {
                shown.update(r);
                shown.end(&verdict(r));
            }
            None => shown.end("ended; who did it does not report"),
        }
    }
}

fn verdict(r: &ResilverView) -> String {
    let took_ms = r
        .report
        .ended_unix_ms
        .saturating_sub(r.report.started_unix_ms);
    match r.report.outcome {
        ResilverOutcome::Complete => {
            format!("complete: {} in {} ms", size(r.report.done_bytes), took_ms)
        }
        ResilverOutcome::Failed | ResilverOutcome::Running => "given up for now".into(),
    }
}

/// The display of one resilver: a progress bar on a terminal, and otherwise a line whenever the percentage changes.
struct Shown {
    bar: Option<ProgressBar>,
    title: String,
    last_percent: Option<u64>,
    ended: bool,
}

const BAR: &str = "{prefix}  [{bar:30}] {percent:>3} %  {bytes}/{total_bytes}  {msg}";

impl Shown {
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
        let mut rate = format!("{}/s", size(report.bytes_per_s));
        if let Some(left) = eta_s(&report) {
            rate += &format!(", {} left", eta(left));
        }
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
        say(&format!(
            "{}  [{:30}] {percent:>3} %  {done} of {total}, {rate}",
            self.title,
            "=".repeat(filled)
        ));
    }

    fn end(&mut self, how: &str) {
        self.ended = true;
        match &self.bar {
            Some(bar) => bar.abandon_with_message(how.to_owned()),
            None => say(&format!("{}: {how}", self.title)),
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;
    use crate::explain::test::{AROUND, volume};

    #[test]
    fn an_instant_restore_is_expected_to_start_if_its_servers_are_online() {
        let (text, comes) = restore(&volume([true; 3]), AROUND);
        assert!(comes && text.contains("about to come"), "{text}");
        assert!(!restore(&volume([true, true, false]), AROUND).1);
    }

    #[test]
    fn the_remaining_time_has_at_most_two_units() {
        assert_eq!(
            [0, 45, 185, 7_625].map(eta),
            ["0 s", "45 s", "3 min 5 s", "2 h 7 min"]
        );
    }
}
