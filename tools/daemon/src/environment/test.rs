use super::Overrides;
use crate::config::{ArenaConfig, Config, InvalidValue, IoDriver, load_with};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Sample {
    name: String,
    depth: u16,
    listen: Option<SocketAddr>,
    #[serde(default)]
    metad: Vec<input::Address>,
    #[serde(default)]
    labels: BTreeMap<String, String>,
    #[serde(default, deserialize_with = "input::size::deserialize_some")]
    bytes: Option<u64>,
    #[serde(default)]
    io: IoDriver,
    #[serde(default)]
    arena: ArenaConfig,
}

impl Config for Sample {
    const PROGRAM: &'static str = "sample";

    fn check(&self) -> Result<(), InvalidValue> {
        match self.depth {
            0 => Err(InvalidValue::new("depth", 0, "use 1 to 4096")),
            _ => Ok(()),
        }
    }
}

const FILE: &str = "name = \"a\"\ndepth = 4\nio = \"uring\"\n[arena]\nslots_4k = 100\n";

fn load(text: &str, environment: &[(&str, &str)]) -> Result<Sample, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("sample.toml");
    std::fs::write(&path, text).unwrap();
    let environment = environment.iter().map(|(k, v)| (k.into(), v.into()));
    let overrides = Overrides::select(Sample::PROGRAM, environment).map_err(|e| e.to_string())?;
    let shown = path.display().to_string();
    load_with(&path, &overrides).map_err(|e| e.to_string().replace(&shown, "FILE"))
}

#[test]
fn variables_of_every_type_override_the_file_and_keep_its_other_keys() {
    let environment = [
        ("UBS_SAMPLE__DEPTH", "8"),
        ("UBS_SAMPLE__LISTEN", "[::1]:9"),
        ("UBS_SAMPLE__METAD", "[\"a:1\", \"b:1\"]"),
        ("UBS_SAMPLE__LABELS__RACK", "7"),
        ("UBS_SAMPLE__BYTES", "2MiB"),
        ("UBS_SAMPLE__IO", "poll"),
        ("UBS_SAMPLE__ARENA__HUGE_PAGES", "false"),
    ];
    let config = load(FILE, &environment).unwrap();
    assert_eq!((&*config.name, config.depth), ("a", 8));
    assert_eq!(config.listen, "[::1]:9".parse().ok());
    assert_eq!((config.metad.len(), &*config.labels["rack"]), (2, "7"));
    assert_eq!((config.bytes, config.io), (Some(2 << 20), IoDriver::Poll));
    assert_eq!(config.arena.slots_4k, 100);
    assert!(!config.arena.huge_pages);
}

#[test]
fn a_string_is_taken_literally_and_may_supply_a_required_key() {
    for name in ["123", "true", "1e3", "2024-01-01", "\"a\"", "node-1"] {
        let config = load("depth = 1", &[("UBS_SAMPLE__NAME", name)]).unwrap();
        assert_eq!(config.name, name);
    }
}

#[test]
fn variables_of_other_programs_and_of_kubernetes_services_are_ignored() {
    let environment = [
        ("UBS_SAMPLE", "a:1"),
        ("UBS_SAMPLE_PORT", "tcp://192.0.2.1:7700"),
        ("UBS_SAMPLE_SERVICE_HOST", "192.0.2.1"),
        ("UBS_SAMPLE_NAME", "b"),
        ("UBS_OTHER__NAME", "b"),
    ];
    assert_eq!(load(FILE, &environment).unwrap().name, "a");
}

#[test]
fn an_error_names_the_variable_that_caused_it() {
    for (name, value, reason) in [
        ("UBS_SAMPLE__DEPT", "4", "unknown field `dept`"),
        ("UBS_SAMPLE__DEPTH", "deep", "expected u16"),
        ("UBS_SAMPLE__DEPTH", "0", "depth = 0: use 1 to 4096"),
        ("UBS_SAMPLE__DEPTH", "", "empty"),
        ("UBS_SAMPLE__DEPTH__MAX", "4", "expected u16"),
        ("UBS_SAMPLE__ARENA__SLOTS", "4", "unknown field `slots`"),
        ("UBS_SAMPLE__LISTEN", "node:1", "socket address"),
        ("UBS_SAMPLE__METAD", "a:1", "expected a sequence"),
        ("UBS_SAMPLE__IO", "fast", "`uring` or `poll`"),
        ("UBS_SAMPLE__", "4", "use the form UBS_SAMPLE__KEY"),
        ("UBS_SAMPLE__LABELS", "{}", "UBS_SAMPLE__LABELS__A sets"),
    ] {
        let error = load(FILE, &[("UBS_SAMPLE__LABELS__A", "b"), (name, value)]).unwrap_err();
        let is_named = error.starts_with(&format!("environment variable {name}: "));
        assert!(is_named && error.contains(reason), "{error}");
    }
}

#[test]
fn an_error_in_the_file_is_not_blamed_on_a_variable() {
    for (text, expected) in [
        ("depth = 0", "FILE: depth = 0: use 1 to 4096"),
        ("", "FILE: missing field `depth`"),
        ("depth = \"x\"", "FILE: depth: invalid type"),
        (
            "depth = 1\narena.slots_4k = true",
            "FILE: arena.slots_4k: invalid type",
        ),
    ] {
        let environment = [
            ("UBS_SAMPLE__NAME", "a"),
            ("UBS_SAMPLE__ARENA__SLOTS_16K", "16"),
        ];
        let error = load(text, &environment).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }
}
