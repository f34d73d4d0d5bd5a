//! Decides which commands a cluster accepts at each level.

use super::{Command, VolumeChange};
use crate::limits::STRIDE_WIDEST;
use crate::model::AdminState;
use crate::reservation::Reservation;
use serde::Serialize;
use shardmap::level::{self, Level};

/// The number of [`Command`] variants at level 11.
const COMMANDS_AT_11: u8 = 35;
/// The number of [`Command`] variants at level 12.
const COMMANDS_AT_12: u8 = 45;
/// The number of `VolumeChange` variants at level 12.
const VOLUME_CHANGES_AT_12: u8 = 19;
/// The numbers of variants of [`Command`], `VolumeChange` and `SecurityChange` at level 13.
const COMMANDS_AT_13: u8 = 50;
const VOLUME_CHANGES_AT_13: u8 = 35;
const SECURITY_CHANGES_AT_13: u8 = 13;
/// The numbers of variants of [`Command`], `VolumeChange`, `SecurityChange` and `RecoveryChange` at level 14.
const COMMANDS_AT_14: u8 = 52;
const VOLUME_CHANGES_AT_14: u8 = 56;
const SECURITY_CHANGES_AT_14: u8 = 14;
const RECOVERY_CHANGES_AT_14: u8 = 7;

/// Returns the index of an enum's variant, which is the first byte of its encoding. Returns `None` if a field has a
/// value that cannot be encoded at this level.
fn variant_at(level: Level, value: &impl Serialize) -> Option<u8> {
    let record = level::at(level, || postcard::to_vec(value)).ok()?;
    record.first().copied()
}

impl Command {
    /// Returns whether a member that supports only this level can decode the command: the variant exists at the level,
    /// and no field has a value that a later level added.
    pub fn is_known_at(&self, level: Level) -> bool {
        let Some(variant) = variant_at(level, self) else {
            return false;
        };
        match (level.0, self) {
            (..=14, _) if self.requested_reservation() == Some(Reservation::Guaranteed) => false,
            (..=11, Self::SetServerAdminState { admin_state, .. }) => {
                *admin_state != AdminState::Draining
            }
            (..=11, _) => variant < COMMANDS_AT_11,
            (12, Self::ChangeVolume { change, .. }) => {
                variant_at(level, change).is_some_and(|change| change < VOLUME_CHANGES_AT_12)
            }
            (12, _) => variant < COMMANDS_AT_12,
            (13, Self::ChangeVolume { change, .. }) => {
                variant_at(level, change).is_some_and(|change| change < VOLUME_CHANGES_AT_13)
            }
            (13, Self::Security(change)) => {
                variant_at(level, change).is_some_and(|change| change < SECURITY_CHANGES_AT_13)
            }
            (13, _) => variant < COMMANDS_AT_13,
            (14, Self::ChangeVolume { change, .. }) => {
                variant_at(level, change).is_some_and(|change| change < VOLUME_CHANGES_AT_14)
            }
            (14, Self::Security(change)) => {
                variant_at(level, change).is_some_and(|change| change < SECURITY_CHANGES_AT_14)
            }
            (14, Self::Recovery(change)) => {
                variant_at(level, change).is_some_and(|change| change < RECOVERY_CHANGES_AT_14)
            }
            (14, _) => variant < COMMANDS_AT_14,
            (15.., _) => true,
        }
    }

    /// Returns the lowest level at which a cluster accepts the command.
    pub fn required_level(&self) -> Level {
        let mut earlier = (Level::FIRST.0..Level::NEWEST.0).map(Level);
        let found = earlier.find(|level| self.is_known_at(*level));
        let level = found.unwrap_or(Level::NEWEST);
        match self.requested_stride() {
            Some(STRIDE_WIDEST) => level.max(Level(14)), // earlier levels decode it as an invalid stride
            _ => level,
        }
    }

    const fn requested_reservation(&self) -> Option<Reservation> {
        if let Self::CreateVolume(new) | Self::RestoreVolume { new, .. } = self {
            Some(new.reservation)
        } else if let Self::ChangeVolume {
            change: VolumeChange::Reserve(reservation),
            ..
        } = self
        {
            Some(*reservation)
        } else {
            None
        }
    }

    const fn requested_stride(&self) -> Option<u16> {
        if let Self::CreateVolume(new) | Self::RestoreVolume { new, .. } = self {
            new.stride
        } else if let Self::ChangeVolume {
            change: VolumeChange::Replication { stride, .. },
            ..
        } = self
        {
            Some(*stride)
        } else {
            None
        }
    }
}
