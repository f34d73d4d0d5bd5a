//! The command line and the configuration of a daemon. Each daemon reads one TOML file into a typed struct, and unknown
//! keys are errors. Environment variables can override its keys ([`crate::environment`]).

use crate::environment::{Overrides, VariableError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

/// The exit code for an invalid command line or configuration.
pub const EXIT_USAGE: u8 = 2;

/// The command line that all daemons share.
#[derive(Debug, clap::Parser)]
pub struct Cli {
    /// Read the configuration from this TOML file. Environment variables such as `UBS_STORAGED__NAME` override its
    /// keys.
    #[arg(long, value_name = "FILE")]
    pub config: PathBuf,
    /// Check the configuration and exit: with 0 if it is valid, and with 2 if it is not.
    #[arg(long)]
    pub check_config: bool,
    /// Print the configuration with all defaults filled in, then exit.
    #[arg(long)]
    pub print_config: bool,
    /// Select which messages are logged: a log level such as `info`, or levels for individual modules such as
    /// `volume=debug,info`.
    #[arg(
        long,
        env = "UBS_LOG",
        default_value = "info,openraft=warn",
        value_name = "FILTER"
    )]
    pub log: String,
}

/// The reason why a configuration is rejected. Every message names the file or the environment variable.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file cannot be read, or is not a configuration for this program.
    #[error(transparent)]
    File(#[from] input::FileError),
    #[error("{path}: {reason}")]
    Invalid { path: PathBuf, reason: String },
    #[error(transparent)]
    Variable(#[from] VariableError),
}

/// A value that parses but is invalid. The loader adds the path of the file.
#[derive(Debug, PartialEq, Eq)]
pub struct InvalidValue {
    pub key: String,
    pub value: String,
    pub remedy: String,
}

impl InvalidValue {
    /// Creates the error from the key, its value and the remedy.
    pub fn new(key: &str, value: impl std::fmt::Display, remedy: &str) -> Self {
        Self {
            key: key.to_owned(),
            value: value.to_string(),
            remedy: remedy.to_owned(),
        }
    }
}

pub trait Config: DeserializeOwned + Serialize {
    /// The daemon's name, which determines the prefix of its environment variables.
    const PROGRAM: &'static str;

    /// Applies the parts of the configuration that depend on other keys. It runs before [`Self::check`].
    fn resolve(&mut self) -> Result<(), InvalidValue> {
        Ok(())
    }

    /// Checks the constraints that types cannot express: ranges, and relations between keys.
    fn check(&self) -> Result<(), InvalidValue>;

    /// Describes what [`Self::check`] cannot examine as this user. `--check-config` prints it as a warning.
    fn unchecked(&self) -> Option<String> {
        None
    }
}

/// Loads a configuration from its file alone.
pub fn load<C: Config>(path: &Path) -> Result<C, ConfigError> {
    load_with(path, &Overrides::default())
}

/// Loads a configuration from its file and the environment of this process.
pub fn load_with_environment<C: Config>(path: &Path) -> Result<C, ConfigError> {
    load_with(path, &Overrides::select(C::PROGRAM, std::env::vars_os())?)
}

/// Loads a configuration from its file and these variables. An error names a variable if one sets the invalid key.
pub fn load_with<C: Config>(path: &Path, overrides: &Overrides) -> Result<C, ConfigError> {
    let in_variable = |key: &str, reason: String| {
        let name = overrides.variable_for(key)?.to_owned();
        Some(ConfigError::Variable(VariableError { name, reason }))
    };
    let in_file = |reason: String| ConfigError::Invalid {
        path: path.to_owned(),
        reason,
    };
    let mut config: C = if overrides.is_empty() {
        // Without a merge, errors can quote their line of the file.
        input::read_toml(path)?
    } else {
        let merged = overrides.apply(input::read_toml(path)?);
        merged.map_err(|error| match error.key.as_str() {
            "" => in_file(error.to_string()),
            key => in_variable(key, error.to_string())
                .unwrap_or_else(|| in_file(format!("{key}: {error}"))),
        })?
    };
    match config.resolve().and_then(|()| config.check()) {
        Ok(()) => Ok(config),
        Err(InvalidValue { key, value, remedy }) => {
            let reason = format!("{key} = {value}: {remedy}");
            Err(in_variable(&key, reason.clone()).unwrap_or_else(|| in_file(reason)))
        }
    }
}

/// Loads the configuration, and handles `--check-config` and `--print-config`. `Ok` holds the configuration to run
/// with. `Err` holds the code to exit with: success after one of these options, or [`EXIT_USAGE`] if the configuration
/// is invalid.
pub fn load_or_exit<C: Config>(cli: &Cli) -> Result<C, ExitCode> {
    let config: C = load_with_environment(&cli.config).map_err(|error| {
        eprintln!("error: {error}");
        ExitCode::from(EXIT_USAGE)
    })?;
    if cli.print_config {
        match toml::to_string_pretty(&config) {
            Ok(text) => print!("{text}"),
            Err(error) => {
                eprintln!("error: cannot print the configuration: {error}");
                return Err(ExitCode::FAILURE);
            }
        }
        return Err(ExitCode::SUCCESS);
    }
    if cli.check_config {
        if let Err(error) = crate::service::log_filter(&cli.log) {
            eprintln!("error: {error}");
            return Err(ExitCode::from(EXIT_USAGE));
        }
        if let Some(warning) = config.unchecked() {
            eprintln!("warning: {warning}");
        }
        println!("{}: good", cli.config.display());
        return Err(ExitCode::SUCCESS);
    }
    Ok(config)
}

/// The value of `io`: how the reactors of a daemon perform IO.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IoDriver {
    #[default]
    Uring,
    Poll,
}

