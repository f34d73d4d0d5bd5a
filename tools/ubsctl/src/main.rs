//! The operator's tool: `ubsctl NOUN VERB`.
//!
//! One module per noun. Answers go to standard output (a table for people, stable JSON for
//! scripts), errors to standard error as one sentence with what helps, and the exit code says what
//! kind of end it was ([`failure`]).

mod backup;
mod batch;
mod cluster;
mod colour;
mod complete;
mod completions;
mod context;
mod dev;
mod doctor;
mod events;
mod explain;
mod failure;
mod find;
mod fsck;
mod grow;
mod host;
mod interrupt;
mod meta;
mod moves;
mod output;
mod parts;
mod recovery;
mod replace;
mod replace_domain;
mod resilver;
mod room;
mod schedule;
mod server;
mod snapshot;
mod space;
mod standing;
mod status;
mod stop;
mod storageds;
mod store;
mod survey;
mod together;
mod upgrade;
mod volume;

use clap::{CommandFactory as _, Parser as _, Subcommand};
use clap_complete::CompleteEnv;
use context::{Context, Globals};
use failure::Failure;
use output::Output;
use std::process::ExitCode;

/// Operates a cluster of ublkstor.
#[derive(clap::Parser)]
#[command(name = "ubsctl", version, after_help = format!("{EXAMPLES}{}", failure::EXIT_CODES))]
struct Cli {
    #[command(flatten)]
    globals: Globals,
    #[command(subcommand)]
    noun: Noun,
}

#[derive(Subcommand)]
enum Noun {
    /// The whole cluster on one screen.
    Status,
    /// Is this host fit, is the cluster well: what was found, what is needed, what to do.
    #[command(
        after_help = "Examples:\n  ubsctl doctor                 # this host and the cluster\n  \
        ubsctl doctor --host-only     # before anything runs\n  \
        ubsctl doctor --cluster-only -o json\nExit code 1 if something does not work; warnings do \
        not fail."
    )]
    Doctor(doctor::Args),
    /// Volumes.
    #[command(subcommand)]
    Volume(volume::Verb),
    /// Snapshots of volumes.
    #[command(subcommand)]
    Snapshot(snapshot::Verb),
    /// Volumes in a bucket: made, checked, brought back.
    #[command(subcommand)]
    Backup(backup::Verb),
    /// Schedules for backups and snapshots, with retention.
    #[command(subcommand)]
    Schedule(schedule::Verb),
    /// Client hosts.
    #[command(subcommand)]
    Host(host::Verb),
    /// Storage servers.
    #[command(subcommand)]
    Server(server::Verb),
    /// Stores: the disks and files of the servers.
    #[command(subcommand)]
    Store(store::Verb),
    /// Replicas being brought up to date.
    #[command(subcommand)]
    Resilver(resilver::Verb),
    /// Volumes that move to other stores, and what keeps those that do not.
    Moves(moves::Look),
    /// Let volumes move until stores are filled evenly, as after new ones have come.
    Rebalance(moves::HowToRebalance),
    /// What happened.
    Events(events::Args),
    /// The members of metad, and limits of the cluster.
    #[command(subcommand)]
    Cluster(cluster::Verb),
    /// From one release to the next.
    #[command(subcommand)]
    Upgrade(upgrade::Verb),
    /// metad: its members, and the replicated state itself.
    #[command(subcommand)]
    Meta(meta::Verb),
    /// A whole cluster in one directory of this machine, for trying out.
    #[command(subcommand)]
    Dev(dev::Verb),
    /// Completions for a shell, on standard output.
    #[command(after_help = "Example: ubsctl completions bash > /etc/bash_completion.d/ubsctl")]
    Completions(completions::Args),
    /// Manual pages, into a directory.
    #[command(after_help = "Example: ubsctl man /usr/local/share/man/man1")]
    Man(completions::ManArgs),
    /// The version of this program; `cluster status` shows those of metad.
    Version,
}

