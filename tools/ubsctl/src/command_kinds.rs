//! Says which commands only read. All others are changes, whose documents have the key `changed`.

const READING_VERBS: [&str; 3] = ["ls", "show", "space"];

/// Exports are here too, because their data may go to standard output.
const READING: &[&str] = &[
    "status",
    "doctor",
    "top",
    "df",
    "moves",
    "events",
    "serve",
    "security",
    "completions",
    "man",
    "version",
    "volume explain",
    "volume export",
    "snapshot diff",
    "snapshot compare",
    "snapshot export",
    "backup verify",
    "backup export",
    "host secret",
    "host wait",
    "server can-stop",
    "store leftovers",
    "store fsck",
    "cluster status",
    "upgrade check",
    "meta members",
    "meta fsck",
    "meta images",
    "security key",
    "dev status",
];

/// Returns the command without its arguments, such as `volume delete`.
pub(crate) fn name(matches: &clap::ArgMatches) -> String {
    Vec::from_iter(nested(matches).map(|(name, _)| name)).join(" ")
}

fn nested(matches: &clap::ArgMatches) -> impl Iterator<Item = (&str, &clap::ArgMatches)> {
    std::iter::successors(matches.subcommand(), |(_, inner)| inner.subcommand())
}

pub(crate) fn is_change(name: &str) -> bool {
    !READING.contains(&name)
        && !name
            .split_once(' ')
            .is_some_and(|(_, verb)| READING_VERBS.contains(&verb))
}

pub(crate) fn is_dry_run(matches: &clap::ArgMatches) -> bool {
    nested(matches).any(|(_, options)| matches!(options.try_get_one("dry_run"), Ok(Some(true))))
}

#[cfg(test)]
mod test {
    use clap::CommandFactory as _;

    #[test]
    fn every_reading_command_exists() {
        let root = crate::Cli::command();
        for name in super::READING {
            assert!(
                name.split(' ')
                    .try_fold(&root, |at, word| at.find_subcommand(word))
                    .is_some(),
                "{name}"
            );
        }
    }
}
