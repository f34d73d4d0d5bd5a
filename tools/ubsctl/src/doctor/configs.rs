//! Reads and checks the configuration files of this host's daemons, by running the daemons' own parsers.

use control_health::findings::{Finding, Level};
use serde::Deserialize;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use uuid::Uuid;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Program {
    Metad,
    Storaged,
    Clientd,
}

impl Program {
    const ALL: [Self; 3] = [Self::Metad, Self::Storaged, Self::Clientd];

    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Metad => "metad",
            Self::Storaged => "storaged",
            Self::Clientd => "clientd",
        }
    }
}

/// The settings that the doctor needs. `--print-config` fills in every default.
#[derive(Debug, Default, Deserialize)]
pub(super) struct Settings {
    #[serde(default)]
    pub(super) data_dir: PathBuf,
    pub(super) cluster_key: Option<PathBuf>,
    #[serde(default)]
    metad: Vec<String>,
    #[serde(default, rename = "member")]
    members: Vec<Member>,
    #[serde(default)]
    pub(super) arena: Option<Arena>,
    /// Absent in the configurations of metad and of older daemons, which have one reactor at most.
    reactors: Option<usize>,
    /// Absent in the configurations of metad and of older daemons, which always use io_uring.
    io: Option<String>,
    #[serde(default, rename = "store")]
    pub(super) stores: Vec<StorePath>,
    ublk: Option<Ublk>,
    nbd: Option<Nbd>,
}

#[derive(Debug, Deserialize)]
struct Nbd {
    /// Absent in the configuration of a clientd of release 0.3 or older.
    devices: Option<bool>,
}

#[derive(Debug, Deserialize)]
struct Ublk {
    /// Absent in the configuration of a clientd of release 0.2 or older, which always uses ublk.
    enabled: Option<bool>,
}

#[derive(Debug, Deserialize)]
struct Member {
    address: String,
}

#[derive(Clone, Copy, Debug, Deserialize)]
pub(super) struct Arena {
    slots_4k: u32,
    slots_16k: u32,
    slots_128k: u32,
    huge_pages: bool,
}

impl Arena {
    pub(super) const fn to_reactor(self) -> reactor::ArenaConfig {
        reactor::ArenaConfig {
            slot_counts: [self.slots_4k, self.slots_16k, self.slots_128k],
            huge_pages: self.huge_pages,
        }
    }
}

/// A store that storaged should open.
#[derive(Debug, Deserialize)]
pub(super) struct StorePath {
    pub(super) path: PathBuf,
    pub(super) create_bytes: Option<u64>,
}

#[derive(Debug)]
pub(super) struct Configured {
    pub(super) program: Program,
    /// `None` if the file could not be read. A finding gives the reason.
    pub(super) settings: Option<Settings>,
}

impl Configured {
    fn uses_io_uring(&self) -> bool {
        let io = self.settings.as_ref().and_then(|s| s.io.as_deref());
        self.program != Program::Metad && io != Some("poll")
    }

    /// Returns the cluster that the data directory has joined, if that can be read.
    pub(super) fn cluster(&self) -> Option<Uuid> {
        #[derive(Deserialize)]
        struct Identity {
            cluster: Option<Uuid>,
        }
        let path = self.settings.as_ref()?.data_dir.join("identity.toml");
        let text = std::fs::read_to_string(path).ok()?;
        toml::from_str::<Identity>(&text).ok()?.cluster
    }
}

/// All daemon configurations of this host, and the findings about them.
#[derive(Debug, Default)]
pub(super) struct Configs {
    pub(super) all: Vec<Configured>,
    pub(super) findings: Vec<Finding>,
}

impl Configs {
    pub(super) fn read(dir: &Path) -> Self {
        let mut it = Self::default();
        let files = match files(dir) {
            Ok(files) => files,
            Err(error) => {
                let (level, remedy) = if error.kind() == ErrorKind::NotFound {
                    (
                        Level::Hint,
                        "if this host should run a daemon, create its configuration file there",
                    )
                } else {
                    (
                        Level::Hint,
                        "run the doctor as root to check the configuration files",
                    )
                };
                let text = format!(
                    "cannot read configuration files in {}: {error}",
                    dir.display()
                );
                it.findings
                    .push(Finding::new(level, "configuration", text, remedy));
                return it;
            }
        };
        if files.is_empty() {
            let text = format!("no daemon configuration file in {}", dir.display());
            let remedy = "if this host should run a daemon, create its configuration file there";
            it.findings
                .push(Finding::new(Level::Hint, "configuration", text, remedy));
        }
        for (program, path) in files {
            let (settings, finding) = check_file(program, &path);
            it.findings.push(finding);
            it.all.push(Configured { program, settings });
        }
        it
    }