impl IoDriver {
    pub const fn to_reactor(self) -> reactor::DriverKind {
        match self {
            Self::Uring => reactor::DriverKind::Uring,
            Self::Poll => reactor::DriverKind::Poll,
        }
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ArenaConfig {
    /// The number of 4 KiB buffers, at least 64.
    pub slots_4k: u32,
    /// The number of 16 KiB buffers, at least 16.
    pub slots_16k: u32,
    /// The number of 128 KiB buffers, at least 16.
    pub slots_128k: u32,
    /// Whether to try 2 MiB pages first.
    pub huge_pages: bool,
}

impl Default for ArenaConfig {
    fn default() -> Self {
        let defaults = reactor::ArenaConfig::default();
        let [slots_4k, slots_16k, slots_128k] = defaults.slot_counts;
        Self {
            slots_4k,
            slots_16k,
            slots_128k,
            huge_pages: defaults.huge_pages,
        }
    }
}

impl ArenaConfig {
    /// Converts the settings to the reactor's configuration type.
    pub fn to_reactor(&self) -> reactor::ArenaConfig {
        reactor::ArenaConfig {
            slot_counts: [self.slots_4k, self.slots_16k, self.slots_128k],
            huge_pages: self.huge_pages,
        }
    }

    /// Checks that the arena is large enough for one connection and one store to make progress, and is not too large.
    pub fn check(&self) -> Result<(), InvalidValue> {
        let is_enough = self.slots_4k >= 64 && self.slots_16k >= 16 && self.slots_128k >= 16;
        if is_enough && self.to_reactor().len_bytes() <= ARENA_BYTES_MAX {
            return Ok(());
        }
        let found = format!(
            "{} x 4k, {} x 16k, {} x 128k",
            self.slots_4k, self.slots_16k, self.slots_128k
        );
        Err(InvalidValue::new(
            "arena",
            found,
            "use at least 64 x 4k, 16 x 16k and 16 x 128k, and at most 1 TiB in all",
        ))
    }
}

/// The maximum size of the arena. The whole arena is resident in memory from the start.
const ARENA_BYTES_MAX: u64 = 1 << 40;

/// Checks that `metrics_listen` does not conflict with the listen address of another key. Port 0 means any free port.
pub fn check_metrics_listen(
    metrics: SocketAddr,
    key: &str,
    other: SocketAddr,
) -> Result<(), InvalidValue> {
    let covers = |wide: SocketAddr, narrow: SocketAddr| {
        wide.ip().is_unspecified() && (wide.is_ipv6() || narrow.is_ipv4())
    };
    let same_ip = metrics.ip() == other.ip() || covers(metrics, other) || covers(other, metrics);
    if same_ip && metrics.port() == other.port() && other.port() != 0 {
        let remedy = format!("`{key}` uses that port; choose another one");
        return Err(InvalidValue::new("metrics_listen", metrics, &remedy));
    }
    Ok(())
}

pub const fn zero_copy_sends_default() -> bool {
    true
}

/// The maximum `spin_us`. Waking a sleeping thread takes less time than this on any machine.
const SPIN_US_MAX: u32 = 1000;

/// Checks `spin_us`, which both storaged and clientd have.
pub fn check_spin(spin_us: u32) -> Result<(), InvalidValue> {
    if spin_us <= SPIN_US_MAX {
        return Ok(());
    }
    let remedy = "use 1 to 1000, or 0 to sleep at once";
    Err(InvalidValue::new("spin_us", spin_us, remedy))
}

#[cfg(test)]
mod test {
    use super::*;

    #[derive(Debug, Serialize, Deserialize)]
    #[serde(deny_unknown_fields)]
    struct Sample {
        queue_depth: u16,
    }

    impl Config for Sample {
        const PROGRAM: &'static str = "sample";

        fn check(&self) -> Result<(), InvalidValue> {
            if self.queue_depth == 0 {
                return Err(InvalidValue::new("queue_depth", 0, "use 1 to 4096"));
            }
            Ok(())
        }
    }

    fn load_text(text: &str) -> Result<Sample, String> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sample.toml");
        std::fs::write(&path, text).unwrap();
        load(&path).map_err(|e| {
            e.to_string()
                .replace(&dir.path().display().to_string(), "DIR")
        })
    }

    #[test]
    fn an_unknown_key_is_named_with_its_line() {
        let error = load_text("queue_depth = 4\nqueue_dept = 5\n").unwrap_err();
        assert!(error.contains("DIR/sample.toml"), "{error}");
        assert!(
            error.contains("queue_dept") && error.contains("line 2"),
            "{error}"
        );
    }

    #[test]
    fn the_error_for_an_invalid_value_names_key_value_and_remedy() {
        let error = load_text("queue_depth = 0\n").unwrap_err();
        assert_eq!(error, "DIR/sample.toml: queue_depth = 0: use 1 to 4096");
    }

    #[test]
    fn a_missing_file_is_named() {
        let error = load::<Sample>(Path::new("/nonexistent/x.toml"))
            .unwrap_err()
            .to_string();
        assert!(error.contains("/nonexistent/x.toml"), "{error}");
    }

    #[test]
    fn metrics_need_a_port_of_their_own() {
        for (metrics, other, is_free) in [
            ("127.0.0.1:9", "127.0.0.1:9", false),
            ("0.0.0.0:9", "127.0.0.1:9", false),
            ("127.0.0.1:9", "[::]:9", false),
            ("0.0.0.0:9", "[::1]:9", true),
            ("127.0.0.2:9", "127.0.0.1:9", true),
            ("127.0.0.1:8", "127.0.0.1:9", true),
            ("127.0.0.1:0", "127.0.0.1:0", true),
        ] {
            let checked =
                check_metrics_listen(metrics.parse().unwrap(), "listen", other.parse().unwrap());
            assert_eq!(checked.is_ok(), is_free, "{metrics} beside {other}");
        }
    }
}
