//! Rolls one server back to an image that lacks only the last flushed writes, which metad may not have heard of, while
//! the holder stays, leaves or dies (rules Z3 and Z6 to Z9). The other replicas must preserve every write.

use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::bay::Bay;
use crate::sim::metad::VOLUME;
use crate::sim::run::DETECTION_S;
use crate::sim::task::{Party, Task};
use control_state::Command;
use reactor::sim::Prng;
use shardmap::units::Incarnation;

const RECENT_SALT: u64 = 0x7265_6365_6e74;
const MS: u64 = 1_000_000;

/// What happens to the holder after its last write.
#[derive(Clone, Copy, Debug)]
enum HolderEnd {
    Stays,
    Detaches,
    HandsOver,
    Stops,
    IsKilled,
    LosesPower,
}

const HOLDER_ENDS: [HolderEnd; 6] = [
    HolderEnd::Stays,
    HolderEnd::Detaches,
    HolderEnd::HandsOver,
    HolderEnd::Stops,
    HolderEnd::IsKilled,
    HolderEnd::LosesPower,
];

impl Sim {
    /// Must be called when the main volume is the only one.
    pub(crate) fn check_recent_images(&mut self) -> Option<()> {
        let mut prng = Prng::new(self.world.now_ns() ^ RECENT_SALT);
        // A later round finds the traces of the earlier crashes on the other stores.
        for _ in 0..3 {
            // The write-intent bits of the sample are still set, or have been cleared.
            self.run_for([3, 120][index(&mut prng, 2)]);
            self.check_becomes_healthy("the volume is healthy");
            let bays = self.members_with_peers_elsewhere();
            if self.finding.is_some() || bays.is_empty() {
                break;
            }
            self.roll_back_last_writes(bays[index(&mut prng, bays.len())], &mut prng)?;
        }
        self.finding.is_none().then_some(())
    }

    /// Returns the members without whose server every shard still has a replica. If all replicas restart, the revert
    /// goes undetected, which is a known defect.
    fn members_with_peers_elsewhere(&self) -> Vec<Bay> {
        let volume = self.main_volume();
        let has_peers = |bay: &Bay| {
            let is_peer = |it| volume.isr.contains(&it) && self.bay_of(it).server != bay.server;
            let mut shards = volume.map.period();
            shards.all(|shard| volume.map.stores_of(shard).any(is_peer))
        };
        let members = volume.isr.iter().map(|it| self.bay_of(*it));
        members.filter(has_peers).collect()
    }

    fn roll_back_last_writes(&mut self, bay: Bay, prng: &mut Prng) -> Option<()> {
        let (host, image) = (self.holder()?, self.medium(bay).image());
        self.log(format_args!("server {bay}: an image of its disk is taken"));
        self.write_sample()?;
        let incarnations = self.incarnations_at_holder();
        let end = HOLDER_ENDS[index(prng, HOLDER_ENDS.len())];
        let is_server_first = prng.chance(1, 3);
        for is_server in [is_server_first, !is_server_first] {
            self.pause_briefly(prng);
            if is_server {
                self.log_fault(format_args!("server {bay}: power cut for a rollback"));
                self.cut_server(bay.server);
                self.revert_data_directory(bay);
                self.revert_disk(bay, &image);
                self.restart_server(bay.server, (MS, 8000 * MS));
            } else {
                self.end_holder(host, end, prng);
            }
        }
        self.rare.note(Rare::RevertedToRecentImage);
        self.await_open_disks(&[bay].into())?;
        self.await_step("the operator's commands are done", |sim| {
            sim.operator.todo.is_empty()
        })?;
        self.attach_and_read()?;
        // A holder that has sent nothing to the server notices its restart only when the keep-alive times out.
        if self.incarnations_at_holder() == incarnations {
            self.run_for(DETECTION_S);
            self.check_becomes_healthy("the holder has noticed the restart");
        }
        self.check_replicas_equal();
        self.finding.is_none().then_some(())
    }

    fn incarnations_at_holder(&self) -> Option<Vec<Option<Incarnation>>> {
        let status = self.status_of(self.holder()?)?;
        Some(status.stores.values().map(|it| it.incarnation).collect())
    }

    fn pause_briefly(&mut self, prng: &mut Prng) {
        let most_ns = [MS, 100 * MS, 3000 * MS][index(prng, 3)];
        self.run_until_ns(self.world.now_ns() + prng.below(most_ns), |_| false);
    }

    fn end_holder(&mut self, host: usize, end: HolderEnd, prng: &mut Prng) {
        self.log_fault(format_args!("host {host}: {end:?}"));
        match end {
            HolderEnd::Stays => {}
            HolderEnd::Detaches => {
                let command = Command::ClearDesiredAttachment { volume: VOLUME };
                self.operator.todo.push_back(command);
                self.operate();
            }
            HolderEnd::HandsOver => {
                let mut others = (0..self.hosts.len()).filter(|it| *it != host);
                let next = others.find(|it| self.hosts[*it].is_up());
                self.move_volume_to(next.unwrap_or(host), false);
            }
            HolderEnd::Stops => self.stop_host(host),
            HolderEnd::IsKilled | HolderEnd::LosesPower => {
                self.crash_host(host, matches!(end, HolderEnd::LosesPower));
                self.schedule(prng.below(10_000 * MS), Task::Boot(Party::Host(host)));
            }
        }
    }
}
