//! A deterministic simulation of the replication core, with N fake stores, a fake metad and one current client. The
//! seed decides which faults occur.

use super::oracle::Oracle;
use super::store::{FakeStore, Message, Release, Rng};
use crate::core::{
    Answer, Command, CommandId, CopyId, Event, Fault, HostOpKind, Members, OpId, Position,
    Replicator, RequestId, Timer, Verdict,
};
use shardmap::generations::{SnapshotStep, VolumeGenerations};
use shardmap::grant::StoreFindings;
use shardmap::map::{Layout, Shape, VolumeMap};
use shardmap::units::{Epoch, Generation, Incarnation, MembershipSeq, ReplicaId};
use std::collections::{BTreeMap, BTreeSet};

/// Adds a line to the log, if logging is enabled.
macro_rules! note {
    ($world:expr, $($text:tt)*) => {
        if $world.logging {
            let line = format!("{:>9.3} {}", $world.now as f64 / MS as f64, format!($($text)*));
            $world.log.push(line);
        }
    };
}

mod checks;
mod client;
mod corruption;
mod faults;
mod groups;
mod host;
mod metad;
mod moves;
mod network;
mod resilver_trace;
mod s3_replica;
mod shard_trace;
mod slow_stores;
mod snapshots;
mod switchover;
mod zombies;

use metad::Metad;

pub(super) const MS: u64 = 1_000_000;

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Plan {
    pub(super) seed: u64,
    pub(super) stores: u16,
    pub(super) replicas: u8,
    /// Every two stores share a server.
    pub(super) pairs: bool,
    pub(super) host_ops: u32,
    /// The mean time between faults, in milliseconds. Zero disables faults.
    pub(super) fault_ms: u64,
    pub(super) client_crashes: bool,
    pub(super) medium_errors: bool,
    /// With `medium_errors`, stores refuse one write in 20 for lack of space, instead of one in 400.
    pub(super) often_full: bool,
    pub(super) disk_swaps: bool,
    pub(super) min_in_sync: u32,
    /// The client is killed and restarted while the application keeps running.
    pub(super) restarts: bool,
    /// metad is restored from an older backup.
    pub(super) restores: bool,
    /// Snapshots are created and deleted.
    pub(super) snapshots: bool,
    /// Clients are superseded and keep running.
    pub(super) zombies: bool,
    /// The volume moves to other stores.
    pub(super) moves: bool,
    /// The volume gets an S3 replica, on as many more stores as it has.
    pub(super) s3_replica: bool,
    /// Stores become slow, and announce their stops.
    pub(super) slow_stores: bool,
    /// Blocks become corrupt, on running and on stopped stores.
    pub(super) corruption: bool,
    /// The host pauses and write-intent bits stay set, so that Settles decide what a recovery reads.
    pub(super) settles: bool,
    /// Some stores are of release 0.3. They are upgraded when they restart.
    pub(super) upgrade: bool,
    /// Clients release the volume, and the application continues with the next one.
    pub(super) switchovers: bool,
    /// How much unflushed data the client retains. If that is not zero, all stores also lose their power together.
    pub(super) resend_bytes_max: u64,
}

#[derive(Debug)]
struct HostCall {
    what: HostOpKind,
    issued: u64,
    data: Vec<u64>,
}

#[derive(Debug)]
struct Client {
    machine: Replicator,
    client_no: u64,
    epoch: Epoch,
    associations: BTreeMap<Position, u64>,
    inflight: BTreeMap<CommandId, (Position, u64, Command)>,
    /// The reads that get two answers, of which the first counts: the store's, and that of their cancellation.
    cancelled: BTreeSet<CommandId>,
    calls: BTreeMap<OpId, HostCall>,
    /// The values that each copy has read, by block.
    copies: BTreeMap<CopyId, BTreeMap<u64, u64>>,
    /// The values of each retained buffer, and how many of these buffers are released.
    retained: Vec<Vec<u64>>,
    released: u64,
    /// The client has taken over from another one, and has not completed a flush of the host since.
    has_inherited: bool,
    timers: BTreeMap<Timer, u64>,
    attached: bool,
    /// The host issues no more requests to this client.
    is_releasing: bool,
}

impl Client {
    fn wants(&self, at: Position) -> bool {
        self.machine.replica_slots().has(at)
    }

    fn leave(&mut self, at: Position) {
        self.associations.remove(&at);
        assert!(self.inflight.values().all(|(to, ..)| *to != at));
    }
}

