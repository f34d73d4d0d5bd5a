//! Decides what a host asks of metad for the disk of a virtual machine, whose device outlives its attachments. See
//! `docs/internals/switchover.md`. An *ordinary* device is treated as such a disk while the host reclaims it after a
//! restore of metad.
//!
//! Replies can be lost, and metad can skip desired states. So each call follows from the newest desired state, and is
//! repeated until that changes. At most one call is in flight.

use super::backoff::{ATTACH_BACKOFF, Backoff};
use super::device::DeviceDescription;
use super::event::{Associations, Effect, PairCall, VolumeEvent};
use super::switchover::GiveWay;
use control_state::{DesiredAttachment, PairRole};
use shardmap::device::Via;
use shardmap::grant::{AttachGrant, Equal};
use shardmap::units::{Epoch, Moment, VolumeId};
use std::collections::BTreeMap;

/// The pause before a call is repeated.
pub(crate) const REPEAT_MS: u64 = 250;
/// The pause after a failed attach.
const REATTACH_MS: u64 = 1_000;
/// The pause before a holder that could not write the "released" record gives way again.
const RECORD_RETRY_MS: u64 = 5_000;
/// How long a grant waits for the desired state that confirms it.
const CONFIRM_MS: u64 = 10_000;
/// How long a request waits for the volume before the host reports a stall.
const STALLED_MS: u64 = 10_000;

pub(crate) fn role_of(desired: &DesiredAttachment) -> PairRole {
    desired.vm.as_ref().map_or(PairRole::Sole, |vm| vm.role)
}

fn assignment_of(desired: &DesiredAttachment) -> u64 {
    desired.vm.as_ref().map_or(0, |vm| vm.assignment)
}

#[derive(Clone, Debug)]
struct PendingGrant {
    grant: Box<AttachGrant>,
    is_reclaimed: bool,
    /// `None` once a desired state has confirmed the grant.
    expires: Option<Moment>,
}

/// An attachment that has ended on this host with a "released" record.
#[derive(Clone, Debug)]
struct Release {
    epoch: Epoch,
    equal: Option<Equal>,
    is_reported: bool,
}

/// A disk, for as long as a reactor has it.
#[derive(Clone, Debug)]
pub(crate) struct VmDisk {
    volume: VolumeId,
    via: Via,
    pub(crate) is_view: bool,
    pub(crate) reactor: usize,
    /// 0 for an ordinary device.
    pub(crate) assignment: u64,
    /// The first epoch of an ordinary device's attachment. 0 for the disk of a virtual machine.
    held_since: Epoch,
    /// A program has just prevented the removal of the device.
    pub(crate) is_found_in_use: bool,
    /// The size that the reactor got last.
    pub(crate) size_blocks: u64,
    /// The setting that the reactor got last.
    pub(crate) give_way: GiveWay,
    /// The setting that the reactor got last.
    pub(crate) associations: Option<Associations>,
    /// The epoch and the ticket of the previous attachment.
    pub(crate) previous: Option<(Epoch, Vec<u8>)>,
    /// Since when requests wait for the volume.
    pub(crate) needed_since: Option<Moment>,
    pub(crate) is_stalled: bool,
    /// Switchovers keep interrupting a repair. This ends with the repair or with the pair.
    pub(crate) has_unfinished_repair: bool,
    pub(crate) has_failed: bool,
    pub(crate) has_attach_failed: bool,
    /// metad has definitely refused a reclaim since the last grant.
    pub(crate) is_refused: bool,
    /// The device relies on the unflushed writes of an attachment that has ended.
    pub(crate) is_interrupted: bool,
    /// Why the "released" record could not be written. The host then keeps the volume until `record_retry`.
    pub(crate) record_error: Option<String>,
    record_retry: Option<Moment>,
    /// The reactor's final event, while it waits for the end of a call.
    pub(crate) final_event: Option<VolumeEvent>,
    pub(crate) call: Option<PairCall>,
    not_before: BTreeMap<PairCall, Moment>,
    backoff: Backoff,
    pending: Option<PendingGrant>,
    release: Option<Release>,
    /// The open IDs of the last release or grant, until an attach has presented them (rule Z7).
    open_ids: Option<Equal>,
    /// They are from a grant. Those of a release may predate a revert that the other host has since repaired.
    has_granted_open_ids: bool,
    /// The host has asked for the volume since it last gave way. A return that metad declines is thus not repeated.
    has_asked: bool,
}

impl VmDisk {
    pub(crate) fn new(device: &DeviceDescription, reactor: usize) -> Self {
        Self {
            volume: device.volume,
            via: device.via,
            is_view: device.read_only,
            reactor,
            assignment: device.assignment.unwrap_or(0),
            held_since: device.held_since,
            is_found_in_use: false,
            size_blocks: device.size_blocks,
            give_way: GiveWay::Never,
            associations: None,
            previous: None,
            needed_since: None,
            is_stalled: false,
            has_unfinished_repair: false,
            has_failed: false,
            has_attach_failed: false,
            is_refused: false,
            is_interrupted: false,
            record_error: None,
            record_retry: None,
            final_event: None,
            call: None,
            not_before: BTreeMap::new(),
            backoff: ATTACH_BACKOFF,
            pending: None,
            release: None,
            open_ids: None,
            has_granted_open_ids: false,
            has_asked: false,
        }
    }

