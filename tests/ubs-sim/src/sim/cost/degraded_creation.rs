//! A script that creates and writes the main volume while one of three servers is down. It replaces the common setup of
//! the seeds, so it has its own subcommand.

use crate::cost_plan::{Scenario, cost_seeds};
use crate::sim::Sim;
use crate::sim::metad::VOLUME;
use control_state::{AdminState, Command, NewVolume, Phase, Reply};

impl Sim {
    fn create_degraded(&mut self, down_s: u64, detaches: bool) -> Option<()> {
        self.start_machines().then_some(())?;
        self.run_for(3); // the servers report
        let store = self.servers[3].disks[0].store?; // the spare
        let admin_state = AdminState::Cordoned;
        assert_eq!(
            self.execute(Command::SetStoreAdminState { store, admin_state }),
            Reply::Done
        );
        self.cut_server(2);
        self.run_for(down_s);
        let new = NewVolume {
            allow_degraded: true,
            ..self.new_volume()
        };
        assert_eq!(
            self.execute(Command::CreateVolume(new)),
            Reply::Volume(VOLUME)
        );
        self.wait_until("the volume is ready", |sim| {
            sim.main_volume().phase == Phase::Ready
        })?;
        assert_eq!(self.main_volume().isr.len(), 2);
        self.move_volume_to(0, false);
        self.fill_working_set()?;
        if detaches {
            self.execute(Command::ClearDesiredAttachment { volume: VOLUME });
            self.wait_until("the volume is detached", |sim| {
                sim.main_volume().attachment.is_none()
            })?;
        }
        self.boot_server(2);
        self.wait_until("the third replica is in sync", |sim| {
            sim.main_volume().isr.len() == 3
        })?;
        if detaches {
            self.move_volume_to(0, false);
        }
        self.wait_until_in_sync()?;
        self.read_everything();
        self.check_replicas_equal();
        self.require_no_errors()
    }
}

/// Runs the script on six clusters. Returns true if nothing was found.
pub(crate) fn run_degraded_creation() -> bool {
    let mut passed = true;
    let seeds = cost_seeds(0)
        .take(10_000)
        .filter(|seed| Scenario::of(*seed) == Some(Scenario::UniformOverload));
    let mut clusters = seeds
        .map(|seed| (seed, Sim::new(seed, false)))
        .filter(|(_, sim)| {
            sim.plan.servers == 4
                && sim.plan.options.min_in_sync < 3
                && !sim.disk_layout.has_several()
        });
    // The leader considers the server online, suspect or offline.
    for down_s in [0, 15, 40] {
        for detaches in [false, true] {
            let (seed, mut sim) = clusters
                .next()
                .expect("a seed with one store on each server");
            if sim.create_degraded(down_s, detaches).is_some() {
                println!("seed {seed}: nothing found");
            } else {
                println!("seed {seed}: FAILED: {:?}", sim.finding);
                passed = false;
            }
        }
    }
    passed
}