/// What people do most, for `--help`.
const EXAMPLES: &str = "Examples:\n  ubsctl dev up --dir /tmp/ubs           # a cluster to try out\n  \
    ubsctl volume create data --size 10GiB --wait\n  \
    ubsctl volume attach data --on HOST --wait\n  \
    ubsctl volume explain data             # why it is as it is, what would mend it\n  \
    ubsctl doctor\n\n";

fn main() -> ExitCode {
    // Ends here if a shell asks for completions.
    CompleteEnv::with_factory(Cli::command)
        .var(completions::VARIABLE)
        .complete();
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => return refuse(&error),
    };
    let Cli { globals, noun } = cli;
    output::begin(globals.output, globals.no_headers);
    let Err(failure) = run(&globals, noun) else {
        return ExitCode::SUCCESS;
    };
    let mut message = failure.to_string();
    if matches!(failure, Failure::Unreachable(_)) {
        message = format!("{message}; {}", globals.who_named());
    }
    let kind = (failure.code(), failure.exit_code());
    output::complain(globals.output, kind, &message);
    ExitCode::from(failure.exit_code())
}

/// A command line that cannot be understood, or that asks for help.
fn refuse(error: &clap::Error) -> ExitCode {
    let Some(output) = wanted_output().filter(|_| error.use_stderr()) else {
        error.exit()
    };
    let usage = Failure::usage(error.to_string().trim().trim_start_matches("error: "));
    output::complain(
        output,
        (usage.code(), usage.exit_code()),
        &usage.to_string(),
    );
    ExitCode::from(usage.exit_code())
}

/// The documents that a command line asks for that says something wrong elsewhere.
fn wanted_output() -> Option<Output> {
    let words: Vec<String> = std::env::args().collect();
    let follows = |i: usize| matches!(words[i - 1].as_str(), "-o" | "--output");
    (1..words.len()).find_map(|i| {
        let word = words[i].as_str();
        let joined = word.strip_prefix("--output=").or(word.strip_prefix("-o"));
        match joined.or(follows(i).then_some(word)) {
            Some("json") => Some(Output::Json),
            Some("yaml") => Some(Output::Yaml),
            _ => None,
        }
    })
}

fn run(globals: &Globals, noun: Noun) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| Failure::error(format!("cannot start: {e}")))?;
    tokio::task::LocalSet::new().block_on(&runtime, dispatch(globals, noun))
}

async fn dispatch(globals: &Globals, noun: Noun) -> Result<(), Failure> {
    let context = || Context::new(globals);
    match noun {
        Noun::Status => status::run(&context()?).await,
        Noun::Cluster(verb) => cluster::run(verb, &context()?).await,
        Noun::Server(verb) => server::run(verb, &context()?).await,
        Noun::Store(verb) => store::run(verb, &context()?).await,
        Noun::Host(verb) => host::run(verb, &context()?).await,
        Noun::Volume(verb) => volume::run(verb, &context()?).await,
        Noun::Snapshot(verb) => snapshot::run(verb, &context()?).await,
        Noun::Backup(verb) => backup::run(verb, globals).await,
        Noun::Schedule(verb) => schedule::run(verb, globals).await,
        Noun::Resilver(verb) => resilver::run(verb, &context()?).await,
        Noun::Moves(how) => moves::ls(&context()?, &how).await,
        Noun::Rebalance(how) => moves::rebalance(&context()?, &how).await,
        Noun::Events(args) => events::run(&args, &context()?).await,
        Noun::Meta(verb) => meta::run(verb, globals).await,
        Noun::Upgrade(verb) => upgrade::run(verb, &context()?).await,
        Noun::Doctor(args) => doctor::run(&args, globals).await,
        Noun::Dev(verb) => dev::run(verb, globals.format(), globals.patience()).await,
        Noun::Completions(args) => completions::run(&args),
        Noun::Man(args) => completions::man(&args, Cli::command()),
        Noun::Version => {
            completions::version(globals.format());
            Ok(())
        }
    }
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_command_line_is_sound() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_interface_keeps_verbs_and_options() {
        let there = interface::command_line(&Cli::command());
        interface::keep("ubsctl.txt", &there);
    }
}