    pub(crate) const fn is_ordinary(&self) -> bool {
        self.held_since.0 > 0
    }

    /// Returns whether the host has had the volume, as holder or standby, ever since it created the device. For an
    /// ordinary device, returns whether metad records an attachment, and rule K4 checks that it is the same one.
    pub(crate) fn is_assigned(&self, desired: &DesiredAttachment) -> bool {
        if self.is_ordinary() {
            return desired.vm.is_none() && desired.epoch.is_some();
        }
        assignment_of(desired) == self.assignment
    }

    /// Returns whether an ordinary device serves IO under the epoch that metad records, and no reply is outstanding.
    pub(crate) fn is_reclaimed(&self, desired: &DesiredAttachment, epoch: Epoch) -> bool {
        self.is_ordinary()
            && desired.epoch == Some(epoch)
            && !self.is_interrupted
            && self.call.is_none()
            && self.pending.is_none()
    }

    pub(crate) fn next_due(&self) -> Option<Moment> {
        let stall = self.needed_since.filter(|_| !self.is_stalled);
        let stall = stall.map(|since| since.plus_ms(STALLED_MS));
        let expiry = self.pending.as_ref().and_then(|pending| pending.expires);
        self.not_before
            .values()
            .copied()
            .chain(stall)
            .chain(expiry)
            .chain(self.record_retry)
            .min()
    }

    pub(crate) fn has_waited(&self, now: Moment, ms: u64) -> bool {
        self.needed_since
            .is_some_and(|since| since.plus_ms(ms) <= now)
    }

    /// Applies the time and the desired state.
    pub(crate) fn refresh(&mut self, now: Moment, desired: Option<&DesiredAttachment>) {
        self.not_before.retain(|_, due| now < *due);
        self.record_retry.take_if(|due| *due <= now);
        self.is_stalled = self.has_waited(now, STALLED_MS);
        self.has_unfinished_repair &= desired.is_some_and(|d| role_of(d) != PairRole::Sole);
        if !desired
            .and_then(|d| d.vm.as_ref())
            .is_some_and(|vm| vm.requested)
        {
            (self.record_error, self.record_retry) = (None, None);
        }
        let Some(mut pending) = self.pending.take() else {
            return;
        };
        // A grant names no assignment. A forced detach, a rollback and a new request may have overtaken the call.
        let epoch = pending.grant.epoch;
        let is_valid = match desired {
            Some(desired) if desired.epoch == Some(epoch) => {
                if pending.is_reclaimed {
                    self.assignment = assignment_of(desired);
                }
                pending.expires = None;
                self.is_assigned(desired)
            }
            Some(desired) if desired.has_ended(epoch) => false,
            None if !pending.is_reclaimed => false,
            Some(_) | None => pending.expires.is_some_and(|expires| now < expires),
        };
        self.pending = is_valid.then_some(pending);
    }

    pub(crate) fn take_confirmed_grant(&mut self) -> Option<Box<AttachGrant>> {
        let mut pending = self.pending.take_if(|pending| pending.expires.is_none())?;
        // metad passes a report on only once, and a restored metad has none.
        if pending.grant.equal.is_none() && (self.has_granted_open_ids || pending.is_reclaimed) {
            pending.grant.equal = self.open_ids.take();
        }
        self.open_ids = pending.grant.equal.as_ref().map(Equal::only_open_ids);
        self.has_granted_open_ids = true;
        Some(pending.grant)
    }

    /// Returns when the attachment under this epoch should release the volume.
    pub(crate) fn when_to_give_way(&self, desired: &DesiredAttachment, epoch: Epoch) -> GiveWay {
        if desired.epoch > Some(epoch) && !self.is_view {
            return GiveWay::Soon; // to the newer epoch of this host
        }
        match &desired.vm {
            Some(vm) if vm.role != PairRole::Holder || self.record_retry.is_some() => {
                GiveWay::Never
            }
            Some(vm) if vm.requested => GiveWay::Soon,
            Some(vm) if vm.is_target && self.has_asked => GiveWay::WhenUnused,
            Some(_) | None => GiveWay::Never,
        }
    }

