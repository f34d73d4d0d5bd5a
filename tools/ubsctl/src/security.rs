//! `ubsctl security …`: enables authentication and encryption, revokes identities, and rotates the cluster key.

mod begin;
mod relax;
mod show;

pub(crate) use show::{explain_refusal, fetch, locked_out, next_step, summary};

use crate::complete;
use crate::context::{Context, Globals};
use crate::output::note_changed;
use crate::output::{Format, document, print_line, print_success};
use crate::{identity, token};
use control_api::identity_file::IdentityFile;
use control_api::{Filter, SecurityView};
use control_state::{Role, SecurityChange, SecurityMode, WireMode};
use documents::status::wire_name;
use operations::Failure;
use serde_json::json;
use std::path::PathBuf;
use trust::{ClusterKey, KeyRing, Token};
use uuid::Uuid;

/// The number of volumes that `revoke` lists by name.
const VOLUMES_LISTED_MAX: usize = 20;

pub(crate) const HELP: &str = "Without a command, it shows the mode, the wire setting, the identities, and the \
    programs and standard hosts that are not authenticated yet.\n\
    \nA new cluster that listens beyond loopback is secure from the start. For an older cluster:\n  \
    ubsctl security begin      # as root on a member of metad; prints the commands for the other members\n  \
    ubsctl security            # lists what still connects without a certificate\n  \
    ubsctl security require\n  \
    ubsctl security wire encrypted";

#[derive(Clone, Copy, clap::ValueEnum)]
enum Wire {
    Encrypted,
    Clear,
}

/// The arguments of `security`.
#[derive(clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    verb: Option<Verb>,
}

#[derive(clap::Subcommand)]
enum Verb {
    /// Create the cluster key, and let all daemons accept TLS in addition to plaintext. Run it as root on a member of metad.
    #[command(
        after_help = "The command prints an `ubsctl join` command for each other member. When all members have the \
        key, storaged and clientd fetch their certificates without a restart. Repeat the command to get new tokens."
    )]
    Begin {
        /// Store the key in this data directory of a metad [default: `data_dir` in /etc/ublkstor/metad.toml]
        #[arg(long, value_name = "DIR")]
        data_dir: Option<PathBuf>,
    },
    /// Make metad and the storage servers refuse peers that are not authenticated.
    #[command(
        after_help = "The command is refused (exit code 3) while a daemon or another program still needs plaintext."
    )]
    Require {
        /// Proceed even if this locks out daemons or other programs.
        #[arg(long)]
        force: bool,
    },
    /// Accept plaintext connections again, without access control. For metad, its configuration must allow them too.
    Relax,
    /// Choose whether volume data is encrypted between machines.
    #[command(
        after_help = "With `clear`, connections are still authenticated when they open, but an attacker on the \
        network path can read and alter their data. Hosts replace their connections one server at a time, while IO \
        continues. The setting does not affect standard NVMe hosts or NBD, which are never encrypted."
    )]
    Wire {
        /// The new setting.
        #[arg(value_enum)]
        setting: Wire,
    },
    /// Revoke the certificates of a machine or a person, and close its connections.
    #[command(
        after_help = "To admit the name again, create a token for it with `ubsctl token ROLE --for NAME`.\n\
        \nExamples:\n  \
        ubsctl security revoke alice\n  \
        ubsctl security revoke node4 --role client"
    )]
    Revoke {
        /// Name or UUID of the identity, as `ubsctl security` lists it.
        name: String,
        /// Select the identity of this role, if several have the name.
        #[arg(long, value_parser = token::role_parser())]
        role: Option<trust::Role>,
    },
    /// Revoke a join token. The identities that have joined with it stay valid.
    RevokeToken {
        /// The token from `ubsctl token`, or - to read it from standard input.
        token: String,
    },
    /// Rotate the cluster key: add a new key, and later remove the old one with --finish.
    #[command(
        after_help = "Daemons renew their certificates without a restart. People run `ubsctl security renew`. \
        --finish is refused (exit code 3) while an identity still needs the old key. If the cluster has standard \
        NVMe hosts, give them their new secrets, and confirm that with --force."
    )]
    Rekey {
        /// Remove the old key, which invalidates its certificates and tokens.
        #[arg(long)]
        finish: bool,
        /// Remove the old key even if this locks out identities that still need it.
        #[arg(long, requires = "finish")]
        force: bool,
    },
    /// Renew the certificate in your identity file after the cluster key was rotated.
    Renew,
    /// Print the cluster key, so that you can store it safely. Run it as root on a member of metad.
    Key {
        /// Print a new random key instead, for a cluster that has not been started yet.
        #[arg(long)]
        new: bool,
    },
    /// Allow a server to take over a store whose disk was moved to it.
    #[command(
        after_help = "The new server retries by itself, and the move uses up the permission. To withdraw it, name the \
        server that `ubsctl store ls` shows."
    )]
    AllowMove {
        /// ID or UUID of the store.
        #[arg(add = complete::stores())]
        store: String,
        /// Name or UUID of the server that has the disk now.
        #[arg(long, value_name = "SERVER", add = complete::servers())]
        to: String,
    },
    /// Allow the CSI driver to manage a volume that it did not create.
    GiveToCsi {
        /// Name or UUID of the volume.
        #[arg(add = complete::volumes())]
        volume: String,
    },
}

