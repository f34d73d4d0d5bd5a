//! `ubsctl join` for a storaged or a clientd: gets its identity, prepares its stores, and writes its configuration.
//!
//! A file beside the identity marks a join that has not finished. It holds the name and the ID of the token. While it
//! exists, a repeated command keeps the identity and performs the remaining steps.

use super::args::{Args, all_members, check_absent, choose_name, hostname, members, program_of};
use super::config_file::{self, NewConfig, UNFINISHED_FILE};
use super::report::Joined;
use super::request::{Request, STATE_DIR};
use super::stable_path::is_same;
use super::store_option::StoreOption;
use super::stores::{self, Outcome};
use super::unit::{self, Unit};
use super::{remedy, settings, wait};
use crate::context::{Context, Globals};
use crate::identity::DaemonConfig;
use control_api::identity_file::IdentityFile;
use control_api::key_files::IDENTITY_FILE;
use control_state::Pool;
use operations::Failure;
use std::path::{Path, PathBuf};
use trust::{Role, Token};

/// A join that has passed all checks that are possible without metad.
struct Plan {
    token: Token,
    program: &'static str,
    name: String,
    data_dir: PathBuf,
    members: Vec<String>,
    stores: Vec<StoreOption>,
    /// The paths of the stores in the operator's configuration.
    configured_stores: Vec<PathBuf>,
    new_config: Option<NewConfig>,
    is_identity_only: bool,
    is_resumed: bool,
}

/// Returns true if the daemon has an identity from a join that has finished.
fn has_joined(data_dir: &Path) -> bool {
    data_dir.join(IDENTITY_FILE).exists() && !data_dir.join(UNFINISHED_FILE).exists()
}

/// Returns true if the daemon with this configuration file has joined.
pub(super) fn is_set_up(path: &Path) -> bool {
    // The answer only selects a hint, so an invalid file is not an error here.
    let config = DaemonConfig::read(path).ok().flatten();
    config
        .and_then(|c| c.data_dir)
        .is_some_and(|dir| has_joined(&dir))
}

/// Returns `None` if the configuration does not list the store.
fn configured_pool<'c>(config: &'c DaemonConfig, store: &StoreOption) -> Option<&'c Pool> {
    let found = config.stores().find(|(path, _)| is_same(path, &store.path));
    found.map(|(_, pool)| pool)
}

/// Makes the path absolute, and adds the pool from the configuration.
fn resolve(store: &StoreOption, config: &DaemonConfig) -> Result<StoreOption, Failure> {
    let pool = configured_pool(config, store)
        .or(store.pool.as_ref())
        .cloned();
    Ok(StoreOption {
        path: absolute(&store.path)?,
        pool,
    })
}

/// Refuses options that contradict the operator's configuration, which is never changed.
fn check_options(args: &Args, config: &DaemonConfig, path: &Path) -> Result<(), Failure> {
    let shown = path.display();
    let data_dir = args.data_dir.as_deref().or(config.data_dir.as_deref());
    let can_repeat = args.again || !data_dir.is_some_and(has_joined);
    if args
        .machine
        .listen
        .is_some_and(|listen| config.listen != Some(listen.to_string()))
    {
        let next = if can_repeat {
            "omit --listen"
        } else {
            "restart storaged"
        };
        return Err(Failure::usage(format!(
            "{shown} already exists; set `listen` there, and {next}"
        )));
    }
    for store in &args.machine.stores {
        if let (Some(wanted), Some(has)) = (&store.pool, configured_pool(config, store))
            && wanted != has
        {
            return Err(Failure::usage(format!(
                "{shown} already exists and puts {} into pool {has}, not {wanted}; set `pool` in that [[store]], or \
                 omit ={wanted}",
                store.path.display()
            )));
        }
    }
    let Some(store) = args
        .machine
        .stores
        .iter()
        .find(|s| configured_pool(config, s).is_none())
    else {
        return Ok(());
    };
    let next = match can_repeat {
        true => {
            "add a [[store]] with that path or delete the file, and repeat the command".to_owned()
        }
        false => remedy::ADD_DISK.to_owned(),
    };
    Err(Failure::usage(format!(
        "{shown} already exists and does not list {}; {next}",
        store.path.display()
    )))
}

