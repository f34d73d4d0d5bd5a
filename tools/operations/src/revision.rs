//! Sends a deletion or a rollback that metad applies only at the revision that the operator has seen.

use crate::{Failure, Session};
use control_state::{GuardedChange, RefusalCode, Revision, VolumeChange};
use shardmap::units::VolumeId;

pub async fn apply(
    session: &Session,
    volume: VolumeId,
    revision: Revision,
    change: GuardedChange,
) -> Result<(), Failure> {
    let change = VolumeChange::IfRevision { revision, change };
    let Err(error) = session.client.change_volume(volume, change).await else {
        return Ok(());
    };
    // metad has no code of its own for this refusal, and a volume never returns to a revision.
    if error.refusal() == Some(RefusalCode::StillUsed)
        && session
            .volume_by_id(volume)
            .await?
            .is_some_and(|now| now.revision() != revision)
    {
        return Err(Failure::Outdated(error.to_string()));
    }
    Err(error.into())
}
