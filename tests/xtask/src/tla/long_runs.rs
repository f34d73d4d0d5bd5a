//! Maintains `tla/long-runs.md`, the table of the large configurations that have passed.
//!
//! The table is committed, so that runs in different clones add up. Each row has a hash of its module and
//! configuration, and counts only while those are unchanged.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::Path;

use anyhow::{Context, Result, bail};

use super::checkpoint::read_or_empty;
use super::checks::{self, Check, Expected, Set};
use super::outcome::Figures;

pub(super) const PATH: &str = "tla/long-runs.md";
const INTRODUCTION: &str = "# Finished long runs

TLC has explored all states of these configurations, and has found no violation.
The [long runs](README.md#long-runs) maintain this table.
The last column is a hash of the module and its configuration.

| model | configuration | generated states | distinct states | depth | CPU seconds | input |
|---|---|---|---|---|---|---|
";

/// Identifies exactly what TLC has checked.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Input {
    module: String,
    name: String,
    hash: String,
}

type Runs = BTreeMap<Input, Figures>;

impl Input {
    pub(super) fn of(root: &Path, check: &Check) -> Result<Self> {
        let text = check.read_model(root)? + &check.read_config(root)?;
        Ok(Self {
            module: check.module.clone(),
            name: check.name.clone(),
            hash: format!("{:016x}", xxhash_rust::xxh3::xxh3_64(text.as_bytes())),
        })
    }
}

/// Returns the recorded run of a configuration, unless its model or constants have changed since.
pub(super) fn find(root: &Path, input: &Input) -> Result<Option<Figures>> {
    let _lock = lock(root)?;
    Ok(read(root)?.remove(input))
}

/// Adds a run if it has passed, and removes the runs of earlier models and constants.
pub(super) fn update(root: &Path, input: Input, passed: Option<&Figures>) -> Result<()> {
    let _lock = lock(root)?;
    let mut runs = read(root)?;
    runs.extend(passed.map(|figures| (input, figures.clone())));
    let checks = checks::read(root)?;
    let wanted = checks
        .iter()
        .filter(|c| c.set == Set::Long && c.expected == Expected::Pass)
        .map(|c| Input::of(root, c))
        .collect::<Result<Vec<_>>>()?;
    std::fs::write(root.join(PATH), page(runs, &wanted)).context(PATH)
}

/// Excludes other threads and runners until the result is dropped.
fn lock(root: &Path) -> Result<File> {
    let directory = File::open(root.join("tla")).context("cannot open the directory tla")?;
    directory.lock().context("cannot lock the directory tla")?;
    Ok(directory)
}

fn read(root: &Path) -> Result<Runs> {
    parse(&read_or_empty(&root.join(PATH))?)
}

fn parse(page: &str) -> Result<Runs> {
    let rows = page.lines().zip(1..).filter(|(l, _)| l.starts_with("| `"));
    rows.map(|(row, number)| parse_row(row).with_context(|| format!("{PATH}:{number}")))
        .collect()
}

fn parse_row(row: &str) -> Result<(Input, Figures)> {
    let row = row.replace([' ', '`'], "");
    let cells: Vec<_> = row.trim_matches('|').split('|').collect();
    let [module, name, states, distinct, depth, seconds, hash] = cells[..] else {
        bail!("expected 7 columns; correct or delete the row");
    };
    let input = Input {
        module: module.to_owned(),
        name: name.to_owned(),
        hash: hash.to_owned(),
    };
    let figures = Figures {
        states: states.parse()?,
        distinct: distinct.parse()?,
        depth: depth.to_owned(),
        seconds: seconds.parse()?,
    };
    Ok((input, figures))
}

/// Formats the runs that are `wanted` and their total, and names the configurations that lack a run.
fn page(mut runs: Runs, wanted: &[Input]) -> String {
    runs.retain(|input, _| wanted.contains(input));
    let mut page = INTRODUCTION.to_owned();
    for (input, run) in &runs {
        page += &format!(
            "| `{}` | `{}` | {} | {} | {} | {:.0} | `{}` |\n",
            input.module,
            input.name,
            grouped(run.states),
            grouped(run.distinct),
            run.depth,
            run.seconds,
            input.hash
        );
    }
    page += &format!(
        "| total | | {} | {} | | {:.0} | |\n",
        grouped(runs.values().map(|r| r.states).sum()),
        grouped(runs.values().map(|r| r.distinct).sum()),
        runs.values().map(|r| r.seconds.round()).sum::<f64>()
    );
    let missing = wanted.iter().filter(|input| !runs.contains_key(input));
    for (index, input) in missing.enumerate() {
        if index == 0 {
            page += "\nThese configurations have no finished run:\n\n";
        }
        page += &format!("- `{}` `{}`\n", input.module, input.name);
    }
    page
}

/// Formats a number in groups of three digits.
fn grouped(number: u64) -> String {
    match number / 1_000 {
        0 => number.to_string(),
        thousands => format!("{} {:03}", grouped(thousands), number % 1_000),
    }
}

#[cfg(test)]
mod test {
    use super::*;

    fn input(name: &str, hash: &str) -> Input {
        Input {
            module: "M".to_owned(),
            name: name.to_owned(),
            hash: hash.to_owned(),
        }
    }

    fn runs(inputs: &[Input]) -> Runs {
        let figures = Figures {
            states: 1_002_003,
            distinct: 40,
            depth: "7".to_owned(),
            seconds: 5.0,
        };
        let run = |input: &Input| (input.clone(), figures.clone());
        inputs.iter().map(run).collect()
    }

    #[test]
    fn the_page_counts_only_runs_of_the_current_input() {
        let recorded = [input("a", "1"), input("b", "1"), input("c", "1")];
        let wanted = [input("a", "1"), input("b", "1"), input("c", "2")];
        let page = page(runs(&recorded), &wanted);
        assert!(page.contains("| total | | 2 004 006 | 80 | | 10 | |\n"));
        assert!(page.ends_with("no finished run:\n\n- `M` `c`\n"), "{page}");
        assert_eq!(parse(&page).unwrap(), runs(&recorded[..2]));
    }

    #[test]
    fn a_damaged_row_is_named() {
        let error = parse("text\n| `M` | `a` | 1 |").unwrap_err();
        assert_eq!(error.to_string(), "tla/long-runs.md:2");
    }

    #[test]
    fn the_committed_page_has_only_runs_of_the_current_models() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut outdated = read(&root).unwrap();
        for check in checks::read(&root).unwrap() {
            outdated.remove(&Input::of(&root, &check).unwrap());
        }
        assert!(
            outdated.is_empty(),
            "run `cargo xtask tla --long --limit-s 0 --only MODULE` to remove these: {outdated:?}"
        );
    }
}