/// Refuses a name under which the daemon would not register, because its configuration gives it another one.
fn check_name(args: &Args, configured: Option<&str>, path: &Path) -> Result<(), Failure> {
    match (args.machine.name.as_deref(), configured) {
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

/// Sets up the daemons of these tokens. `known` has the addresses of metad if this machine is a member.
pub(super) async fn join(
    tokens: Vec<Token>,
    known: &[String],
    args: &Args,
    globals: &Globals,
) -> Result<Vec<Joined>, Failure> {
    let roles = Vec::from_iter(tokens.iter().map(|token| token.claims().role.name())).join(",");
    let plans = tokens
        .into_iter()
        .map(|token| Plan::new(token, &roles, known, args, globals));
    let plans: Vec<Plan> = plans.collect::<Result<_, _>>()?;
    let mut all = Vec::new();
    for plan in &plans {
        all.push(plan.run(&roles, args, globals).await?);
    }
    for plan in &plans {
        config_file::delete(&plan.data_dir.join(UNFINISHED_FILE))?;
    }
    Ok(all)
}

impl Plan {
    fn new(
        token: Token,
        roles: &str,
        known: &[String],
        args: &Args,
        globals: &Globals,
    ) -> Result<Self, Failure> {
        let role = token.claims().role;
        let program = program_of(role).expect("the token is for a daemon");
        let (is_storage, path) = (role == Role::Storage, globals.daemon_config(program));
        let stores = args.machine.stores_of(role);
        stores::check(stores, args.machine.wipe)?;
        let is_identity_only = args.data_dir.is_some() && stores.is_empty();
        let config = if is_identity_only {
            None
        } else {
            config_file::read_unless_example(&path)?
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
        let stores = stores.iter().map(|store| resolve(store, &config));
        let stores = stores.collect::<Result<Vec<_>, _>>()?;
        let configured_stores = config.stores().map(|(path, _)| path.to_owned()).collect();
        let configured_name = config.name.or(default_name);
        check_name(args, configured_name.as_deref(), &path)?;
        let name = choose_name(args, &token, configured_name)?;
        let default_dir = is_new.then(|| Path::new(STATE_DIR).join(program));
        let data_dir = args.data_dir.clone().or(config.data_dir).or(default_dir);
        let data_dir = absolute(&data_dir.ok_or_else(|| {
            Failure::usage(format!("{} has no `data_dir`; add it", path.display()))
        })?)?;
        let is_resumed = is_unfinished(&data_dir, &name, &token, args.again);
        let mut next = remedy::join_again(roles);
        if !is_new && !stores.is_empty() {
            next = format!("{}; {next}", remedy::ADD_DISK);
        }
        let identity = data_dir.join(IDENTITY_FILE);
        check_absent(&identity, args.again || is_resumed, &next)?;
        let members = match known {
            [] => members(&token, config.metad, globals)?,
            known => known.to_vec(),
        };
        let settings =
            is_new.then(|| settings::choose(all_members(&members, &token), &stores, &args.machine));
        let new_config = settings.transpose()?.map(|settings| NewConfig {
            name: name.clone(),
            data_dir: data_dir.clone(),
            ..settings
        });
        Ok(Self {
            token,
            program,
            name,
            data_dir,
            members,
            stores,
            configured_stores,
            new_config,
            is_identity_only,
            is_resumed,
        })
    }

    /// Performs the join, and leaves it marked as unfinished.
    async fn run(&self, roles: &str, args: &Args, globals: &Globals) -> Result<Joined, Failure> {
        if !self.is_resumed {
            let config = globals.client_config(self.members.clone());
            let mut request = Request::new(self.token.clone(), config);
            roles.clone_into(&mut request.roles);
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
        if self.is_identity_only {
            return Ok(joined);
        }
        let members = all_members(&self.members, &self.token);
        joined
            .notes
            .extend(config_file::save_addresses(&members, globals));
        let context = Context::with_identity(globals, Some(self.members.clone()), Some(identity))?;
        if !self.stores.is_empty() {
            let (configured, wipe) = (&self.configured_stores, args.machine.wipe);
            joined.stores =
                stores::prepare(&context, &self.name, &self.stores, configured, wipe).await?;
        }
        if let Some(config) = &self.new_config {
            let path = globals.daemon_config(self.program);
            config_file::write(&path, &config.text(self.program))?;
            joined.config = Some(path);
            (joined.metrics, joined.front_end) = (config.metrics, config.front_end);
            joined.notes.extend_from_slice(&config.notes);
        }
        joined.unit = unit::start(self.program, unit::REPEAT, args, globals)?;
        if joined.unit == Unit::Started || joined.unit == Unit::WasRunning && self.is_resumed {
            self.wait_until_online(&context, &joined).await?;
        }
        Ok(joined)
    }

    async fn wait_until_online(&self, context: &Context, joined: &Joined) -> Result<(), Failure> {
        if self.token.claims().role == Role::Client {
            return wait::for_host(context, &self.name).await;
        }
        let disks = &joined.stores.disks;
        // metad refuses the server's registration of a moved disk until an administrator confirms the move.
        if disks
            .iter()
            .any(|disk| matches!(disk.outcome, Outcome::Moved(_)))
        {
            return Ok(());
        }
        wait::for_stores(context, &Vec::from_iter(disks.iter().map(|disk| disk.uuid))).await
    }
}

#[cfg(test)]
mod test {
    use super::super::args::MachineArgs;
    use super::*;

    #[test]
    fn a_pool_is_written_to_the_configuration_and_must_then_agree_with_it() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let store = |pool: Option<&str>| StoreOption {
            path: file.path().to_owned(),
            pool: pool.map(|pool| pool.parse().unwrap()),
        };
        let new = NewConfig {
            stores: vec![store(Some("hdd"))],
            ..NewConfig::default()
        };
        let config: DaemonConfig = toml::from_str(&new.text("storaged")).unwrap();
        assert_eq!(resolve(&store(None), &config), Ok(store(Some("hdd"))));
        for (pool, agrees) in [(None, true), (Some("hdd"), true), (Some("default"), false)] {
            let machine = MachineArgs {
                stores: vec![store(pool)],
                ..MachineArgs::default()
            };
            let args = Args {
                data_dir: None,
                again: false,
                machine,
            };
            assert_eq!(
                check_options(&args, &config, Path::new("storaged.toml")).is_ok(),
                agrees
            );
        }
    }

    #[test]
    fn only_a_join_that_can_be_repeated_suggests_deleting_the_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let refusal = |again| {
            let args = Args {
                data_dir: Some(dir.path().to_owned()),
                again,
                machine: MachineArgs {
                    stores: vec![StoreOption::parse("new.img".into()).unwrap()],
                    ..MachineArgs::default()
                },
            };
            let checked =
                check_options(&args, &DaemonConfig::default(), Path::new("storaged.toml"));
            checked.unwrap_err().to_string()
        };
        assert!(refusal(false).contains("delete the file"));
        std::fs::write(dir.path().join(IDENTITY_FILE), "").unwrap();
        assert!(refusal(false).contains("store add") && !refusal(false).contains("delete"));
        assert!(refusal(true).contains("delete the file"));
        std::fs::write(dir.path().join(UNFINISHED_FILE), "").unwrap();
        assert!(refusal(false).contains("delete the file"));
    }
}