#[derive(Debug)]
struct SentCommand {
    at: Position,
    /// The store's restart count when the message was sent. The message is dropped if the store has restarted since.
    restarts: u64,
    association: u64,
    client: u64,
    id: CommandId,
    message: Message,
}

#[derive(Debug)]
enum SimEvent {
    ToStore(SentCommand),
    ToClient {
        client: u64,
        association: u64,
        at: Position,
        id: CommandId,
        result: Result<(Answer, Vec<u64>), Fault>,
    },
    PathUp {
        client: u64,
        at: Position,
    },
    Timer {
        client: u64,
        timer: Timer,
        no: u64,
    },
    AskMetad {
        client: u64,
        epoch: Epoch,
        request: RequestId,
        seq: MembershipSeq,
        /// Set for a verification.
        found: Option<StoreFindings>,
        isr: Members,
        /// The stores in these replica slots, as the client knows them.
        stores: Vec<ReplicaId>,
    },
    /// The host's outstanding requests are reissued to the new client.
    Reissue(u64),
    MetadAnswer {
        client: u64,
        request: RequestId,
        verdict: Verdict,
    },
    StoreStarts(Position),
    StoreStops(Position),
    Generations {
        client: u64,
        generations: VolumeGenerations,
    },
    Snapshot {
        client: u64,
        epoch: Epoch,
        snapshot: Generation,
        step: SnapshotStep,
    },
    /// The other volumes of a group snapshot now hold their writes.
    OthersHold(Generation),
    /// The client learns which stores the volume has.
    ReplicaSlots {
        client: u64,
    },
    /// A store learns which snapshots are deleted.
    DropDeleted(Position),
    /// A gateway offloads to a backup, or its bucket or free space changes.
    Gateway,
    /// A store tries to heal a corrupt block.
    Heal(Position, u64),
    Attach,
    HostStep,
    Fault,
}

/// Coverage counters of a run, so that a test can check that the rare paths were taken.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Coverage {
    pub(super) attaches: u64,
    pub(super) degrades: u64,
    pub(super) suspects: u64,
    pub(super) resends: u64,
    pub(super) failed_resends: u64,
    pub(super) resilvers: u64,
    pub(super) dropped_resilvers: u64,
    pub(super) resumed_resilvers: u64,
    pub(super) reconciles: u64,
    pub(super) stables: u64,
    pub(super) device_failures: u64,
    pub(super) host_faults: u64,
    pub(super) reads: u64,
    pub(super) takeovers: u64,
    pub(super) lost_takeovers: u64,
    pub(super) verifies: u64,
    pub(super) cut_snapshots: u64,
    pub(super) abandoned_snapshots: u64,
    pub(super) repairs: u64,
    pub(super) snapshots: u64,
    pub(super) complete_snapshots: u64,
    /// Attaches with a snapshot pending.
    pub(super) resumed_snapshots: u64,
    pub(super) caught_up: u64,
    /// Resilvers of stores to which a pending snapshot was copied.
    pub(super) pending_copied: u64,
    pub(super) moves: u64,
    pub(super) copies: u64,
    /// Stores that joined a layer with a wider stride.
    pub(super) spread: u64,
    /// Stores that the volume has left.
    pub(super) left: u64,
    /// Stores that had left and returned when metad was restored.
    pub(super) returned: u64,
    pub(super) offloads: u64,
    /// Offloads that moved a slice to a snapshot that it had not completed.
    pub(super) jumps: u64,
    /// Host reads and copy reads that were sent to an S3 slice.
    pub(super) s3_reads: u64,
    pub(super) s3_copy_reads: u64,
    /// Reconciliation copies that were sent to an S3 slice.
    pub(super) s3_reconciled: u64,
    pub(super) slow_stores: u64,
    pub(super) announced_stops: u64,
    pub(super) cancelled_reads: u64,
    pub(super) settles: u64,
    pub(super) corruptions: u64,
    /// Doubtful blocks that were confirmed, because another store has the same content.
    pub(super) agreements: u64,
    pub(super) guesses: u64,
    /// Guesses of a corrupt copy.
    pub(super) wrong_guesses: u64,
    /// Reads that failed, because a block was corrupt on every member.
    pub(super) corrupt_reads: u64,
    /// Releases with and without the report that the members are equal.
    pub(super) equal_releases: u64,
    pub(super) other_releases: u64,
}

