//! `ubsctl join` on a member of metad: fetches the cluster key, and checks that it is meant for this member. If metad is
//! not configured yet, or with `--store`, the command also sets up the machine.

use super::args::{Args, check_absent};
use super::metad_setup::{self, NewMember};
use super::report::Joined;
use super::request::{Request, create_parent, delete_drafts};
use super::{config_file, network, remedy, unit, wait};
use crate::context::{Context, Globals};
use crate::identity::{METAD_DATA_DIR, Member};
use control_api::client::{Credentials, MetadClient};
use control_api::key_files::{CLUSTER_KEY_FILE, read_key_ring, write_key_ring};
use control_api::{MemberAddress, Stage};
use operations::Failure;
use std::path::{Path, PathBuf};
use trust::{KeyRing, Name, Role, Token, tls};
use uuid::Uuid;

/// What this machine has of a member.
struct Local {
    key: PathBuf,
    /// The cluster that the data directory belongs to.
    cluster: Option<Uuid>,
    is_configured: bool,
}

impl Local {
    /// Fails if this machine is another member than `id`.
    fn read(id: u64, args: &Args, globals: &Globals) -> Result<Self, Failure> {
        let config = match args.data_dir {
            Some(_) => None,
            None => metad_setup::read_config(globals)?,
        };
        let config = config.as_ref();
        let data_dir = args.data_dir.as_deref().or(config.map(|c| c.data_dir()));
        let is_configured = data_dir.is_some();
        let data_dir = data_dir.unwrap_or(Path::new(METAD_DATA_DIR));
        let member = Member::read(data_dir)?;
        let configured_id =
            config.and_then(|c| u64::try_from(c.node_id.as_ref()?.as_integer()?).ok());
        let own_id = member.map(|member| member.node_id).or(configured_id);
        if let Some(own) = own_id.filter(|own| *own != id) {
            return Err(Failure::usage(format!(
                "the token is for member {id}, but this is member {own}; correct `node_id` in metad.toml, or create a \
                 token with `ubsctl token metad --for {own}`"
            )));
        }
        Ok(Self {
            key: config.map_or_else(|| data_dir.join(CLUSTER_KEY_FILE), |c| c.key_path()),
            cluster: member.map(|member| member.cluster),
            is_configured,
        })
    }

    fn marker(&self) -> PathBuf {
        self.key.with_file_name(config_file::UNFINISHED_FILE)
    }

    /// Returns the key if an earlier command for the token's cluster stored it and then failed.
    fn key_of_unfinished_join(&self, token: &Token) -> Result<Option<KeyRing>, Failure> {
        if !self.marker().exists() {
            return Ok(None);
        }
        Ok(read_key_ring(&self.key)?.filter(|ring| ring.verify_token(token).is_ok()))
    }
}

pub(super) async fn join(
    token: &Token,
    args: &Args,
    globals: &Globals,
) -> Result<Vec<Joined>, Failure> {
    let id = token.claims().member;
    let local = Local::read(id, args, globals)?;
    metad_setup::check_machine(&args.machine)?;
    let stored = local.key_of_unfinished_join(token)?;
    let needs_only_key = local.is_configured && args.machine.stores.is_empty() && stored.is_none();
    let ring = match stored {
        Some(ring) => ring,
        None => fetch_key(token, &local.key, args, globals).await?,
    };
    let issuer = token.claims().members.clone();
    let mut config = globals.client_config(issuer.clone());
    config.credentials = Some(Credentials::new(tls::client_config(
        &ring.identity(Name::ROOT),
    )));
    let client = MetadClient::new(config);
    // The first reply is that of the member that created the token.
    let (address, status) = client.member_statuses().await.swap_remove(0);
    let status = status?;
    check_cluster(&address, status.info.cluster, local.cluster).map_err(note_used_token)?;

    let mut joined = Joined::new(Role::Metad, id.to_string(), None, local.key.clone());
    if needs_only_key {
        write_key_ring(&local.key, &ring)?;
        joined.unit = unit::start("metad", "start metad, which has the key now", args, globals)?;
        joined
            .notes
            .extend(metad_setup::start_scheduler("start it", args, globals)?);
        if status.info.stage != Stage::Running {
            let context = metad_setup::connect(&local.key, issuer, globals)?;
            joined
                .notes
                .push(follow_creation(&context, id, &status.members).await);
        }
        return Ok(vec![joined]);
    }

    let members = client.members().await?.into_iter();
    let members = Vec::from_iter(members.map(|m| MemberAddress {
        id: m.id,
        address: m.address,
    }));
    let cluster_name = client.cluster().await?.name;
    let new =
        (!local.is_configured).then(|| NewMember::new(id, &members, &cluster_name, &args.machine));
    let new = new.transpose().map_err(note_used_token)?;
    config_file::write(&local.marker(), "")?;
    write_key_ring(&local.key, &ring)?;
    if let Some(new) = new {
        let path = globals.daemon_config("metad");
        config_file::write(&path, &new.text(&members, true))?;
        (joined.config, joined.metrics) = (Some(path), Some(new.metrics));
    }
    let context = metad_setup::connect(&local.key, issuer, globals)?;
    if !args.machine.no_start {
        joined.unit = metad_setup::start(args, globals)?;
        admit(&context, id, &members, &local, globals).await?;
    }
    let all = metad_setup::complete_machine(joined, &context, &members, args, globals).await?;
    config_file::delete(&local.marker())?;
    Ok(all)
}

