//! One volume of a host.

use control_api::VolumeHealth;
use shardmap::generations::VolumeGenerations;
use shardmap::grant::{AttachGrant, SliceAddress};
use shardmap::units::{Epoch, Moment};

/// Pauses before an attach that failed is tried again.
const ATTACH_PAUSES: Pauses = Pauses::new(500, 30_000);
/// Pauses before a device that would not go is asked again.
const DETACH_PAUSES: Pauses = Pauses::new(2_000, 30_000);

/// Pauses that double up to a longest one, in milliseconds.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Pauses {
    next_ms: u64,
    longest_ms: u64,
}

impl Pauses {
    const fn new(first_ms: u64, longest_ms: u64) -> Self {
        Self {
            next_ms: first_ms,
            longest_ms,
        }
    }

    /// When the next pause ends that begins now.
    pub(crate) fn end_of_next(&mut self, now: Moment) -> Moment {
        let end = now.plus_ms(self.next_ms);
        self.next_ms = (self.next_ms * 2).min(self.longest_ms);
        end
    }
}

/// Whose turn it is.
#[derive(Clone, Debug)]
pub(crate) enum Stage {
    /// metad's: it was asked for the volume.
    Asking,
    Here(Attachment),
    /// The device of an earlier process is being removed; metad is told then, if it has this epoch for us.
    Clearing(Option<Epoch>),
    /// metad's: it is being told that the volume is not here.
    Releasing(Epoch),
    /// Nobody's: an attach is tried again after a pause.
    Pausing,
}

/// An attachment, and what its front end was last told.
#[derive(Clone, Debug)]
pub(crate) struct Attachment {
    pub(crate) epoch: Epoch,
    pub(crate) generations: Option<VolumeGenerations>,
    pub(crate) size_blocks: u64,
    pub(crate) slices: Vec<SliceAddress>,
    /// Its device answers with errors, whatever its stores look like.
    pub(crate) failed: bool,
    /// Why it could not be taken away, while it should go.
    pub(crate) refusal: Option<String>,
    /// Why its device has not followed its size: said as long as nothing else is to be said.
    pub(crate) not_grown: Option<String>,
}

impl Attachment {
    pub(crate) fn new(granted: &AttachGrant) -> Self {
        Self {
            epoch: granted.epoch,
            generations: None,
            size_blocks: granted.map.size_blocks,
            slices: granted.slices.clone(),
            failed: false,
            refusal: None,
            not_grown: None,
        }
    }
}

/// A volume that is here, or on its way in or out.
#[derive(Clone, Debug)]
pub(crate) struct Held {
    pub(crate) stage: Stage,
    /// When its stage goes on without anybody's word.
    pub(crate) due: Option<Moment>,
    pub(crate) attach_pauses: Pauses,
    pub(crate) detach_pauses: Pauses,
    pub(crate) health: VolumeHealth,
    pub(crate) device: String,
    pub(crate) note: String,
    /// Why there is no device: what the next pause is for.
    pub(crate) no_device: Option<String>,
}

impl Held {
    pub(crate) fn new(stage: Stage, health: VolumeHealth) -> Self {
        Self {
            stage,
            due: None,
            attach_pauses: ATTACH_PAUSES,
            detach_pauses: DETACH_PAUSES,
            health,
            device: String::new(),
            note: String::new(),
            no_device: None,
        }
    }

    /// Goes on to a stage that lasts until somebody's word, or until `due`.
    pub(crate) fn enter(&mut self, stage: Stage, due: Option<Moment>) {
        (self.stage, self.due) = (stage, due);
    }

    pub(crate) fn attachment(&mut self) -> Option<&mut Attachment> {
        match &mut self.stage {
            Stage::Here(attachment) => Some(attachment),
            Stage::Asking | Stage::Clearing(_) | Stage::Releasing(_) | Stage::Pausing => None,
        }
    }

    pub(crate) fn has_failed(&mut self) -> bool {
        self.attachment().is_some_and(|here| here.failed)
    }

    pub(crate) fn on_live(&mut self, device: String) {
        self.device = device;
        self.attach_pauses = ATTACH_PAUSES;
    }

    /// A refused detach does not matter any more.
    pub(crate) fn forget_refusal(&mut self) {
        if let Some(attachment) = self.attachment() {
            attachment.refusal = None;
        }
        (self.detach_pauses, self.due) = (DETACH_PAUSES, None);
    }

    pub(crate) fn note(&self) -> String {
        let Stage::Here(attachment) = &self.stage else {
            return self.note.clone();
        };
        match (&attachment.refusal, &attachment.not_grown) {
            (Some(why), _) => why.clone(),
            (None, Some(why)) if self.note.is_empty() => {
                format!("its device keeps its old size: {why}")
            }
            (None, _) => self.note.clone(),
        }
    }
}
