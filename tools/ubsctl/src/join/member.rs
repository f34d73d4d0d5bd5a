//! `ubsctl join` on a member of metad: fetches the cluster key, and checks that it is meant for this member.

use super::args::{Args, check_absent};
use super::request::{Request, create_parent, delete_drafts};
use crate::context::Globals;
use crate::failure::Failure;
use crate::identity::{Member, MetadConfig};
use control_api::client::{Credentials, MetadClient};
use control_api::key_files::{CLUSTER_KEY_FILE, write_key_ring};
use std::path::PathBuf;
use trust::{KeyRing, Name, Token, tls};
use uuid::Uuid;

/// Returns the path of the key that it has stored.
pub(super) async fn join(token: Token, args: &Args, globals: &Globals) -> Result<PathBuf, Failure> {
    let (path, local, configured_id) = match &args.data_dir {
        Some(dir) => (dir.join(CLUSTER_KEY_FILE), Member::read(dir)?, None),
        None => {
            let config = MetadConfig::read(globals)?;
            let config = config.ok_or_else(|| {
                Failure::usage(format!(
                    "the token is for the role metad, but {} does not exist; configure metad first, add --data-dir, \
                     or create a token for another role",
                    globals.daemon_config("metad").display()
                ))
            })?;
            let id = config.node_id.as_ref().and_then(toml::Value::as_integer);
            let id = id.and_then(|id| u64::try_from(id).ok());
            (config.key_path(), Member::read(config.data_dir())?, id)
        }
    };
    let (id, members) = (token.claims().member, token.claims().members.clone());
    let own_id = local.map(|local| local.node_id).or(configured_id);
    if let Some(own) = own_id.filter(|own| *own != id) {
        return Err(Failure::usage(format!(
            "the token is for member {id}, but this is member {own}; correct `node_id` in metad.toml, or create a \
             token with `ubsctl token metad --for {own}`"
        )));
    }
    check_absent(&path, args.again)?;
    create_parent(&path)?;
    // The token works only once, so find out first whether the key can be stored.
    rustix::fs::access(path.with_file_name("."), rustix::fs::Access::WRITE_OK).map_err(
        |error| {
            let path = path.display();
            Failure::error(format!(
                "cannot write {path}: {error}; run the command as root"
            ))
        },
    )?;
    delete_drafts(&path)?;
    // Only the member that created the token accepts it, so the configured addresses are of no use.
    let request = Request::new(token, globals.client_config(members.clone()));
    let secret = request
        .client
        .join_member(&request.token.encode(), id)
        .await;
    let ring = KeyRing::parse(&secret.map_err(|error| request.failure(error))?.text)
        .map_err(|error| Failure::error(format!("metad sent an invalid key: {error}")))?;
    if let Some(local) = local {
        check_cluster(globals, members, &ring, local.cluster).await?;
    }
    write_key_ring(&path, &ring)?;
    Ok(path)
}

/// Refuses the key of another cluster, which would take this member out of its quorum.
async fn check_cluster(
    globals: &Globals,
    members: Vec<String>,
    ring: &KeyRing,
    expected: Uuid,
) -> Result<(), Failure> {
    let mut config = globals.client_config(members);
    config.credentials = Some(Credentials::new(tls::client_config(
        &ring.identity(Name::ROOT),
    )));
    // The first reply is that of the member that created the token.
    let (address, status) = MetadClient::new(config)
        .member_statuses()
        .await
        .swap_remove(0);
    let found = status?.info.cluster;
    if found != expected && !found.is_nil() {
        return Err(Failure::usage(format!(
            "the token is from another cluster: the member at {address} belongs to {found}, but this member belongs \
             to {expected}; create the token on a member of this cluster"
        )));
    }
    Ok(())
}
