//! Lists the subcommands and options of a program, from its clap parser, for the compatibility check.

use crate::Lines;
use clap::{Arg, ArgAction, Command};
use std::collections::BTreeSet;

const NEEDS: &str = ": needs ";
const NOTHING: &str = "nothing";

/// Describes a command line. Each subcommand gets a line with its required arguments. Each option, argument, possible
/// value and environment variable gets a line too, and so does each alias.
pub fn command_line(program: &Command) -> Lines {
    let mut program = program.clone().disable_help_subcommand(true);
    program.build();
    let mut lines = Lines::new();
    add(&program, program.get_name(), &mut lines);
    lines
}

/// Parses the line of a subcommand into the subcommand's path and its required arguments.
pub(crate) fn parse_required(line: &str) -> Option<(&str, BTreeSet<&str>)> {
    let (verb, what) = line.split_once(NEEDS)?;
    let what = what.split(' ').filter(|word| *word != NOTHING);
    Some((verb, what.collect()))
}

fn add(command: &Command, path: &str, lines: &mut Lines) {
    let needed = command.get_arguments().filter(|arg| arg.is_required_set());
    let needed: BTreeSet<String> = needed
        .flat_map(|arg| names(arg).into_iter().next())
        .collect();
    let needed: Vec<String> = needed.into_iter().collect();
    let needed = if needed.is_empty() {
        NOTHING.into()
    } else {
        needed.join(" ")
    };
    lines.insert(format!("{path}{NEEDS}{needed}"));
    // Global options are listed once, under the program. `--help` is not listed.
    let inherited = |arg: &Arg| arg.is_global_set() && path.contains(' ');
    let helps = |arg: &Arg| matches!(arg.get_action(), ArgAction::Help);
    let own = command.get_arguments();
    let own = own.filter(|arg| !inherited(arg) && !helps(arg));
    lines.extend(own.flat_map(describe).map(|line| format!("{path} {line}")));
    for verb in command.get_subcommands() {
        for name in std::iter::once(verb.get_name()).chain(verb.get_all_aliases()) {
            add(verb, &format!("{path} {name}"), lines);
        }
    }
}

/// Returns all names of an option, or the position of a positional argument.
fn names(arg: &Arg) -> Vec<String> {
    if let Some(position) = arg.get_index() {
        return vec![position.to_string()];
    }
    let long = arg
        .get_long()
        .into_iter()
        .chain(arg.get_all_aliases().into_iter().flatten());
    let short = arg
        .get_short()
        .into_iter()
        .chain(arg.get_all_short_aliases().into_iter().flatten());
    let long = long.map(|name| format!("--{name}"));
    long.chain(short.map(|name| format!("-{name}"))).collect()
}

fn describe(arg: &Arg) -> Vec<String> {
    let takes_value = arg.get_action().takes_values();
    let many = arg
        .get_num_args()
        .is_some_and(|range| range.max_values() > 1);
    let scope = if arg.is_global_set() {
        ", with every verb"
    } else {
        ""
    };
    let mut lines = Vec::new();
    for name in names(arg) {
        let value = match (takes_value, many, arg.get_value_delimiter()) {
            (false, ..) => String::new(),
            (true, _, Some(delimiter)) => format!(" VALUE{delimiter}VALUE"),
            (true, true, None) => " VALUE...".into(),
            (true, false, None) => " VALUE".into(),
        };
        lines.push(format!("{name}{value}{scope}"));
        if takes_value {
            let values = arg.get_possible_values();
            let values = values.iter().flat_map(|value| value.get_name_and_aliases());
            lines.extend(values.map(|value| format!("{name} {value}{scope}")));
        }
    }
    if let (Some(variable), Some(name)) = (arg.get_env(), names(arg).first()) {
        lines.push(format!("{name} from {}", variable.display()));
    }
    lines
}

#[cfg(test)]
mod test {
    use super::*;
    use clap::arg;
    use clap::builder::PossibleValue;

    #[test]
    fn subcommands_options_aliases_and_values_are_listed() {
        let how = [
            PossibleValue::new("fast").alias("quick"),
            PossibleValue::new("slow"),
        ];
        let make = Command::new("make")
            .alias("create")
            .arg(arg!(<NAME>))
            .arg(arg!(--size <SIZE>).required(true))
            .arg(arg!(--how <HOW>).value_parser(how).required(false))
            .arg(arg!(--yes).short('y').action(ArgAction::SetTrue));
        let program = Command::new("x")
            .arg(arg!(--at <PLACE>).global(true).env("X_AT").required(false))
            .subcommand(make);
        let lines = command_line(&program);
        for line in [
            "x: needs nothing",
            "x --at VALUE, with every verb",
            "x --at from X_AT",
            "x make: needs --size 1",
            "x create: needs --size 1",
            "x make 1 VALUE",
            "x make --how VALUE",
            "x make --how quick",
            "x make --yes",
            "x make -y",
        ] {
            assert!(lines.contains(line), "{line}: {lines:#?}");
        }
        assert!(
            !lines.iter().any(|line| line.starts_with("x make --at")),
            "{lines:#?}"
        );
    }
}
