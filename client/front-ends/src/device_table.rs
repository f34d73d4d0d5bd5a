//! Tracks what the ublk devices of all reactors share: the device numbers, and the limit on requests in flight.
//!
//! The limit applies to the host and not to each reactor, so that a clientd with fewer reactors has room for all
//! devices of its predecessor.

use crate::device_numbers::DeviceNumbers;
use shardmap::units::VolumeId;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};

/// Checks that a device with this many requests fits beside the other devices, which together may have `max`.
fn check_capacity(
    others: impl ExactSizeIterator<Item = u32>,
    requests: u32,
    max: u32,
) -> Result<(), String> {
    let (count, taken) = (others.len(), others.sum::<u32>());
    if taken + requests <= max {
        return Ok(());
    }
    Err(format!(
        "the devices of this host may have {max} requests in flight; {count} devices already use {taken}, and this \
         one needs {requests}; run `ubsctl upgrade finish` if an upgrade is unfinished, give the host more memory, or \
         lower ublk.queue_depth or ublk.queue_count in clientd.toml and restart clientd, then detach and attach \
         volumes to apply the new setting"
    ))
}

/// The devices of this host. Clones share the table.
#[derive(Clone, Debug)]
pub(crate) struct DeviceTable(Arc<Mutex<Table>>);

#[derive(Debug)]
struct Table {
    /// The number that each volume's device has or had.
    numbers: DeviceNumbers,
    /// The numbers of the devices that exist or are being created.
    claimed: BTreeMap<VolumeId, u32>,
    /// The maximum number of in-flight requests of each volume that is attached or about to be.
    requests: BTreeMap<VolumeId, u32>,
}

impl DeviceTable {
    pub(crate) fn new(numbers: DeviceNumbers) -> Self {
        Self(Arc::new(Mutex::new(Table {
            numbers,
            claimed: BTreeMap::new(),
            requests: BTreeMap::new(),
        })))
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock().expect("a panic aborts the process")
    }

    /// Reserves the requests of a volume's device, if they fit into `max` beside those of the other devices.
    pub(crate) fn reserve_requests(
        &self,
        volume: VolumeId,
        requests: u32,
        max: u32,
    ) -> Result<(), String> {
        let mut table = self.lock();
        check_capacity(table.requests.values().copied(), requests, max)?;
        table.requests.insert(volume, requests);
        Ok(())
    }

    pub(crate) fn release_requests(&self, volume: VolumeId) {
        self.lock().requests.remove(&volume);
    }

    /// Returns the number that the volume's device had last, and the numbers of the devices of other volumes.
    pub(crate) fn numbers_for_search(&self, volume: VolumeId) -> (Option<u32>, BTreeSet<u32>) {
        let table = self.lock();
        let others = table.claimed.iter().filter(|(other, _)| **other != volume);
        (table.numbers.get(volume), others.map(|(_, n)| *n).collect())
    }

    /// Claims the number of the device that an earlier clientd left, or else a free number. No other reactor chooses
    /// that number, even before the device exists. `exists` tells whether the kernel has a device with a number.
    pub(crate) fn claim_number(
        &self,
        volume: VolumeId,
        leftover: Option<u32>,
        exists: impl Fn(u32) -> bool,
    ) -> u32 {
        let mut table = self.lock();
        let number = leftover.unwrap_or_else(|| {
            let claimed: BTreeSet<u32> = table.claimed.values().copied().collect();
            let is_free = |number| !claimed.contains(&number) && !exists(number);
            table.numbers.choose(volume, is_free)
        });
        table.claimed.insert(volume, number);
        number
    }

    /// Records the claimed number as the volume's own, once its device has been opened.
    pub(crate) fn confirm_number(&self, volume: VolumeId, number: u32) {
        self.lock().numbers.set(volume, number);
    }

    /// Cancels the claim for a device that could not be opened. The volume keeps the number that it had before.
    pub(crate) fn cancel_claim(&self, volume: VolumeId) {
        self.lock().claimed.remove(&volume);
    }

    /// Frees the number of a device that has been removed.
    pub(crate) fn free_number(&self, volume: VolumeId) {
        let mut table = self.lock();
        table.claimed.remove(&volume);
        table.numbers.retain(|other| other != volume);
    }
}

#[cfg(test)]
mod test {
    use super::*;

    const MAX: u32 = 16_384;
    const DB: VolumeId = VolumeId([1; 16]);
    const LOGS: VolumeId = VolumeId([2; 16]);
    const WEB: VolumeId = VolumeId([3; 16]);

    #[test]
    fn a_device_that_needs_more_requests_than_are_left_is_refused_with_the_remedy() {
        let others = [1024; 15];
        assert_eq!(check_capacity(others.into_iter(), 1024, MAX), Ok(()));
        let refused = check_capacity([1024; 16].into_iter(), 1, MAX).unwrap_err();
        for output in ["16384 requests", "16 devices", "ublk.queue_depth"] {
            assert!(refused.contains(output), "{refused}");
        }
    }

    #[test]
    fn the_request_limit_covers_the_devices_of_all_reactors() {
        let first = DeviceTable::new(DeviceNumbers::default());
        let second = first.clone();
        first.reserve_requests(DB, MAX, MAX).unwrap();
        assert!(second.reserve_requests(LOGS, 1, MAX).is_err());
        first.release_requests(DB);
        second.reserve_requests(LOGS, MAX, MAX).unwrap();
    }

    #[test]
    fn two_reactors_choose_different_numbers_before_either_device_exists() {
        let first = DeviceTable::new(DeviceNumbers::default());
        let second = first.clone();
        assert_eq!(first.claim_number(DB, None, |_| false), 0);
        assert_eq!(second.claim_number(LOGS, None, |_| false), 1);
        first.confirm_number(DB, 0);
        first.free_number(DB);
        assert_eq!(second.claim_number(WEB, None, |_| false), 0);
    }

    #[test]
    fn a_volume_keeps_its_number_after_a_failed_creation_and_in_a_takeover() {
        let mut numbers = DeviceNumbers::default();
        numbers.set(DB, 0);
        let table = DeviceTable::new(numbers);
        assert_eq!(table.claim_number(DB, None, |_| false), 0);
        table.cancel_claim(DB);
        assert_eq!(table.claim_number(LOGS, Some(1), |n| n == 1), 1);
        assert_eq!(table.claim_number(WEB, None, |n| n == 1), 2);
        assert_eq!(table.claim_number(DB, None, |n| n == 1), 0);
    }
}
