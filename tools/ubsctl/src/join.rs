//! `ubsctl join`: exchanges a token for an identity, or for the cluster key if this machine runs a member of metad, and
//! sets up the daemon of the token's role.

mod config_file;
mod machine;
mod member;
mod report;
mod stores;
mod unit;

use crate::context::{Context, Globals};
use crate::failure::Failure;
use crate::identity::{self, BACKUP_IDENTITY};
use crate::token;
use control_api::client::{ClientConfig, Credentials, MetadClient, MetadError};
use control_api::key_files::{self, CLUSTER_KEY_FILE, IDENTITY_FILE, KeyFileError, KeyOrIdentity};
use control_api::wall_clock::unix_ms;
use control_state::RefusalCode;
use input::Address;
use report::Joined;
use std::io::Read as _;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use trust::{Identity, Role, Token, tls};
use uuid::Uuid;

/// The number of bytes that are read from standard input. It exceeds the size of any token.
const INPUT_BYTES_MAX: u64 = 16 * 1024;

pub(crate) const HELP: &str = "The command contacts the metad in the daemon's configuration, or else the \
    configured one, or else the addresses in the token.\n\
    \nThe token's role determines what is stored:\n  \
    storage, client  identity.pem and identity.toml in the daemon's data directory\n  \
    metad            cluster.key in metad's data directory\n  \
    admin, viewer    the file given with --identity, or else ~/.config/ublkstor/identity.pem\n  \
    backup           the file given with --identity, or else /var/lib/ublkstor/backup/identity.pem\n  \
    csi              the file given with --identity\n\
    \nThe private key is generated on this machine and is never sent.\n\
    \nFor storaged and clientd, the command also writes the configuration, unless you have written or edited it. If \
    systemd runs, it enables and starts the daemon, except with --config or --data-dir. If the command fails, correct \
    the cause and repeat it.\n\
    \nExamples:\n  \
    ubsctl join ubs1... --store /dev/sdb\n  \
    ubsctl token storage,client | ubsctl join - --store /dev/sdb\n  \
    ubsctl token csi | ubsctl join - --name kubernetes --identity csi.pem";

/// The arguments of `join`.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// The token from `ubsctl token`, or - to read it from standard input, which hides it from other users.
    token: String,
    /// Join under this name [default: the name in the token, or else `name` in the daemon's configuration, or else the
    /// hostname]
    #[arg(long)]
    name: Option<String>,
    /// Store the identity of a daemon in this directory. Without --store, no configuration is read or written
    /// [default: `data_dir` in the daemon's configuration in /etc/ublkstor]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Replace an existing identity or cluster key.
    #[arg(long)]
    again: bool,
    /// Prepare this device or existing file as a store, which erases it. A store of this cluster is kept. Repeat the
    /// option for several devices.
    #[arg(long = "store", value_name = "DEVICE")]
    stores: Vec<PathBuf>,
    /// Overwrite a device even if it contains a file system, a partition table or a store of another cluster.
    #[arg(long, requires = "stores")]
    wipe: bool,
    /// Let a new storaged listen on this ip:port [default: port 4420 of the address from which this machine reaches
    /// metad]
    #[arg(long, requires = "stores", value_name = "ADDRESS", value_parser = parse_listen)]
    listen: Option<SocketAddr>,
    /// Do not enable or start the daemon's systemd unit.
    #[arg(long)]
    no_start: bool,
}

fn parse_listen(text: &str) -> Result<SocketAddr, &'static str> {
    let address = text.parse::<SocketAddr>().ok();
    let address = address.filter(|address| !address.ip().is_unspecified());
    address.ok_or("use the ip:port at which hosts reach this machine, such as 192.0.2.4:4420")
}

/// A token, and an anonymous connection to metad. The handshake fails if the token is from another cluster.
pub(crate) struct Request {
    token: Token,
    client: MetadClient,
}

impl Request {
    pub(crate) fn new(token: Token, mut config: ClientConfig) -> Self {
        config.credentials = Some(Credentials::new(tls::join_config(&token)));
        let client = MetadClient::new(config);
        Self { token, client }
    }

    /// metad's clock decides whether a token has expired. This machine's clock only explains a failure.
    fn failure(&self, error: MetadError) -> Failure {
        let claims = self.token.claims();
        if claims.is_expired(unix_ms() / 1_000) {
            return Failure::usage(format!(
                "the token expired at {}; create a new one with `ubsctl token {}`",
                token::expiry(claims),
                claims.role
            ));
        }
        match error {
            // The addresses may come from the token, so the usual remark about their source would be wrong.
            MetadError::Unreachable { .. } => Failure::error(error.to_string()),
            _ if error.refusal() == Some(RefusalCode::Forbidden) => {
                Failure::usage(error.to_string())
            }
            MetadError::Refused(_) | MetadError::Unexpected { .. } => error.into(),
        }
    }

