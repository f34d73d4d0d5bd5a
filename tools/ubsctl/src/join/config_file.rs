//! Writes the configuration files of a machine or a person that joins.

use super::kernel::FrontEnd;
use super::network;
use super::store_option::StoreOption;
use crate::context::{Globals, listed_members, personal_config};
use crate::identity::DaemonConfig;
use operations::Failure;
use std::fs::{File, Permissions};
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use toml::Value;

/// The configurations that the packages install.
const EXAMPLES: [&str; 3] = [
    include_str!("../../../../deploy/etc/metad.toml"),
    include_str!("../../../../deploy/etc/storaged.toml"),
    include_str!("../../../../deploy/etc/clientd.toml"),
];
/// The marker of an unfinished join, beside the identity or the cluster key.
pub(super) const UNFINISHED_FILE: &str = "join.unfinished";

/// Returns true if the file is a package's example that the operator has not changed.
pub(crate) fn is_example(path: &Path) -> bool {
    std::fs::read_to_string(path).is_ok_and(|text| EXAMPLES.contains(&text.as_str()))
}

/// Returns the daemon's configuration, unless there is only the package's example, with which no daemon has registered.
pub(crate) fn read_unless_example(path: &Path) -> Result<Option<DaemonConfig>, Failure> {
    let config = DaemonConfig::read(path)?;
    let data_dir = config.as_ref().and_then(|c| c.data_dir.as_deref());
    let Some(data_dir) = data_dir.filter(|_| is_example(path)) else {
        return Ok(config);
    };
    let identity = daemon::identity::Identity::load(data_dir)?;
    Ok(config.filter(|_| identity.is_some_and(|identity| identity.cluster.is_some())))
}

pub(super) fn header(program: &str) -> String {
    format!(
        "# Written by ubsctl. To list all keys, run `{program} --config FILE --print-config`.\n"
    )
}

/// The contents of a new `storaged.toml` or `clientd.toml`.
#[derive(Default)]
pub(super) struct NewConfig {
    pub(super) name: String,
    pub(super) data_dir: PathBuf,
    pub(super) members: Vec<String>,
    pub(super) metrics: Option<SocketAddr>,
    pub(super) uses_poll: bool,
    /// Only for clientd.
    pub(super) front_end: Option<FrontEnd>,
    /// Only for storaged, like the stores.
    pub(super) listen: Option<SocketAddr>,
    pub(super) stores: Vec<StoreOption>,
    /// What the operator should know about these settings.
    pub(super) notes: Vec<String>,
}

impl NewConfig {
    pub(super) fn text(&self, program: &str) -> String {
        let path = |path: &Path| Value::from(path.display().to_string());
        let mut text = format!(
            "{}name = {}\ndata_dir = {}\nmetad = {}\n",
            header(program),
            Value::from(self.name.as_str()),
            path(&self.data_dir),
            Value::from(self.members.clone()),
        );
        text.extend(self.listen.map(|at| format!("listen = \"{at}\"\n")));
        text.extend(
            self.metrics
                .map(|at| format!("metrics_listen = \"{at}\"\n")),
        );
        // Another port suggests that the machine has several servers, which may use the following ports.
        if self
            .listen
            .is_some_and(|at| at.port() == network::NVME_PORT)
        {
            text += "reactors = \"auto\"\n";
        }
        text.extend(self.uses_poll.then_some("io = \"poll\"\n"));
        text.extend(self.front_end.map(FrontEnd::setting));
        for store in &self.stores {
            text += &format!("\n[[store]]\npath = {}\n", path(&store.path));
            text.extend(store.pool.iter().map(|pool| format!("pool = \"{pool}\"\n")));
        }
        text
    }
}

/// Stores the addresses of metad in the machine's `ubsctl.toml`, unless it lists some. Returns a note for the operator.
pub(super) fn save_addresses(members: &[String], globals: &Globals) -> Option<String> {
    let path = globals.config_path();
    let outcome = match listed_members(path) {
        Ok(listed) if listed.is_empty() => write_addresses(path, members),
        Ok(listed) if listed.iter().any(|m| members.contains(m)) => return None,
        Ok(_) => Err(Failure::error(format!(
            "{} lists other addresses",
            path.display()
        ))),
        Err(failure) => Err(failure),
    };
    Some(describe_saving(path, members, outcome))
}

/// Like [`save_addresses`], but uses the file beside a person's identity, unless the machine's file suffices.
pub(super) fn save_personal_addresses(members: &[String], globals: &Globals) -> Option<String> {
    let Some(path) = personal_config(globals) else {
        return save_addresses(members, globals);
    };
    let of_machine = listed_members(globals.config_path());
    let is_known = of_machine.is_ok_and(|listed| listed.iter().any(|m| members.contains(m)));
    (path.exists() || !is_known)
        .then(|| describe_saving(&path, members, write_addresses(&path, members)))
}

/// A member on this machine comes first, because it is the most likely to answer.
fn write_addresses(path: &Path, members: &[String]) -> Result<(), Failure> {
    let mut members = members.to_vec();
    members.sort_by_cached_key(|member| !network::is_this_machine(member));
    write(
        path,
        &format!("# Written by ubsctl.\nmetad = {}\n", Value::from(members)),
    )
}

/// A failure does not fail the join, because the directory may be read-only on purpose.
fn describe_saving(path: &Path, members: &[String], outcome: Result<(), Failure>) -> String {
    match outcome {
        Ok(()) => format!("wrote the addresses of metad to {}", path.display()),
        Err(failure) => format!("{failure}; {}", address_advice(members)),
    }
}

pub(super) fn address_advice(members: &[String]) -> String {
    format!("to reach the cluster, set UBS_METAD={}", members.join(","))
}

pub(super) fn delete(path: &Path) -> Result<(), Failure> {
    std::fs::remove_file(path)
        .map_err(|error| Failure::error(format!("cannot delete {}: {error}", path.display())))
}

/// Replaces a file atomically and durably. All users may read it.
pub(crate) fn write(path: &Path, text: &str) -> Result<(), Failure> {
    let write = || -> io::Result<()> {
        let path = std::path::absolute(path)?;
        let directory = path.with_file_name("");
        std::fs::create_dir_all(&directory)?;
        let draft = path.with_added_extension("new");
        let mut file = File::create(&draft)?;
        file.set_permissions(Permissions::from_mode(0o644))?;
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        std::fs::rename(&draft, &path)?;
        File::open(directory)?.sync_all()
    };
    write().map_err(|error| Failure::error(format!("cannot write {}: {error}", path.display())))
}

#[cfg(test)]
mod test {
    use super::*;

    #[test]
    fn the_keys_of_a_front_end_are_in_a_section_that_takes_more_keys() {
        for (front_end, section) in [(FrontEnd::Ublk, "nbd"), (FrontEnd::NbdSocket, "ublk")] {
            let config = NewConfig {
                front_end: Some(front_end),
                ..NewConfig::default()
            };
            let table: toml::Table = (config.text("clientd") + "more = 1\n").parse().unwrap();
            assert_eq!(table[section].as_table().unwrap().len(), 2);
        }
    }

    #[test]
    fn storaged_gets_automatic_reactors_unless_the_operator_chose_the_port() {
        for (port, is_auto) in [(None, false), (Some(4420), true), (Some(4421), false)] {
            let config = NewConfig {
                listen: port.map(|port| SocketAddr::from(([192, 0, 2, 1], port))),
                ..NewConfig::default()
            };
            let text = config.text("daemon");
            assert_eq!(text.contains("\nreactors = \"auto\"\n"), is_auto, "{text}");
        }
    }
}
