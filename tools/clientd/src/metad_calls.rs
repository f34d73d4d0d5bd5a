//! Sends the host's commands for single volumes to metad, and converts replies to events of the host.

use control_api::client::{MetadClient, MetadError};
use control_state::{Command, RefusalCode, Reply, VolumeChange};
use host::{PairCall, VolumeEvent};
use shardmap::units::VolumeId;

pub(crate) async fn call(
    client: MetadClient,
    volume: VolumeId,
    call: PairCall,
    change: VolumeChange,
) -> VolumeEvent {
    let reply = client
        .command(Command::ChangeVolume { volume, change })
        .await;
    if call != PairCall::Reclaim {
        // `Fenced` is no error here: the other host has attached the volume since an earlier attempt.
        return VolumeEvent::PairReply(call, reply.map(drop).map_err(|error| error.to_string()));
    }
    match reply {
        Ok(Reply::Granted(grant)) => VolumeEvent::Granted(grant),
        Ok(other) => {
            VolumeEvent::NotGranted(format!("metad answered {other:?} instead of a grant"))
        }
        Err(error) => not_granted(&error),
    }
}

/// Reports overwritten guesses, and retries until metad answers.
pub(crate) async fn report_overwrites(client: MetadClient, volume: VolumeId, change: VolumeChange) {
    let command = Command::ChangeVolume { volume, change };
    while let Err(error) = client.command(command.clone()).await {
        tracing::warn!(%volume, %error, "cannot report overwritten guesses to metad, so they are still listed");
        if !matches!(error, MetadError::Unreachable { .. }) {
            return;
        }
    }
}

pub(crate) fn not_granted(error: &MetadError) -> VolumeEvent {
    match error.refusal() {
        None | Some(RefusalCode::NotReady | RefusalCode::Limit | RefusalCode::TooOld) => {
            VolumeEvent::NotGranted(error.to_string())
        }
        Some(_) => VolumeEvent::Refused(error.to_string()),
    }
}
