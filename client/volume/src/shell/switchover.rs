//! The shell's part of a live migration: it releases a volume (rule E4), and keeps the associations open while the other
//! host has it (rule E6).
//!
//! The numbered rules are in `docs/internals/replication-io.md`.

use super::associations::{KeptPaths, Link, Path};
use super::{GrantFault, Volumes};
use crate::api::VolumeEvent;
use crate::core::Event;
use reactor::Driver;
use shardmap::grant::SliceAddress;
use shardmap::units::VolumeId;

impl Volumes {
    /// Flushes and detaches a volume, but keeps its write-intent bits. The result is [`VolumeEvent::Released`]. If the
    /// volume is not serving or fails meanwhile, it is that of [`Self::detach`], and writes may be unflushed. Writes that
    /// wait for space fail, so let the outstanding requests finish first. Returns false for an unknown volume or a view.
    pub fn release(&mut self, io: &mut dyn Driver, volume: VolumeId) -> bool {
        if self.replicator(volume).is_none() {
            return false;
        }
        let slot = self.by_id[&volume];
        self.close_space_queue(io, slot);
        self.step(io, slot, Event::Release);
        true
    }

    /// Keeps the associations to the servers of these slices open and the volume's buffers reserved, whether or not it is
    /// attached. The slices replace those of an earlier call, unless this one fails. [`VolumeEvent::Reachability`]
    /// follows.
    pub fn keep_associations(
        &mut self,
        io: &mut dyn Driver,
        volume: VolumeId,
        slices: &[SliceAddress],
    ) -> Result<(), GrantFault> {
        let mut paths = Vec::with_capacity(slices.len());
        for slice in slices {
            let server = self.shared_server(slice.address, &slice.subsystem_nqn, &paths);
            paths.push(Path {
                server,
                store: slice.store,
                nsid: slice.nsid,
            });
        }
        self.reserve_for(io, volume, &paths)?;
        let reported = None;
        self.kept.insert(volume, KeptPaths { paths, reported });
        self.has_unreported_paths = true;
        self.update_kept_servers(io);
        Ok(())
    }

    /// Ends [`Self::keep_associations`]. The associations that other volumes need stay open.
    pub fn drop_associations(&mut self, io: &mut dyn Driver, volume: VolumeId) {
        if self.kept.remove(&volume).is_some() {
            self.update_kept_servers(io);
        }
    }

    fn update_kept_servers(&mut self, io: &mut dyn Driver) {
        for index in 0..self.servers.len() {
            let uses_server = |kept: &KeptPaths| kept.paths.iter().any(|path| path.server == index);
            let is_kept = self.kept.values().any(uses_server);
            let server = &mut self.servers[index];
            let was_kept = std::mem::replace(&mut server.is_kept, is_kept);
            if is_kept && server.link == Link::Down {
                server.connect(io, &mut self.initiator, self.renewal.offer());
            } else if was_kept {
                self.disconnect_if_unused(io, index);
            }
        }
    }

    /// Reports the kept volumes whose unreachable stores have changed. They are visited only after a change of a link.
    pub(super) fn report_reachability(&mut self) {
        if self.kept.is_empty() {
            return;
        }
        let mut has_changed = std::mem::take(&mut self.has_unreported_paths);
        for server in &mut self.servers {
            let is_ready = matches!(server.link, Link::Ready(_));
            has_changed |= std::mem::replace(&mut server.is_reported_ready, is_ready) != is_ready;
        }
        if has_changed || cfg!(debug_assertions) {
            let before = self.events.len();
            self.report_changed_paths();
            debug_assert!(has_changed || self.events.len() == before);
        }
    }

    fn report_changed_paths(&mut self) {
        let servers = &self.servers;
        let is_down = |path: &&Path| !matches!(servers[path.server].link, Link::Ready(_));
        for (volume, KeptPaths { paths, reported }) in &mut self.kept {
            let stores = paths.iter().filter(is_down).map(|path| path.store);
            let before = reported.as_deref();
            if before.is_none_or(|before| stores.clone().ne(before.iter().copied())) {
                *reported = Some(stores.clone().collect());
                self.events.push(VolumeEvent::Reachability {
                    volume: *volume,
                    unreachable: stores.collect(),
                });
            }
        }
    }
}
