//! Simulates the reactors (IO threads) of a clientd. Each runs on a simulated node of its own, with its own buffers and
//! connections. The real [`host::Host`] chooses the reactor of each volume.

use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::host::{Client, Host};
use reactor::Driver;
use reactor::sim::{NodeId, Prng};
use shardmap::device::SectorSize;
use shardmap::units::{BLOCK_BYTES, VolumeId};
use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use volume::VolumeStatus;

/// The maximum number of reactors of a host.
pub(crate) const REACTORS_MAX: usize = 2;

/// A salt that gives the number of reactors a random stream of its own.
const REACTOR_SALT: u64 = 0x686f_7374_2072_6561;

impl Host {
    /// Chooses the number of reactors for this start of clientd: two in three of four starts, and one otherwise.
    pub(crate) fn draw_reactor_count(&self) -> NonZeroUsize {
        let mut prng = Prng::new(self.reactor_seed ^ REACTOR_SALT ^ u64::from(self.boot_id) << 32);
        let count = if prng.chance(3, 4) { REACTORS_MAX } else { 1 };
        NonZeroUsize::new(count).expect("one or two")
    }

    /// Returns the nodes on which the host's clientd runs now.
    pub(crate) fn running_nodes(&self) -> &[NodeId] {
        &self.nodes[..self.reactors.len()]
    }

    /// Returns the node of the reactor that has a volume, or that of the first reactor if none has it.
    pub(crate) fn node_of(&self, volume: VolumeId) -> NodeId {
        self.nodes[self.control.reactor_of(volume).unwrap_or(0)]
    }

    /// Returns the status of a volume, if any reactor has it.
    pub(crate) fn status(&self, volume: VolumeId) -> Option<VolumeStatus> {
        let mut reactors = self.reactors.iter();
        reactors.find_map(|client| client.borrow().volumes().status(volume))
    }

    /// Lists the reactors that have a volume.
    fn reactors_with(&self, volume: VolumeId) -> Vec<usize> {
        let has_volume = |reactor: &usize| {
            let client = self.reactors[*reactor].borrow();
            client.volumes().list().any(|other| other == volume)
        };
        (0..self.reactors.len()).filter(has_volume).collect()
    }
}

impl Sim {
    /// Runs `act` on the reactor that the host has chosen for a volume. Returns `None` if clientd is not running or has
    /// not attached the volume.
    pub(crate) fn on_reactor_of<R>(
        &mut self,
        index: usize,
        volume: VolumeId,
        act: impl FnOnce(&mut dyn Driver, &mut Client) -> R,
    ) -> Option<R> {
        let host = &self.hosts[index];
        let reactor = host.control.reactor_of(volume)?;
        let (node, client) = (host.nodes[reactor], host.reactors.get(reactor)?.clone());
        Some(self.world.on(node, |io| act(io, &mut client.borrow_mut())))
    }

    /// Returns whether a host's clientd is suspended. Its reactors are suspended and resumed together.
    pub(crate) fn is_host_suspended(&self, index: usize) -> bool {
        self.world.is_suspended(self.hosts[index].nodes[0])
    }

    /// Checks that a volume which a running clientd has begun to attach is on the chosen reactor and on no other.
    pub(crate) fn check_placement(&mut self, index: usize, volume: VolumeId) {
        let host = &self.hosts[index];
        let (chosen, found) = (host.control.reactor_of(volume), host.reactors_with(volume));
        let is_misplaced = host.is_up() && found != chosen.as_slice();
        if is_misplaced && !(found.is_empty() && self.lacks_sector_buffer(index, volume)) {
            self.fail(format!(
                "host {index}: {volume} belongs on reactor {chosen:?}, and is on reactors {found:?}"
            ));
        }
    }

    /// Returns whether a volume has 512-byte sectors, and its reactor has no free buffer for emulating them. clientd
    /// then refuses the attach and tries again later.
    fn lacks_sector_buffer(&mut self, index: usize, volume: VolumeId) -> bool {
        let record = self.metad.state.volumes.get(&volume);
        let is_exhausted =
            |io: &mut dyn Driver, _: &mut Client| io.arena().take_unreserved(BLOCK_BYTES).is_none();
        record.is_some_and(|record| record.sector_size == SectorSize::Bytes512)
            && self.on_reactor_of(index, volume, is_exhausted) == Some(true)
    }

    /// Records whether a host has the volumes of a complete group snapshot on different reactors.
    pub(crate) fn note_reactors_of_group(&mut self, volumes: &[VolumeId]) {
        let is_spread = |host: &Host| {
            let reactors = volumes.iter().filter_map(|v| host.control.reactor_of(*v));
            host.is_up() && reactors.collect::<BTreeSet<_>>().len() > 1
        };
        if self.hosts.iter().any(is_spread) {
            self.rare.note(Rare::GroupAcrossReactors);
        }
    }

    /// Records whether all reactors of a host serve volumes, after one of its volumes has become usable.
    pub(crate) fn note_busy_reactors(&mut self, index: usize) {
        let reactors = &self.hosts[index].reactors;
        let is_serving = |client: &Client| {
            let volumes = client.volumes();
            let mut statuses = volumes.list().filter_map(|id| volumes.status(id));
            statuses.any(|status| status.serving)
        };
        if reactors.len() > 1 && reactors.iter().all(|client| is_serving(&client.borrow())) {
            self.rare.note(Rare::BothReactorsServed);
        }
    }
}
