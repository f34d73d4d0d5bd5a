//! Rebuilds the state of metad from the stores, after all members and all metadata backups are lost (ADR 0047).
//!
//! `ubs-rescue inventory` describes the stores of one stopped server in an [`Inventory`]. [`rebuild`] turns the
//! inventories of all servers into a [`State`], which `metad --rebuild` then restores like a metadata backup. Every
//! volume in it is unverified, so its first holder checks the result against the running stores (rules T1 to T12).
//!
//! A restored metad plans in the same way from the [`Holdings`] of the running stores, volume by volume (ADR 0065).
//!
//! The state never orders a deletion. A slice that cannot be used is not recorded, and stores keep such slices.

mod adoption;
mod backups;
mod blank_replicas;
mod cluster;
mod hold;
mod holdings;
pub mod inventory;
mod layout;
mod membership;
mod moved_volume;
mod record;
mod report;
pub mod stamps;
mod survey;
mod volume;

pub use adoption::plan;
pub use hold::{Consent, Hold};
pub use holdings::Holdings;
pub use inventory::{Inventory, InventoryError};
pub use moved_volume::{approval, members_beside_held, record_proves_member};
pub use report::{Doubt, LeftOut, Obstacle, Recovered, Refused, Report};
pub use survey::{InputError, InventoryFile};

use control_state::{State, fsck};
use survey::Survey;

/// The settings of a rebuild, and the losses that the operator accepts.
#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The name of the cluster, which the stores do not record.
    pub cluster_name: String,
    /// The current time, in milliseconds since 1970. It becomes the creation time of all snapshots.
    pub now_unix_ms: u64,
    /// Continue although inventories are missing or volumes are left out.
    pub partial: bool,
    /// Recover a volume although a replica that is not in the inventories may have newer data.
    pub accept_stale: bool,
}

/// The result of a rebuild from valid inventories.
#[derive(Debug)]
pub struct Rebuilt {
    pub report: Report,
    /// The new state, unless the report shows a loss that the operator has not accepted.
    pub state: Result<State, Refused>,
}

/// Computes the state of the cluster that the inventories describe. The order of the files does not matter.
pub fn rebuild(files: &[InventoryFile], options: &Options) -> Result<Rebuilt, InputError> {
    let survey = Survey::of(files)?;
    let mut state = cluster::register(&survey, options)?;
    let mut report = survey.empty_report();
    for (id, slices) in survey.volumes() {
        let plan = volume::origin_of(&state, &slices).and_then(|origin| {
            volume::recover(
                &state,
                survey.has_gaps,
                &slices,
                origin,
                options.accept_stale,
            )
        });
        let adopted = plan.and_then(|plan| {
            cluster::adopt(record::adoption_of(&state, id, &plan), &mut state, options)?;
            Ok(record::summary(&state, id, plan))
        });
        match adopted {
            Ok(recovered) => report.recovered.push(recovered),
            Err(obstacle) => report.left_out.push(LeftOut {
                volume: id,
                slices: slices.len(),
                obstacle,
            }),
        }
    }
    cluster::log_rebuild(&mut state, &report, options);
    if let Some(finding) = fsck(&state).into_iter().next() {
        return Err(InputError::Inconsistent(finding.sentence));
    }
    let state = report.check(options.partial).map(|()| state);
    Ok(Rebuilt { report, state })
}

#[cfg(test)]
mod test;
