//! The benchmark report, as JSON and as a Markdown table.
//!
//! A *budget* is one benchmark, such as T1, and has a row for each case. A row can have an *aim*, which is the target
//! value, and a *floor*, which is the worst acceptable value. The *peer* is the baseline for comparison.

use super::paired::{Pairs, Ratio, median, ratio};
use super::prerequisites::Missing;
use crate::outcome::{Outcome, float};
use crate::store_metrics::StoreWork;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use tabled::builder::Builder;
use tabled::settings::Style;

/// The share of the machine's CPU time that unrelated processes may use before a sample counts as noisy.
pub(crate) const FOREIGN_SHARE_MAX: f64 = 0.15;

/// Measured values, by name.
pub(crate) type Figures = BTreeMap<&'static str, f64>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Bound {
    AtLeast,
    AtMost,
}

#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub(crate) name: String,
    pub(crate) ours: Option<Figures>,
    pub(crate) peer: Option<Figures>,
    pub(crate) ratio: Option<Ratio>,
    /// The value that is compared with the aim and the floor. If it is `None`, the ratio is compared.
    pub(crate) checked_value: Option<f64>,
    pub(crate) bound: Bound,
    pub(crate) aim: Option<f64>,
    pub(crate) floor: Option<f64>,
}

impl Row {
    /// Creates a row without measurements.
    pub(crate) fn new(name: impl Into<String>, aim: Option<f64>, floor: Option<f64>) -> Self {
        Self {
            name: name.into(),
            ours: None,
            peer: None,
            ratio: None,
            checked_value: None,
            bound: Bound::AtLeast,
            aim,
            floor,
        }
    }

    /// Creates a row with a single value, which must not exceed `aim`.
    pub(crate) fn at_most(name: impl Into<String>, value: f64, aim: Option<f64>) -> Self {
        Self {
            ours: Some(Figures::from([("value", value)])),
            checked_value: aim.map(|_| value),
            bound: Bound::AtMost,
            ..Self::new(name, aim, None)
        }
    }

    /// Creates a row with a single value, which must reach `aim`.
    pub(crate) fn at_least(name: impl Into<String>, value: f64, aim: Option<f64>) -> Self {
        Self {
            bound: Bound::AtLeast,
            ..Self::at_most(name, value, aim)
        }
    }

    /// Returns true if unrelated processes used so much CPU time that the figures are unreliable.
    fn is_noisy(&self) -> bool {
        let share = |of: &Option<Figures>| of.as_ref()?.get("foreign_share").copied();
        let shares = [share(&self.ours), share(&self.peer)];
        shares
            .into_iter()
            .flatten()
            .any(|share| share > FOREIGN_SHARE_MAX)
    }

