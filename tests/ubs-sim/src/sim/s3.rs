//! Simulates S3 replicas, with the real backup jobs and the real gateway code on an in-memory bucket.
//!
//! That code is asynchronous, and runs on an executor that follows the simulation's virtual time (`executor.rs`).
//! A separate machine, the *backup machine*, runs the backups (`backup_runner.rs`) and reads their snapshots over the
//! simulated network (`snapshot_views.rs`). Every storage server can be a gateway (`gateways.rs`).

mod backup_cluster;
mod backup_runner;
mod bucket_client;
mod executor;
mod faults;
mod final_checks;
mod gateways;
mod offloaded_data;
mod remedies;
mod snapshot_views;

use self::backup_runner::BackupRunner;
use self::bucket_client::SimBucket;
use self::executor::Executor;
use self::gateways::Gateways;
use self::offloaded_data::OffloadedData;
use self::snapshot_views::SnapshotViews;
use crate::cost_plan::is_cost_seed;
use crate::plan::{DEVICE_BYTES, JOURNAL_BYTES, Plan};
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::disks::DiskLayout;
use crate::sim::losses::has_losses;
use crate::sim::metad::VOLUME;
use crate::sim::security::FIRST_SECURE_SEED;
use crate::sim::task::{S3Task, Task};
use control_state::{AdminState, Command, Domain, NewVolume, Reply, Volume};
use reactor::sim::{Prng, SimWorld};
use shardmap::map::{Layout, SLOTS_MAX};
use shardmap::units::{Nsid, ReplicaId, VolumeId};
use store::{PrepareOptions, Store};
use uuid::Uuid;

/// A salt that gives S3 replicas a random stream of their own.
const S3_SALT: u64 = 0x7333_0035_730e_e800;
/// This seed and the higher ones have S3 replicas, unless they have permanent losses or are cost seeds. The secure
/// seeds repeat that division. The first seed that CI derives from a commit is lower.
pub(crate) const FIRST_S3_SEED: u64 = 10_000_000_000_000;
/// One in this many of those has only two servers, and a gateway store that is far smaller than the volume.
const SMALL_GATEWAY_ONE_IN: u64 = 5;
/// The smallest device that a store accepts. A large journal leaves only `SMALL_DATA_MIB` of it for data.
const SMALL_DEVICE_BYTES: u64 = 32 << 20;
const SMALL_DATA_MIB: (u64, u64) = (3, 6);
/// metad refuses an S3 replica unless each position has slots for a full slice, an S3 slice and a replacement.
const STRIDE_MAX: u16 = SLOTS_MAX / 3;

/// Lists the seeds with S3 replicas, from `FIRST_S3_SEED + first` on.
pub(crate) fn s3_seeds(first: u64) -> impl Iterator<Item = u64> {
    (FIRST_S3_SEED + first % FIRST_S3_SEED..).filter(|seed| has_s3_replicas(*seed))
}

pub(crate) const fn has_s3_replicas(seed: u64) -> bool {
    seed % FIRST_SECURE_SEED >= FIRST_S3_SEED && !has_losses(seed) && !is_cost_seed(seed)
}

/// The choices that must be made before the cluster is built.
#[derive(Clone, Debug)]
pub(crate) struct S3Plan {
    prng: Prng,
    /// The data space of the second server's store, if it is small.
    small_gateway_mib: Option<u64>,
    /// The volume is created with its S3 replica. Otherwise the operator adds it later.
    from_the_start: bool,
    /// The operator also removes the S3 replica, and adds it again.
    is_toggled: bool,
}

impl S3Plan {
    /// Returns `None` if the seed has no S3 replicas. Otherwise reduces the full replicas to one or two.
    pub(crate) fn draw(seed: u64, plan: &mut Plan) -> Option<Self> {
        let mut prng = Prng::new(seed ^ S3_SALT);
        if !has_s3_replicas(seed) {
            return None;
        }
        let is_small = prng.chance(1, SMALL_GATEWAY_ONE_IN);
        let small_gateway_mib = is_small.then(|| prng.within(SMALL_DATA_MIB.0, SMALL_DATA_MIB.1));
        plan.replicas = if !is_small && prng.chance(1, 4) { 2 } else { 1 };
        plan.options.min_in_sync = plan.options.min_in_sync.min(plan.replicas);
        plan.stride = plan.stride.clamp(plan.replicas.into(), STRIDE_MAX);
        if !plan.stride.is_multiple_of(plan.replicas.into()) {
            plan.layout = Layout::Ring;
        }
        if is_small {
            (plan.servers, plan.stride) = (2, 1);
        }
        let is_toggled = prng.chance(1, 3);
        Some(Self {
            small_gateway_mib,
            from_the_start: !is_toggled || prng.chance(1, 2),
            is_toggled,
            prng,
        })
    }

