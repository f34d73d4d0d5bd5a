//! The precondition of a destructive request, which keeps a delayed or repeated one from destroying newer data.

use crate::model::Volume;
use serde::{Deserialize, Serialize};
use shardmap::units::{Epoch, Generation};
use std::fmt;
use std::str::FromStr;
use ubs_capnp::Wire;

const ATTACHED: &str = "-attached";

/// Changes whenever a volume may have gained something that its deletion or rollback would destroy, or another purpose.
/// It never returns to an earlier value, because a restore of metad raises the epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct Revision {
    /// Every holder that can write has an epoch of its own.
    pub epoch: Epoch,
    /// Every snapshot and every rollback begins a generation.
    pub head: Generation,
    /// How often the volume was renamed, or restored from the trash.
    pub renames: u32,
    /// A host that holds the volume may still write under its epoch.
    pub attached: bool,
}

impl Volume {
    pub const fn revision(&self) -> Revision {
        Revision {
            epoch: self.epoch,
            head: self.head,
            renames: self.renames,
            attached: self.attachment.is_some(),
        }
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let attached = if self.attached { ATTACHED } else { "" };
        write!(
            f,
            "{}-{}-{}{attached}",
            self.epoch.0, self.head.0, self.renames
        )
    }
}

impl FromStr for Revision {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let numbers = text.strip_suffix(ATTACHED);
            let (epoch, rest) = numbers.unwrap_or(text).split_once('-')?;
            let (head, renames) = rest.split_once('-')?;
            Some(Self {
                epoch: Epoch(epoch.parse().ok()?),
                head: Generation(head.parse().ok()?),
                renames: renames.parse().ok()?,
                attached: numbers.is_some(),
            })
        };
        parse().ok_or_else(|| {
            format!("{text:?} is not a revision; copy the key `revision` of the volume")
        })
    }
}

/// A command that [`crate::VolumeChange::IfRevision`] can guard. Append new variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum GuardedChange {
    /// [`crate::Command::DeleteVolume`], with or without the snapshots.
    Delete(bool),
    /// [`crate::VolumeChange::Trash`].
    Trash { with_snapshots: bool, keep_s: u64 },
    /// [`crate::Command::RollBack`].
    RollBack { to: Generation, keep_as: String },
}
