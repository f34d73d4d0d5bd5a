//! Sends the commands and queries of the [`Server`](storaged_core::Server) to metad, and retries until metad answers.

use crate::config::StoragedConfig;
use control_api::Filter;
use control_api::client::{ClientConfig, MetadClient, MetadError};
use control_api::identity_file::{IdentityFile, IdentityFileError};
use control_state::{Command, NewStore, Refusal, Reply, VolumeChange};
use shardmap::level::Level;
use storaged_core::{Answer, MetadCall, RegisteredStore};
use trust::{Name, Role};
use uuid::Uuid;

/// The first level at which metad records an address for each store.
const ADDRESSES_SINCE: Level = Level(12);

/// Reads the certificate of the server with this UUID, if it has one.
pub(crate) fn read_certificate(
    config: &StoragedConfig,
    uuid: Uuid,
) -> Result<IdentityFile, IdentityFileError> {
    let role = Role::Storage;
    IdentityFile::of_daemon(&config.data_dir, Name { role, uuid })
}

pub(crate) fn new(config: &StoragedConfig, certificate: &IdentityFile) -> MetadClient {
    control_api::resolver::save_addresses_in(&config.data_dir);
    let members = config.metad.iter().map(ToString::to_string).collect();
    MetadClient::new(ClientConfig {
        credentials: certificate.credentials(),
        heartbeat_ms: config.report_interval_ms,
        ..ClientConfig::new(members, concat!("storaged/", env!("CARGO_PKG_VERSION")))
    })
}

/// Returns metad's answer to a question. Retries for as long as metad is unreachable.
///
/// The record of an open ID is not retried, because a restored metad may give the store's number to another store. The
/// server looks the store up again instead.
pub(crate) async fn send(client: &MetadClient, call: &MetadCall) -> Answer {
    let retries = !matches!(call.command(), Some(Command::RecordOpenId { .. }));
    loop {
        match send_once(client, call).await {
            Err(error @ MetadError::Unreachable { .. }) if retries => {
                tracing::warn!(%error, "metad does not answer; the stores stay in service");
            }
            Err(error) => {
                log_refusal(call, &error);
                return Answer::Refused(error.to_string());
            }
            Ok(answer) => return answer,
        }
    }
}

async fn send_once(client: &MetadClient, call: &MetadCall) -> Result<Answer, MetadError> {
    let command = match call {
        MetadCall::Command(command) => &**command,
        MetadCall::FindStore(store) => {
            let filter = Filter {
                name: store.to_string(),
                version: 0,
            };
            let found = client.stores(filter).await?.list;
            return Ok(Answer::Found(found.first().map(|store| RegisteredStore {
                id: store.id,
                server: store.server,
                open_id: store.open_id,
            })));
        }
    };
    if let Command::RegisterStore(new) = command
        && new.address.is_some()
    {
        // An older metad would ignore the address and send hosts to the first reactor.
        let level = client.cluster().await?.level;
        if level < ADDRESSES_SINCE {
            return Ok(refuse_reactors(new, level));
        }
    }
    let reply = if let Command::RegisterServer(new) = command {
        let id = client.register_server(new.clone()).await?;
        tracing::info!(server = %id, address = %new.address, "registered");
        Reply::Server(id)
    } else {
        client.command(command.clone()).await?
    };
    if let (Command::RegisterStore(new), Reply::Store(id)) = (command, &reply) {
        tracing::info!(store = %id, uuid = %new.uuid, bytes = new.size_bytes, "registered");
    }
    Ok(Answer::Reply(reply))
}

fn refuse_reactors(new: &NewStore, level: Level) -> Answer {
    let reason = Refusal::finish_upgrade(level).to_string();
    tracing::error!(store = %new.uuid, why = reason, "a store that is not on the first reactor cannot be used yet; \
        until then set reactors = 1 in storaged.toml");
    Answer::Refused(reason)
}

/// Logs the refusals that the server's state machine does not report itself.
fn log_refusal(call: &MetadCall, error: &MetadError) {
    if let MetadCall::FindStore(store) = call {
        tracing::warn!(%store, %error, "cannot look up the store in metad");
    }
    match call.command() {
        Some(Command::RegisterStore(new)) => {
            tracing::error!(store = %new.uuid, %error, "metad refused the store; it is not used");
        }
        Some(Command::RecordOpenId { store, .. }) => {
            tracing::info!(%store, %error, "metad did not record the store's open ID");
        }
        Some(Command::ChangeVolume {
            change: VolumeChange::ReportGuesses { nsid, .. },
            ..
        }) => {
            tracing::warn!(%nsid, %error, "metad did not record the guessed blocks; the store keeps their list");
        }
        Some(Command::ChangeVolume {
            change: VolumeChange::SliceReverted(nsid),
            ..
        }) => {
            tracing::warn!(%nsid, %error, "metad cannot decide yet whether to keep a reverted slice; it is not served");
        }
        Some(
            Command::RegisterServer(_)
            | Command::ReportReverted { .. }
            | Command::DecideHeldSlice(_),
        )
        | None => {}
        Some(command) => {
            tracing::warn!(?command, %error, "metad refused the confirmation");
        }
    }
}