    /// Returns the disks of a cluster with a small gateway store.
    pub(crate) fn small_disk_layout(&self) -> Option<DiskLayout> {
        self.small_gateway_mib.map(|_| DiskLayout {
            sizes: vec![vec![DEVICE_BYTES], vec![SMALL_DEVICE_BYTES]],
            domain: Domain::Server,
            reactors: 1,
        })
    }
}

/// The state of a run with S3 replicas.
pub(crate) struct S3Replicas {
    plan: S3Plan,
    prng: Prng,
    executor: Executor<Sim>,
    /// When the executor's next timer is on the agenda.
    timer_ns: Option<u64>,
    bucket: SimBucket,
    runner: BackupRunner,
    views: SnapshotViews,
    gateways: Gateways,
    offloaded: OffloadedData,
    /// Since the main volume's last recorded backup, one has failed with the advice to remove the S3 replica.
    is_removal_advised: bool,
}

impl S3Replicas {
    pub(crate) fn new(mut plan: S3Plan, world: &mut SimWorld) -> Self {
        let mut prng = plan.prng.fork();
        // The gateway draws the jitter of its retries from the thread's generator.
        fastrand::seed(prng.next_u64());
        let executor = Executor::new(prng.fork());
        Self {
            bucket: SimBucket::new(prng.fork(), executor.clock()),
            runner: BackupRunner::draw(prng.fork()),
            views: SnapshotViews::new(world.add_node()),
            gateways: Gateways::default(),
            offloaded: OffloadedData::default(),
            is_removal_advised: false,
            timer_ns: None,
            executor,
            plan,
            prng,
        }
    }
}

/// Lists the S3 slices of a volume.
pub(crate) fn s3_slices_of(volume: &Volume) -> impl Iterator<Item = (ReplicaId, Nsid)> + '_ {
    let is_s3 = |slot| volume.map.group_of_slot(slot).replica_set.is_s3();
    let slices = volume
        .slices_by_slot()
        .filter(move |(slot, ..)| is_s3(*slot));
    slices.map(|(_, store, nsid)| (store, nsid))
}

impl Sim {
    fn s3(&self) -> &S3Replicas {
        self.s3.as_ref().expect("this seed has S3 replicas")
    }

    fn s3_mut(&mut self) -> &mut S3Replicas {
        self.s3.as_mut().expect("this seed has S3 replicas")
    }

