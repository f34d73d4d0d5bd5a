//! Creates, grows and removes slices and sets their reservations at the request of the control thread, which follows
//! metad's desired state.

use super::{AppEvent, CONTROL_BIT, RESERVE_BIT, Slices};
use reactor::Driver;
use shardmap::units::Nsid;
use storaged_core::{SliceOutcome, SliceUpdate};
use store::{LocalOp, SliceSpec, SliceState};

impl Slices {
    /// Creates or grows a slice. If metad expects the slice to exist (`confirmed`) and it does not, it was lost, so its
    /// replacement is created as incomplete.
    pub(crate) fn create(
        &mut self,
        io: &mut dyn Driver,
        index: usize,
        spec: SliceSpec,
        confirmed: bool,
    ) {
        let id = CONTROL_BIT | u64::from(spec.nsid.0) << 1;
        if confirmed && !self.store_of_slice.contains_key(&spec.nsid.0) {
            // This is not a warning: moves cause it as often as lost disks do, and metad reports lost disks.
            tracing::info!(nsid = %spec.nsid, volume = %spec.volume,
                "the slice is missing on this store; creating it for a resilver");
        }
        let store = self.stores[index].as_ref();
        let existing = store.and_then(|store| store.slice(spec.nsid));
        let size_blocks = existing.map_or(0, |slice| slice.spec.size_blocks);
        let size_blocks = size_blocks.max(spec.size_blocks);
        // Only a flatten changes whether a slice has a parent, and it may be ahead of metad's record or behind it.
        let found = existing.map(|slice| slice.spec.parent);
        let parent = found.filter(|found| found.is_some() != spec.parent.is_some());
        let create = LocalOp::Create {
            spec: SliceSpec {
                size_blocks,
                parent: parent.unwrap_or(spec.parent),
                ..spec
            },
            incomplete: confirmed,
        };
        self.submit_local(io, index, id, spec.nsid, create);
    }

    pub(crate) fn reserve(
        &mut self,
        io: &mut dyn Driver,
        index: usize,
        nsid: Nsid,
        bytes: u64,
        excludes_snapshots: bool,
    ) {
        let id = RESERVE_BIT | u64::from(nsid.0);
        self.submit_local(
            io,
            index,
            id,
            nsid,
            LocalOp::Reserve {
                bytes,
                excludes_snapshots,
            },
        );
    }

    pub(super) fn on_reserve_reply(
        &self,
        index: usize,
        id: u64,
        refused: Option<String>,
    ) -> AppEvent {
        let nsid = Nsid(u32::try_from(id & !RESERVE_BIT).expect("the ID holds an NSID"));
        let bytes = self.slice(nsid.0).map_or(0, |slice| slice.reserved_bytes);
        let outcome = refused.map_or(SliceOutcome::Reserved(bytes), SliceOutcome::Refused);
        self.publish(index);
        AppEvent::Slice(nsid, SliceUpdate::Done(outcome))
    }

    pub(crate) fn remove(&mut self, io: &mut dyn Driver, index: usize, nsid: Nsid) {
        self.note_removal_parent(nsid);
        let id = CONTROL_BIT | u64::from(nsid.0) << 1 | 1;
        self.submit_local(io, index, id, nsid, LocalOp::Remove);
    }

    /// Remembers the parent of a slice that may be removed.
    pub(super) fn note_removal_parent(&mut self, nsid: Nsid) {
        if let Some(parent) = self.slice(nsid.0).and_then(|slice| slice.spec.parent) {
            self.removal_parents.insert(nsid, parent.nsid);
        }
    }

    /// Forgets a slice that its store has removed.
    pub(super) fn forget_slice(&mut self, index: usize, nsid: Nsid, parent: Option<Nsid>) {
        self.gc.forget(nsid);
        self.open_id_proofs.on_removed(index, nsid);
        // If this store has missed a flatten, it may have refused to drop the parent's snapshot.
        if let Some(parent) = parent {
            self.gc.completed(parent);
        }
        self.store_of_slice.remove(&nsid.0);
        self.standard.remove(&nsid.0);
        self.access.remove_slice(nsid);
        self.note_s3(nsid, None);
    }

    pub(super) fn on_slice_done(
        &mut self,
        index: usize,
        id: u64,
        refused: Option<String>,
    ) -> AppEvent {
        let number = (id & !CONTROL_BIT) >> 1;
        let nsid = u32::try_from(number).expect("the ID of a control request holds an NSID");
        let removal = id & 1 == 1;
        let parent = self.removal_parents.remove(&Nsid(nsid));
        let end = if let Some(reason) = refused {
            SliceOutcome::Refused(reason)
        } else if removal {
            self.forget_slice(index, Nsid(nsid), parent);
            SliceOutcome::Removed
        } else {
            self.store_of_slice.insert(nsid, index);
            let store = self.stores[index].as_ref();
            let slice = store.and_then(|store| store.slice(Nsid(nsid)));
            let lost_bytes = store.map_or(0, |store| store.lost_bytes(Nsid(nsid)));
            if slice.is_some_and(|s| s.spec.open_access) {
                self.standard.insert(nsid);
            }
            if let Some(SliceState { spec, .. }) = slice {
                self.access
                    .set_slice(spec.nsid, spec.volume, spec.open_access);
            }
            self.note_restoring(Nsid(nsid), slice.as_ref());
            self.note_s3(Nsid(nsid), slice.as_ref());
            SliceOutcome::Created {
                incomplete: slice.is_some_and(|s| s.incomplete),
                restoring: slice.is_some_and(|s| s.spec.restoring),
                // If the store has closed meanwhile, the slice must not be reported as flattened.
                has_parent: slice.is_none_or(|s| s.spec.parent.is_some()),
                lost_bytes,
                size_blocks: slice.map_or(0, |s| s.spec.size_blocks),
            }
        };
        self.publish(index);
        AppEvent::Slice(Nsid(nsid), SliceUpdate::Done(end))
    }
}