    /// Requests the certificates for the identity file at `path`. After a failure, the request can be repeated.
    async fn fetch_identity(&self, path: &Path, name: &str) -> Result<Identity, Failure> {
        create_parent(path)?;
        let key = key_files::pending_key(path)?;
        let (token, public_key) = (self.token.encode(), key.request().as_bytes().to_vec());
        let issued = self.client.join(&token, name, public_key).await;
        let issued = issued.map_err(|error| self.failure(error))?;
        Identity::new(key, &issued.certificates)
            .map_err(|e| Failure::error(format!("metad issued an invalid certificate: {e}")))
    }

    /// Gives a storaged or a clientd its certificate and its UUID, and returns the UUID.
    pub(crate) async fn join_daemon(
        &self,
        data_dir: &Path,
        name: &str,
        again: bool,
    ) -> Result<Uuid, Failure> {
        let path = data_dir.join(IDENTITY_FILE);
        let earlier = daemon::identity::Identity::load(data_dir)?;
        let identity = self.fetch_identity(&path, name).await?;
        let uuid = identity.name().uuid;
        let cluster = earlier.as_ref().and_then(|earlier| earlier.cluster);
        if let Some(earlier) = earlier.filter(|e| e.uuid != uuid && cluster.is_some() && !again) {
            return Err(Failure::Unsafe(format!(
                "{} belongs to server {}, but the name {name} has the UUID {uuid}; use a token for the name under \
                 which this server is registered, or add --again to make it a new server",
                data_dir.display(),
                earlier.uuid
            )));
        }
        daemon::identity::Identity { uuid, cluster }.save(data_dir)?;
        key_files::write_identity(&path, &identity)?;
        Ok(uuid)
    }
}

impl From<daemon::identity::IdentityError> for Failure {
    fn from(error: daemon::identity::IdentityError) -> Self {
        Self::Error(error.to_string())
    }
}

/// Creates the directory of a file, for its owner alone. Missing ancestors get the usual mode, because the daemons of
/// other users may share them.
fn create_parent(path: &Path) -> Result<(), Failure> {
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    let Some(dir) = parent.filter(|dir| !dir.exists()) else {
        return Ok(());
    };
    let ancestors = dir.parent().map_or(Ok(()), std::fs::create_dir_all);
    let created = ancestors.and_then(|()| std::fs::DirBuilder::new().mode(0o700).create(dir));
    created.map_err(|error| Failure::error(format!("cannot create {}: {error}", dir.display())))
}

/// Reads one token, or several that are separated by commas.
fn read_tokens(argument: &str) -> Result<Vec<Token>, Failure> {
    let mut input = Vec::new();
    let text = if argument == "-" {
        let mut stdin = std::io::stdin().take(INPUT_BYTES_MAX);
        let read = stdin.read_to_end(&mut input);
        read.map_err(|error| Failure::error(format!("cannot read standard input: {error}")))?;
        String::from_utf8_lossy(&input)
    } else {
        argument.into()
    };
    if text.trim().is_empty() {
        return Err(Failure::usage(
            "the token is empty; create one with `ubsctl token`",
        ));
    }
    text.split(',').map(parse_token).collect()
}

fn parse_token(text: &str) -> Result<Token, Failure> {
    let token = Token::parse(text).map_err(|error| Failure::usage(error.to_string()))?;
    let members = &token.claims().members;
    if members.is_empty() || members.iter().any(|m| m.parse::<Address>().is_err()) {
        return Err(Failure::usage(
            "the token holds no valid addresses of metad; create a new one with `ubsctl token`",
        ));
    }
    Ok(token)
}

/// Returns the daemon that keeps an identity of this role in its data directory.
const fn program_of(role: Role) -> Option<&'static str> {
    match role {
        Role::Storage => Some("storaged"),
        Role::Client => Some("clientd"),
        Role::Metad | Role::Csi | Role::Backup | Role::Admin | Role::Viewer => None,
    }
}

/// Returns the addresses of metad. Configured ones take precedence, so that a token from another cluster fails before
/// it changes anything.
fn members(
    token: &Token,
    of_daemon: Vec<String>,
    globals: &Globals,
) -> Result<Vec<String>, Failure> {
    if !of_daemon.is_empty() {
        return Ok(of_daemon);
    }
    Ok(Context::members(globals)?.unwrap_or_else(|| token.claims().members.clone()))
}

