//! Keeps `docs/internals/mechanisms.md`, which lists the safety mechanisms of the protocols, consistent with the code.
//! Every name in its tables must exist, and every mechanism that a TLA+ model or the simulator disables must have a
//! row.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// The heading of each table, and the models whose mechanisms the table lists.
const TABLES: [(&str, &[&str]); 17] = [
    (
        "## Replication",
        &["ReplicatedShard", "ResilverRecovery", "ResendWrites"],
    ),
    ("## Checksums and crash recovery", &["CrashIntegrity"]),
    ("## Held slices", &["HeldSlices"]),
    ("## Full stores", &["FullStores"]),
    ("## Volumes that move", &["MetadShardDispatcher"]),
    ("## The leader and its log", &[]),
    ("## Adoption after a restore of metad", &["Adoption"]),
    ("## Members of metad", &["MetadRaftRecover"]),
    ("## Backups of an S3 replica", &[]),
    ("## The ublk device", &["UblkDrv"]),
    ("## Generations in a store", &["MergeForward"]),
    ("## Images of a running server", &["LiveImage"]),
    ("## Durable checksums", &["ChecksumIntents"]),
    ("## Data in the journal", &["JournaledData"]),
    ("## Packed cells", &["Packing"]),
    ("## S3 slices", &["OffloadedSlice", "ResilverRecovery"]),
    ("## Access control", &[]),
];
const COLUMNS: usize = 5;
const MODEL: usize = 2;
const CANARY: usize = 3;

pub(super) fn read(path: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let path = root.join(path);
    fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// Returns the texts between backticks.
fn quoted(cell: &str) -> impl Iterator<Item = &str> {
    cell.split('`').skip(1).step_by(2)
}

/// The cells of each row of the first table after a heading.
fn rows<'a>(text: &'a str, heading: &str) -> Vec<Vec<&'a str>> {
    let (_, rest) = text.split_once(heading).expect("the heading exists");
    let lines = rest.lines().skip_while(|l| !l.starts_with('|'));
    let table = lines.take_while(|l| l.starts_with('|'));
    table
        .skip(2)
        .map(|line| line.trim_matches('|').split('|').map(str::trim).collect())
        .collect()
}

/// Whether some row has the name in that column.
fn is_named(rows: &[Vec<&str>], column: usize, name: &str) -> bool {
    let mut cells = rows.iter().map(|row| row[column]);
    cells.any(|cell| quoted(cell).any(|quoted| quoted == name))
}

/// All files of the tree.
pub(super) fn files() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let (mut files, mut folders) = (Vec::new(), vec![root]);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder).expect("the directory is readable") {
            let path = entry.expect("the directory entry is readable").path();
            let name = path.file_name().and_then(|n| n.to_str()).unwrap_or("");
            if path.is_dir() {
                if name != "target" && !name.starts_with('.') {
                    folders.push(path);
                }
            } else {
                files.push(path);
            }
        }
    }
    files
}

/// Names of all Rust tests in the tree, and of the scripts that CI runs in a VM.
fn tests() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for path in files() {
        let name = path.file_name().and_then(|n| n.to_str()).unwrap_or("");
        if name.ends_with(".rs") {
            let text = fs::read_to_string(&path).expect("source files are UTF-8");
            names.extend(tests_of(&text));
        } else if let Some(script) = name.strip_suffix(".sh")
            && path
                .parent()
                .is_some_and(|f| f.ends_with("tests/vm/scripts"))
        {
            names.insert(script.to_owned());
        }
    }
    names
}

/// Returns the names of the functions that have a `#[test]` attribute, including those in `proptest!`.
fn tests_of(text: &str) -> Vec<String> {
    let mut names = Vec::new();
    let mut marked = false;
    for line in text.lines().map(str::trim) {
        if line == "#[test]" {
            marked = true;
        } else if let Some(rest) = line.strip_prefix("fn ").filter(|_| marked) {
            names.push(rest.split(['(', '<']).next().unwrap_or("").to_owned());
            marked = false;
        }
    }
    names
}

struct Configuration<'a> {
    module: &'a str,
    set: &'a str,
    expected: &'a str,
    name: &'a str,
}

impl Configuration<'_> {
    /// Whether the configuration disables a mechanism. Those that expect `Never…` show that a state is reached.
    fn disables_a_mechanism(&self) -> bool {
        let must_fail = self.expected != "pass" && !self.expected.starts_with("Never");
        self.set == "small" && must_fail
    }
}

fn configurations(text: &str) -> Vec<Configuration<'_>> {
    let lines = text.lines().filter(|l| !l.starts_with('#'));
    let words = lines.map(|l| l.split_whitespace().take(4).collect::<Vec<_>>());
    words
        .filter_map(|words| match words[..] {
            [module, set, expected, name] => Some(Configuration {
                module,
                set,
                expected,
                name,
            }),
            _ => None,
        })
        .collect()
}

