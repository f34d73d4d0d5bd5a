//! `ubsctl join`: exchanges a token for an identity, or for the cluster key if this machine runs a member of metad, and
//! sets up the daemon of the token's role.

mod args;
mod config_file;
mod machine;
mod member;
mod report;
mod request;
mod stores;
mod unit;

pub(crate) use args::Args;
pub(crate) use request::Request;

use crate::context::Globals;
use crate::failure::Failure;
use crate::identity::{self, BACKUP_IDENTITY};
use crate::token;
use args::{check_absent, choose_name, members, program_of};
use control_api::key_files::{self, CLUSTER_KEY_FILE, KeyFileError, KeyOrIdentity};
use input::Address;
use report::Joined;
use std::io::Read as _;
use std::path::PathBuf;
use trust::{Role, Token};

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