pub(crate) async fn run(args: Args, globals: &Globals) -> Result<(), Failure> {
    let context = || Context::new(globals);
    let Some(verb) = args.verb else {
        return show::run(&context()?).await;
    };
    if globals.format() == Format::Json
        && matches!(
            verb,
            Verb::Require { .. } | Verb::Relax | Verb::Wire { .. } | Verb::Rekey { .. }
        )
    {
        note_changed(would_change(&verb, &fetch(&context()?).await?));
    }
    match verb {
        Verb::Begin { data_dir } => begin::run(globals, data_dir).await,
        Verb::Require { force } => require(&context()?, force).await,
        Verb::Relax => {
            let context = context()?;
            relax::run(&context).await?;
            report(&context, relax::DONE).await
        }
        Verb::Wire { setting } => set_wire(&context()?, setting).await,
        Verb::Revoke { name, role } => revoke(&context()?, &name, role.map(token::wire_role)).await,
        Verb::RevokeToken { token } => {
            revoke_tokens(&context()?, &crate::join::read_tokens(&token)?).await
        }
        Verb::Rekey { finish: false, .. } => rekey(&context()?).await,
        Verb::Rekey { force, .. } => finish_rekey(&context()?, force).await,
        Verb::Renew => renew(&context()?).await,
        Verb::Key { new } => print_key(globals, new),
        Verb::AllowMove { store, to } => allow_move(&context()?, &store, &to).await,
        Verb::GiveToCsi { volume } => {
            let context = context()?;
            let volume = context.volume(&volume).await?;
            let done = format!("the CSI driver may manage volume {}", volume.name);
            change(
                &context,
                SecurityChange::GiveToCsi { volume: volume.id },
                &done,
            )
            .await
        }
    }
}

/// Returns whether a command that sets the mode, the wire or the keys finds them different.
fn would_change(verb: &Verb, view: &SecurityView) -> bool {
    let is_rotating = view.keys.len() > 1;
    !(matches!(verb, Verb::Require { .. }) && view.mode == SecurityMode::Required
        || matches!(verb, Verb::Relax) && view.mode == SecurityMode::Optional
        || matches!(verb, Verb::Wire { setting } if matches!(setting, Wire::Clear) == (view.wire == WireMode::Clear))
        || matches!(verb, Verb::Rekey { finish, .. } if *finish != is_rotating))
}

async fn change(context: &Context, change: SecurityChange, done: &str) -> Result<(), Failure> {
    context.client.change_security(change).await?;
    report(context, done).await
}

async fn require(context: &Context, force: bool) -> Result<(), Failure> {
    let changed = context
        .client
        .change_security(SecurityChange::Require { force })
        .await;
    if let Err(error) = changed {
        return Err(explain_refusal(context, error).await);
    }
    let mut done = "metad and the storage servers accept only authenticated peers".to_owned();
    if context.format == Format::Table
        && context.client.data_path_policy().await?.wire == WireMode::Clear
    {
        done +=
            "\nnote: volume data is not encrypted; `ubsctl security wire encrypted` changes that";
    }
    report(context, &done).await
}

async fn set_wire(context: &Context, setting: Wire) -> Result<(), Failure> {
    let wire = match setting {
        Wire::Encrypted => WireMode::Encrypted,
        Wire::Clear => WireMode::Clear,
    };
    let done = format!(
        "the wire is set to {}; the hosts replace their connections one server at a time",
        wire_name(wire)
    );
    change(context, SecurityChange::SetWire(wire), &done).await
}

async fn allow_move(context: &Context, store: &str, server: &str) -> Result<(), Failure> {
    let (store, server) = (context.store(store).await?, context.server(server).await?);
    let done = match store.server == server.id {
        true => format!("{} stays on {}", store.id, server.name),
        false => format!(
            "{} may move from {} to {}",
            store.id, store.server_name, server.name
        ),
    };
    let allowed = SecurityChange::AllowStoreMove {
        store: store.id,
        server: server.id,
    };
    change(context, allowed, &done).await
}