/// Extends a refusal that is possible only after the token has been exchanged for the key.
fn note_used_token(refusal: Failure) -> Failure {
    Failure::usage(format!(
        "{refusal}. This attempt has used up the token; `ubsctl token metad --for ID` on a running member creates a \
         new one"
    ))
}

/// Refuses to replace a key without `--again`. A member that has the right key needs no token for metad to add a store.
async fn check_has_no_key(
    token: &Token,
    path: &Path,
    args: &Args,
    globals: &Globals,
) -> Result<(), Failure> {
    let has_joined =
        matches!(read_key_ring(path), Ok(Some(ring)) if ring.verify_token(token).is_ok());
    let next = if has_joined && !args.again && !args.machine.stores.is_empty() {
        let context = metad_setup::connect(path, token.claims().members.clone(), globals)?;
        metad_setup::store_advice(&context, &args.machine, globals).await?
    } else {
        remedy::REPLACE.to_owned()
    };
    check_absent(path, args.again, &next)
}

async fn fetch_key(
    token: &Token,
    path: &Path,
    args: &Args,
    globals: &Globals,
) -> Result<KeyRing, Failure> {
    check_has_no_key(token, path, args, globals).await?;
    create_parent(path)?;
    // The token works only once, so find out first whether the key can be stored.
    rustix::fs::access(path.with_file_name("."), rustix::fs::Access::WRITE_OK).map_err(
        |error| {
            let path = path.display();
            Failure::error(format!(
                "cannot write {path}: {error}; run the command as root"
            ))
        },
    )?;
    delete_drafts(path)?;
    // Only the member that created the token accepts it, so the configured addresses are of no use.
    let claims = token.claims();
    let request = Request::new(token.clone(), globals.client_config(claims.members.clone()));
    let secret = request
        .client
        .join_member(&token.encode(), claims.member)
        .await;
    KeyRing::parse(&secret.map_err(|error| request.failure(error))?.text)
        .map_err(|error| Failure::error(format!("metad sent an invalid key: {error}")))
}

/// Refuses the key of another cluster, which would take this member out of its quorum.
fn check_cluster(address: &str, found: Uuid, expected: Option<Uuid>) -> Result<(), Failure> {
    match expected {
        Some(expected) if found != expected && !found.is_nil() => Err(Failure::usage(format!(
            "the token is from another cluster: the member at {address} belongs to {found}, but this member belongs \
             to {expected}; create the token on a member of this cluster"
        ))),
        Some(_) | None => Ok(()),
    }
}

/// Waits until this member votes. A member with an empty directory is added as by `ubsctl meta add`, which ends the
/// leader's wait for its old directory.
async fn admit(
    context: &Context,
    id: u64,
    members: &[MemberAddress],
    local: &Local,
    globals: &Globals,
) -> Result<(), Failure> {
    let own = members.iter().find(|m| m.id == id).ok_or_else(|| {
        Failure::usage(format!(
            "the cluster has no member {id}; run `ubsctl meta add {id} HOST:PORT`, and repeat this command"
        ))
    })?;
    let direct = metad_setup::connect(&local.key, vec![own.address.clone()], globals)?;
    let answers = async || Ok(direct.client.member_statuses().await.swap_remove(0).1?);
    if wait::until(context, "metad", answers).await?.info.stage == Stage::Blank {
        context.client.set_member(id, own.address.clone()).await?;
    }
    let votes = async || {
        let members = context.client.members().await?;
        let note = members.iter().find(|m| m.id == id).map_or("", |m| &m.note);
        let has_joined = crate::meta::has_joined(&members, id, &own.address)?;
        wait::require(
            has_joined,
            format!("member {id} does not vote, and the leader reports: {note}"),
        )
    };
    wait::until(context, "metad", votes).await
}

/// Waits until the members have created the cluster, if this one was the last to lack the key. Returns the outcome for
/// the operator.
async fn follow_creation(context: &Context, id: u64, members: &[MemberAddress]) -> String {
    let replies = context.client.member_statuses().await;
    let is_ready = |member: &MemberAddress| match member.id == id {
        true => network::accepts_connections(&member.address),
        false => replies
            .iter()
            .flat_map(|(_, s)| s)
            .any(|s| s.info.id == member.id),
    };
    if !members.iter().all(is_ready) {
        return "the cluster is created when all members run and have the key".into();
    }
    let is_led = async || {
        for (_, status) in context.client.member_statuses().await {
            let status = status?;
            wait::require(status.leader != 0 && status.note.is_empty(), status.note)?;
        }
        Ok(())
    };
    match wait::until(context, "metad", is_led).await {
        Ok(()) => "the members have created the cluster".into(),
        Err(_) => {
            "the members have not created the cluster yet; `ubsctl cluster status` shows the reason"
                .into()
        }
    }
}
