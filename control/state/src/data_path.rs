//! What metad tells the daemons about the security of the data path: the policy, and who may access each slice
//! (ADR 0051). All of it has its default value while security is off.

use crate::security::{SecurityMode, WireMode};
use serde::{Deserialize, Serialize};
use shardmap::units::Epoch;
use std::collections::{BTreeMap, BTreeSet};
use ubs_capnp::Wire;
use uuid::Uuid;

/// The revoked certificates of one UUID: those with this serial number or a lower one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct RevokedCertificate {
    pub uuid: Uuid,
    pub up_to_serial: u64,
}

/// The cluster's settings for connections to storageds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct DataPathPolicy {
    pub mode: SecurityMode,
    pub wire: WireMode,
    /// Ordered by UUID. Only a storaged gets all revocations; other programs get those that can concern a storaged.
    pub revoked: Vec<RevokedCertificate>,
    /// metad was restored and may have lost revocations that the receiver knows.
    pub incomplete: bool,
}

impl DataPathPolicy {
    pub fn is_revoked(&self, uuid: Uuid, serial: u64) -> bool {
        let found = self.revoked.binary_search_by_key(&uuid, |r| r.uuid);
        found.is_ok_and(|at| serial <= self.revoked[at].up_to_serial)
    }

    /// Returns the policy that a daemon applies when it receives this one after `previous`. It keeps the previous
    /// revocations while metad's list is incomplete.
    #[must_use]
    pub fn succeeding(mut self, previous: &Self) -> Self {
        if self.incomplete {
            let mut all = BTreeMap::new();
            for one in self.revoked.iter().chain(&previous.revoked) {
                let serial = all.entry(one.uuid).or_insert(0);
                *serial = one.up_to_serial.max(*serial);
            }
            let entry = |(uuid, up_to_serial)| RevokedCertificate { uuid, up_to_serial };
            self.revoked = all.into_iter().map(entry).collect();
        }
        self
    }

    /// Returns the revocations for a storaged's report, if metad is waiting for them.
    pub fn revocations_to_report(&self) -> Option<Vec<RevokedCertificate>> {
        self.incomplete.then(|| self.revoked.clone())
    }
}

/// Which tickets and identities give access to a slice. A storaged replaces it with each new value, because the floors
/// can fall after a restore of metad.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, Wire)]
pub struct SliceAccess {
    /// Hold tickets with a lower epoch have ended.
    pub lowest_epoch: Epoch,
    /// Read tickets with a lower number have ended, except those in `open_reads`.
    pub lowest_read: u64,
    /// The read numbers below `lowest_read` of the views that are still attached.
    pub open_reads: BTreeSet<u64>,
    /// The CSI driver manages the volume, and may read it without a ticket.
    pub csi: bool,
    /// The UUIDs of the servers that have a replica of the volume. They may read it to repair their own blocks.
    pub peers: BTreeSet<Uuid>,
}

impl SliceAccess {
    pub fn admits_hold(&self, epoch: Epoch) -> bool {
        epoch >= self.lowest_epoch
    }

    pub fn admits_read(&self, number: u64) -> bool {
        number >= self.lowest_read || self.open_reads.contains(&number)
    }
}

/// The stored numbers of read tickets. Like an epoch, a number has the lineage in its high bits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadNumbers {
    /// The last number that was given to a view of this volume. In a view, the number of its own attachment.
    pub last: u64,
    /// See [`SliceAccess::lowest_read`].
    pub lowest: u64,
}
