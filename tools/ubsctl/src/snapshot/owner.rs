//! Implements `ubsctl snapshot keep`. Schedules and backups delete their own snapshots automatically. `keep` makes the
//! user the owner of a scheduled snapshot, so that retention no longer deletes it.

use super::{SnapshotName, full_name, snapshot};
use crate::context::Context;
use crate::output::note_changed;
use crate::output::print_success;
use control_api::SnapshotView;
use control_state::{SnapshotOwner, VolumeChange};
use operations::Failure;
use operations::lookup::named;
use shardmap::units::VolumeId;

pub(super) async fn keep(context: &Context, wanted: &SnapshotName) -> Result<(), Failure> {
    let found = snapshot(context, wanted).await?;
    note_changed(found.owner != SnapshotOwner::User);
    let name = full_name(&found);
    match &found.owner {
        // The bucket records the snapshot too, so the next backup would delete it whatever metad says.
        SnapshotOwner::Backup(bucket) => {
            return Err(Failure::usage(format!(
                "{name} is the base of the next backup to bucket {bucket}, which replaces it; take your own snapshot with `ubsctl snapshot create`"
            )));
        }
        SnapshotOwner::Schedule(_) => make_user_owned(context, &found).await?,
        SnapshotOwner::User => {}
    }
    print_success(
        context.format,
        &format!("no schedule will delete snapshot {name}"),
    );
    Ok(())
}

/// Makes the user the owner of all scheduled snapshots of a volume, so that they outlive its deletion.
pub(crate) async fn keep_scheduled(context: &Context, volume: VolumeId) -> Result<(), Failure> {
    let all = context
        .client
        .snapshots(named(&volume.to_string()))
        .await?
        .list;
    for scheduled in all
        .iter()
        .filter(|s| matches!(s.owner, SnapshotOwner::Schedule(_)))
    {
        make_user_owned(context, scheduled).await?;
    }
    Ok(())
}

async fn make_user_owned(context: &Context, snapshot: &SnapshotView) -> Result<(), Failure> {
    let (generation, owner) = (snapshot.generation, SnapshotOwner::User);
    let change = VolumeChange::SnapshotOwner { generation, owner };
    Ok(context
        .client
        .change_volume(snapshot.volume, change)
        .await?)
}