/// Prints a sentence, or the new state as a document.
async fn report(context: &Context, done: &str) -> Result<(), Failure> {
    if context.format == Format::Json {
        return show::run(context).await;
    }
    print_success(context.format, done);
    Ok(())
}

/// Finds the identity or the daemon without a certificate that has this name or UUID.
fn find_identity(view: &SecurityView, name: &str, role: Option<Role>) -> Result<Uuid, Failure> {
    let identities = view.identities.iter().map(|i| (i.role, &i.name, i.uuid));
    let daemons = view.without_certificate.iter();
    let all = identities.chain(daemons.map(|d| (d.role, &d.name, d.uuid)));
    let named = all.filter(|(r, n, _)| *n == name && role.is_none_or(|role| role == *r));
    match &named.collect::<Vec<_>>()[..] {
        [(_, _, uuid)] => Ok(*uuid),
        // A certificate is valid without a record, for example after a restore of metad.
        [] => name.parse().map_err(|_| {
            let role = role.map(|role| format!("{role} ")).unwrap_or_default();
            Failure::NotFound(format!(
                "there is no {role}identity {name}; see `ubsctl security`"
            ))
        }),
        several => {
            let roles: Vec<String> = several.iter().map(|(r, ..)| r.to_string()).collect();
            Err(Failure::usage(format!(
                "the name {name} has the roles {}; select one with --role",
                roles.join(" and ")
            )))
        }
    }
}

/// Returns a note that names the volumes which the revocation of a host or a server affects, or an empty string.
async fn describe_effect(
    context: &Context,
    view: &SecurityView,
    uuid: Uuid,
) -> Result<String, Failure> {
    let is_daemon = |role| matches!(role, Role::Client | Role::Storage);
    let mut identities = view.identities.iter();
    let Some(daemon) = identities.find(|i| i.uuid == uuid && is_daemon(i.role)) else {
        return Ok(String::new());
    };
    let (name, is_host) = (&daemon.name, daemon.role == Role::Client);
    let volumes = context.client.volumes(Filter::default()).await?.list;
    let affected = volumes.iter().filter(|volume| match is_host {
        true => volume.hosts().contains(&name.as_str()),
        false => volume.slices.iter().any(|s| s.server_name == *name),
    });
    let names: Vec<&str> = affected.map(|volume| volume.name.as_str()).collect();
    if names.is_empty() {
        return Ok(String::new());
    }
    let mut list = names[..names.len().min(VOLUMES_LISTED_MAX)].join(", ");
    if names.len() > VOLUMES_LISTED_MAX {
        list += &format!(" and {} more", names.len() - VOLUMES_LISTED_MAX);
    }
    Ok(match is_host {
        true => format!(
            "\nnote: IO stops on the volumes that are attached to {name}: {list}\n\
             next: let {name} join again, or run `ubsctl volume force-detach` to use them elsewhere"
        ),
        false => format!(
            "\nnote: these volumes have replicas on {name}, which go offline: {list}\n\
             next: let {name} join again, or replace its stores; `ubsctl status` shows the health of the volumes"
        ),
    })
}

async fn revoke(context: &Context, name: &str, role: Option<Role>) -> Result<(), Failure> {
    let view = fetch(context).await?;
    let uuid = find_identity(&view, name, role)?;
    if uuid.is_nil() {
        return Err(Failure::usage(
            "the holder of the cluster key cannot be revoked; rotate the key with `ubsctl security rekey`",
        ));
    }
    let client = &context.client;
    if context
        .identity
        .as_ref()
        .is_some_and(|own| own.name().uuid == uuid)
    {
        return Err(Failure::Unsafe(format!(
            "{name} is the identity that this command uses; run it as another administrator, or as root on a member \
             of metad"
        )));
    }
    note_changed(
        !view
            .identities
            .iter()
            .any(|it| it.uuid == uuid && it.revoked),
    );
    let effect = describe_effect(context, &view, uuid).await?;
    client
        .change_security(SecurityChange::Revoke { uuid })
        .await?;
    let mut done = match role {
        Some(role) => format!("the certificates of {role} {name} are revoked"),
        None => format!("the certificates of {name} are revoked"),
    };
    if view.mode == SecurityMode::Optional {
        done += "\nnote: it can still connect in plaintext until you run `ubsctl security require`";
    } else {
        done += &effect;
    }
    report(context, &done).await
}

