//! A script in which the moves of a dead host's volumes wait on the only spare store. They must not keep the leader from
//! repairing another volume there.

use super::SETTLED_S;
use crate::sim::Sim;
use control_state::placement::moves::is_moving;
use control_state::{AdminState, Command, NewSpaceLimits, NewVolume, Reply, Volume, VolumeChange};
use shardmap::units::{StoreId, VolumeId};

/// More than the number of small moves that a store receives at a time.
const IDLE_VOLUMES: u8 = 72;
const REPLACE_AFTER_S: u64 = 60;
/// The virtual seconds within which the repair must end.
const REPAIR_S: u64 = 300;

fn idle_volumes() -> impl Iterator<Item = VolumeId> {
    (1..=IDLE_VOLUMES).map(|nth| VolumeId([nth; 16]))
}

impl Sim {
    pub(super) fn check_repair_beside_stalled_moves(&mut self) -> Option<()> {
        self.fill_working_set()?;
        let spare = self.spare_store();
        self.attach_idle_volumes(spare)?;
        self.log_fault(format_args!("host 1: power cut"));
        self.crash_host(1, true);
        self.move_idle_volumes(spare);
        self.execute_or_fail(Command::SetSpaceLimits(NewSpaceLimits {
            replace_after_s: Some(REPLACE_AFTER_S),
            ..NewSpaceLimits::default()
        }));

        let lost = self.choose(&self.disks_in_sync());
        self.log_fault(format_args!("server {lost}: power cut"));
        self.cut_server(lost.server);
        self.fill(0..8)?;
        self.run_for(REPAIR_S);
        let stalled = self.count_idle_volumes(is_moving);
        self.require_at_least("stalled moves", stalled, IDLE_VOLUMES.into())?;
        let in_sync = self.main_volume().isr.len() as u64;
        self.require_at_least("replicas in sync", in_sync, self.plan.replicas.into())?;

        self.boot_all_servers()?;
        self.boot_host(1);
        self.wait_until("the stalled moves end", |sim| {
            sim.count_idle_volumes(is_moving) == 0
        })?;
        self.wait_until_in_sync()
    }

    fn spare_store(&self) -> StoreId {
        let mut stores = self.metad.state.stores.keys().copied();
        let spare = stores.find(|store| !self.main_volume().isr.contains(&store.first_replica()));
        spare.expect("the plan has a spare server")
    }

    /// Creates empty volumes with one replica on the other stores, and attaches them to host 1.
    fn attach_idle_volumes(&mut self, spare: StoreId) -> Option<()> {
        let set_spare = |admin_state| Command::SetStoreAdminState {
            store: spare,
            admin_state,
        };
        let host = self.hosts[1].id.expect("it was registered");
        self.execute_or_fail(set_spare(AdminState::Cordoned));
        for (nth, volume) in idle_volumes().enumerate() {
            let reply = self.execute(Command::CreateVolume(NewVolume {
                replicas: 1,
                stride: Some(1),
                ..NewVolume::new(volume, format!("idle{nth}"), 4 << 20)
            }));
            assert_eq!(reply, Reply::Volume(volume));
            self.execute_or_fail(Command::SetDesiredAttachment { volume, host });
        }
        self.wait_until("the idle volumes are attached", |sim| {
            sim.count_idle_volumes(|volume| volume.attachment.is_none()) == 0
        })?;
        self.execute_or_fail(set_spare(AdminState::Active));
        self.run_for(SETTLED_S);
        Some(())
    }

    fn move_idle_volumes(&mut self, to: StoreId) {
        for volume in idle_volumes() {
            let from = self.metad.state.volumes[&volume].isr.first();
            let change = VolumeChange::Move {
                from: *from.expect("it has a replica"),
                to: to.first_replica(),
            };
            self.execute_or_fail(Command::ChangeVolume { volume, change });
        }
    }

    fn count_idle_volumes(&self, matches: fn(&Volume) -> bool) -> u64 {
        let volumes = idle_volumes().map(|id| &self.metad.state.volumes[&id]);
        volumes.filter(|volume| matches(volume)).count() as u64
    }
}
