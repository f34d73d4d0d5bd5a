//! Sends the host's commands to metad, and converts replies to events of the host.

use control_api::client::{
    IsrResponse, MembershipRequest, MetadClient, MetadError, Outcome as _, membership_command,
};
use control_state::{Command, HostId, RefusalCode, Reply, VolumeChange};
use host::{PairCall, VolumeEvent};
use shardmap::level::Level;
use shardmap::units::{Epoch, VolumeId};
use volume::MetadAnswer;

/// Asks for the grants of a batch of volumes.
pub(crate) async fn attach(
    client: MetadClient,
    level: Level,
    host: HostId,
    volumes: Vec<VolumeId>,
) -> Vec<(VolumeId, VolumeEvent)> {
    let command = |&volume| Command::Attach { volume, host };
    let replies = client.commands(level, volumes.iter().map(command).collect());
    let events = replies.await.into_iter().map(grant_of);
    volumes.into_iter().zip(events).collect()
}

/// Asks for a batch of new in-sync sets.
pub(crate) async fn change_memberships(
    client: MetadClient,
    level: Level,
    requests: Vec<MembershipRequest>,
) -> Vec<MetadAnswer> {
    let replies = client.commands(level, requests.iter().map(membership_command).collect());
    let replies = replies.await;
    let answer = |(request, reply): (MembershipRequest, Result<Reply, MetadError>)| {
        let response = reply.map_err(|error| error.to_string()).and_then(|reply| {
            IsrResponse::of(reply).ok_or_else(|| "its reply is of another kind".to_owned())
        });
        if let Err(error) = &response {
            tracing::warn!(volume = %request.volume, %error, "metad did not change the in-sync set");
        }
        MetadAnswer::of(request, response.ok())
    };
    requests.into_iter().zip(replies).map(answer).collect()
}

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
    grant_of(reply)
}

fn grant_of(reply: Result<Reply, MetadError>) -> VolumeEvent {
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

fn not_granted(error: &MetadError) -> VolumeEvent {
    match error.refusal() {
        None | Some(RefusalCode::NotReady | RefusalCode::Limit | RefusalCode::TooOld) => {
            VolumeEvent::NotGranted(error.to_string())
        }
        Some(_) => VolumeEvent::Refused(error.to_string()),
    }
}

pub(crate) async fn report_detach(client: &MetadClient, volume: VolumeId, epoch: Epoch) {
    loop {
        match client.detach(volume, epoch).await {
            Err(error @ MetadError::Unreachable { .. }) => {
                tracing::warn!(%volume, %error, "cannot report the detach to metad yet");
            }
            Err(error) => return tracing::warn!(%volume, %error, "detach not recorded"),
            Ok(ours) => return tracing::info!(%volume, ours, "detached"),
        }
    }
}
