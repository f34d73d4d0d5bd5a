//! The global options, and the context that commands share: the metad client, the output format and the timeout.

use crate::deadline::{Deadline, TIMEOUT_DEFAULT_S, parse_timeout};
use crate::identity;
use crate::interrupt::Interrupts;
use crate::output::{Format, Output, eprint_line};
use crate::progress::StandardError;
use bucket::BucketSources;
use control_api::client::{ClientConfig, MetadClient};
use control_api::identity_file::IdentityFile;
use control_state::SecurityMode;
use input::{Address, read_toml};
use operations::{Failure, Session};
use serde::Deserialize;
use std::path::{Path, PathBuf};
use std::time::Duration;

const CONFIG: &str = "/etc/ublkstor/ubsctl.toml";
const METAD_DEFAULT: &str = "127.0.0.1:7700";
const METAD_VARIABLE: &str = "UBS_METAD";
/// The timeout for connecting to any member of metad.
const CONNECT_TIMEOUT_MS: u64 = 5_000;
/// How long to wait for metad before printing that ubsctl is still trying.
const SLOW_NOTICE_AFTER: Duration = Duration::from_secs(3);

/// The help heading of the global options. With a separate heading, a command's own options are listed first.
const COMMON: &str = "Global options";

/// The options that every command accepts.
#[derive(clap::Args)]
pub(crate) struct Globals {
    /// Connect to the metadata service (metad) at these addresses: host:port, separated by commas [default: `metad` in
    /// the configuration file, or else 127.0.0.1:7700]
    #[arg(
        long,
        global = true,
        env = METAD_VARIABLE,
        hide_env_values = true,
        help_heading = COMMON,
        value_delimiter = ',',
        value_name = "ADDRESSES"
    )]
    metad: Vec<String>,
    /// Read this configuration file [default: ~/.config/ublkstor/ubsctl.toml or else /etc/ublkstor/ubsctl.toml, if it
    /// exists]
    #[arg(long, global = true, help_heading = COMMON, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Authenticate to metad with this identity file or cluster key, or without one if FILE is `none` [default:
    /// ~/.config/ublkstor/identity.pem, or else the cluster key of this machine's metad, or else this machine's backup
    /// identity]
    #[arg(long, global = true, env = "UBS_IDENTITY", hide_env_values = true, help_heading = COMMON,
        value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
    pub(crate) identity: Option<String>,
    /// Print the output in this format.
    #[arg(short, long, global = true, help_heading = COMMON, value_enum,
        value_name = "FORMAT", default_value_t = Output::Table)]
    pub(crate) output: Output,
    /// Print the output as JSON, like `-o json`.
    #[arg(long, global = true, help_heading = COMMON, conflicts_with = "output")]
    pub(crate) json: bool,
    /// Print tables without column headers.
    #[arg(long, global = true, help_heading = COMMON)]
    pub(crate) no_headers: bool,
    /// Wait at most this long for an answer from the cluster, and for an operation to finish with --wait: a number of
    /// seconds, or a time such as 10m. Connecting to metad times out after at most 5 seconds [default: 60s, and a copy
    /// is awaited until it has not advanced for that long]
    #[arg(long, global = true, help_heading = COMMON, value_name = "TIME", value_parser = parse_timeout)]
    pub(crate) timeout: Option<u64>,
    /// The name under which a scheduler connects to metad.
    #[arg(skip)]
    pub(crate) scheduler: Option<&'static str>,
    /// Whether the command may use the identity of this machine's storaged or clientd.
    #[arg(skip)]
    pub(crate) accepts_daemon_identity: bool,
}

impl Globals {
    pub(crate) fn timeout_duration(&self) -> Duration {
        Duration::from_secs(self.timeout.unwrap_or(TIMEOUT_DEFAULT_S))
    }

    pub(crate) fn format(&self) -> Format {
        self.output.into()
    }

    /// Returns the settings of a client of these members, without credentials.
    pub(crate) fn client_config(&self, members: Vec<String>) -> ClientConfig {
        let version = env!("CARGO_PKG_VERSION");
        let program = match self.scheduler {
            Some(name) => format!("{name}/{version}"),
            None => format!("ubsctl {version}"),
        };
        let mut config = ClientConfig::new(members, &program);
        config.fail_when_denied = true;
        config.deadline_ms = self.timeout_duration().as_secs() * 1_000;
        config.first_contact_timeout_ms = Some(CONNECT_TIMEOUT_MS.min(config.deadline_ms));
        // Divide the time among the members, so that each of them is tried.
        let count = u64::try_from(config.members.len()).unwrap_or(u64::MAX);
        config.connect_timeout_ms = (CONNECT_TIMEOUT_MS * 9 / 10 / count).clamp(200, 2_000);
        config
    }

