//! Decides how a failed staging or publishing call ends.
//!
//! After a final error, kubelet assumes that nothing is mounted, even if an earlier call was interrupted, and never
//! calls the driver to clean up. A leftover mount or LUKS mapping would keep the volume on this node forever. A call
//! therefore either removes them, or returns an error after which kubelet does clean up.

use super::operations::{Operations, device_of, mapped, mounts};
use std::path::Path;
use tonic::{Code, Status};

/// Returns whether kubelet concludes from this error that the call has had no effect.
fn is_final(error: &Status) -> bool {
    !matches!(
        error.code(),
        Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Unavailable
            | Code::ResourceExhausted
            | Code::Aborted
    )
}

fn not_final(error: &Status, reason: &Status) -> Status {
    Status::aborted(format!(
        "{}; the volume stays on this node: {}",
        error.message(),
        reason.message()
    ))
}

impl Operations {
    /// Returns the error with which a failed staging call ends. The caller holds the volume's lock.
    pub(super) async fn failed_staging(&self, volume: &str, path: &Path, error: Status) -> Status {
        if !is_final(&error) {
            return error;
        }
        match self.undo_staging(volume, path).await {
            Ok(()) => error,
            Err(reason) => not_final(&error, &reason),
        }
    }

    /// Unstages the volume, unless a pod uses it. kubelet stages the volumes of running pods again when it restarts.
    async fn undo_staging(&self, volume: &str, path: &Path) -> Result<(), Status> {
        let open = mapped(volume, None)?;
        if open.is_none() && mounts()?.at(path).is_none() {
            return self.allow_trim(volume, false);
        }
        let (_, held) = self.held(volume).await?;
        let device = open.map(|open| open.device);
        let device = device.or_else(|| held.as_ref().and_then(device_of));
        let mounts = mounts()?;
        let users = device.map(|device| mounts.others(&device, [path, path]));
        match users.unwrap_or_default().first() {
            Some(user) => Err(Status::aborted(format!("a pod uses it at {user}"))),
            None => self.remove_staging(volume, path).await,
        }
    }
}

/// Returns the error with which a failed publishing call ends. A mount at the pod's path is kept, because the pod may
/// be running.
pub(super) fn failed_publishing(target: &Path, error: Status) -> Status {
    if !is_final(&error) {
        return error;
    }
    let reason = match mounts() {
        Ok(mounts) if mounts.at(target).is_none() => return error,
        Ok(_) => Status::aborted(format!("it is mounted at {}", target.display())),
        Err(reason) => reason,
    };
    not_final(&error, &reason)
}
