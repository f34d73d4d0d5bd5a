//! The operator's command-line tool: `ubsctl NOUN VERB`.
//!
//! Each noun has its own module. Results go to standard output, as a table for people or as stable JSON for scripts. An
//! error goes to standard error as one sentence with a remedy, and the exit code identifies its kind ([`Failure`]).

mod admin_state;
mod backup;
mod batch;
mod buckets;
mod cluster;
mod colour;
mod command_kinds;
mod complete;
mod completions;
mod context;
mod deadline;
mod dev;
mod doctor;
mod duration;
mod events;
mod explain;
mod follow;
mod help;
mod host;
mod host_wait;
mod idempotent;
mod identity;
mod interrupt;
mod join;
mod local_server;
mod maintenance_mode;
mod meta;
mod mount;
mod moves;
mod output;
mod pool;
mod programs;
mod progress;
mod relief;
mod reset;
mod resilver;
mod s3_replica;
mod schedule;
mod security;
mod serve;
mod server;
mod snapshot;
mod space;
mod status;
mod store;
mod store_add;
mod store_device;
mod store_fsck;
mod store_grow;
mod store_leftovers;
mod store_replace;
mod store_replace_domain;
mod store_scrub;
mod store_wipe;
mod systemd;
mod token;
mod unreadable;
mod upgrade;
mod volume;

use clap::{CommandFactory as _, FromArgMatches as _, Subcommand};
use clap_complete::CompleteEnv;
use context::{Context, Globals};
use operations::Failure;
use output::Output;
use std::process::ExitCode;

/// Operate a ublkstor cluster.
#[derive(clap::Parser)]
#[command(name = "ubsctl", version, help_template = help::template(),
    after_help = format!("{EXAMPLES}{}", help::EXIT_CODES))]
struct Cli {
    #[command(flatten)]
    globals: Globals,
    #[command(subcommand)]
    noun: Noun,
}

#[derive(Subcommand)]
enum Noun {
    /// Show a summary of the cluster and its health.
    Status,
    /// Check this machine and the cluster for problems, and suggest remedies.
    #[command(after_help = "Examples:\n  \
        ubsctl doctor                 # this machine and the cluster\n  \
        ubsctl doctor --host-only     # works without a cluster\n  \
        ubsctl doctor --cluster-only -o json\n\
        The exit code is 1 if there is a problem, and 0 if there are only warnings.")]
    Doctor(doctor::Args),
    /// Show the IOPS, bandwidth and latency of the attached volumes, the busiest first.
    #[command(after_help = "Examples:\n  \
        ubsctl top\n  \
        ubsctl top --pool hdd --sort bytes\n\
        On a terminal, the table is refreshed until you press Ctrl-C. THROTTLED is the share of the time in which a \
        request waited for the volume's limits; LATENCY excludes that wait. The rates are `-` if the host does not report.")]
    Top(volume::top::Args),
    /// Show the used and free space of each pool, like `pool ls`.
    Df,
    /// Create, attach, change and delete volumes.
    #[command(subcommand)]
    Volume(volume::Verb),
    /// Create, clone, roll back, export and delete snapshots.
    #[command(subcommand, visible_alias = "snap")]
    Snapshot(snapshot::Verb),
    /// Back up volumes to an S3 bucket, and verify and restore backups.
    #[command(subcommand)]
    Backup(backup::Verb),
    /// Manage the S3 buckets for backups, and the recovery file.
    #[command(subcommand)]
    Bucket(buckets::Verb),
    /// Schedule backups and snapshots, with retention.
    #[command(subcommand)]
    Schedule(schedule::Verb),
    /// Manage hosts, the machines that use volumes.
    #[command(subcommand)]
    Host(host::Verb),
    /// Manage storage servers.
    #[command(subcommand)]
    Server(server::Verb),
    /// Manage stores, the disks and files of the storage servers.
    #[command(subcommand)]
    Store(store::Verb),
    /// List pools, the groups of stores that keep different kinds of disks apart.
    #[command(subcommand)]
    Pool(pool::Verb),
    /// Show resilvers, which copy missed data to out-of-sync replicas.
    #[command(subcommand)]
    Resilver(resilver::Verb),
    /// Show the replicas that are moving to other stores, and why moves are waiting.
    Moves(moves::MovesArgs),
    /// Move replicas until the stores of each pool are filled evenly, for example after adding stores.
    Rebalance(moves::RebalanceArgs),
    /// List the cluster's recent events.
    Events(events::Args),
    /// Serve the HTTP API, and a dashboard that can change the cluster.
    #[command(after_help = serve::HELP)]
    Serve(serve::Args),
    /// Show the status of the metadata service (metad), and show or change the cluster's limits.
    #[command(subcommand)]
    Cluster(cluster::Verb),
    /// Check and finish an upgrade to a new release.
    #[command(subcommand)]
    Upgrade(upgrade::Verb),
    /// Manage the members of the metadata service (metad), check its metadata, and list metadata backups.
    #[command(subcommand)]
    Meta(meta::Verb),
    /// Show or change how connections are authenticated and encrypted.
    #[command(after_help = security::HELP)]
    Security(security::Args),
    /// Create a new cluster, and set up this machine as its first member.
    #[command(after_help = join::init::HELP)]
    Init(join::init::InitArgs),
    /// Create a token with which a machine or a person can join a secured cluster.
    #[command(after_help = token::HELP)]
    Token(token::Args),
    /// Join a secured cluster with a token, and store the new identity on this machine.
    #[command(after_help = join::HELP)]
    Join(join::JoinArgs),
    /// Erase the stores, the identities and the configuration of this machine, to start again.
    #[command(after_help = reset::HELP)]
    Reset(reset::Args),
    /// Run a development cluster in one directory on this machine.
    #[command(subcommand)]
    Dev(dev::Verb),
    /// Print the completion script for a shell.
    #[command(after_help = "Example: ubsctl completions bash > /etc/bash_completion.d/ubsctl")]
    Completions(completions::Args),
    /// Write the man pages to a directory.
    #[command(after_help = "Example: ubsctl man /usr/local/share/man/man1")]
    Man(completions::ManArgs),
    /// Print the version of ubsctl. `cluster status` shows the versions of metad.
    Version,
}