    /// Returns a short text that says whether the aim and the floor were met.
    fn verdict(&self) -> &'static str {
        let Some(found) = self.checked_value.or(self.ratio.map(|ratio| ratio.median)) else {
            return if self.aim.is_some() {
                "not checked"
            } else {
                ""
            };
        };
        let misses = |wanted: Option<f64>| {
            wanted.is_some_and(|wanted| match self.bound {
                Bound::AtLeast => found < wanted,
                Bound::AtMost => found > wanted,
            })
        };
        match (misses(self.floor), misses(self.aim), self.aim) {
            (true, ..) => "past the floor",
            (false, true, _) => "short of the aim",
            (false, false, Some(_)) => "met",
            (false, false, None) => "",
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Budget {
    /// The benchmark's ID, such as T1.
    pub(crate) key: &'static str,
    pub(crate) what: &'static str,
    pub(crate) against: &'static str,
    pub(crate) rows: Vec<Row>,
    /// The reason why the measurement or its baseline is missing.
    pub(crate) absent: Option<String>,
    /// The benchmark was attempted and failed. `absent` has the error.
    pub(crate) failed: bool,
}

impl Budget {
    pub(crate) const fn of(
        key: &'static str,
        what: &'static str,
        against: &'static str,
        rows: Vec<Row>,
    ) -> Self {
        Self {
            key,
            what,
            against,
            rows,
            absent: None,
            failed: false,
        }
    }

    /// Creates a budget from the result of a benchmark. Any error other than a [`Missing`] prerequisite is a failure.
    pub(crate) fn measured(
        key: &'static str,
        what: &'static str,
        against: &'static str,
        result: anyhow::Result<Vec<Row>>,
    ) -> Self {
        match result {
            Ok(rows) => Self::of(key, what, against, rows),
            Err(reason) => Self {
                failed: !reason.is::<Missing>(),
                ..Self::absent(key, what, against, &format!("{reason:#}"))
            },
        }
    }

    /// Creates a budget that was not measured, with the reason.
    pub(crate) fn absent(
        key: &'static str,
        what: &'static str,
        against: &'static str,
        reason: &str,
    ) -> Self {
        Self {
            absent: Some(reason.to_owned()),
            ..Self::of(key, what, against, Vec::new())
        }
    }

    fn json(&self) -> Value {
        let column = |of: &dyn Fn(&Row) -> Option<Value>| {
            let found: Map<String, Value> = self
                .rows
                .iter()
                .filter_map(|row| Some((row.name.clone(), of(row)?)))
                .collect();
            if found.is_empty() {
                Value::Null
            } else {
                Value::Object(found)
            }
        };
        json!({
            "what": self.what,
            "against": self.against,
            "ours": column(&|row| row.ours.as_ref().map(|figures| json!(figures))),
            "peer": column(&|row| row.peer.as_ref().map(|figures| json!(figures))),
            "ratio": column(&|row| row.ratio.map(|ratio| json!(ratio))),
            "judged": column(&|row| row.checked_value.map(|judged| json!(judged))),
            "aim": column(&|row| row.aim.map(|aim| json!(aim))),
            "floor": column(&|row| row.floor.map(|floor| json!(floor))),
            "noisy": column(&|row| row.is_noisy().then_some(json!(true))),
            "absent": self.absent,
            "failed": self.failed,
        })
    }
}

pub(crate) fn document(budgets: &[Budget], about: Value) -> Value {
    let mut document = Map::new();
    document.insert("apiVersion".into(), json!("ublkstor/v1"));
    document.insert("kind".into(), json!("BenchReport"));
    document.insert("about".into(), about);
    for budget in budgets {
        document.insert(budget.key.into(), budget.json());
    }
    Value::Object(document)
}

pub(crate) fn markdown(budgets: &[Budget]) -> String {
    let mut table = Builder::default();
    table.push_record([
        "budget",
        "case",
        "ours",
        "peer",
        "ratio",
        "aim [floor]",
        "verdict",
    ]);
    let mut notes = Vec::new();
    for budget in budgets {
        for row in &budget.rows {
            table.push_record([
                format!("{} {}", budget.key, budget.what),
                row.name.clone(),
                row.ours.as_ref().map_or_else(String::new, brief),
                row.peer.as_ref().map_or_else(String::new, brief),
                row.ratio.map_or_else(String::new, |r| {
                    format!("{:.2} ({:.2}–{:.2})", r.median, r.min, r.max)
                }),
                bounds(row),
                match (row.verdict(), row.is_noisy()) {
                    ("", _) => String::new(),
                    (verdict, true) => format!("{verdict} (noisy)"),
                    (verdict, false) => verdict.to_owned(),
                },
            ]);
        }
        if let Some(reason) = &budget.absent {
            let failed = if budget.failed { "FAILED: " } else { "" };
            notes.push(format!(
                "- {} {} (against {}): {failed}{reason}",
                budget.key, budget.what, budget.against
            ));
        }
    }
    let mut parts = vec![table.build().with(Style::markdown()).to_string()];
    parts.extend(costs(budgets));
    if !notes.is_empty() {
        parts.push(format!(
            "Not measured, or without a peer:\n{}",
            notes.join("\n")
        ));
    }
    parts.join("\n\n") + "\n"
}

/// The columns of the table of costs, and their figures. CPU seconds per million are microseconds per request.
const COSTS: [(&str, &str); 7] = [
    ("device reads", "device_reads_per_io"),
    ("device writes", "device_writes_per_io"),
    ("blocks written", "device_blocks_per_io"),
    ("device flushes", "device_flushes_per_io"),
    ("load CPU µs", "load_cpu_s_per_mio"),
    ("client CPU µs", "client_cpu_s_per_mio"),
    ("server CPU µs", "target_cpu_s_per_mio"),
];

/// Returns a table of the costs per request, for the rows that count device operations.
fn costs(budgets: &[Budget]) -> Option<String> {
    let mut table = Builder::default();
    let titles = ["budget", "case", "side"].into_iter();
    table.push_record(titles.chain(COSTS.map(|(title, _)| title)));
    let is_counted = |figures: &Figures| figures.contains_key("device_writes_per_io");
    for budget in budgets {
        let rows = budget.rows.iter();
        for row in rows.filter(|row| row.ours.as_ref().is_some_and(is_counted)) {
            for (side, figures) in [("ours", &row.ours), ("peer", &row.peer)] {
                let Some(figures) = figures else { continue };
                let cell = |name| figures.get(name).map(|value| format!("{value:.2}"));
                let cells = COSTS.map(|(_, name)| cell(name).unwrap_or_default());
                let names = [budget.key, &row.name, side].map(str::to_owned);
                table.push_record(names.into_iter().chain(cells));
            }
        }
    }
    (table.count_records() > 1).then(|| {
        let table = table.build().with(Style::markdown()).to_string();
        format!("Costs per request, summed over all replicas:\n\n{table}")
    })
}

fn bounds(row: &Row) -> String {
    let sign = match row.bound {
        Bound::AtLeast => '≥',
        Bound::AtMost => '≤',
    };
    match (row.aim, row.floor) {
        (Some(aim), Some(floor)) => format!("{sign} {aim} [{floor}]"),
        (Some(aim), None) => format!("{sign} {aim}"),
        (None, _) => String::new(),
    }
}

/// Formats the most important figures for one table cell.
fn brief(figures: &Figures) -> String {
    let mut parts = Vec::new();
    let mut add = |name: &str, show: &dyn Fn(f64) -> String| {
        if let Some(value) = figures.get(name) {
            parts.push(show(*value));
        }
    };
    if figures.get("bs").is_some_and(|bs| *bs > 65_536.0) {
        add("mb_per_s", &|v| format!("{v:.0} MB/s"));
    } else {
        add("iops", &thousands);
    }
    add("p50_us", &|v| format!("p50 {v:.0} µs"));
    add("p99_us", &|v| format!("p99 {v:.0} µs"));
    add("value", &|v| format!("{v:.3}"));
    add("value_min", &|v| format!("min {v:.3}"));
    add("value_max", &|v| format!("max {v:.3}"));
    parts.join(", ")
}

fn thousands(iops: f64) -> String {
    if iops >= 100_000.0 {
        format!("{:.0} k IOPS", iops / 1e3)
    } else if iops < 1000.0 {
        format!("{iops:.0} IOPS")
    } else {
        format!("{:.1} k IOPS", iops / 1e3)
    }
}

/// Returns the median of each figure over the samples.
pub(crate) fn figures(samples: &[Outcome]) -> Option<Figures> {
    let first = samples.first()?;
    let middle = |of: &dyn Fn(&Outcome) -> f64| {
        median(&samples.iter().map(of).collect::<Vec<_>>()).unwrap_or_default()
    };
    let mut figures = Figures::from([
        ("bs", f64::from(first.bs)),
        ("iops", middle(&|o| o.iops)),
        ("mb_per_s", middle(&|o| o.mb_per_s)),
        ("p50_us", middle(&Outcome::p50_us)),
        ("p99_us", middle(&Outcome::p99_us)),
        ("load_cpu_s_per_mio", middle(&|o| o.cpu_s_per_mio)),
        ("load_enters_per_io", middle(&|o| o.enters_per_io)),
        ("foreign_share", middle(&|o| o.foreign_share)),
    ]);
    if first.peer_cpu_s_per_mio.is_some() {
        let target = middle(&|o| o.peer_cpu_s_per_mio.unwrap_or_default());
        figures.insert("target_cpu_s_per_mio", target);
    }
    let counted = samples
        .iter()
        .filter_map(|o| Some(device_figures(&o.stores?, o.ios)));
    figures.extend(medians(&counted.collect::<Vec<_>>()).unwrap_or_default());
    Some(figures)
}

/// Returns the work of the stores per request.
pub(crate) fn device_figures(work: &StoreWork, ios: u64) -> Figures {
    let per_io = |count: u64| float(count) / float(ios.max(1));
    Figures::from([
        ("device_reads_per_io", per_io(work.device_reads)),
        ("device_writes_per_io", per_io(work.device_writes)),
        ("device_blocks_per_io", per_io(work.device_blocks())),
        ("device_flushes_per_io", per_io(work.device_flushes)),
        ("journal_commits_per_io", per_io(work.journal_commits)),
        ("marks_per_io", per_io(work.marks)),
        ("first_writes_per_io", per_io(work.first_writes)),
    ])
}

/// Returns the median of each figure that the first sample has.
pub(crate) fn medians(samples: &[Figures]) -> Option<Figures> {
    let middle = |name: &&'static str| {
        let values: Vec<f64> = samples
            .iter()
            .filter_map(|s| s.get(name).copied())
            .collect();
        Some((*name, median(&values)?))
    };
    samples.first()?.keys().map(middle).collect()
}

/// Builds a row that compares the IOPS of two sides. Every sample must have the figure `iops`.
pub(crate) fn iops_row(name: impl Into<String>, samples: &Pairs<Figures>, aim: Option<f64>) -> Row {
    let iops = |side: &[Figures]| side.iter().map(|s| s["iops"]).collect::<Vec<_>>();
    Row {
        ours: medians(&samples.a),
        peer: medians(&samples.b),
        ratio: ratio(&iops(&samples.a), &iops(&samples.b)),
        ..Row::new(name, aim, None)
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn row(found: f64, bound: Bound) -> Row {
        let ratio = Ratio {
            median: found,
            min: found,
            max: found,
            pairs: 1,
        };
        Row {
            ratio: Some(ratio),
            bound,
            ours: Some(Figures::from([("iops", 1234.0), ("p50_us", 7.0)])),
            ..Row::new("randread 4k QD1", Some(1.0), Some(0.9))
        }
    }

    #[test]
    fn verdicts_distinguish_aim_and_floor() {
        for (found, verdict) in [
            (1.0, "met"),
            (0.95, "short of the aim"),
            (0.8, "past the floor"),
        ] {
            assert_eq!(row(found, Bound::AtLeast).verdict(), verdict, "{found}");
        }
        let at_most = Row {
            floor: Some(1.2),
            ..row(1.1, Bound::AtMost)
        };
        assert_eq!(at_most.verdict(), "short of the aim");
        assert_eq!(
            Row {
                ratio: None,
                ..at_most
            }
            .verdict(),
            "not checked"
        );
    }

    #[test]
    fn figures_taken_on_a_busy_machine_are_marked() {
        let busy = |share| {
            let ours = Figures::from([("iops", 1.0), ("foreign_share", share)]);
            let rows = vec![Row {
                ours: Some(ours),
                ..row(1.0, Bound::AtLeast)
            }];
            Budget {
                rows,
                ..Budget::absent("T1", "w", "p", "no peer")
            }
        };
        assert!(markdown(&[busy(0.2)]).contains("met (noisy)"));
        assert!(!markdown(&[busy(0.1)]).contains("noisy"));
        assert_eq!(busy(0.1).json()["noisy"], Value::Null);
    }

    #[test]
    fn a_missing_measurement_is_null_and_has_a_reason() {
        let budgets = [
            Budget {
                rows: vec![row(1.0, Bound::AtLeast)],
                ..Budget::absent("T1", "w", "p", "no peer")
            },
            Budget::absent("T9", "w", "p", "later"),
        ];
        let document = document(&budgets, json!({}));
        assert_eq!(
            document["T1"]["ours"]["randread 4k QD1"]["iops"],
            json!(1234.0)
        );
        assert_eq!(
            document["T1"]["ratio"]["randread 4k QD1"]["median"],
            json!(1.0)
        );
        assert_eq!(document["T1"]["peer"], Value::Null);
        for column in ["ours", "peer", "ratio", "aim", "floor"] {
            assert_eq!(document["T9"][column], Value::Null);
        }
        assert_eq!(document["T9"]["absent"], json!("later"));
    }

    #[test]
    fn an_error_is_a_failure_unless_a_prerequisite_is_missing() {
        let budget = |error| Budget::measured("T20", "w", "p", Err(error));
        let broken = budget(anyhow::anyhow!("a request failed"));
        assert_eq!(broken.json()["failed"], json!(true));
        assert!(markdown(&[broken]).contains("FAILED: a request failed"));
        let missing = budget(anyhow::Error::new(Missing("no fio".into())).context("T20"));
        assert_eq!(
            (missing.failed, missing.absent.as_deref()),
            (false, Some("T20: no fio"))
        );
    }

    #[test]
    fn counted_rows_appear_in_the_table_of_costs() {
        let sample = |iops, device_writes| {
            let work = StoreWork {
                device_writes,
                ..StoreWork::default()
            };
            let mut figures = device_figures(&work, 100);
            figures.insert("iops", iops);
            figures
        };
        let samples = Pairs {
            a: vec![sample(10.0, 300), sample(30.0, 900), sample(20.0, 325)],
            b: vec![Figures::from([("iops", 10.0)]); 3],
        };
        let counted = iops_row("case", &samples, None);
        assert_eq!(counted.ratio.map(|ratio| ratio.median), Some(2.0));
        let table = |row| costs(&[Budget::of("T17", "w", "p", vec![row])]);
        assert!(table(counted).unwrap().contains("| 3.25 "));
        assert_eq!(table(row(1.0, Bound::AtLeast)), None);
    }

    #[test]
    fn the_table_is_markdown_with_a_line_per_case() {
        let budget = Budget {
            rows: vec![row(1.0, Bound::AtLeast)],
            ..Budget::absent("T1", "w", "p", "no peer")
        };
        let text = markdown(&[budget]);
        let line = text
            .lines()
            .find(|line| line.contains("randread"))
            .expect("a line");
        assert!(
            line.starts_with('|') && line.contains("1.2 k IOPS") && line.contains("≥ 1 [0.9]"),
            "{line}"
        );
        assert!(text.contains("- T1 w (against p): no peer"));
    }
}