async fn revoke_tokens(context: &Context, tokens: &[Token]) -> Result<(), Failure> {
    let keys = fetch(context).await?.keys;
    // One token that cannot be revoked must not leave the others valid.
    let mut problems = Vec::new();
    for token in tokens {
        let claims = token.claims();
        if claims.role == trust::Role::Metad {
            problems.push(format!(
                "only the member that created a token for metad knows it; restart metad at {} to revoke it",
                claims.members.join(", ")
            ));
        } else if keys.iter().all(|key| key.0 != token.key_id().0) {
            let problem = "the token is from another cluster, or a key rotation has already invalidated it; check --metad";
            problems.push(problem.to_owned());
        } else {
            let change = SecurityChange::RevokeToken {
                id: claims.id,
                expires_unix_ms: claims.expires_at.saturating_mul(1_000),
            };
            context.client.change_security(change).await?;
        }
    }
    if !problems.is_empty() {
        if problems.len() < tokens.len() {
            problems.push("the other tokens are revoked".to_owned());
        }
        return Err(Failure::usage(problems.join("\n")));
    }
    let done = "the token is revoked\nnext: check `ubsctl security` for identities that have already joined with it";
    report(context, done).await
}

async fn rekey(context: &Context) -> Result<(), Failure> {
    context.client.rekey().await?;
    let done = "the key rotation is in progress, and the daemons renew their certificates\n\
        next: save the key with `ubsctl bucket recovery-file` or `ubsctl security key`, let each person run `ubsctl security renew`, and run \
        `ubsctl security rekey --finish`";
    report(context, done).await
}

async fn finish_rekey(context: &Context, force: bool) -> Result<(), Failure> {
    let view = fetch(context).await?;
    if let [key] = view.keys[..] {
        let done = format!("no key rotation is in progress; the cluster uses key {key}");
        return report(context, &done).await;
    }
    if let Some(own) = &context.identity
        && own.key_ids().last() != view.keys.last()
    {
        let remedy = if own.key_ring().is_some() {
            "use the current cluster.key of a member that has the new key"
        } else {
            "run `ubsctl security renew` first"
        };
        return Err(Failure::Unsafe(format!(
            "this command uses {}, which still needs the old key; {remedy}",
            own.path().display()
        )));
    }
    let mut done = "the old key is removed, and its certificates and tokens are invalid".to_owned();
    for identity in view
        .identities
        .iter()
        .filter(|i| show::state(&view, i) == "old-key")
    {
        done += &format!("\nlocked out: {} {}", identity.role, identity.name);
    }
    change(context, SecurityChange::FinishRekey { force }, &done).await
}

async fn renew(context: &Context) -> Result<(), Failure> {
    let Some(mut identity) = context.identity.clone() else {
        return Err(Failure::usage(
            "there is no identity to renew; name its file with --identity",
        ));
    };
    let path = identity.path().display().to_string();
    if identity.key_ring().is_some() {
        return Err(Failure::usage(format!(
            "{path} is the cluster key, which needs no renewal; name an identity file with --identity"
        )));
    }
    let before = identity.key_ids();
    identity.renew(&context.client).await?;
    note_changed(identity.key_ids() != before);
    // metad records the renewal when it sees a connection with the new certificate.
    context.client.cluster().await?;
    let keys: Vec<String> = identity.key_ids().iter().map(ToString::to_string).collect();
    match context.format {
        Format::Json => document("Renewal", json!({ "file": path, "keys": keys })),
        Format::Table | Format::Name => {
            let done = format!("{path} is valid under key {}", keys.join(" and key "));
            print_success(context.format, &done);
        }
    }
    Ok(())
}

/// Reads the cluster key that `--identity` names, or else that of this machine's metad.
fn read_key(globals: &Globals) -> Result<KeyRing, Failure> {
    let path = match identity::given_path(globals) {
        Some(path) => Some(path.to_owned()),
        None => identity::MetadConfig::read(globals)?.map(|metad| metad.key_path()),
    };
    let path = path.filter(|path| !matches!(path.try_exists(), Ok(false)));
    let file = path.map(|path| IdentityFile::open(&path)).transpose()?;
    let ring = file.as_ref().and_then(IdentityFile::key_ring).cloned();
    ring.ok_or_else(|| {
        Failure::NotFound(
            "there is no cluster key here; run the command as root on a member of metad, after `ubsctl security \
             begin`, or name the file cluster.key with --identity"
                .into(),
        )
    })
}

fn print_key(globals: &Globals, new: bool) -> Result<(), Failure> {
    let ring = match new {
        true => KeyRing::new(ClusterKey::generate()),
        false => read_key(globals)?,
    };
    match globals.format() {
        Format::Json => {
            let ids: Vec<String> = ring.ids().iter().map(ToString::to_string).collect();
            document("ClusterKey", json!({ "key": ring.encode(), "keys": ids }));
        }
        Format::Table | Format::Name => print_line(&ring.encode()),
    }
    Ok(())
}
