//! Decides whether a slice can allocate. Writes, clients and metad all act on this one answer.

use super::Core;
use super::errors::StoreFault;
use super::io::{CommandId, Outbox};
use super::reservation::Claim;
use super::slice::Slice;
use crate::limits::{HIGH_WATER_PERCENT, RESERVE_DIVISOR};
use slice::StoreSpace;

/// The number of extents that a write can touch. Each may also need a metadata page.
const WRITE_EXTENTS_MAX: u64 = 3;

/// A number of extents and of metadata pages for extent maps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Amount {
    pub(super) extents: u64,
    pub(super) pages: u64,
}

impl Amount {
    pub(super) const fn covers(self, needed: Self) -> bool {
        needed.extents <= self.extents && needed.pages <= self.pages
    }
}

/// What an allocation is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Use {
    /// The write of a host to a complete slice.
    Host,
    /// A resilver, restore or flatten, which must leave a reserve for the writes of hosts.
    Copy,
}

/// Returns the part of `free` that a slice may use: its own claim, and what exceeds all claims and the reserve.
fn share(free: u64, own: u64, claimed: u64, reserve: u64) -> u64 {
    free.min(own + free.saturating_sub(claimed + reserve))
}

/// Returns how many of `total` extents or pages lie above the high-water mark of S3 slices.
fn above_high_water(total: u32) -> u64 {
    u64::from(total) - u64::from(total) * u64::from(HIGH_WATER_PERCENT) / 100
}

impl Core {
    /// Returns the free extents. Those that are being freed count too, because a write waits for them.
    pub(super) fn free_extents(&self) -> u64 {
        u64::from(self.space.free()) + self.not_yet_free()
    }

    /// Returns what a slice may allocate. `None` stands for any ordinary slice without a reservation.
    pub(super) fn available(&self, slice: Option<&Slice>, purpose: Use) -> Amount {
        let own = slice.map_or(Claim::default(), |slice| slice.claim);
        let mut reserve = match purpose {
            Use::Host => Amount::default(),
            Use::Copy => Amount {
                extents: self.space.reserve().into(),
                pages: (self.pages.count() / RESERVE_DIVISOR).into(),
            },
        };
        let free_pages = self.pages.free_for_leaves() as u64;
        if slice.is_some_and(|slice| slice.spec.s3) {
            let for_slices = u64::from(self.pages.count() - self.pages.used()) - free_pages;
            reserve.extents = above_high_water(self.sb.geometry.extents());
            reserve.pages = above_high_water(self.pages.count()).saturating_sub(for_slices);
        }
        let (free, claimed) = (self.free_extents(), self.claimed);
        Amount {
            extents: share(free, own.extents, claimed.extents, reserve.extents),
            pages: share(free_pages, own.pages, claimed.pages, reserve.pages),
        }
    }

    /// Returns whether a write of any size to the slice would be accepted now.
    pub(super) fn space_left(&self, slice: Option<&Slice>) -> StoreSpace {
        let write = Amount {
            extents: WRITE_EXTENTS_MAX,
            pages: WRITE_EXTENTS_MAX,
        };
        if !self.available(slice, Use::Host).covers(write) {
            StoreSpace::Full
        } else if !self.available(slice, Use::Copy).covers(write) {
            StoreSpace::Low
        } else {
            StoreSpace::Ample
        }
    }

    /// Returns whether a command can allocate what it needs now. Otherwise the command has been parked or refused.
    pub(super) fn obtain_space(
        &mut self,
        id: CommandId,
        needed: Amount,
        purpose: Use,
        out: &mut Outbox,
    ) -> bool {
        let nsid = self.active_mut(id).nsid;
        match self.space_fault(&self.slices[&nsid], needed, purpose) {
            Some(fault @ StoreFault::ReserveReached { .. }) => self.finish(id, Err(fault), out),
            Some(fault) => self.wait_for_space_or_fail(id, fault, out),
            None if needed.extents > self.space.free().into() => self.park_for_space(id),
            None => return true,
        }
        false
    }

    /// Returns why a slice may not allocate this much, if there is a reason.
    fn space_fault(&self, slice: &Slice, needed: Amount, purpose: Use) -> Option<StoreFault> {
        if self.available(Some(slice), purpose).covers(needed) {
            return None;
        }
        let for_hosts = self.available(Some(slice), Use::Host);
        let lacks_extents = needed.extents > for_hosts.extents;
        let small = |count: u64| u32::try_from(count).expect("at most the extents of a store");
        let free = small(for_hosts.extents);
        Some(if slice.spec.s3 {
            StoreFault::HighWaterMark {
                nsid: slice.spec.nsid,
                what: if lacks_extents {
                    "space"
                } else {
                    "metadata pages"
                },
                percent: HIGH_WATER_PERCENT,
            }
        } else if for_hosts.covers(needed) {
            StoreFault::ReserveReached { free }
        } else if lacks_extents {
            let needed = small(needed.extents);
            StoreFault::NoSpace { needed, free }
        } else {
            let pages = self.pages.count();
            StoreFault::NoPages { pages }
        })
    }
}
