//! `ubsctl reset`: returns this machine to the state before `init` or `join`.
//!
//! The configurations go last, because a repeated command finds the stores and the directories through them.

use crate::context::{Context, Globals};
use crate::identity::{DaemonConfig, Member, MetadConfig};
use crate::join::{config_file, network, wait};
use crate::local_server::{LocalServer, ServerOption};
use crate::output::{eprint_line, note_changed, print_success};
use crate::programs::require_root;
use crate::store_device::refusal;
use crate::store_wipe::{Answer, Contents, ask_metad, witness};
use crate::{mount, systemd};
use ::store::Store;
use control_health::text::some_names;
use control_state::{Command, Phase};
use daemon::dir_lock::DirLock;
use daemon::identity::Identity;
use operations::Failure;
use operations::disks::{Witness, check_erase};
use operations::lookup::optional;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

const STATE_DIR: &str = "/var/lib/ublkstor";
/// It says that the checks have passed since the last boot, so that a repeated command needs no metad.
const UNFINISHED_FILE: &str = "/run/ublkstor/reset.unfinished";

pub(crate) const HELP: &str = "The command stops and disables the daemons, erases the stores, deletes the data \
directories, and renames each configuration file to FILE.before-reset. Bucket files and recovery files stay.\n\
It is refused while a volume needs this machine: as its host, for a replica, or as a member of metad. To take a whole \
cluster apart, delete its volumes, and reset each machine. The last ones need --force, because metad has no quorum then.";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Confirm the reset.
    #[arg(long)]
    yes: bool,
    /// Continue even if metad cannot say whether this machine is needed.
    #[arg(long)]
    force: bool,
}

struct Machine {
    server: Option<LocalServer>,
    stores: Vec<(PathBuf, Contents)>,
    host: Option<Identity>,
    member: Option<Member>,
    metad: Option<MetadConfig>,
}

fn data_dir(program: &str) -> PathBuf {
    Path::new(STATE_DIR).join(program)
}

impl Machine {
    fn read(globals: &Globals) -> Result<Self, Failure> {
        let metad = MetadConfig::read(globals)?;
        let mut dirs = vec![("metad", metad.as_ref().map(|it| it.data_dir().to_owned()))];
        for program in ["storaged", "clientd"] {
            dirs.push((
                program,
                DaemonConfig::read(&globals.daemon_config(program))?.and_then(|it| it.data_dir),
            ));
        }
        if !globals.has_default_config()
            || dirs
                .iter()
                .any(|(program, dir)| dir.iter().any(|dir| *dir != data_dir(program)))
        {
            return Err(Failure::usage(format!(
                "`ubsctl reset` deletes only the standard directories in {STATE_DIR}; stop the daemons, run `ubsctl store \
                 wipe` for each disk, and delete their files yourself"
            )));
        }
        let (server, mut stores) = (
            LocalServer::find(globals, &ServerOption::default())?,
            Vec::new(),
        );
        for path in server
            .as_ref()
            .map(LocalServer::paths)
            .transpose()?
            .unwrap_or_default()
        {
            match Contents::of(&path) {
                Ok(Contents::Blank) => {}
                Ok(contents) => stores.push((path, contents)),
                Err(failure) => eprint_line(&format!("ubsctl: this disk is not erased: {failure}")),
            }
        }
        let (host, member) = (
            Identity::load(&data_dir("clientd"))?,
            Member::read(&data_dir("metad"))?,
        );
        Ok(Self {
            server,
            stores,
            host,
            member,
            metad,
        })
    }

    async fn check(&self, context: &Context, answer: &Answer, force: bool) -> Result<(), Failure> {
        for (path, contents) in &self.stores {
            check_erase(
                &path.display().to_string(),
                &witness(answer, *contents, |_| false),
                force,
            )?;
        }
        let (cluster, stores, volumes) = match answer {
            Ok(listings) => listings,
            Err(_) if self.member.is_none() && self.host.is_none() => return Ok(()),
            Err(reason) => {
                return check_erase("this machine", &Witness::None(reason.clone()), force);
            }
        };
        if let Some(server) = &self.server
            && let Some(view) = server.view(context).await?
        {
            let mut own = stores.iter().filter(|store| store.server == view.id);
            own.try_for_each(|store| check_erase("", &Witness::Registered(store, volumes), force))?;
        }
        let live = Vec::from_iter(
            volumes
                .iter()
                .filter(|volume| volume.phase != Phase::Deleting),
        );
        if let Some(host) = &self.host
            && let Some(host) = optional(context.host(&host.uuid.to_string()).await)?
        {
            let attached = Vec::from_iter(
                live.iter()
                    .copied()
                    .filter(|volume| volume.hosts().contains(&host.name.as_str())),
            );
            if !attached.is_empty() {
                return Err(Failure::Unsafe(format!(
                    "this machine has attached {}; unmount and detach first",
                    some_names(&attached)
                )));
            }
        }
        self.check_member(context, *cluster, &live, force).await
    }

