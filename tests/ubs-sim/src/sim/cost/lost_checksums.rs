//! A script in which the last in-sync replica loses checksums and is drained, while the other replica never returns.
//! The data is intact, so the move must not lose it (rule V27).

use super::SETTLED_S;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::metad::replicas_of;
use crate::stamp::HEAD;
use control_state::{AdminState, Command, NewSpaceLimits};

/// More than a server remembers of the blocks that a resilver has recorded as lost.
const BLOCKS: u64 = 768;
/// The offline store is replaced during the move, or long after it.
const REPLACE_AFTER_S: [u64; 3] = [60, 120, 1800];
/// The virtual seconds within which the drain must end after that.
const END_S: u64 = 900;

impl Sim {
    pub(super) fn check_move_with_lost_checksums(&mut self) -> Option<()> {
        self.fill(0..BLOCKS)?;
        if self.fault_prng.chance(1, 2) {
            self.create_snapshot();
            self.wait_until_in_sync()?;
        }
        let replace_after_s = self.choose(&REPLACE_AFTER_S);
        self.execute_or_fail(Command::SetSpaceLimits(NewSpaceLimits {
            replace_after_s: Some(replace_after_s),
            ..NewSpaceLimits::default()
        }));
        let dead = self.choose(&self.disks_in_sync());
        self.log_fault(format_args!("server {dead}: power cut"));
        self.cut_server(dead.server);
        self.fill(BLOCKS..BLOCKS + 8)?;
        self.run_for(SETTLED_S);

        let last = self.choose(&self.disks_in_sync());
        self.lose_checksums_on(last)?;
        let store = self.disk(last).store.expect("it has a replica");
        self.execute_or_fail(Command::SetStoreAdminState {
            store,
            admin_state: AdminState::Draining,
        });
        self.wait_for(replace_after_s + END_S, "both replicas have moved", |sim| {
            let mut replicas = sim.main_volume().map.slots();
            replicas.all(|(_, it)| ![dead, last].contains(&sim.bay_of(it)))
        })
        .then_some(())?;
        self.read_everything();
        self.require_no_errors()?;
        let ranges = self.main_volume().guesses.ranges.iter();
        let guesses = ranges.map(|range| range.blocks).sum();
        self.require_at_least("guessed blocks", guesses, BLOCKS)
    }

    /// Destroys the checksums of the data while the server is stopped, so that it has none of them in memory.
    fn lose_checksums_on(&mut self, bay: Bay) -> Option<()> {
        let copies = (0..BLOCKS).flat_map(|block| {
            let slices = replicas_of(self.main_volume(), block);
            Vec::from_iter(slices.filter_map(|slice| self.copy_of(slice, block, HEAD)))
        });
        let copies = Vec::from_iter(copies.filter(|copy| copy.bay == bay));
        self.note_metadata(bay);
        self.stop_server(bay.server);
        self.wait_until("the server stops", |sim| !sim.servers[bay.server].is_up())?;
        copies.into_iter().for_each(|it| self.destroy_checksum(it));
        self.boot_server(bay.server);
        self.run_for(SETTLED_S);
        Some(())
    }
}