#[derive(Debug)]
pub(super) struct World {
    plan: Plan,
    rng: Rng,
    now: u64,
    order: u64,
    event_queue: BTreeMap<(u64, u64), SimEvent>,
    pub(super) stores: Vec<FakeStore>,
    metad: Metad,
    client: Option<Client>,
    clients: u64,
    zombies: zombies::Zombies,
    associations: u64,
    oracle: Oracle,
    corruption: corruption::Corruption,
    snapshots: snapshots::Snapshots,
    map: VolumeMap,
    /// The replica slot and the ID of a store that left the volume while it was offline.
    left_offline: Option<(Position, ReplicaId)>,
    slow_store: Option<slow_stores::SlowStore>,
    next_value: u64,
    next_op: u64,
    ops_left: u32,
    /// No more faults are injected, and the volume must recover fully.
    faults_stopped: bool,
    /// The stores on which a delayed OpenSlice of a broken connection has ended the session of the last detach.
    displaced_in_detach: Members,
    detaching: bool,
    /// The takeover state that a killed client left.
    takeover_state: BTreeMap<Position, Incarnation>,
    /// The outstanding requests of a host that has outlived its client.
    surviving: Option<BTreeMap<OpId, HostCall>>,
    detached: bool,
    lost_volume: bool,
    pub(super) coverage: Coverage,
    pub(super) logging: bool,
    pub(super) log: Vec<String>,
    recorder: resilver_trace::Recorder,
    shard: shard_trace::Recorder,
}

const SHARD_BLOCKS: u32 = 1024;
const HOT: [u64; 7] = [0, 13, 500, 1019, 1024, 2046, 2600];

impl World {
    pub(super) fn new(plan: Plan) -> Self {
        let shape = Shape {
            shard_blocks: SHARD_BLOCKS,
            stride: plan.stores,
            replicas: plan.replicas,
            layout: Layout::Ring,
        };
        let stores: Vec<_> = (0..u32::from(plan.stores))
            .map(|s| ReplicaId(s + 1))
            .collect();
        let mut world = Self {
            plan,
            rng: Rng::new(plan.seed),
            now: 0,
            order: 0,
            event_queue: BTreeMap::new(),
            stores: stores.iter().map(|_| FakeStore::new()).collect(),
            metad: Metad {
                epoch: 0,
                seq: plan.settles.into(), // version 0 needs no stamps, so it has no crash peers
                isr: (0..stores.len()).map(Position::new).collect(),
                verified: true,
                down_until: 0,
                backup: (
                    plan.settles.into(),
                    (0..stores.len()).map(Position::new).collect(),
                ),
                generations: VolumeGenerations::default(),
                leaving: Members::EMPTY,
                equal: None,
            },
            map: VolumeMap {
                size_blocks: u64::from(SHARD_BLOCKS) * 3 - 100,
                shape,
                stores,
                replica_sets: Vec::new(),
                desired_replicas: 0,
                desired_stride_factor: 0,
                strides_apart: false,
            },
            left_offline: None,
            slow_store: None,
            client: None,
            clients: 0,
            zombies: zombies::Zombies::default(),
            associations: 0,
            oracle: Oracle::default(),
            corruption: corruption::Corruption::default(),
            snapshots: snapshots::Snapshots::default(),
            next_value: 0,
            next_op: 0,
            ops_left: plan.host_ops,
            faults_stopped: plan.fault_ms == 0,
            displaced_in_detach: Members::EMPTY,
            detaching: false,
            takeover_state: BTreeMap::new(),
            surviving: None,
            detached: false,
            lost_volume: false,
            coverage: Coverage::default(),
            logging: false,
            log: Vec::new(),
            recorder: resilver_trace::Recorder::default(),
            shard: shard_trace::Recorder::default(),
        };
        world.begin();
        world
    }

    fn begin(&mut self) {
        if self.plan.s3_replica {
            self.add_s3_replica();
        }
        for store in self.stores.iter_mut().filter(|_| self.plan.upgrade) {
            store.release = [Release::Old, Release::Upgrading][usize::from(self.rng.one_in(3))];
        }
        self.at(0, SimEvent::Attach);
        self.at(1, SimEvent::HostStep);
        if self.plan.fault_ms > 0 {
            self.at(self.plan.fault_ms * MS, SimEvent::Fault);
        }
    }

    fn at(&mut self, time: u64, what: SimEvent) {
        self.order += 1;
        self.event_queue.insert((time, self.order), what);
    }

    fn after(&mut self, delay: u64, what: SimEvent) {
        self.at(self.now + delay, what);
    }