impl Noun {
    /// Returns whether the command only reads listings, which the role of a daemon permits. Other commands must not use
    /// a daemon's identity: it appears by itself during a migration, and would take away the rights that they still
    /// have in plaintext.
    const fn needs_only_listings(&self) -> bool {
        use volume::Verb as Volume;
        matches!(
            self,
            Self::Status
                | Self::Doctor(_)
                | Self::Top(_)
                | Self::Df
                | Self::Pool(_)
                | Self::Resilver(_)
                | Self::Moves(_)
                | Self::Events(_)
                | Self::Volume(
                    Volume::Ls(_)
                        | Volume::Show { .. }
                        | Volume::Explain { .. }
                        | Volume::Guesses { clear: None, .. }
                )
                | Self::Snapshot(snapshot::Verb::Ls { .. } | snapshot::Verb::Show { .. })
                | Self::Schedule(schedule::Verb::Ls | schedule::Verb::Show { .. })
                | Self::Bucket(buckets::Verb::Ls | buckets::Verb::Show { .. })
                | Self::Host(host::Verb::Ls | host::Verb::Wait(_))
                | Self::Server(
                    server::Verb::Ls | server::Verb::Show { .. } | server::Verb::CanStop { .. }
                )
                | Self::Store(
                    store::Verb::Ls
                        | store::Verb::Show { .. }
                        | store::Verb::Prepare { .. }
                        | store::Verb::Add(_)
                        | store::Verb::Scrub(_)
                )
                | Self::Cluster(cluster::Verb::Status)
                | Self::Upgrade(upgrade::Verb::Check)
                | Self::Meta(meta::Verb::Members)
        )
    }

    /// Returns the name under which the command connects to metad, if it runs the schedules.
    const fn scheduler(&self) -> Option<&'static str> {
        let Self::Backup(backup::Verb::Run { once }) = self else {
            return None;
        };
        Some(match once {
            true => control_api::PERIODIC_SCHEDULER_PROGRAM,
            false => control_api::SCHEDULER_PROGRAM,
        })
    }
}

/// Examples of the most common commands, for `--help`.
const EXAMPLES: &str = "Examples:\n  \
        ubsctl dev up --dir /tmp/ubs           # a cluster to try out\n  \
        ubsctl volume create data --size 10GiB --wait\n  \
        ubsctl volume attach data --on HOST --wait\n  \
        ubsctl volume explain data             # its health, the cause and the remedy\n  \
        ubsctl doctor\n\
        \n";

