//! Tells metad about the damage that `ubsctl backup verify` has found, so that an S3 replica stops counting and is
//! repaired. The verification itself needs no cluster.

use crate::context::{Context, Globals};
use crate::failure::Failure;
use crate::lookup::named;
use backup::format::VolumePrefix;
use control_state::limits::NOTE_BYTES_MAX;
use control_state::{S3Check, VolumeChange};
use shardmap::units::{Generation, VolumeId};
use std::time::Duration;

/// The cluster of the backup may no longer exist.
const TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct Damage<'a> {
    pub(super) bucket: &'a str,
    pub(super) prefix: VolumePrefix,
    /// The snapshot of the backup. `None` if it was the newest backup, whose objects later ones share.
    pub(super) snapshot: Option<Generation>,
    pub(super) text: String,
}

impl Damage<'_> {
    /// Returns a clause that ends the error of the command.
    pub(super) async fn report(&self, globals: &Globals) -> String {
        let reason = match tokio::time::timeout(TIMEOUT, self.send(globals)).await {
            Ok(Ok(true)) => {
                return ", or wait for the scheduler; the S3 replica does not count until then"
                    .into();
            }
            Ok(Ok(false)) => return String::new(),
            Ok(Err(failure)) => failure.to_string(),
            Err(_) => "no answer".into(),
        };
        format!("; metad was not told, which matters if the volume has an S3 replica ({reason})")
    }

    /// Returns false if no S3 replica reads the backup.
    async fn send(&self, globals: &Globals) -> Result<bool, Failure> {
        let (context, id) = (
            Context::new(globals)?,
            VolumeId(self.prefix.volume.into_bytes()),
        );
        let s3 = context.volume_by_id(id).await?.and_then(|v| v.s3_replica);
        let Some(s3) = s3.filter(|s3| s3.bucket == self.bucket) else {
            return Ok(false);
        };
        if let Some(older) = self.snapshot.filter(|snapshot| *snapshot < s3.offloaded) {
            let snapshots = context.client.snapshots(named(&id.to_string())).await?.list;
            if snapshots
                .iter()
                .chain(&s3.retained)
                .all(|s| s.generation != older)
            {
                return Ok(false);
            }
        }
        let text = &self.text[..self.text.floor_char_boundary(NOTE_BYTES_MAX)];
        let change = VolumeChange::S3Checked {
            bucket: s3.bucket,
            outcome: S3Check::Damaged(text.to_owned()),
        };
        context.client.change_volume(id, change).await?;
        Ok(true)
    }
}
