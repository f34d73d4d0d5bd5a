//! Groups the commands in `ubsctl --help`, which clap would list in one block.

use crate::Noun;
use clap::{Command, Subcommand as _};

/// The summary of the exit codes in `--help`.
pub(crate) const EXIT_CODES: &str = "Exit codes: 0 success; 1 error; 2 wrong usage; 3 refused for safety; 4 timed out or \
        interrupted, and the work continues; 5 not found.";

const GROUPS: &[(&str, &[&str])] = &[
    (
        "Daily work",
        &[
            "status", "doctor", "top", "df", "volume", "snapshot", "backup", "bucket", "schedule",
            "events", "serve",
        ],
    ),
    (
        "Cluster",
        &[
            "host",
            "server",
            "store",
            "pool",
            "resilver",
            "moves",
            "rebalance",
            "cluster",
            "meta",
        ],
    ),
    (
        "Setup",
        &[
            "init", "token", "join", "security", "upgrade", "reset", "dev",
        ],
    ),
    ("Other", &["completions", "man", "version"]),
];

fn nouns() -> Command {
    Noun::augment_subcommands(Command::new("ubsctl"))
}

/// Returns the template of the top-level help.
pub(crate) fn template() -> String {
    let nouns = nouns();
    let line = |name: &&str| {
        let about = nouns.find_subcommand(name).and_then(Command::get_about);
        format!(
            "  {name:12} {}\n",
            about.map(ToString::to_string).unwrap_or_default()
        )
    };
    let group = |(title, names): &(&str, &[&str])| {
        format!("{title}:\n{}\n", String::from_iter(names.iter().map(line)))
    };
    let groups = String::from_iter(GROUPS.iter().map(group));
    format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{groups}Options:\n{{options}}{{after-help}}"
    )
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn each_command_is_in_one_group() {
        let nouns = nouns();
        let mut all = Vec::from_iter(nouns.get_subcommands().map(Command::get_name));
        let mut grouped =
            Vec::from_iter(GROUPS.iter().flat_map(|(_, names)| names.iter().copied()));
        all.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, all);
    }
}
