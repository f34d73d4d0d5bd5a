//! Client methods that list backup and snapshot schedules, and create snapshots that a schedule or backup may delete
//! automatically (as their *owner*). Both need cluster level 13; each method says what it does at a lower level.

use super::{MetadClient, MetadError};
use crate::wall_clock::unix_ms;
use crate::{Filter, Question, SchedulesView};
use control_state::{RefusalCode, SnapshotOwner, VolumeChange};
use shardmap::level::Level;
use shardmap::units::VolumeId;
use std::time::Duration;

/// The pause between two attempts while another snapshot of the volume is pending.
const PENDING_PAUSE: Duration = Duration::from_millis(250);
/// The number of such attempts, which take about 30 seconds.
const PENDING_ATTEMPTS: u32 = 120;

impl MetadClient {
    /// Begins a snapshot that `owner` may delete automatically. Returns whether metad recorded the owner: below level
    /// 13 the snapshot is created without one, and is listed with [`SnapshotOwner::User`].
    ///
    /// A volume has at most one pending snapshot, so this waits for a limited time until another one is complete.
    pub async fn create_owned_snapshot(
        &self,
        volume: VolumeId,
        name: String,
        owner: SnapshotOwner,
    ) -> Result<bool, MetadError> {
        let has_owners = self.cluster().await?.level >= Level(13);
        let mut attempts_left = PENDING_ATTEMPTS;
        let mut was_pending = true;
        loop {
            let (name, owner) = (name.clone(), owner.clone());
            let created = if has_owners {
                let change = VolumeChange::OwnedSnapshot { name, owner };
                self.change_volume(volume, change).await
            } else {
                self.create_snapshot([volume].into(), name).await
            };
            let not_ready =
                matches!(&created, Err(e) if e.refusal() == Some(RefusalCode::NotReady));
            attempts_left -= 1;
            if !not_ready || attempts_left == 0 {
                return created.map(|()| has_owners);
            }
            // The other snapshot may have completed just after the refusal, so one more attempt is always made.
            let is_pending = self.has_pending_snapshot(volume).await?;
            if !is_pending && !was_pending {
                return created.map(|()| has_owners);
            }
            was_pending = is_pending;
            tokio::time::sleep(PENDING_PAUSE).await;
        }
    }

    async fn has_pending_snapshot(&self, volume: VolumeId) -> Result<bool, MetadError> {
        let filter = Filter {
            name: volume.to_string(),
            version: 0,
        };
        let found = self.volumes(filter).await?.list;
        Ok(found.iter().any(|v| !v.pending_snapshot.is_empty()))
    }

    /// Returns the named schedules and the leader's clock. Below level 13 the list is empty and the clock is this
    /// machine's.
    pub async fn schedules(&self) -> Result<SchedulesView, MetadError> {
        let cluster = self.cluster().await?;
        if cluster.level >= Level(13) {
            return self.query(Question::Schedules).await;
        }
        Ok(SchedulesView {
            level: cluster.level,
            now_unix_ms: unix_ms(),
            list: Vec::new(),
            restored_unix_ms: cluster.restored_unix_ms,
            ..SchedulesView::default()
        })
    }
}