    /// Returns whether this host runs a clientd that has no block devices without ublk.
    pub(super) fn needs_ublk(&self) -> bool {
        self.allows_ublk() && !self.allows_nbd_devices()
    }

    pub(super) fn allows_nbd_devices(&self) -> bool {
        let devices = |c: &Configured| c.settings.as_ref()?.nbd.as_ref()?.devices;
        self.all.iter().any(|c| devices(c) == Some(true))
    }

    /// Returns whether this host runs a clientd that has not disabled ublk.
    pub(super) fn allows_ublk(&self) -> bool {
        let enabled = |c: &Configured| c.settings.as_ref()?.ublk.as_ref()?.enabled;
        let mut clientds = self.all.iter().filter(|c| c.program == Program::Clientd);
        clientds.any(|c| c.uses_io_uring() && enabled(c).unwrap_or(true))
    }

    /// Returns whether this host runs a daemon on io_uring. A host without any configuration may get one later.
    pub(super) fn needs_io_uring(&self) -> bool {
        self.all.is_empty() || self.all.iter().any(Configured::uses_io_uring)
    }

    /// Returns the arena of each reactor of each daemon on this host, or one default arena if there are none.
    pub(super) fn arenas(&self) -> Vec<reactor::ArenaConfig> {
        let settings = self.all.iter().filter_map(|c| c.settings.as_ref());
        let of_daemon = |s: &Settings| Some(vec![s.arena?.to_reactor(); s.reactors.unwrap_or(1)]);
        let mut arenas: Vec<_> = settings.filter_map(of_daemon).flatten().collect();
        if arenas.is_empty() {
            arenas.push(reactor::ArenaConfig::default());
        }
        arenas
    }

    /// Returns metad's addresses from the first configuration that has any.
    pub(super) fn metad_addresses(&self) -> Option<Vec<String>> {
        let settings = self.all.iter().filter_map(|c| c.settings.as_ref());
        settings
            .map(|s| {
                let members = s.members.iter().map(|m| m.address.clone());
                s.metad.iter().cloned().chain(members).collect::<Vec<_>>()
            })
            .find(|addresses| !addresses.is_empty())
    }
}

/// Lists the daemons' configuration files in a directory, sorted by name.
fn files(dir: &Path) -> std::io::Result<Vec<(Program, PathBuf)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let program = Program::ALL
            .into_iter()
            .find(|p| name.starts_with(p.name()));
        if let Some(program) = program.filter(|_| name.ends_with(".toml")) {
            found.push((program, path.clone()));
        }
    }
    found.sort_by(|(_, a), (_, b)| a.cmp(b));
    Ok(found)
}

/// Checks a file by running its daemon, which alone knows the keys. The program is looked for next to ubsctl, then in
/// PATH.
fn check_file(program: Program, path: &Path) -> (Option<Settings>, Finding) {
    const CHECK: &str = "configuration";
    let name = program.name();
    let beside = std::env::current_exe().ok();
    let beside = beside.and_then(|exe| Some(exe.parent()?.join(name)));
    let executable = beside
        .filter(|p| p.is_file())
        .unwrap_or_else(|| name.into());
    let result = Command::new(&executable)
        .arg("--print-config")
        .arg("--config")
        .arg(path)
        .output();
    let shown = path.display();
    let output = match result {
        Ok(output) => output,
        Err(error) => {
            let text = format!("{shown} exists, but {name} cannot be run: {error}");
            let remedy = format!("install {name} beside ubsctl or in PATH, or remove the file");
            return (None, Finding::new(Level::Problem, CHECK, text, remedy));
        }
    };
    if !output.status.success() {
        let message = String::from_utf8_lossy(&output.stderr);
        let message = message.trim().trim_start_matches("error: ");
        let message = message.split_whitespace().collect::<Vec<_>>().join(" ");
        let remedy =
            format!("correct the file, and check it with `{name} --config {shown} --check-config`");
        return (None, Finding::new(Level::Problem, CHECK, message, remedy));
    }
    match toml::from_str(&String::from_utf8_lossy(&output.stdout)) {
        Ok(settings) => (
            Some(settings),
            Finding::ok(CHECK, format!("{shown} is valid")),
        ),
        Err(error) => {
            let text = format!("cannot parse the output of {name} for {shown}: {error}");
            let remedy = "install ubsctl and the daemons from the same release";
            (None, Finding::new(Level::Warning, CHECK, text, remedy))
        }
    }
}