    /// Returns the next call of a disk without an attachment. `stays` is false while its device is being removed.
    pub(crate) fn next_call(&mut self, desired: &DesiredAttachment, stays: bool) -> Option<Effect> {
        let (volume, is_needed) = (self.volume, self.needed_since.is_some());
        if let Some(vm) = desired.vm.as_ref().filter(|_| desired.is_standby()) {
            self.has_attach_failed = false;
            self.has_asked |= is_needed;
            let asks = is_needed && !vm.requested && self.begin(PairCall::RequestSwitchover);
            return asks.then_some(Effect::RequestSwitchover(volume, self.assignment));
        }
        if let Some(release) = self
            .release
            .as_ref()
            .filter(|r| desired.epoch == Some(r.epoch))
        {
            if !release.is_reported {
                let effect = Effect::SwitchOver(volume, release.epoch, release.equal.clone());
                return self.begin(PairCall::SwitchOver).then_some(effect);
            }
            if self.not_before.contains_key(&PairCall::SwitchOver) {
                return None; // this desired state is probably older than the reply
            }
        }
        let attaches = desired.ready && (stays || is_needed) && self.begin(PairCall::Attach);
        attaches.then_some(Effect::RequestAttach(volume))
    }

    pub(crate) const fn may_reclaim(&self) -> bool {
        !self.is_view && !self.has_failed && !self.is_refused
    }

    /// Asks for a volume that metad no longer assigns to this host. Only a restored metad agrees.
    ///
    /// An ordinary device asks only right after a refused detach. A later call could attach a volume that an
    /// orchestrator has released meanwhile, and nothing would detach it again.
    pub(crate) fn reclaim(&mut self, epoch: Epoch, ticket: &[u8]) -> Option<Effect> {
        let is_due = std::mem::take(&mut self.is_found_in_use) || !self.is_ordinary();
        let asks = is_due && !self.is_view && self.begin(PairCall::Reclaim);
        asks.then(|| Effect::Reclaim {
            volume: self.volume,
            epoch,
            via: self.via,
            ticket: ticket.to_vec(),
            held_since: self.held_since,
        })
    }

    /// Records the start of a call. Returns false if it must wait.
    fn begin(&mut self, call: PairCall) -> bool {
        let may =
            self.call.is_none() && self.pending.is_none() && !self.not_before.contains_key(&call);
        if may {
            self.call = Some(call);
        }
        may
    }

    pub(crate) fn on_reply(&mut self, now: Moment, is_applied: bool) {
        let call = self.call.take().expect("each call has one reply");
        let due = if call == PairCall::Reclaim && !self.is_ordinary() {
            self.backoff.end_of_next(now)
        } else {
            now.plus_ms(REPEAT_MS)
        };
        self.not_before.insert(call, due);
        if let (PairCall::SwitchOver, Some(release)) = (call, &mut self.release) {
            release.is_reported = is_applied;
        }
    }

    pub(crate) fn on_granted(&mut self, now: Moment, grant: Box<AttachGrant>) {
        self.is_refused = false;
        self.pending = Some(PendingGrant {
            grant,
            is_reclaimed: self.call == Some(PairCall::Reclaim),
            expires: Some(now.plus_ms(CONFIRM_MS)),
        });
        self.on_reply(now, true);
    }

    pub(crate) fn on_resumed(&mut self) {
        self.not_before.clear();
        (self.is_interrupted, self.open_ids) = (false, None);
        if self.is_ordinary() {
            self.needed_since = None; // the reactor no longer reports that
        }
        (self.backoff, self.has_attach_failed) = (ATTACH_BACKOFF, false);
    }

    /// Permits a `SwitchOver` under the previous epoch. The reactor has written the "released" record.
    pub(crate) fn on_released(&mut self, equal: Option<Equal>) {
        self.has_asked = false;
        self.open_ids = equal.as_ref().map(Equal::only_open_ids);
        self.has_granted_open_ids = false;
        self.release = self.previous.as_ref().map(|(epoch, _)| Release {
            epoch: *epoch,
            equal,
            is_reported: false,
        });
    }

    pub(crate) fn on_interrupted(&mut self, now: Moment) {
        (self.is_interrupted, self.has_attach_failed) = (true, true);
        self.not_before
            .insert(PairCall::Attach, now.plus_ms(REATTACH_MS));
    }

    pub(crate) fn on_not_recorded(&mut self, now: Moment, reason: String) {
        self.record_retry = Some(now.plus_ms(RECORD_RETRY_MS));
        (self.record_error, self.has_asked) = (Some(reason), false);
    }

    /// Offers the volume to the other host after a failed attach. Each attempt of a target can pause the guest on the
    /// source, so a target backs off.
    pub(crate) fn on_not_resumed(&mut self, now: Moment, desired: Option<&DesiredAttachment>) {
        self.has_attach_failed = true;
        self.not_before
            .insert(PairCall::Attach, now.plus_ms(REATTACH_MS));
        let vm = desired.and_then(|d| d.vm.as_ref());
        if let Some(vm) = vm.filter(|vm| vm.role == PairRole::Holder) {
            self.on_released(self.open_ids.clone());
            if vm.is_target {
                let due = self.backoff.end_of_next(now);
                self.not_before.insert(PairCall::RequestSwitchover, due);
            }
        }
    }
}
