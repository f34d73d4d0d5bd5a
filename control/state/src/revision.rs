//! The precondition of a destructive request, which keeps a delayed or repeated one from destroying newer data.

use crate::command::{Command, VolumeChange};
use crate::model::Volume;
use serde::{Deserialize, Serialize};
use shardmap::units::{Epoch, Generation, VolumeId};
use std::fmt;
use std::str::FromStr;
use ubs_capnp::Wire;

/// Changes whenever a volume may have gained something that its deletion or rollback would destroy. It never returns to
/// an earlier value, because a restore of metad raises the epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct Revision {
    /// Every holder that can write has an epoch of its own.
    pub epoch: Epoch,
    /// Every snapshot and every rollback begins a generation.
    pub head: Generation,
    /// How often the volume has left the trash.
    pub restores: u32,
}

impl Volume {
    pub const fn revision(&self) -> Revision {
        Revision {
            epoch: self.epoch,
            head: self.head,
            restores: self.restores,
        }
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.epoch.0, self.head.0, self.restores)
    }
}

impl FromStr for Revision {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parse = || {
            let (epoch, rest) = text.split_once('-')?;
            let (head, restores) = rest.split_once('-')?;
            Some(Self {
                epoch: Epoch(epoch.parse().ok()?),
                head: Generation(head.parse().ok()?),
                restores: restores.parse().ok()?,
            })
        };
        parse().ok_or_else(|| {
            format!("{text:?} is not a revision; copy the key `revision` of the volume")
        })
    }
}

/// A command that [`VolumeChange::IfRevision`] can guard. Append new variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub enum GuardedChange {
    /// [`Command::DeleteVolume`], with or without the snapshots.
    Delete(bool),
    /// [`VolumeChange::Trash`].
    Trash { with_snapshots: bool, keep_s: u64 },
    /// [`Command::RollBack`].
    RollBack { to: Generation, keep_as: String },
}

impl GuardedChange {
    /// Returns the same command without a precondition.
    pub fn into_command(self, volume: VolumeId) -> Command {
        match self {
            Self::Delete(with_snapshots) => Command::DeleteVolume {
                volume,
                with_snapshots,
            },
            Self::Trash {
                with_snapshots,
                keep_s,
            } => Command::ChangeVolume {
                volume,
                change: VolumeChange::Trash {
                    with_snapshots,
                    keep_s,
                },
            },
            Self::RollBack { to, keep_as } => Command::RollBack {
                volume,
                to,
                keep_as,
            },
        }
    }
}
