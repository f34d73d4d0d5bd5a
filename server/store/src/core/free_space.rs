//! Decides whether a slice can allocate. Writes, clients and metad all act on this one answer.

use super::Core;
use super::errors::StoreFault;
use super::format::overflow::EXTENT_PAGES;
use super::io::{CommandId, Outbox};
use super::slice::{Claim, Slice};
use crate::limits::HIGH_WATER_PERCENT;
use shardmap::store_reserve::RESERVE_DIVISOR;
use slice::StoreSpace;

/// The number of extents that a write can touch. Each may also need a metadata page.
const WRITE_EXTENTS_MAX: u64 = 3;

/// A number of extents and of metadata pages for extent maps.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Amount {
    pub(super) extents: u64,
    pub(super) pages: u64,
}

/// What a slice may allocate.
#[derive(Clone, Copy, Debug)]
pub(super) struct Available {
    pub(super) extents: u64,
    pages: u64,
    /// How many extents can become overflow pages.
    addable: u64,
}

/// Returns the overflow extents that must be added so that `free` pages become `needed`.
const fn extents_for(needed: u64, free: u64) -> u64 {
    needed.saturating_sub(free).div_ceil(EXTENT_PAGES as u64)
}

impl Available {
    pub(super) const fn covers(self, needed: Amount) -> bool {
        extents_for(needed.pages, self.pages) <= self.addable && self.cost(needed) <= self.extents
    }

    /// Returns the extents that an allocation takes, including those that become pages.
    pub(super) const fn cost(self, needed: Amount) -> u64 {
        needed.extents + extents_for(needed.pages, self.pages)
    }

    /// Returns the number of pages that the slice can get if it allocates nothing else.
    pub(super) fn pages_max(self) -> u64 {
        self.pages + self.addable.min(self.extents) * u64::from(EXTENT_PAGES)
    }
}

/// What an allocation is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Use {
    /// The write of a host to a complete slice.
    Host,
    /// A zero that allocates no extent. It may use the pages that are kept for it.
    Discard,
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

    /// Returns what this use must leave for others, besides their reservations.
    fn reserve_for(&self, slice: Option<&Slice>, purpose: Use) -> Amount {
        let (pages, is_s3) = (&self.pages, slice.is_some_and(|slice| slice.spec.s3));
        let (extents, fixed_pages) = match purpose {
            Use::Host | Use::Discard | Use::Copy if is_s3 => {
                let kept = u64::from(pages.count() - pages.used()) - pages.free_for_leaves() as u64;
                let high = above_high_water(pages.count()).saturating_sub(kept);
                (above_high_water(self.sb.geometry.extents()), high)
            }
            Use::Host | Use::Discard => (0, 0),
            Use::Copy => (
                self.space.reserve().into(),
                (pages.count() / RESERVE_DIVISOR).into(),
            ),
        };
        // While extents can become pages, the reserve of extents covers both.
        let pages = fixed_pages * u64::from(pages.addable_extents() == 0);
        Amount { extents, pages }
    }

    /// Returns the pages that are kept for this use. An S3 slice records every zero, and would take them all.
    fn pages_kept_for(&self, slice: Option<&Slice>, purpose: Use) -> u64 {
        let is_s3 = slice.is_some_and(|slice| slice.spec.s3);
        let kept = self.pages.free_for_discards() - self.pages.free_for_leaves();
        kept as u64 * u64::from(purpose == Use::Discard && !is_s3)
    }

    /// Returns what a slice may allocate. `None` stands for any ordinary slice without a reservation.
    pub(super) fn available(&self, slice: Option<&Slice>, purpose: Use) -> Available {
        let (own, claimed) = (
            slice.map_or(Claim::default(), |s| s.usable_claim(purpose)),
            self.claimed,
        );
        let reserve = self.reserve_for(slice, purpose);
        let free_pages = self.pages.free_for_leaves() as u64;
        let pages = share(free_pages, own.pages, claimed.pages, reserve.pages);
        // The claimed pages that do not exist yet are claimed as extents.
        let addable = self.pages.addable_extents();
        let for_pages = extents_for(claimed.pages, free_pages).min(addable);
        let own_extents = own.extents + extents_for(own.pages, pages).min(for_pages);
        let all_extents = claimed.extents + for_pages;
        Available {
            extents: share(
                self.free_extents(),
                own_extents,
                all_extents,
                reserve.extents,
            ),
            pages: pages + self.pages_kept_for(slice, purpose),
            addable,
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

    /// Returns whether a host's write must keep its new extents through a crash (rule Y7). Other slices could otherwise
    /// take them before the host has sent the write again.
    pub(super) fn is_space_scarce(&mut self, id: CommandId) -> bool {
        let nsid = self.active_mut(id).nsid;
        let slice = &self.slices[&nsid];
        !slice.spec.s3
            && self.space_left(Some(slice)) != StoreSpace::Ample
            && self.use_of(id) == Use::Host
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
            None if self.prepare_space(nsid, needed, purpose) => return true,
            None => self.park_for_space(id),
        }
        false
    }

    /// Adds the pages for an allocation that is allowed. Returns false if it must wait for extents that are being freed.
    pub(super) fn prepare_space(&mut self, nsid: u32, needed: Amount, purpose: Use) -> bool {
        let kept = self.pages_kept_for(self.slices.get(&nsid), purpose);
        let added = extents_for(needed.pages, self.pages.free_for_leaves() as u64 + kept);
        let is_free = needed.extents + added <= self.space.free().into();
        if is_free {
            (0..added).for_each(|_| self.add_overflow_extent());
        }
        is_free
    }

    /// Returns why a slice may not allocate this much, if there is a reason.
    fn space_fault(&self, slice: &Slice, needed: Amount, purpose: Use) -> Option<StoreFault> {
        if self.available(Some(slice), purpose).covers(needed) {
            return None;
        }
        let for_hosts = self.available(Some(slice), Use::Host);
        let added = extents_for(needed.pages, for_hosts.pages);
        let lacks_extents = added <= for_hosts.addable || needed.extents > for_hosts.extents;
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
            let needed = small(needed.extents + added.min(for_hosts.addable));
            StoreFault::NoSpace { needed, free }
        } else {
            let pages = self.pages.count();
            StoreFault::NoPages { pages }
        })
    }
}
