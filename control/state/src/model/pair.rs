//! The record of a live migration, in which two hosts have a device of one volume.

use super::ids::HostId;
use serde::{Deserialize, Serialize};
use shardmap::units::StoreId;
use std::collections::BTreeSet;

/// Later switchovers of a pair produce no events, because they would displace all others from the event log.
const LOGGED_SWITCHOVERS_MAX: u64 = 10;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pair {
    /// The host that has the epoch or is about to get it. It is the volume's desired host, even while it is leaving.
    pub holder: PairHost,
    pub standby: PairHost,
    /// The host that had the volume first. The other one is the target.
    pub source: HostId,
    pub standby_assignment: u64,
    /// The standby has asked for a switchover.
    pub requested: bool,
    /// The stores that were offline when the migration was last requested. The target does not wait for them.
    pub offline: BTreeSet<StoreId>,
    pub since_unix_ms: u64,
    pub switchovers: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PairHost {
    pub host: HostId,
    /// The host was asked to detach the volume. It takes part in switchovers until its device is gone.
    pub leaving: bool,
    /// An orchestrator such as the CSI driver wants the volume on this host.
    pub published: bool,
}

impl Pair {
    pub fn members(&self) -> impl Iterator<Item = PairHost> + use<> {
        [self.holder, self.standby].into_iter()
    }

    pub fn member(&self, host: HostId) -> Option<PairHost> {
        self.members().find(|member| member.host == host)
    }

    pub(crate) fn member_mut(&mut self, host: HostId) -> Option<&mut PairHost> {
        let mut members = [&mut self.holder, &mut self.standby].into_iter();
        members.find(|member| member.host == host)
    }

    /// Returns whether the release that begins the next switchover produces an event.
    pub(crate) const fn logs_release(&self) -> bool {
        self.switchovers < LOGGED_SWITCHOVERS_MAX
    }

    /// Returns whether the attach that completes the last switchover produces an event.
    pub(crate) const fn logs_attach(&self) -> bool {
        self.switchovers <= LOGGED_SWITCHOVERS_MAX
    }

    pub fn target(&self) -> HostId {
        match self.holder.host == self.source {
            true => self.standby.host,
            false => self.holder.host,
        }
    }
}
