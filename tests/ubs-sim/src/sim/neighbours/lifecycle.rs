//! Creates, grows and deletes the additional volumes (*neighbours*) that the simulator runs beside its main volume,
//! regardless of what else is happening to them.

use super::state::{Neighbour, volume_id};
use crate::plan::index;
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::metad::Refused;
use crate::sim::task::Party;
use crate::sim::trash::RETENTION_S_MAX;
use control_state::{Command, NewVolume, RefusalCode, Reply, VolumeChange};
use shardmap::device::SectorSize;
use shardmap::units::VolumeId;
use ubs_verify::Oracle;

/// The maximum number of growths of one neighbour, because the stores are small.
const GROWTHS_MAX: u32 = 4;

impl Sim {
    /// Creates a neighbour with the options of the main volume. In a crowd it is smaller.
    pub(super) fn create_neighbour(&mut self) {
        let number = self.neighbours.created;
        self.neighbours.created += 1;
        let (id, like) = (volume_id(number), self.new_volume());
        let size_bytes = if self.neighbours.are_a_crowd() {
            2 * like.shard_bytes
        } else {
            like.size_bytes
        };
        let new = self.neighbours.stretch(NewVolume {
            id,
            name: format!("beside{number}"),
            size_bytes,
            sector_size: if self.neighbours.in_sectors {
                SectorSize::Bytes512
            } else {
                SectorSize::Bytes4096
            },
            ..like
        });
        let new = self.neighbours.vary(new);
        let new = self.in_any_pool(new);
        let (create, oracle) = self.create_command(new);
        let reply = self.execute(create);
        // The operator tries again later if too many servers are offline, or clones have reached the overcommit limit.
        let waits = reply.is_refused(&[RefusalCode::TooFewServers])
            || self.clones.count() > 0 && reply.is_refused(&[RefusalCode::NoRoom]);
        if let Reply::Volume(_) = reply {
            // The parts of an unaligned read wait separately, so an earlier read can see a later write.
            let oracle = match self.neighbours.in_sectors {
                true => Oracle::with_reordered_reads(),
                false => oracle,
            };
            let neighbour = Neighbour {
                oracle,
                ..Neighbour::default()
            };
            self.neighbours.all.insert(id, neighbour);
            self.interrupt_change(id, Rare::CutDuringCreation);
        } else if !waits {
            self.fail(format!("cannot create a neighbour: {reply:?}"));
        }
    }

    /// Returns whether one of the volume's out-of-sync stores could be resilvered now.
    fn is_resilvered(&self, volume: VolumeId) -> bool {
        let record = &self.metad.state.volumes[&volume];
        let is_online = |store| self.is_online(store);
        record.out_of_sync().any(is_online)
    }

    /// Grows a neighbour by a few blocks or by some shards.
    pub(crate) fn grow_neighbour(&mut self, volume: VolumeId) {
        let shard_bytes = self.plan.shard_bytes;
        let neighbour = self.neighbour(volume);
        if neighbour.growths >= GROWTHS_MAX {
            return;
        }
        neighbour.growths += 1;
        let more_bytes = [4096 * 5, shard_bytes, 2 * shard_bytes + 4096];
        let more_bytes = more_bytes[index(&mut self.neighbours.prng, more_bytes.len())];
        let resilvered = self.is_resilvered(volume);
        let size_bytes = self.metad.state.volumes[&volume].map.size_blocks * 4096 + more_bytes;
        let reply = self.execute(Command::GrowVolume { volume, size_bytes });
        self.log(format_args!("operator: grows a neighbour: {reply:?}"));
        if reply == Reply::Done && resilvered {
            self.rare.note(Rare::GrownInResilver);
        }
        if reply == Reply::Done {
            self.interrupt_change(volume, Rare::CutDuringGrowth);
        }
        let clone = reply == Reply::Done && self.is_clone(volume);
        self.rare.add(Rare::CloneGrown, u64::from(clone));
    }

    /// Deletes a neighbour or moves it to the trash, and creates a new one.
    pub(super) fn replace_neighbour(&mut self, volume: VolumeId) {
        let resilvered = self.is_resilvered(volume);
        self.execute(Command::ForceDetach { volume });
        let with_snapshots = self.neighbours.groups.is_some() || self.backups.is_some();
        let prng = &mut self.neighbours.prng;
        let reply = if prng.chance(1, 2) {
            let keep_s = prng.within(1, RETENTION_S_MAX);
            let change = VolumeChange::Trash {
                with_snapshots,
                keep_s,
            };
            self.execute(Command::ChangeVolume { volume, change })
        } else {
            self.execute(Command::DeleteVolume {
                volume,
                with_snapshots,
            })
        };
        self.log(format_args!("operator: deletes a neighbour: {reply:?}"));
        if reply != Reply::Done {
            return;
        }
        if resilvered {
            self.rare.note(Rare::DeletedInResilver);
        }
        self.neighbours.all.remove(&volume);
        if let Some(groups) = &mut self.neighbours.groups {
            groups.forget(volume);
        }
        if self.neighbours.are_too_few() {
            self.create_neighbour();
        }
        (0..self.servers.len()).for_each(|server| self.send_desired_soon(Party::Server(server)));
    }
}