    pub(crate) fn buckets(&self) -> BucketSources {
        BucketSources::beside(self.config_path())
    }

    /// Returns the options with which a later command reaches the same cluster.
    pub(crate) fn connection_options(&self, context: &Context) -> Vec<String> {
        let path = |option: &str, path: &Path| {
            format!(
                "--{option}={}",
                std::path::absolute(path)
                    .as_deref()
                    .unwrap_or(path)
                    .display()
            )
        };
        let members = self
            .metad
            .iter()
            .filter(|m| !m.is_empty())
            .map(|member| format!("--metad={member}"));
        let config = self.config.as_deref().map(|file| path("config", file));
        let identity = context
            .identity
            .as_ref()
            .map(|identity| path("identity", identity.path()));
        members.chain(config).chain(identity).collect()
    }

    /// Returns the configuration file of a daemon on this machine, which is beside that of ubsctl.
    pub(crate) fn daemon_config(&self, program: &str) -> PathBuf {
        self.config_path().with_file_name(format!("{program}.toml"))
    }

    pub(crate) fn has_default_config(&self) -> bool {
        self.config_path() == Path::new(CONFIG)
    }

    /// Returns the machine's configuration file.
    pub(crate) fn config_path(&self) -> &Path {
        self.config.as_deref().unwrap_or(Path::new(CONFIG))
    }

    /// Returns the file from which the addresses of metad are read, unless that is the machine's default file.
    fn address_file(&self) -> Option<PathBuf> {
        // The person's addresses belong to the person's identity, and another identity may be for another cluster.
        let prefers_machine = self.identity.is_some() && Path::new(CONFIG).exists();
        let personal = personal_config(self).filter(|path| path.exists() && !prefers_machine);
        personal.or_else(|| self.config.clone())
    }

    /// Like [`Context::members`], but ignores a person's file, which belongs to the cluster that the person joined last.
    pub(crate) fn members_of_machine(&self) -> Result<Option<Vec<String>>, Failure> {
        self.members_from(self.config.as_deref())
    }

    fn members_from(&self, file: Option<&Path>) -> Result<Option<Vec<String>>, Failure> {
        let named = self.metad.iter().filter(|m| !m.is_empty());
        let mut members: Vec<String> = named.cloned().collect();
        if members.is_empty() {
            members = read_config(file)?.metad;
        }
        Ok(Some(members).filter(|m| !m.is_empty()))
    }

    /// Describes where the addresses of metad came from, so that the operator can correct them if no member answers.
    pub(crate) fn address_source(&self) -> String {
        if self.metad.iter().any(|m| !m.is_empty()) {
            return format!("the addresses come from --metad or {METAD_VARIABLE}");
        }
        let file = self.address_file().unwrap_or_else(|| CONFIG.into());
        let path = file.display();
        let named = Context::members(self);
        if matches!(named, Ok(Some(_))) {
            return format!("the addresses come from {path}");
        }
        let has_variable = std::env::var_os(METAD_VARIABLE).is_some();
        explain_default_address(has_variable, &file)
    }
}

/// Explains why the default address of metad is used.
fn explain_default_address(has_variable: bool, config: &Path) -> String {
    let variable = if has_variable {
        "is empty"
    } else {
        "is not set"
    };
    let file = if config.exists() {
        "lists no addresses"
    } else {
        "does not exist"
    };
    let path = config.display();
    format!("this is the default address, because {METAD_VARIABLE} {variable}, and {path} {file}")
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    #[serde(default)]
    metad: Vec<String>,
}

fn read_config(path: Option<&Path>) -> Result<Config, Failure> {
    match read_toml(path.unwrap_or(Path::new(CONFIG))) {
        Err(fault) if path.is_none() && fault.is_absent() => Ok(Config::default()),
        read => read.map_err(|fault| Failure::usage(fault.to_string())),
    }
}

/// Returns the addresses of metad in a configuration file that may not exist.
pub(crate) fn listed_members(path: &Path) -> Result<Vec<String>, Failure> {
    Ok(identity::read_optional::<Config>(path)?
        .unwrap_or_default()
        .metad)
}

/// Returns the location of a person's configuration file, unless `--config` names another file.
pub(crate) fn personal_config(globals: &Globals) -> Option<PathBuf> {
    let identity = identity::personal_path().filter(|_| globals.config.is_none())?;
    Some(identity.with_file_name("ubsctl.toml"))
}

