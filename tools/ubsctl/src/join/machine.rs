//! `ubsctl join` for a storaged or a clientd: gets its identity, prepares its stores, and writes its configuration.
//!
//! A file beside the identity marks a join that has not finished. While it exists, a repeated command keeps the
//! identity and performs the remaining steps.

use super::args::{Args, check_absent, choose_name, hostname, members};
use super::config_file::{self, NewConfig};
use super::report::Joined;
use super::request::Request;
use super::{stores, unit};
use crate::context::{Context, Globals};
use crate::failure::Failure;
use crate::identity::DaemonConfig;
use control_api::identity_file::IdentityFile;
use control_api::key_files::IDENTITY_FILE;
use std::path::{Path, PathBuf};
use trust::{Role, Token};

/// The marker of an unfinished join. It holds the name and the ID of the token.
const UNFINISHED_FILE: &str = "join.unfinished";
/// The directory in which the units create the data directories.
const STATE_DIR: &str = "/var/lib/ublkstor";

/// A join that has passed all checks that are possible without metad.
pub(super) struct Plan {
    token: Token,
    program: &'static str,
    name: String,
    data_dir: PathBuf,
    members: Vec<String>,
    stores: Vec<PathBuf>,
    /// The text of the configuration, if it is to be written.
    new_config: Option<String>,
    is_resumed: bool,
}

/// Returns the daemon's configuration, unless there is only the package's example, with which no daemon has registered.
fn read_config(path: &Path) -> Result<Option<DaemonConfig>, Failure> {
    let config = DaemonConfig::read(path)?;
    let data_dir = config.as_ref().and_then(|c| c.data_dir.as_deref());
    let Some(data_dir) = data_dir.filter(|_| config_file::is_example(path)) else {
        return Ok(config);
    };
    let identity = daemon::identity::Identity::load(data_dir)?;
    Ok(config.filter(|_| identity.is_some_and(|identity| identity.cluster.is_some())))
}

/// Refuses options that contradict the operator's configuration, which is never changed.
fn check_options(args: &Args, config: &DaemonConfig, path: &Path) -> Result<(), Failure> {
    let path = path.display();
    if args
        .listen
        .is_some_and(|listen| config.listen != Some(listen.to_string()))
    {
        return Err(Failure::usage(format!(
            "{path} already exists; set `listen` there, and omit --listen"
        )));
    }
    let is_listed = |store: &&PathBuf| config.store_paths().any(|p| stores::is_same(p, store));
    args.stores.iter().find(|s| !is_listed(s)).map_or(Ok(()), |store| {
        Err(Failure::usage(format!(
            "{path} already exists and does not list {}; add a [[store]] with that path, or delete the file",
            store.display()
        )))
    })
}

/// Refuses a name under which the daemon would not register, because its configuration gives it another one.
fn check_name(args: &Args, configured: Option<&str>, path: &Path) -> Result<(), Failure> {
    match (args.name.as_deref(), configured) {
        (Some(name), Some(configured)) if name != configured => Err(Failure::usage(format!(
            "with {}, the daemon is named {configured}, not {name}; omit --name, or set `name` in that file first",
            path.display()
        ))),
        _ => Ok(()),
    }
}

fn absolute(path: &Path) -> Result<PathBuf, Failure> {
    std::path::absolute(path).map_err(|e| Failure::usage(format!("{}: {e}", path.display())))
}

/// Returns true if an earlier command stored this name's identity and then failed. With `--again`, that command must
/// have used the same token.
fn is_unfinished(data_dir: &Path, name: &str, token: &Token, again: bool) -> bool {
    let marker = std::fs::read_to_string(data_dir.join(UNFINISHED_FILE)).unwrap_or_default();
    let (marked_name, id) = marker.trim().split_once(' ').unwrap_or_default();
    let is_of_cluster = |own: IdentityFile| own.key_ids().iter().any(|k| k.0 == token.key_id().0);
    marked_name == name
        && (!again || id == token.claims().id.to_string())
        && IdentityFile::open(&data_dir.join(IDENTITY_FILE)).is_ok_and(is_of_cluster)
}

