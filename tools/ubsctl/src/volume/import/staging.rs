//! The volume `importing-NAME` that an import fills, and the cleanup after an import that died.
//!
//! An import registers a temporary host first, and then creates the volume. The name of the host is
//! derived from the name and the ID of the volume. A volume therefore belongs to an import exactly
//! if that host exists, and there is no moment at which it exists without this proof.

use crate::context::Context;
use crate::failure::Failure;
use crate::find::named;
use crate::output::remark;
use crate::volume::temporary_host::{RunNames, RunState, run_state};
use crate::volume::transfer::poll;
use control_api::VolumeView;
use control_state::Phase;
use control_state::limits::NAME_BYTES_MAX;
use shardmap::units::VolumeId;
use std::time::Duration;
use uuid::Uuid;

/// How long to wait for a deleted staging volume to release its capacity.
const RELEASE_WAIT: Duration = Duration::from_secs(10);

pub(super) struct Staging {
    pub(super) name: String,
    runs: RunNames,
}

impl Staging {
    /// `volume` is a valid volume name.
    pub(super) fn new(volume: &str) -> Self {
        let mut name = format!("importing-{volume}");
        if name.len() > NAME_BYTES_MAX {
            let suffix = format!("-{:08x}", crc32c::crc32c(volume.as_bytes()));
            name.truncate(NAME_BYTES_MAX - suffix.len());
            name.push_str(&suffix);
        }
        let runs = RunNames::new("import", &name);
        Self { name, runs }
    }

    /// The name of the host that proves that an import created the volume with this ID.
    pub(super) fn host_name(&self, id: VolumeId) -> String {
        self.runs.name(Uuid::from_bytes(id.0))
    }

    /// Deletes what a dead import of this name left behind. Fails if the name is in use otherwise.
    pub(super) async fn remove_leftovers(&self, context: &Context) -> Result<(), Failure> {
        let name = &self.name;
        if let Some(volume) = find_live(context, name).await? {
            match run_state(context, &self.host_name(volume.id)).await? {
                RunState::Running => return Err(self.busy()),
                RunState::Unregistered => {
                    return Err(Failure::Unsafe(format!(
                        "the import needs the name {name}, which belongs to a volume that is not \
                         an unfinished import; rename or delete that volume, or choose another name"
                    )));
                }
                RunState::Dead => {
                    remark(&format!(
                        "ubsctl: deleting {name}, left by an import that did not finish"
                    ));
                    self.delete(context, volume.id).await?;
                }
            }
        }
        self.runs.remove_dead_hosts(context).await?;
        self.wait_for_capacity(context).await
    }

    pub(super) fn busy(&self) -> Failure {
        Failure::Unsafe(format!(
            "another import is writing to {}; wait for it to finish, or stop it",
            self.name
        ))
    }

    /// Deletes the staging volume with this ID, bypassing the trash. A volume that the operator has
    /// renamed, attached elsewhere or taken a snapshot of is kept.
    pub(super) async fn delete(&self, context: &Context, id: VolumeId) -> Result<(), Failure> {
        let volume = find_live(context, &self.name).await?;
        let Some(volume) = volume.filter(|volume| volume.id == id) else {
            return Ok(());
        };
        let host = self.host_name(id);
        if volume.held_by == host || volume.desired_on == host {
            context.client.force_detach(id).await?;
        }
        Ok(context.client.delete_volume(id, false).await?)
    }

    /// A volume that is being deleted still counts against the capacity of its stores.
    async fn wait_for_capacity(&self, context: &Context) -> Result<(), Failure> {
        let deadline = tokio::time::Instant::now() + RELEASE_WAIT.min(context.timeout / 2);
        let released = async || {
            let volumes = context.client.volumes(named(&self.name)).await?.list;
            let gone = volumes.iter().all(|volume| volume.phase != Phase::Deleting);
            // An offline server delays the deletion indefinitely, and the new volume may fit anyway.
            Ok((gone || tokio::time::Instant::now() >= deadline).then_some(()))
        };
        poll(context, "the deletion of an earlier import", released).await
    }
}

/// The volume that has this name now. Volumes in the trash do not reserve their names.
pub(super) async fn find_live(
    context: &Context,
    name: &str,
) -> Result<Option<VolumeView>, Failure> {
    let volumes = context.client.volumes(named(name)).await?.list;
    Ok(volumes.into_iter().find(|volume| !volume.is_deleted()))
}

#[cfg(test)]
mod test {
    use super::*;
    use control_state::check_name;

    #[test]
    fn long_names_get_valid_and_distinct_staging_names() {
        let fits = "n".repeat(53);
        assert_eq!(Staging::new(&fits).name, format!("importing-{fits}"));
        let [a, b] = ["a", "b"].map(|last| Staging::new(&("n".repeat(62) + last)));
        assert_ne!(a.name, b.name);
        check_name("volume", &a.name).unwrap();
        check_name("host", &a.host_name(VolumeId([1; 16]))).unwrap();
    }
}
