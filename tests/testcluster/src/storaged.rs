//! Runs a storaged process with a small arena and frequent reports.

use crate::metad::Metad;
use crate::{Process, free_address, program, until_async};
use std::path::Path;
use std::process::{Command, Stdio};

pub fn command() -> Command {
    let mut command = Command::new(program("storaged"));
    command.stdin(Stdio::null());
    command
}

/// Returns the line of storaged's configuration that selects the driver in `UBS_TEST_IO`, if that variable is set.
pub fn io_setting() -> String {
    std::env::var("UBS_TEST_IO").map_or_else(|_| String::new(), |io| format!("io = \"{io}\"\n"))
}

#[derive(Debug)]
pub struct Setup<'a> {
    pub name: &'a str,
    pub listen: &'a str,
    /// Additional top-level lines of the configuration.
    pub more: &'a str,
    /// The configuration tables of the stores.
    pub tables: &'a str,
}

impl Setup<'_> {
    pub(crate) fn config(&self, data_dir: &Path, metad: &str) -> String {
        let Self {
            name,
            listen,
            more,
            tables,
        } = self;
        let (data_dir, io) = (data_dir.display(), io_setting());
        format!(
            "name = \"{name}\"\ndata_dir = \"{data_dir}\"\nlisten = \"{listen}\"\n\
             metad = [\"{metad}\"]\nreport_interval_ms = 100\n{io}{more}\n\
             [arena]\nslots_4k = 256\nslots_16k = 64\nslots_128k = 32\n{tables}"
        )
    }
}

/// A storaged process, which is killed when this is dropped.
#[derive(Debug)]
pub struct Storaged(Process);

impl Storaged {
    pub fn start(dir: &Path, metad: &str, stores: &[&Path]) -> Self {
        let table = |store: &&Path| format!("[[store]]\npath = \"{}\"\n", store.display());
        let setup = Setup {
            name: "s1",
            listen: &free_address(),
            more: "",
            tables: &stores.iter().map(table).collect::<String>(),
        };
        Self::launch(dir, metad, &setup)
    }

    /// Starts a storaged with one store, whose file it creates if it is missing.
    pub fn with_store(dir: &Path, metad: &Metad, create_bytes: u64) -> Self {
        let path = dir.join("s1.img").display().to_string();
        let setup = Setup {
            name: "s1",
            listen: &free_address(),
            more: "",
            tables: &format!("[[store]]\npath = \"{path}\"\ncreate_bytes = {create_bytes}\n"),
        };
        Self::launch(dir, &metad.address, &setup)
    }

    pub fn launch(dir: &Path, metad: &str, setup: &Setup<'_>) -> Self {
        let path = |end: &str| dir.join(format!("{}.{end}", setup.name));
        std::fs::create_dir_all(path("data")).unwrap();
        std::fs::write(path("toml"), setup.config(&path("data"), metad)).unwrap();
        Self(Process::start("storaged", &path("toml"), &[]))
    }

    pub fn log(&self) -> String {
        self.0.log()
    }

    pub async fn log_until(&self, part: &str) {
        let what = format!("storaged logs {part:?}");
        until_async(&what, async || self.log().contains(part)).await;
    }

    pub fn is_alive(&mut self) -> bool {
        self.0.is_alive()
    }

    /// Kills the process with SIGKILL.
    pub fn kill_9(self) {
        self.0.kill();
    }

    /// Stops the process cleanly with SIGTERM, and waits for it to exit.
    pub fn stop(self) {
        self.0.stop();
    }
}