impl Plan {
    pub(super) fn new(
        token: Token,
        program: &'static str,
        args: &Args,
        globals: &Globals,
    ) -> Result<Self, Failure> {
        let (is_storage, path) = (
            token.claims().role == Role::Storage,
            globals.daemon_config(program),
        );
        let stores = args.stores.iter().filter(|_| is_storage);
        let stores: Vec<PathBuf> = stores.map(|s| absolute(s)).collect::<Result<_, _>>()?;
        stores::check(&stores, args.wipe)?;
        let is_identity_only = args.data_dir.is_some() && stores.is_empty();
        let config = if is_identity_only {
            None
        } else {
            read_config(&path)?
        };
        let is_new = config.is_none() && !is_identity_only;
        match &config {
            Some(config) if is_storage => check_options(args, config, &path)?,
            None if is_new && is_storage && stores.is_empty() => {
                return Err(Failure::usage(format!(
                    "the token is for the role storage, but storaged is not configured in {}; add --store with an \
                     empty disk, or write that file first",
                    path.display()
                )));
            }
            Some(_) | None => {}
        }
        let default_name = (config.is_some() && !is_storage).then(hostname);
        let config = config.unwrap_or_default();
        let configured_name = config.name.or(default_name);
        check_name(args, configured_name.as_deref(), &path)?;
        let name = choose_name(args, &token, configured_name)?;
        let default_dir = is_new.then(|| Path::new(STATE_DIR).join(program));
        let data_dir = args.data_dir.clone().or(config.data_dir).or(default_dir);
        let data_dir = absolute(&data_dir.ok_or_else(|| {
            Failure::usage(format!("{} has no `data_dir`; add it", path.display()))
        })?)?;
        let is_resumed = is_unfinished(&data_dir, &name, &token, args.again);
        check_absent(&data_dir.join(IDENTITY_FILE), args.again || is_resumed)?;
        let members = members(&token, config.metad, globals)?;
        let mut plan = Self {
            token,
            program,
            name,
            data_dir,
            members,
            stores,
            new_config: None,
            is_resumed,
        };
        if is_new {
            plan.new_config = Some(plan.config_text(args)?);
        }
        Ok(plan)
    }

    fn config_text(&self, args: &Args) -> Result<String, Failure> {
        let mut members = self.members.clone();
        let recorded = self.token.claims().members.iter();
        members.extend(recorded.filter(|m| !self.members.contains(m)).cloned());
        let listen = || {
            args.listen.map_or_else(
                || config_file::default_listen(&members),
                config_file::check_listen,
            )
        };
        let config = NewConfig {
            program: self.program,
            name: &self.name,
            data_dir: &self.data_dir,
            members: &members,
            listen: (!self.stores.is_empty()).then(listen).transpose()?,
            stores: &self.stores,
        };
        Ok(config.text())
    }

    /// Performs the join, which stays marked as unfinished until [`Self::finish`].
    pub(super) async fn run(&self, args: &Args, globals: &Globals) -> Result<Joined, Failure> {
        if !self.is_resumed {
            let config = globals.client_config(self.members.clone());
            let request = Request::new(self.token.clone(), config);
            request
                .join_daemon(&self.data_dir, &self.name, args.again)
                .await?;
            let marker = format!("{} {}\n", self.name, self.token.claims().id);
            config_file::write(&self.data_dir.join(UNFINISHED_FILE), &marker)?;
        }
        let path = self.data_dir.join(IDENTITY_FILE);
        let identity = IdentityFile::open(&path)?;
        let uuid = Some(identity.name().uuid);
        let mut joined = Joined::new(self.token.claims().role, self.name.clone(), uuid, path);
        if !self.stores.is_empty() {
            let context =
                Context::with_identity(globals, Some(self.members.clone()), Some(identity))?;
            let cluster = context.client.cluster().await?.uuid;
            for store in &self.stores {
                let is_prepared = stores::prepare(store, cluster, args.wipe)?;
                joined.stores.push((store.clone(), is_prepared));
            }
        }
        if let Some(text) = &self.new_config {
            let path = globals.daemon_config(self.program);
            config_file::write(&path, text)?;
            joined.config = Some(path);
        }
        joined.unit = unit::start(self.program, args, globals)?;
        Ok(joined)
    }

    pub(super) fn finish(&self) -> Result<(), Failure> {
        let path = self.data_dir.join(UNFINISHED_FILE);
        std::fs::remove_file(&path)
            .map_err(|error| Failure::error(format!("cannot delete {}: {error}", path.display())))
    }
}
