//! Keeps `tests/mechanisms.txt`, which lists the safety mechanisms of the protocols, consistent with the code. Every
//! name in it must exist, and every mechanism that a TLA+ model or the simulator disables must be listed.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const FILE: &str = "tests/mechanisms.txt";
/// The values of `test:` for a mechanism that has no test of its own.
const WITHOUT_TEST: [&str; 3] = ["seeded tests", "simulator", "none"];

/// The mechanisms of one subject, and the TLA+ modules that model them.
#[derive(Debug, Default)]
struct Section<'a> {
    models: Vec<&'a str>,
    mechanisms: Vec<Mechanism<'a>>,
}

/// One entry of the file. A field is empty if its line is omitted.
#[derive(Debug, Default)]
struct Mechanism<'a> {
    line: usize,
    hazard: &'a str,
    model: &'a str,
    canary: &'a str,
    test: &'a str,
}

pub(super) fn read(path: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let path = root.join(path);
    fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// Returns the texts between backticks.
fn quoted(value: &str) -> impl Iterator<Item = &str> {
    value.split('`').skip(1).step_by(2)
}

fn parse(text: &str) -> Result<Vec<Section<'_>>, String> {
    let mut sections = Vec::new();
    for (content, line) in text.lines().zip(1..) {
        if !content.is_empty() && !content.starts_with('#') {
            parse_line(&mut sections, content, line).map_err(|e| format!("{FILE}:{line}: {e}"))?;
        }
    }
    Ok(sections)
}

fn parse_line<'a>(
    sections: &mut Vec<Section<'a>>,
    content: &'a str,
    line: usize,
) -> Result<(), &'static str> {
    let (key, value) = content.split_once(": ").ok_or("write KEY: VALUE")?;
    let value = value.trim();
    if value.matches('`').count() % 2 == 1 {
        return Err("a backtick is not closed");
    }
    if key == "section" {
        sections.push(Section::default());
        return Ok(());
    }
    let section = sections.last_mut().ok_or("begin with `section:`")?;
    match key {
        "models" => section.models.extend(value.split_whitespace()),
        "mechanism" => section.mechanisms.push(Mechanism {
            line,
            ..Mechanism::default()
        }),
        _ => {
            let mechanism = section.mechanisms.last_mut();
            let mechanism = mechanism.ok_or("begin the entry with `mechanism:`")?;
            let field = match key {
                "hazard" => &mut mechanism.hazard,
                "model" => &mut mechanism.model,
                "canary" => &mut mechanism.canary,
                "test" => &mut mechanism.test,
                _ => return Err("unknown key; use mechanism, hazard, model, canary or test"),
            };
            if !field.is_empty() {
                return Err("the entry already has this key");
            }
            *field = value;
        }
    }
    Ok(())
}

fn sections(text: &str) -> Vec<Section<'_>> {
    parse(text).unwrap_or_else(|e| panic!("{e}"))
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
fn every_mechanism_is_complete_and_names_what_exists() {
    let text = read(FILE);
    let (checks, listed) = (read("tla/checks.txt"), read("shardmap/src/canary.rs"));
    let (checks, canaries, tests) = (configurations(&checks), canaries(&listed), tests());
    let mut wrong = Vec::new();
    for Section { models, mechanisms } in sections(&text) {
        let constants = constants(&models);
        let modules = models.iter().map(|m| read(&format!("tla/{m}.tla")));
        let modules: String = modules.collect();
        let is_in_models = |name: &str| {
            if is_constant(name) {
                return constants.contains(&format!(" {name} = "));
            }
            let part = name.split('.').next().unwrap_or(name);
            let mut checks = checks.iter().filter(|c| models.contains(&c.module));
            checks.any(|c| c.name == name) || modules.contains(part)
        };
        for entry in mechanisms {
            let mut report = |text: &str| wrong.push(format!("{FILE}:{}: {text}", entry.line));
            for name in quoted(entry.model).filter(|name| !is_in_models(name)) {
                report(&format!("no configuration or constant {name}"));
            }
            for name in quoted(entry.canary).filter(|name| !canaries.contains(name)) {
                report(&format!("no canary {name}"));
            }
            for name in quoted(entry.test).filter(|name| !tests.contains(*name)) {
                report(&format!("no test {name}"));
            }
            if entry.hazard.is_empty() {
                report("no hazard; say what goes wrong without the mechanism");
            }
            if quoted(entry.test).next().is_none() && !WITHOUT_TEST.contains(&entry.test) {
                report("no test between backticks; write `test: none` if none is known");
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn every_mechanism_that_can_be_disabled_is_listed() {
    let text = read(FILE);
    let sections = sections(&text);
    let (checks, listed) = (read("tla/checks.txt"), read("shardmap/src/canary.rs"));
    let mut missing = Vec::new();
    let (checks, canaries) = (configurations(&checks), canaries(&listed));
    let without: Vec<_> = checks.iter().filter(|c| c.disables_a_mechanism()).collect();
    assert!(without.len() > 20 && canaries.len() > 20);
    for check in without {
        let sections = sections.iter().filter(|s| s.models.contains(&check.module));
        let mut entries = sections.flat_map(|s| &s.mechanisms);
        if !entries.any(|entry| quoted(entry.model).any(|name| name == check.name)) {
            missing.push(format!("{} of {}", check.name, check.module));
        }
    }
    for canary in canaries {
        let mut entries = sections.iter().flat_map(|s| &s.mechanisms);
        if !entries.any(|entry| quoted(entry.canary).any(|name| name == canary)) {
            missing.push(format!("canary {canary}"));
        }
    }
    assert!(missing.is_empty(), "{FILE} has no entry for {missing:#?}");
}

#[test]
fn canaries_name_constants_that_exist() {
    let canaries = read("shardmap/src/canary.rs").replace("\n    ///", "");
    let text = read(FILE);
    let models: Vec<_> = sections(&text).into_iter().flat_map(|s| s.models).collect();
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
fn malformed_lines_are_reported_with_their_number() {
    let entry = "section: s\nmechanism: m\ntest: none\n";
    for (text, expected) in [
        ("mechanism: m".to_owned(), "1: begin with"),
        ("section: s\nhazard: h".to_owned(), "2: begin the entry"),
        (format!("{entry}continued"), "4: write KEY"),
        (format!("{entry}tests: `t`"), "4: unknown key"),
        (format!("{entry}test: `t`"), "4: the entry already"),
        (format!("{entry}canary: `c"), "4: a backtick"),
    ] {
        let error = parse(&text).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn entries_and_test_names_are_parsed() {
    let text = "# a\nsection: s\nmodels: A B\n\nmechanism: m\nmodel: built in: `x`, `y`\n";
    let sections = sections(text);
    assert_eq!(sections[0].models, ["A", "B"]);
    let entry = &sections[0].mechanisms[0];
    assert_eq!((entry.line, entry.canary), (5, ""));
    assert_eq!(quoted(entry.model).collect::<Vec<_>>(), ["x", "y"]);
    assert!(is_constant("FMark") && !is_constant("Fair") && !is_constant("no_mark"));
    assert_eq!(
        tests_of("#[test]\n#[ignore]\nfn a() {}\nfn b() {}\n"),
        ["a"]
    );
}