pub(crate) struct Context {
    session: Session,
    /// The file that the client's credentials came from.
    pub(crate) identity: Option<IdentityFile>,
    pub(crate) format: Format,
    pub(crate) deadline: Deadline,
    pub(crate) interrupts: Interrupts,
}

impl std::ops::Deref for Context {
    type Target = Session;

    fn deref(&self) -> &Session {
        &self.session
    }
}

impl Context {
    pub(crate) fn new(globals: &Globals) -> Result<Self, Failure> {
        Self::with_members(globals, Self::members(globals)?)
    }

    /// Like [`Self::new`], but falls back to the identity of a daemon on this machine, if the cluster accepts nothing
    /// else. While it accepts plaintext, a command has more rights without that identity.
    pub(crate) async fn of_machine(globals: &Globals) -> Result<Self, Failure> {
        let own = Self::new(globals)?;
        let Some(identity) =
            identity::find_with_daemons(globals)?.filter(|_| own.identity.is_none())
        else {
            return Ok(own);
        };
        let of_daemon = Self::with_identity(globals, Self::members(globals)?, Some(identity))?;
        // The command's own requests report an error.
        let mode = of_daemon
            .client
            .data_path_policy()
            .await
            .map(|policy| policy.mode);
        Ok(
            if matches!(mode, Ok(SecurityMode::Off | SecurityMode::Optional)) {
                own
            } else {
                of_daemon
            },
        )
    }

    /// Waits for `work`. Returns `None` at the deadline or after Ctrl-C.
    pub(crate) async fn wait_for<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.interrupts.during(self.deadline.limit(work)).await?
    }

    /// Returns the addresses of metad from the command line or the environment, or else from the configuration file.
    pub(crate) fn members(globals: &Globals) -> Result<Option<Vec<String>>, Failure> {
        globals.members_from(globals.address_file().as_deref())
    }

    /// Creates a context that connects to these members. `None` means the default address on this machine. Needs a
    /// `LocalSet`.
    pub(crate) fn with_members(
        globals: &Globals,
        members: Option<Vec<String>>,
    ) -> Result<Self, Failure> {
        Self::with_identity(globals, members, identity::find(globals)?)
    }

    /// Like [`Self::with_members`], but ignores `--identity`.
    pub(crate) fn with_identity(
        globals: &Globals,
        members: Option<Vec<String>>,
        identity: Option<IdentityFile>,
    ) -> Result<Self, Failure> {
        let members = members.unwrap_or_else(|| vec![METAD_DEFAULT.into()]);
        for member in &members {
            let address = member.parse::<Address>();
            address.map_err(|reason| Failure::usage(format!("metad: {reason}")))?;
        }
        let mut config = globals.client_config(members);
        config.credentials = identity.as_ref().and_then(IdentityFile::credentials);
        let client = MetadClient::new(config);
        let format = globals.format();
        // Print these notices only for tables. With JSON output, standard error must hold a single error document.
        if format == Format::Table {
            tokio::task::spawn_local(warn_if_slow(client.clone()));
            tokio::task::spawn_local(warn_if_removed(client.clone(), globals.address_source()));
        }
        Ok(Self {
            session: Session {
                client,
                timeout: globals.timeout_duration(),
                observer: &StandardError,
            },
            identity,
            format,
            deadline: Deadline::new(globals.timeout),
            interrupts: Interrupts::default(),
        })
    }
}

async fn warn_if_slow(client: MetadClient) {
    tokio::time::sleep(SLOW_NOTICE_AFTER).await;
    if client.is_retrying() {
        eprint_line("ubsctl: no member of metad answers yet; still trying");
    }
}

/// Warns if a configured address belongs to a member that was removed. Such an address works only while that member
/// still runs.
async fn warn_if_removed(client: MetadClient, address_source: String) {
    let reason = client.wait_for_removed_member().await;
    eprint_line(&format!(
        "ubsctl: {reason}; update the list of members ({address_source})"
    ));
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_default_address_is_explained_by_the_variable_and_the_file() {
        let empty = explain_default_address(true, Path::new("/dev/null"));
        assert!(empty.ends_with("UBS_METAD is empty, and /dev/null lists no addresses"));
        let absent = explain_default_address(false, Path::new("/dev/null/x"));
        assert!(absent.ends_with("UBS_METAD is not set, and /dev/null/x does not exist"));
    }

    #[test]
    fn the_interface_keeps_the_configuration() {
        let all = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/interface/ubsctl.toml");
        assert_eq!(read_config(Some(&all)).unwrap().metad, ["127.0.0.1:7700"]);
    }
}
