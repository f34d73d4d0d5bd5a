//! `ubsctl join`: exchanges a token for an identity, or for the cluster key if this machine runs a member of metad, and
//! sets up the daemon of the token's role. `ubsctl init` performs the same steps on the first machine of a cluster.

pub(crate) mod args;
pub(crate) mod config_file;
pub(crate) mod init;
mod kernel;
mod machine;
mod member;
mod metad_setup;
pub(crate) mod network;
mod remedy;
mod replacement;
mod report;
mod request;
mod restore;
mod settings;
pub(crate) mod stable_path;
mod store_option;
mod stores;
mod unit;
pub(crate) mod wait;
pub(crate) mod wrapped_token;

pub(crate) use request::Request;

use crate::context::Globals;
use crate::identity::{self, BACKUP_IDENTITY};
use crate::token;
use args::{Args, all_members, check_absent, choose_name, members, program_of};
use control_api::key_files::{self, CLUSTER_KEY_FILE, KeyFileError, KeyOrIdentity};
use input::Address;
use operations::Failure;
use report::Joined;
use std::io::Read as _;
use std::path::PathBuf;
use trust::{Role, Token, saved_text};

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
    \nFor a daemon, the command also writes the configuration, unless you have written or edited it. If systemd runs, \
    it enables and starts the daemon, except with --config or --data-dir. It stores the addresses of metad in \
    ubsctl.toml. With a token for metad, --store also sets up storaged and clientd. On a reinstalled server, an empty \
    disk replaces a missing store. If the command fails, correct the cause and repeat it.\n\
    \nExamples:\n  \
    ubsctl join ubs1... --store /dev/sdb\n  \
    ubsctl join ubs1... --store /dev/nvme0n1 --store /dev/sdb=hdd\n  \
    ubsctl token storage,client | ubsctl join - --store /dev/sdb\n  \
    ubsctl token csi | ubsctl join - --name kubernetes --identity csi.pem";

/// The arguments of `join`.
#[derive(clap::Args)]
pub(crate) struct JoinArgs {
    /// The token from `ubsctl token`, or - to read it from standard input, which hides it from other users.
    token: String,
    #[command(flatten)]
    options: Args,
}

/// Reads one token, or several that are separated by commas.
pub(crate) fn read_tokens(argument: &str) -> Result<Vec<Token>, Failure> {
    let mut input = Vec::new();
    let text = if argument == "-" {
        let mut stdin = std::io::stdin().take(INPUT_BYTES_MAX);
        let read = stdin.read_to_end(&mut input);
        read.map_err(|error| Failure::error(format!("cannot read standard input: {error}")))?;
        saved_text::to_string(&input)
    } else {
        argument.into()
    };
    // A comment may contain a comma.
    let text = saved_text::compact(&text);
    if text.is_empty() {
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
    let (is_member, has_stores) = (roles == [Role::Metad], !args.machine.stores.is_empty());
    if args.machine.no_client && roles.contains(&Role::Client) {
        return Err(Failure::usage(
            "the token is for the role client; omit --no-client, or create a token with `ubsctl token storage`",
        ));
    }
    if (roles.len() > 1 || is_member && has_stores) && args.data_dir.is_some() {
        return Err(Failure::usage(
            "two daemons cannot share --data-dir; join with each token separately",
        ));
    }
    if has_stores && !is_member && !roles.contains(&Role::Storage) {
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
    check_absent(&path, args.again, remedy::REPLACE)?;
    let used = members(&token, Vec::new(), globals)?;
    let members = all_members(&used, &token);
    let identity = Request::new(token, globals.client_config(used))
        .fetch_identity(&path, &name)
        .await?;
    key_files::write_identity(&path, &identity)?;
    let mut joined = Joined::new(role, name, Some(identity.name().uuid), path);
    joined.notes.extend(match identity::given_path(globals) {
        // The file may be meant for another machine, or for a second cluster.
        Some(_) => Some(config_file::address_advice(&members)),
        None if role == Role::Backup => config_file::save_addresses(&members, globals),
        None => config_file::save_personal_addresses(&members, globals),
    });
    Ok(joined)
}

pub(crate) async fn run(join: &JoinArgs, globals: &Globals) -> Result<(), Failure> {
    let (mut tokens, args) = (read_tokens(&join.token)?, &join.options);
    let roles = Vec::from_iter(tokens.iter().map(|t| t.claims().role));
    check_roles(&roles, args)?;
    let all = match program_of(roles[0]) {
        Some(_) => machine::join(tokens, &[], args, globals).await?,
        None if roles[0] == Role::Metad => member::join(&tokens[0], args, globals).await?,
        None => vec![join_file(tokens.swap_remove(0), args, globals).await?],
    };
    report::print(globals.format(), &all);
    Ok(())
}