fn main() -> ExitCode {
    // The program exits here if a shell called it for completions.
    CompleteEnv::with_factory(Cli::command)
        .var(completions::VARIABLE)
        .complete();
    let arguments = join::wrapped_token::reassemble(std::env::args_os());
    let parsed = Cli::command().try_get_matches_from(&arguments);
    let (Cli { mut globals, noun }, matches) =
        match parsed.and_then(|it| Ok((Cli::from_arg_matches(&it)?, it))) {
            Ok(parsed) => parsed,
            Err(error) => return handle_parse_error(&error),
        };
    let command = command_kinds::name(&matches);
    if command_kinds::is_change(&command) {
        output::begin_change();
    }
    if command_kinds::is_dry_run(&matches) {
        output::note_changed(false);
    }
    globals.accepts_daemon_identity = noun.needs_only_listings();
    globals.scheduler = noun.scheduler();
    if matches!(noun, Noun::Serve(_)) {
        globals.timeout.get_or_insert(serve::TIMEOUT_DEFAULT_S);
    }
    if globals.json {
        globals.output = Output::Json;
    }
    output::init(globals.output, globals.no_headers);
    let Err(failure) = run(&globals, noun) else {
        output::end_change(globals.format(), &command);
        return ExitCode::SUCCESS;
    };
    let message = failure.to_string();
    let mut message = identity::explain_missing_key(&globals, &message).unwrap_or(message);
    if matches!(failure, Failure::Unreachable(_)) {
        message = format!("{message}; {}", globals.address_source());
    }
    if matches!(failure, Failure::Forbidden(_)) {
        // metad's refusal names its own request, which the user never typed.
        message = format!("`{command}` was refused: {message}");
    }
    output::print_error(globals.output, &failure, &message);
    ExitCode::from(failure.exit_code())
}

/// Reports an invalid command line, or prints the help or version that was requested.
fn handle_parse_error(error: &clap::Error) -> ExitCode {
    let Some(output) = requested_output().filter(|_| error.use_stderr()) else {
        error.exit()
    };
    let usage = Failure::usage(error.to_string().trim().trim_start_matches("error: "));
    output::print_error(output, &usage, &usage.to_string());
    ExitCode::from(usage.exit_code())
}

/// Finds `-o json` or `-o yaml` in a command line that did not parse, so that the error is printed in that format.
fn requested_output() -> Option<Output> {
    let words: Vec<String> = std::env::args().collect();
    let follows = |i: usize| matches!(words[i - 1].as_str(), "-o" | "--output");
    (1..words.len()).find_map(|i| {
        let word = words[i].as_str();
        let joined = word.strip_prefix("--output=").or(word.strip_prefix("-o"));
        let joined = joined.or((word == "--json").then_some("json"));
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
        Noun::Store(verb) => store::run(verb, globals).await,
        Noun::Pool(pool::Verb::Ls) | Noun::Df => pool::ls(&context()?).await,
        Noun::Top(args) => volume::top::run(&context()?, &args).await,
        Noun::Host(verb) => host::run(verb, globals, &context()?).await,
        Noun::Volume(mut verb) => {
            verb.default_to_this_host(globals)?;
            let bucket = verb.s3_bucket().map(str::to_owned);
            let context = context()?;
            volume::run(verb, &context, globals).await?;
            let Some(bucket) = bucket else { return Ok(()) };
            backup::schedule::warn_if_bucket_unusable(&context, &bucket, globals).await
        }
        Noun::Bucket(verb) => buckets::run(verb, globals).await,
        Noun::Reset(args) => reset::run(&args, globals).await,
        Noun::Snapshot(verb) => snapshot::run(verb, globals).await,
        Noun::Backup(verb) => backup::run(verb, globals).await,
        Noun::Schedule(verb) => schedule::run(verb, globals).await,
        Noun::Resilver(verb) => resilver::run(verb, &context()?).await,
        Noun::Moves(how) => moves::ls(&context()?, &how).await,
        Noun::Rebalance(how) => moves::rebalance(&context()?, &how).await,
        Noun::Events(args) => events::run(&args, &context()?).await,
        Noun::Serve(args) => serve::run(args, globals).await,
        Noun::Meta(verb) => meta::run(verb, globals).await,
        Noun::Upgrade(verb) => upgrade::run(verb, &context()?).await,
        Noun::Security(args) => security::run(args, globals).await,
        Noun::Token(args) => token::run(&args, globals).await,
        Noun::Init(args) => join::init::run(args, globals).await,
        Noun::Join(args) => join::run(&args, globals).await,
        Noun::Doctor(args) => doctor::run(&args, globals).await,
        Noun::Dev(verb) => dev::run(verb, globals.format(), globals.timeout_duration()).await,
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
    fn the_command_line_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn the_name_of_a_command_omits_its_arguments() {
        let line = "ubsctl -o json volume delete data --yes".split(' ');
        let matches = Cli::command().try_get_matches_from(line).unwrap();
        assert_eq!(command_kinds::name(&matches), "volume delete");
    }

    #[test]
    fn the_reference_describes_the_commands() {
        interface::reference::check_commands(Cli::command()).unwrap();
    }

    #[test]
    fn the_interface_keeps_verbs_and_options() {
        let current = interface::command_line(&Cli::command());
        interface::assert_compatible("ubsctl.txt", &current);
    }
}
