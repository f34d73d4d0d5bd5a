//! Carries clientd's calls to metad for the guest's disk. A call can end with an unknown outcome.

use super::device::GUEST_DISK;
use super::state::Step;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::metad::{Purpose, TEMPORARY};
use crate::sim::s3::s3_slices_of;
use crate::sim::task::Party;
use control_state::{Command, Reply, VolumeChange};
use host::{PairCall, VolumeEvent};

const fn expects_grant(call: PairCall) -> bool {
    matches!(call, PairCall::Attach | PairCall::Reclaim)
}

impl Sim {
    pub(crate) fn send_pair_call(&mut self, host: usize, call: PairCall, change: VolumeChange) {
        self.log(format_args!("guest on host {host}: sends {call:?}"));
        if call == PairCall::RequestSwitchover {
            self.on_guest_step(host, Step::Asking);
        }
        let command = Command::ChangeVolume {
            volume: GUEST_DISK,
            change,
        };
        self.send_to_metad(Party::Host(host), Purpose::Pair(call), command);
    }

    pub(crate) fn on_pair_reply(&mut self, host: usize, call: PairCall, reply: Reply) {
        let event = match (expects_grant(call), reply) {
            (true, Reply::Granted(grant)) => VolumeEvent::Granted(grant),
            (true, Reply::Refused(refusal)) if !TEMPORARY.contains(&refusal.code) => {
                self.log(format_args!("guest on host {host}: {call:?}: {refusal}"));
                VolumeEvent::Refused(refusal.to_string())
            }
            (_, Reply::Refused(refusal)) => {
                return self.on_pair_call_failed(host, call, refusal.to_string());
            }
            (false, Reply::Done | Reply::Fenced { .. }) => VolumeEvent::PairReply(call, Ok(())),
            (_, reply) => return self.fail(format!("host {host}: {call:?} answered by {reply:?}")),
        };
        if call == PairCall::SwitchOver && self.guest_disk().standby() == self.hosts[host].id {
            self.note_switchover();
            self.on_guest_step(host, Step::SwitchedOver);
        }
        self.step_host_volume(host, GUEST_DISK, event);
    }

    pub(crate) fn on_pair_call_failed(&mut self, host: usize, call: PairCall, reason: String) {
        self.log(format_args!("guest on host {host}: {call:?}: {reason}"));
        let event = if expects_grant(call) {
            VolumeEvent::NotGranted(reason)
        } else {
            VolumeEvent::PairReply(call, Err(reason))
        };
        self.step_host_volume(host, GUEST_DISK, event);
    }

    fn note_switchover(&mut self) {
        let volume = self.guest_disk();
        let paths = [
            (Rare::SwitchedOver, true),
            (
                Rare::SwitchedDegraded,
                volume.out_of_sync().next().is_some(),
            ),
            (Rare::SwitchedWithS3, s3_slices_of(volume).next().is_some()),
            (
                Rare::SwitchedSecurely,
                !self.metad.state.security().keys.is_empty(),
            ),
        ];
        for (rare, is_taken) in paths {
            self.rare.add(rare, is_taken.into());
        }
    }
}