    /// Refuses to erase a member of metad that has the metadata of `live` volumes, or unsaved backup keys.
    async fn check_member(
        &self,
        context: &Context,
        cluster: uuid::Uuid,
        live: &[&control_api::VolumeView],
        force: bool,
    ) -> Result<(), Failure> {
        let Some(member) = self.member else {
            return Ok(());
        };
        if member.cluster != cluster {
            return check_erase(
                "this member",
                &Witness::None(format!("it belongs to another cluster, {}", member.cluster)),
                force,
            );
        }
        let id = member.node_id;
        if context
            .client
            .cluster()
            .await?
            .members
            .iter()
            .all(|it| it.id != id)
        {
            return Ok(());
        }
        if !live.is_empty() {
            return Err(Failure::Unsafe(format!(
                "this machine is member {id} of metad, which has the metadata of {}; run `ubsctl meta rm {id} --wait`, or \
                 delete the volumes with --now",
                some_names(live)
            )));
        }
        let buckets = context.client.buckets().await?;
        if !buckets.list.is_empty() && !buckets.is_recovery_file_current {
            return Err(Failure::Unsafe("metad has backup keys that may be in no recovery file; run `ubsctl bucket recovery-file` first".into()));
        }
        Ok(())
    }

    /// Returns the commands that remove this machine's records, each with its equivalent for the operator.
    async fn records(&self, context: &Context) -> Result<Vec<(Command, String)>, Failure> {
        let mut commands = Vec::new();
        if let Some(server) = &self.server
            && let Some(view) = server.view(context).await?
        {
            let stores = context
                .client
                .stores(operations::lookup::named(""))
                .await?
                .list;
            let own = stores.iter().filter(|store| store.server == view.id);
            commands.extend(own.map(|store| {
                (
                    Command::RemoveStore { store: store.id },
                    format!("store rm {}", store.id),
                )
            }));
            commands.push((
                Command::RemoveServer { server: view.id },
                format!("server rm {}", view.name),
            ));
        }
        if let Some(host) = &self.host
            && let Some(host) = optional(context.host(&host.uuid.to_string()).await)?
        {
            commands.push((
                Command::RemoveHost { host: host.id },
                format!("host rm {}", host.name),
            ));
        }
        Ok(commands)
    }
}

/// Stops a daemon for good, and waits until it has released its data directory.
async fn stop(context: &Context, program: &str) -> Result<(), Failure> {
    let is_enabled = || systemd::systemctl(&["is-enabled", "--quiet", program]).is_ok();
    if systemd::is_running() && (systemd::is_active(program) || is_enabled()) {
        systemd::systemctl(&["disable", "--now", program])?;
    }
    let dir = data_dir(program);
    let is_free = async || match ["storaged", "clientd"].contains(&program) && dir.exists() {
        true => DirLock::acquire(&dir)
            .map(drop)
            .map_err(|_| Failure::error("it is still running, so stop it")),
        false => Ok(()),
    };
    wait::until(context, program, is_free).await
}

/// Returns whether the file or directory has existed.
fn removed(path: &Path, result: std::io::Result<()>) -> Result<bool, Failure> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        result => result
            .map(|()| true)
            .map_err(|error| Failure::error(format!("cannot remove {}: {error}", path.display()))),
    }
}

fn delete_files(globals: &Globals) -> Result<(), Failure> {
    for dir in ["storaged", "clientd", "api", "backup", "metad"].map(data_dir) {
        note_changed(removed(&dir, std::fs::remove_dir_all(&dir))?);
    }
    for path in
        ["storaged", "clientd", "metad", "ubsctl"].map(|program| globals.daemon_config(program))
    {
        if !config_file::is_example(&path) {
            note_changed(removed(
                &path,
                std::fs::rename(&path, path.with_added_extension("before-reset")),
            )?);
        }
    }
    Ok(())
}

pub(crate) async fn run(args: &Args, globals: &Globals) -> Result<(), Failure> {
    require_root("`ubsctl reset`")?;
    let (machine, marker) = (Machine::read(globals)?, Path::new(UNFINISHED_FILE));
    mount::check_none_in_use(globals).await?;
    let (context, force) = (
        &Context::of_machine(globals).await?,
        args.force || marker.exists(),
    );
    let has_joined = machine.server.is_some() || machine.host.is_some() || machine.member.is_some();
    let answer = if has_joined {
        ask_metad(context).await
    } else {
        Err(String::new())
    };
    machine.check(context, &answer, force).await?;
    if !args.yes {
        let disks = String::from_iter(
            machine
                .stores
                .iter()
                .map(|(path, _)| format!("{}, ", path.display())),
        );
        return Err(Failure::Unsafe(format!(
            "this erases {disks}the identities and the metadata on this machine; add --yes to confirm"
        )));
    }
    for program in [systemd::API, systemd::SCHEDULER, "clientd", "storaged"] {
        stop(context, program).await?;
    }
    if answer.is_ok() {
        // A volume may have been created since the first check.
        machine
            .check(context, &ask_metad(context).await, force)
            .await?;
    }
    // Without its records, this machine can no longer ask metad.
    config_file::write(marker, "")?;
    if answer.is_ok() {
        for (command, equivalent) in machine.records(context).await? {
            if let Err(error) = context.client.run::<()>(command).await {
                eprint_line(&format!(
                    "ubsctl: next, run `ubsctl {equivalent}` as an administrator ({error})"
                ));
            }
        }
    }
    stop(context, "metad").await?;
    if let Some(listen) = machine
        .metad
        .as_ref()
        .and_then(|metad| metad.listen)
        .filter(|_| machine.member.is_some())
    {
        let has_exited = async || {
            wait::require(
                !network::accepts_connections(&listen.to_string()),
                "it is still running, so stop it",
            )
        };
        wait::until(context, "metad", has_exited).await?;
    }
    for (path, _) in &machine.stores {
        Store::erase(path).map_err(|error| refusal(&error))?;
    }
    delete_files(globals)?;
    removed(marker, std::fs::remove_file(marker))?;
    print_success(
        context.format,
        "this machine was reset, and belongs to no cluster; `ubsctl init` or `ubsctl join` sets it up again",
    );
    Ok(())
}