fn check_absent(path: &Path, again: bool) -> Result<(), Failure> {
    if path.exists() && !again {
        let path = path.display();
        return Err(Failure::Unsafe(format!(
            "{path} already exists; add --again to replace it"
        )));
    }
    Ok(())
}

/// Returns the file to write for a role that has no daemon.
fn file_destination(args: &Args, globals: &Globals, role: Role) -> Result<PathBuf, Failure> {
    if args.data_dir.is_some() {
        return Err(Failure::usage(format!(
            "the token is for the role {role}, which has no data directory; omit --data-dir, or create a token for \
             the role storage, client or metad"
        )));
    }
    let default = || match role {
        Role::Backup => Some(BACKUP_IDENTITY.into()),
        Role::Admin | Role::Viewer => identity::personal_path(),
        Role::Csi | Role::Metad | Role::Storage | Role::Client => None,
    };
    let path = identity::given_path(globals).map(PathBuf::from);
    let path = path.or_else(default).ok_or_else(|| {
        Failure::usage(format!(
            "name the file for the new {role} identity with --identity"
        ))
    })?;
    let contents = key_files::read_key_or_identity(&path);
    if path.ends_with(CLUSTER_KEY_FILE)
        || matches!(
            contents,
            Ok(Some(KeyOrIdentity::Key(_))) | Err(KeyFileError::DamagedKey { .. })
        )
    {
        return Err(Failure::Unsafe(format!(
            "{} is a cluster key; name another file for the new identity with --identity",
            path.display()
        )));
    }
    Ok(path)
}

fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into()
}

fn choose_name(args: &Args, token: &Token, configured: Option<String>) -> Result<String, Failure> {
    let allowed = Some(token.claims().name.clone()).filter(|name| !name.is_empty());
    let name = match (args.name.clone().or(configured), allowed) {
        (Some(name), Some(allowed)) if name != allowed => {
            return Err(Failure::usage(format!(
                "the token is for the name {allowed}, not {name}; create one with `ubsctl token {} --for {name}`",
                token.claims().role
            )));
        }
        (Some(name), _) | (None, Some(name)) => name,
        (None, None) => hostname(),
    };
    let checked = control_state::check_name("person or machine", &name);
    checked.map_err(|refusal| Failure::usage(refusal.to_string()))?;
    Ok(name)
}

fn check_roles(roles: &[Role], args: &Args) -> Result<(), Failure> {
    if !token::can_combine(roles) {
        return Err(Failure::usage(
            "only tokens for the roles storage and client can be combined; join with each token separately",
        ));
    }
    if roles.len() > 1 && args.data_dir.is_some() {
        return Err(Failure::usage(
            "two daemons cannot share --data-dir; join with each token separately",
        ));
    }
    if !args.stores.is_empty() && !roles.contains(&Role::Storage) {
        return Err(Failure::usage(format!(
            "the token is for the role {}, which has no stores; omit --store, or create a token with `ubsctl token \
             storage`",
            roles[0]
        )));
    }
    Ok(())
}

/// Joins with a token of a role that has no daemon.
async fn join_file(token: Token, args: &Args, globals: &Globals) -> Result<Joined, Failure> {
    let role = token.claims().role;
    let path = file_destination(args, globals, role)?;
    let name = choose_name(args, &token, None)?;
    check_absent(&path, args.again)?;
    let config = globals.client_config(members(&token, Vec::new(), globals)?);
    let identity = Request::new(token, config)
        .fetch_identity(&path, &name)
        .await?;
    key_files::write_identity(&path, &identity)?;
    Ok(Joined::new(role, name, Some(identity.name().uuid), path))
}

pub(crate) async fn run(args: &Args, globals: &Globals) -> Result<(), Failure> {
    let tokens = read_tokens(&args.token)?;
    check_roles(
        &Vec::from_iter(tokens.iter().map(|t| t.claims().role)),
        args,
    )?;
    let (mut plans, mut all) = (Vec::new(), Vec::new());
    for token in tokens {
        let role = token.claims().role;
        match program_of(role) {
            Some(program) => plans.push(machine::Plan::new(token, program, args, globals)?),
            None if role == Role::Metad => {
                let id = token.claims().member.to_string();
                let path = member::join(token, args, globals).await?;
                let mut joined = Joined::new(role, id, None, path);
                joined.unit = unit::start("metad", args, globals)?;
                all.push(joined);
            }
            None => all.push(join_file(token, args, globals).await?),
        }
    }
    for plan in &plans {
        all.push(plan.run(args, globals).await?);
    }
    plans.iter().try_for_each(machine::Plan::finish)?;
    report::print(globals.format(), &all);
    Ok(())
}
