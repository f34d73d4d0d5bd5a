//! Hand-written Cap'n Proto conversions for the commands and desired states whose schema form cannot be described with
//! a `#[wire]` attribute.

use super::command::{Command, NewSpaceLimits};
use super::desired_state::DesiredSlice;
use super::refusal::RefusalCode;
use shardmap::generations::VolumeGenerations;
use shardmap::units::VolumeId;
use ubs_capnp::control_capnp as wire;
use ubs_capnp::wire::{Decoded, Wire, Written as _, malformed};

/// `DeleteVolume` maps to two union members, because releases that had no snapshots never deleted any.
pub(super) mod delete_volume {
    use super::*;

    pub(crate) fn put(
        volume: &VolumeId,
        with_snapshots: &bool,
        mut to: wire::command::Builder<'_>,
    ) {
        if *with_snapshots {
            to.set_delete_volume_with_snapshots(volume.put()).done();
        } else {
            to.set_delete_volume(volume.put()).done();
        }
    }

    pub(crate) fn get(from: capnp::Result<wire::uuid::Reader<'_>>) -> Decoded<Command> {
        Ok(Command::DeleteVolume {
            volume: VolumeId::get(from)?,
            with_snapshots: false,
        })
    }

    pub(crate) fn get_with_snapshots(
        from: capnp::Result<wire::uuid::Reader<'_>>,
    ) -> Decoded<Command> {
        Ok(Command::DeleteVolume {
            volume: VolumeId::get(from)?,
            with_snapshots: true,
        })
    }
}

/// In the message, 0 means unchanged. A duration of zero is also valid, so durations are sent as seconds plus one.
pub(super) mod space_limits {
    use super::*;

    pub(crate) fn put(new: &NewSpaceLimits, to: wire::command::Builder<'_>) {
        let mut to = to.init_set_space_limits();
        to.set_overcommit_percent(new.overcommit_percent.put());
        to.set_high_water_percent(new.high_water_percent.put());
        to.set_keep_deleted_s(new.keep_deleted_s.map_or(0, |s| s.saturating_add(1)));
        to.set_replace_after_s(new.replace_after_s.map_or(0, |s| s.saturating_add(1)));
        to.set_even_out(match new.even_out {
            None => wire::Wish::AsItIs,
            Some(false) => wire::Wish::No,
            Some(true) => wire::Wish::Yes,
        });
    }

    pub(crate) fn get(from: wire::command::set_space_limits::Reader<'_>) -> Decoded<Command> {
        Ok(Command::SetSpaceLimits(NewSpaceLimits {
            overcommit_percent: Wire::get(from.get_overcommit_percent())?,
            high_water_percent: Wire::get(from.get_high_water_percent())?,
            keep_deleted_s: from.get_keep_deleted_s().checked_sub(1),
            replace_after_s: from.get_replace_after_s().checked_sub(1),
            even_out: match from.get_even_out()? {
                wire::Wish::AsItIs => None,
                wire::Wish::No => Some(false),
                wire::Wish::Yes => Some(true),
            },
        }))
    }
}

/// `None` is encoded as an unset `generations` field.
pub(super) mod generations {
    use super::*;

    pub(crate) fn put(of: &DesiredSlice, mut to: wire::desired_slice::Builder<'_>) {
        if let Some(generations) = &of.generations {
            to.set_generations(generations.put()).done();
        }
    }

    pub(crate) fn get(from: wire::desired_slice::Reader<'_>) -> Decoded<Option<VolumeGenerations>> {
        let generations = from.has_generations().then(|| from.get_generations());
        generations.map(Wire::get).transpose()
    }
}

/// A refusal code is encoded as its name.
impl Wire for RefusalCode {
    type Put<'a> = &'static str;
    type Got<'a> = capnp::Result<capnp::text::Reader<'a>>;

    fn put(&self) -> &'static str {
        self.name()
    }

    fn get(from: Self::Got<'_>) -> Decoded<Self> {
        let name = String::get(from)?;
        let code = Self::ALL.into_iter().find(|c| c.name() == name);
        code.ok_or_else(|| malformed("a refusal's code", name))
    }
}