    pub(crate) fn bucket_name(&self) -> Option<&'static str> {
        self.s3.as_ref().map(|_| bucket_client::NAME)
    }

    fn small_gateway_mib(&self) -> Option<u64> {
        self.s3.as_ref()?.plan.small_gateway_mib
    }

    pub(crate) fn has_small_gateway(&self) -> bool {
        self.small_gateway_mib().is_some()
    }

    /// Returns the size of the journal for a blank store on a disk of this size.
    pub(crate) fn journal_bytes_for(&self, device_bytes: u64) -> u64 {
        let is_small = device_bytes == SMALL_DEVICE_BYTES;
        let Some(data_mib) = self.small_gateway_mib().filter(|_| is_small) else {
            return JOURNAL_BYTES;
        };
        let fits = |journal_mib: &u64| {
            let options = PrepareOptions {
                journal_bytes: Some(journal_mib << 20),
                ..PrepareOptions::new(Uuid::nil(), Uuid::nil())
            };
            Store::blank(device_bytes, &options).is_ok()
        };
        // The largest journal leaves 1 MiB for data.
        let largest_mib = (1..device_bytes >> 20).rev().find(fits);
        (largest_mib.expect("the smallest journal fits") + 1 - data_mib) << 20
    }

    /// Creates the main volume. Its full replica never goes to a small gateway store.
    pub(crate) fn create_main_volume(&mut self) -> Reply {
        let has_s3 = self.s3.as_ref().is_some_and(|s3| s3.plan.from_the_start);
        let new = NewVolume {
            s3_replica: if has_s3 { bucket_client::NAME } else { "" }.into(),
            ..self.new_volume()
        };
        let new = self.in_any_pool(new);
        self.set_small_gateway_state(AdminState::Cordoned);
        let reply = self.metad.init(Command::CreateVolume(new));
        self.set_small_gateway_state(AdminState::Active);
        reply
    }

    fn set_small_gateway_state(&mut self, admin_state: AdminState) {
        if self.has_small_gateway() {
            let store = self.servers[1].disks[0].store.expect("it is registered");
            let command = Command::SetStoreAdminState { store, admin_state };
            assert_eq!(self.metad.init(command), Reply::Done);
        }
    }

    /// Starts the backups, and the faults that are specific to S3 replicas.
    pub(crate) fn begin_s3_replicas(&mut self) {
        let Some(s3) = &self.s3 else { return };
        let plan = s3.plan.clone();
        self.log(format_args!("{plan:?}"));
        let is_small = self.has_small_gateway();
        self.rare.add(Rare::SmallGateway, is_small.into());
        self.boot_backup_machine();
        self.start_backup_runner();
        self.schedule_s3_fault();
        self.schedule_snapshot_read();
    }

    /// Runs the asynchronous code until it waits for a timer or an event. Returns whether it has used the simulation,
    /// which may then have new events.
    pub(crate) fn run_async_tasks(&mut self) -> bool {
        let now_ns = self.world.now_ns();
        let Some(s3) = &mut self.s3 else {
            return false;
        };
        let calls = s3.executor.run(now_ns);
        let next_ns = s3.executor.next_timer_ns();
        if let Some(at_ns) = next_ns.filter(|at| s3.timer_ns.is_none_or(|due| *at < due)) {
            s3.timer_ns = Some(at_ns);
            self.schedule(at_ns - now_ns, Task::S3(S3Task::Timer));
        }
        let has_calls = !calls.is_empty();
        calls.into_iter().for_each(|call| call(self));
        has_calls
    }

    pub(crate) fn on_s3_task(&mut self, task: S3Task) {
        let now_ns = self.world.now_ns();
        match task {
            S3Task::Timer => _ = self.s3_mut().timer_ns.take_if(|due| *due <= now_ns),
            S3Task::Fault => self.on_s3_fault(),
            S3Task::EndOutage(machine) => self.end_bucket_outage(machine),
            S3Task::EndBucketErrors => self.end_bucket_errors(),
            S3Task::KillRunner => self.kill_backup_runner(),
            S3Task::StartRunner => self.start_backup_runner(),
            S3Task::ReadSnapshot => self.on_snapshot_read_due(),
        }
    }

    /// Writes the leader's view of every S3 replica to the timeline.
    pub(crate) fn log_s3_replicas(&mut self) {
        for id in self.metad.state.volumes.keys().copied().collect::<Vec<_>>() {
            if let Some(s3) = self.s3_replica_view(id) {
                self.log(format_args!("volume {id} has {s3:?}"));
            }
        }
    }

    /// Returns whether some shard of a volume is in sync only on its S3 slice.
    pub(crate) fn depends_on_s3_replica(&self, id: VolumeId) -> bool {
        let volume = &self.metad.state.volumes[&id];
        let map = &volume.map;
        // A held slice stays in the in-sync set, but counts as no copy (rule B20).
        let is_copy = |store: &ReplicaId| volume.isr.contains(store) && !volume.is_held(*store);
        map.existing_period().any(|shard| {
            let mut in_sync = map.stores_of(shard).filter(is_copy);
            in_sync.all(|store| map.is_s3_store(store))
        })
    }

    /// Returns whether the operator wants the main volume to have an S3 replica.
    fn wants_s3_replica(&self) -> bool {
        let view = self.s3_replica_view(VOLUME);
        view.is_some_and(|s3| s3.state != control_api::S3ReplicaState::Removing)
    }
}
