//! Decides when the driver flattens a volume, so that a chain of restores never ends at the depth limit.
//!
//! The driver flattens the source of a new clone, and not the clone itself. One copy then shortens the chain for all
//! clones of that source, and the volumes above it are released if their claims and snapshots were deleted.

use super::{Code, Next};
use control_api::VolumeView;
use control_state::limits::PARENTS_MAX;
use control_state::{Command, VolumeChange};
use shardmap::level::Level;

/// A source with this many parents is flattened. Three more clones can be chained below it while the copy runs.
const DEEP_PARENTS: usize = PARENTS_MAX - 3;
/// The first cluster level at which metad can flatten a volume.
const FLATTEN_LEVEL: Level = Level(13);

/// Returns whether the decisions of this module need the parents of this source. For other sources, callers pass none.
pub fn is_deep(source: &VolumeView) -> bool {
    usize::from(source.clone_depth) >= DEEP_PARENTS
}

/// Returns whether the source of this clone is deep.
pub fn has_deep_source(clone: &VolumeView) -> bool {
    usize::from(clone.clone_depth) > DEEP_PARENTS
}

/// The source of a clone, and the volumes from which that source reads.
#[derive(Clone, Copy, Debug)]
pub struct Chain<'a> {
    pub source: &'a VolumeView,
    /// The parents of the source, the nearest first.
    pub parents: &'a [VolumeView],
    pub level: Level,
}

impl Chain<'_> {
    /// Returns the command that shortens a deep chain after a clone was added to it. The claim does not wait for it.
    pub fn in_background(self) -> Option<Command> {
        let is_needed = self.parents.len() >= DEEP_PARENTS && self.being_flattened().is_none();
        (is_needed && self.level >= FLATTEN_LEVEL).then(|| self.flatten_source())
    }

    /// Returns the next step if the chain is too deep for another clone.
    pub fn at_limit<R>(self) -> Option<Next<Command, R>> {
        if self.parents.len() < PARENTS_MAX {
            return None;
        }
        let full = format!(
            "volume {} has a chain of {PARENTS_MAX} parent volumes, which is the limit",
            self.source.name
        );
        if self.level < FLATTEN_LEVEL {
            let reason = format!(
                "{full}, and the cluster cannot flatten it at level {}; run `ubsctl upgrade finish`, or copy the files \
                 to a new claim",
                self.level.0
            );
            return Some(Next::Refuse(Code::ResourceExhausted, reason));
        }
        Some(match self.being_flattened() {
            None => Next::Do(self.flatten_source()),
            Some(volume) => Next::Wait(format!("{full}; {}", progress(volume))),
        })
    }

    /// Returns a volume whose running flatten will leave the source with a shallow chain.
    fn being_flattened(&self) -> Option<&VolumeView> {
        let volumes = std::iter::once(self.source).chain(self.parents);
        volumes.take(DEEP_PARENTS).find(|v| v.flatten.is_some())
    }

    const fn flatten_source(self) -> Command {
        Command::ChangeVolume {
            volume: self.source.id,
            change: VolumeChange::Flatten,
        }
    }
}

fn progress(volume: &VolumeView) -> String {
    let problem = volume.flatten.as_ref().map(|flatten| &flatten.problem);
    let problem = problem.filter(|problem| !problem.is_empty());
    let problem = problem.map_or(String::new(), |problem| format!(" ({problem})"));
    format!(
        "the claim waits until volume {} is flattened{problem}; `ubsctl volume show {}` shows the progress",
        volume.name, volume.id
    )
}