    /// Returns a random delay: usually short, sometimes long, and rarely very long.
    fn delay(&mut self) -> u64 {
        match self.rng.below(100) {
            0 => self.rng.below(200) * MS,
            1..=8 => self.rng.below(4 * MS),
            _ => 20_000 + self.rng.below(200_000),
        }
    }

    /// Runs the simulation to its end. `Err` describes a violated guarantee.
    pub(super) fn run(&mut self) -> Result<(), String> {
        let mut steps = 0u64;
        while let Some(((time, _), what)) = self.event_queue.pop_first() {
            assert!(time >= self.now);
            self.now = time;
            self.dispatch(what)?;
            steps += 1;
            if self.is_over() {
                return self.final_check();
            }
            if steps > 1_000_000 || self.now > 3_000_000 * MS {
                return Err(format!(
                    "not finished after {steps} steps: {:?}",
                    self.client
                ));
            }
        }
        Err(format!("the simulation is stuck: {:?}", self.client))
    }

    fn is_over(&mut self) -> bool {
        if self.lost_volume || self.detached {
            return true;
        }
        let all = self.occupied();
        let healed = self.faults_stopped
            && self.ops_left == 0
            && self.metad.isr == all
            && (self.metad.verified || !self.plan.moves)
            && self.metad.leaving.is_empty()
            && self.metad.generations.pending().is_none()
            && self
                .client
                .as_ref()
                .is_some_and(|c| c.attached && c.calls.is_empty() && c.machine.may_clear_marks());
        if healed && !self.detaching && (!self.plan.settles || self.is_asleep()) {
            self.detaching = true;
            note!(self, "healed: detach");
            self.step(Event::Detach).expect("detach breaks nothing");
        }
        false
    }

    /// Returns whether the client has no command in flight and no timer. A run with Settles ends only then.
    fn is_asleep(&self) -> bool {
        let client = self.client.as_ref().expect("it is attached");
        let is_timer = |event: &SimEvent| matches!(event, SimEvent::Timer { client: of, .. } if *of == client.client_no);
        client.inflight.is_empty() && !self.event_queue.values().any(is_timer)
    }

    fn handle(&mut self, what: SimEvent) -> Result<(), String> {
        match what {
            SimEvent::Attach => self.attach(),
            SimEvent::ToStore(sent) => self.reach_store(&sent),
            SimEvent::ToClient {
                client,
                association,
                at,
                id,
                result,
            } => self.reach_client(client, association, at, id, result),
            SimEvent::PathUp { client, at } => self.path_up(client, at),
            SimEvent::Timer { client, timer, no } => self.fire_timer(client, timer, no),
            SimEvent::AskMetad {
                client,
                epoch,
                request,
                seq,
                found,
                isr,
                stores,
            } => self.ask_metad(client, epoch, request, seq, found, isr, &stores),
            SimEvent::Reissue(client) => self.reissue(client),
            SimEvent::MetadAnswer {
                client,
                request,
                verdict,
            } => self.on_metad_answer(client, request, verdict),
            SimEvent::StoreStops(at) => self.stop_store(at, true),
            SimEvent::StoreStarts(at) => {
                self.start_store(at);
                Ok(())
            }
            SimEvent::Generations {
                client,
                generations,
            } => self.on_generations(client, generations),
            SimEvent::Snapshot {
                client,
                epoch,
                snapshot,
                step,
            } => self.on_snapshot_report(client, epoch, snapshot, step),
            SimEvent::OthersHold(snapshot) => {
                self.others_hold(snapshot);
                Ok(())
            }
            SimEvent::ReplicaSlots { client } => self.on_slots(client),
            SimEvent::DropDeleted(at) => {
                self.drop_deleted(at);
                Ok(())
            }
            SimEvent::Gateway => {
                self.gateway_step();
                Ok(())
            }
            SimEvent::Heal(at, block) => {
                self.heal(at, block);
                Ok(())
            }
            SimEvent::HostStep => self.host_step(),
            SimEvent::Fault => self.fault(),
        }
    }

    /// Fires a timer, unless its client is gone or has armed the timer again.
    fn fire_timer(&mut self, client: u64, timer: Timer, no: u64) -> Result<(), String> {
        let armed = |c: &&Client| c.client_no == client && c.timers.get(&timer) == Some(&no);
        if self.client.as_ref().filter(armed).is_some() {
            return self.step(Event::Timer(timer));
        }
        Ok(())
    }

    fn after_delay(&mut self, what: SimEvent) {
        let delay = self.delay();
        self.after(delay, what);
    }
}