/// Names of the canaries that `shardmap/src/canary.rs` lists.
fn canaries(text: &str) -> BTreeSet<&str> {
    let names = text.lines().filter_map(|l| l.strip_suffix("\";"));
    names
        .filter_map(|l| l.split_once(" = \""))
        .map(|(_, name)| name)
        .collect()
}

fn is_constant(name: &str) -> bool {
    name.strip_prefix('F')
        .is_some_and(|n| n.starts_with(|c: char| c.is_ascii_uppercase()))
}

fn constants(models: &[&str]) -> String {
    let files = models.iter().map(|m| read(&format!("tla/{m}.cfg")));
    files.collect()
}

#[test]
fn every_row_of_the_tables_of_mechanisms_names_what_exists() {
    let text = read("docs/internals/mechanisms.md");
    let (checks, listed) = (read("tla/checks.txt"), read("shardmap/src/canary.rs"));
    let (checks, canaries, tests) = (configurations(&checks), canaries(&listed), tests());
    let mut wrong = Vec::new();
    for (heading, models) in TABLES {
        let constants = constants(models);
        let modules = models.iter().map(|m| read(&format!("tla/{m}.tla")));
        let modules: String = modules.collect();
        let is_in_models = |name: &str| {
            let part = name.split('.').next().unwrap_or(name);
            let mut checks = checks.iter().filter(|c| models.contains(&c.module));
            checks.any(|c| c.name == name) || modules.contains(part)
        };
        let rows = rows(&text, heading);
        assert!(rows.len() > 5, "{heading}: {} rows", rows.len());
        for row in &rows {
            let [what, _, model, canary, test] = row[..] else {
                panic!("{} columns instead of {COLUMNS}: {row:?}", row.len());
            };
            for name in quoted(model) {
                let exists = if is_constant(name) {
                    constants.contains(&format!(" {name} = "))
                } else {
                    is_in_models(name)
                };
                if !exists {
                    wrong.push(format!("{what}: no configuration or constant {name}"));
                }
            }
            let unknown = quoted(canary).filter(|name| !canaries.contains(name));
            wrong.extend(unknown.map(|name| format!("{what}: no canary {name}")));
            let unknown = quoted(test).filter(|name| !tests.contains(*name));
            wrong.extend(unknown.map(|name| format!("{what}: no test {name}")));
            if quoted(test).next().is_none() && test != "–" && !test.contains("worlds") {
                wrong.push(format!("{what}: no test named; write – if none is known"));
            }
        }
    }
    assert!(wrong.is_empty(), "docs/internals/mechanisms.md: {wrong:#?}");
}

#[test]
fn every_mechanism_that_can_be_switched_off_has_a_row() {
    let text = read("docs/internals/mechanisms.md");
    let (checks, listed) = (read("tla/checks.txt"), read("shardmap/src/canary.rs"));
    let tables = TABLES.map(|(heading, models)| (models, rows(&text, heading)));
    let mut missing = Vec::new();
    let (checks, canaries) = (configurations(&checks), canaries(&listed));
    let without: Vec<_> = checks.iter().filter(|c| c.disables_a_mechanism()).collect();
    assert!(without.len() > 20 && canaries.len() > 20);
    for check in without {
        let mut tables = tables.iter().filter(|(m, _)| m.contains(&check.module));
        if !tables.any(|(_, rows)| is_named(rows, MODEL, check.name)) {
            missing.push(format!("{} of {}", check.name, check.module));
        }
    }
    for canary in canaries {
        if !tables
            .iter()
            .any(|(_, rows)| is_named(rows, CANARY, canary))
        {
            missing.push(format!("canary {canary}"));
        }
    }
    assert!(
        missing.is_empty(),
        "docs/internals/mechanisms.md has no row for {missing:#?}"
    );
}

#[test]
fn canaries_name_constants_that_exist() {
    let canaries = read("shardmap/src/canary.rs").replace("\n    ///", "");
    let models = TABLES.map(|(_, models)| models).concat();
    let constants = constants(&models);
    let named = canaries.split("Model: `").skip(1);
    let named: Vec<_> = named.filter_map(|rest| rest.split('`').next()).collect();
    assert!(named.len() > 10, "{named:?}");
    for name in named {
        let exists = constants.contains(&format!(" {name} = "));
        assert!(exists, "shardmap/src/canary.rs: no constant {name}");
    }
}

#[test]
fn tables_and_test_names_are_parsed() {
    let text = "## It\n\ntext\n\n| a | b |\n|---|---|\n| `x` and `y` | z |\n\n| no |\n";
    let rows = rows(text, "## It");
    assert_eq!(rows, [["`x` and `y`", "z"]]);
    assert_eq!(quoted(rows[0][0]).collect::<Vec<_>>(), ["x", "y"]);
    assert!(is_named(&rows, 0, "y") && !is_named(&rows, 1, "y") && !is_named(&rows, 1, "z"));
    assert!(is_constant("FMark") && !is_constant("Fair") && !is_constant("no_mark"));
    assert_eq!(
        tests_of("#[test]\n#[ignore]\nfn a() {}\nfn b() {}\n"),
        ["a"]
    );
}
