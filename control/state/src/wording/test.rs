//! Tests that the message templates of earlier releases (`frozen.rs`) are unchanged and still in use. Replaying the
//! recorded command histories is not enough, because it covers only the messages that occur in them.

use super::frozen::TEMPLATES;
use super::substitute;
use crate::test::{TestCluster, VOL, requests};
use crate::{Command, Reply};
use shardmap::generations::{SnapshotState, VolumeGenerations};
use shardmap::level::Level;
use shardmap::units::Generation;
use std::collections::BTreeSet;
use std::path::Path;

/// The templates are the string literals of commit 6d34ba63, with a name for each placeholder.
#[test]
fn the_frozen_templates_are_unchanged() {
    let frozen: Vec<&str> = TEMPLATES.iter().map(|(_, frozen)| *frozen).collect();
    assert_eq!(
        crc_fast::crc32_iscsi(frozen.join("\n").as_bytes()),
        0xba4e_a262
    );
}

fn placeholders(template: &str) -> BTreeSet<&str> {
    let pieces = template.split('{').skip(1);
    pieces
        .map(|piece| piece.split_once('}').unwrap().0)
        .collect()
}

#[test]
fn each_template_is_listed_once_and_has_the_same_placeholders_at_all_levels() {
    let mut listed = BTreeSet::new();
    for (current, frozen) in TEMPLATES {
        assert!(listed.insert(current), "{current}");
        assert_eq!(placeholders(current), placeholders(frozen), "{current}");
    }
}

/// Removes white space and backslashes, so that the line breaks in the source do not matter.
fn compact(source: &str) -> String {
    source.replace(|c: char| c.is_whitespace() || c == '\\', "")
}

fn read_sources(path: &Path) -> String {
    if path.is_dir() {
        let entries = std::fs::read_dir(path).unwrap();
        entries
            .map(|entry| read_sources(&entry.unwrap().path()))
            .collect()
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        std::fs::read_to_string(path).unwrap()
    } else {
        String::new()
    }
}

/// A message that uses `format!` again would have its new wording at all levels.
#[test]
fn every_frozen_template_is_in_use() {
    let sources = compact(&read_sources(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("src"),
    ));
    for (current, _) in TEMPLATES {
        assert!(
            sources.contains(&compact(&format!("text!(\"{current}\""))),
            "{current}"
        );
    }
}

#[test]
fn placeholders_are_replaced_by_name_and_values_are_not_expanded() {
    let result = substitute("{b} and {a}, {b}.", &[("a", &1), ("b", &"{a}")]);
    assert_eq!(result, "{a} and 1, {a}.");
}

/// The refusal of `VerifyMembership` contains this `Debug` output, so the names in it are frozen too.
#[test]
fn the_debug_output_of_generations_is_unchanged() {
    let snapshots = [
        (Generation(1), SnapshotState::Complete),
        (Generation(2), SnapshotState::Pending),
    ];
    let generations = VolumeGenerations {
        head: Generation(3),
        snapshots: snapshots.into(),
        hold: false,
    };
    assert_eq!(
        format!("{generations:?}"),
        "VolumeGenerations { head: Generation(3), snapshots: {Generation(1): Complete, Generation(2): Pending}, \
         hold: false }"
    );
}

/// Returns the text of one refusal and one event.
fn refusal_and_event(it: &mut TestCluster) -> [String; 2] {
    let Reply::Refused(refusal) = it.run(requests::attach(VOL, 2)) else {
        panic!("the attach was not refused")
    };
    it.run(requests::request_attach(VOL, 1));
    it.run(Command::ClearDesiredAttachment { volume: VOL });
    [
        refusal.sentence,
        it.state.events.back().unwrap().text.clone(),
    ]
}

#[test]
fn the_wording_changes_when_the_cluster_reaches_level_13() {
    let mut it = TestCluster::at_level(Level(11), 3);
    it.ready_volume();
    for level in [Level(12), Level(13)] {
        let frozen = ["volume v is not wanted on h2", "volume v is wanted nowhere"];
        assert_eq!(refusal_and_event(&mut it), frozen);
        assert!(!super::is_frozen(), "only `apply` uses the frozen wording");
        it.level = level;
        it.run(Command::SetLevel {
            level,
            without: BTreeSet::new(),
            without_members: BTreeSet::new(),
        });
    }
    let current = [
        "volume v has no attach request for h2",
        "volume v is to be detached",
    ];
    assert_eq!(refusal_and_event(&mut it), current);
}
