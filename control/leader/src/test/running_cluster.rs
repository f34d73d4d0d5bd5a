//! Runs the real leader and state machine, with a model of the daemons: they report, and copy a replica in one step.

use crate::fixtures::{first_report, server_report};
use crate::{Config, Connection, Leader, LeaderView, Outcome, Program, Time};
use control_api::{HeldSlice, MoveView, Report, ReportContents, Reporter, StoreReport};
use control_state::fixtures::{TestCluster, requests};
use control_state::{
    ClientId, Command, Envelope, HostId, NewSpaceLimits, Phase, Reply, SliceKey, VolumeChange,
    apply, fsck,
};
use shardmap::units::{Moment, ReplicaId, ServerId, StoreId, VolumeId};
use std::collections::BTreeSet;
use std::rc::Rc;
use uuid::Uuid;

const CLIENT: ClientId = ClientId(Uuid::from_u128(1));
const STEP_MS: u64 = 5_000;
const STEPS_MAX: usize = 2_000;

pub(super) struct RunningCluster {
    pub(super) it: TestCluster,
    pub(super) leader: Leader,
    pub(super) offline: Option<ServerId>,
    /// The report of host 1, which attaches every volume.
    pub(super) host: ReportContents,
    now: Moment,
}

impl RunningCluster {
    pub(super) fn new(mut it: TestCluster) -> Self {
        it.run(Command::SetSpaceLimits(NewSpaceLimits {
            replace_after_s: Some(100),
            ..NewSpaceLimits::default()
        }));
        Self {
            it,
            leader: Leader::new(Config::default(), Moment(0)),
            offline: None,
            host: ReportContents::default(),
            now: Moment(0),
        }
    }

    pub(super) fn view(&self) -> LeaderView<'_> {
        self.leader.view(&self.it.state, self.now)
    }

    pub(super) fn moves(&self) -> Vec<MoveView> {
        self.view().moves(&BTreeSet::new(), false, None).unwrap()
    }

    pub(super) fn slices_on(&self, store: u32) -> usize {
        let slices = self.it.state.slices.by_key(SliceKey::Store(StoreId(store)));
        slices.filter(|(_, slice)| !slice.dropped).count()
    }

    /// Sends a command as a client would.
    pub(super) fn send(&mut self, mut command: Command) {
        self.leader
            .admit(&self.it.state, self.now, CLIENT, &mut command)
            .unwrap();
        self.commit(command);
    }

    /// Omits the checks of [`TestCluster::run`], which take too long with hundreds of volumes.
    fn commit(&mut self, command: Command) {
        self.it.sequence += 1;
        let envelope = Envelope {
            level: self.it.level,
            client: CLIENT,
            sequence: self.it.sequence,
            at_unix_ms: 1,
            command: command.clone(),
        };
        let index = self.it.state.applied_index + 1;
        let (reply, _) = apply(&mut self.it.state, index, envelope);
        assert!(
            !matches!(reply, Reply::Refused(_)),
            "{command:?}: {reply:?}"
        );
    }

    pub(super) fn run_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        for _ in 0..STEPS_MAX {
            self.step();
            if is_done(self) {
                assert_eq!(fsck(&self.it.state), []);
                return;
            }
        }
        panic!("still waiting for {what}: {:?}", self.moves());
    }

    /// Runs the daemons, and then one round of the leader's duties. No new slice may be outside its volume's pool.
    pub(super) fn step(&mut self) {
        self.now = self.now.plus_ms(STEP_MS);
        self.run_servers();
        for id in Vec::from_iter(self.it.state.volumes.keys().copied()) {
            self.run_host(id);
        }
        self.send_reports();
        let (now, last_nsid) = (self.now, self.it.state.last_ids.nsid);
        for tick in 0.. {
            assert!(tick < 100, "the leader never sleeps");
            let mut commands = self.leader.tick(&self.it.state, Time { now, unix_ms: 1 });
            commands.extend(self.leader.take_events(&self.it.state));
            commands
                .into_iter()
                .for_each(|command| self.commit(command));
            let (committed, tick_ns) = (true, u64::MAX);
            self.leader.on_outcome(now, Outcome { committed, tick_ns });
            if self.leader.next_deadline() > now {
                break;
            }
        }
        self.assert_in_pool_after(last_nsid);
    }

    /// Checks the slices with a higher NSID.
    pub(super) fn assert_in_pool_after(&self, last_nsid: u32) {
        let state = &self.it.state;
        for (nsid, slice) in state.slices.iter().filter(|(nsid, _)| nsid.0 > last_nsid) {
            let store = &state.stores[&slice.store.real_id()];
            assert_eq!(store.pool, state.volumes[&slice.volume].pool, "{nsid}");
        }
    }

    fn is_online(&self, store: ReplicaId) -> bool {
        Some(self.it.state.stores[&store.real_id()].server) != self.offline
    }

    fn run_servers(&mut self) {
        let (state, mut commands) = (&self.it.state, Vec::new());
        for (&nsid, slice) in state.slices.iter().filter(|(_, s)| self.is_online(s.store)) {
            let (store, volume) = (slice.store.real_id(), slice.volume);
            let record = &state.volumes[&volume];
            if slice.dropped {
                let is_released = slice.awaited_stamp.0 == 0;
                commands.extend(is_released.then_some(Command::ConfirmSliceGone { store, nsid }));
            } else if !slice.confirmed {
                let size_blocks = record.map.size_blocks;
                commands.push(Command::ConfirmSlice {
                    store,
                    nsid,
                    size_blocks,
                });
            } else if record.isr.first() == Some(&slice.store)
                && state.slices_awaiting_stamp(volume).next().is_some()
            {
                let change = VolumeChange::SliceStamped {
                    nsid,
                    seq: record.seq,
                };
                commands.push(Command::ChangeVolume { volume, change });
            }
        }
        commands
            .into_iter()
            .for_each(|command| self.commit(command));
    }

    fn run_host(&mut self, id: VolumeId) {
        let volume = &self.it.state.volumes[&id];
        if volume.phase != Phase::Ready {
            return;
        }
        let stores = volume.map.slots().map(|(_, store)| store);
        let kept = stores.filter(|store| self.is_online(*store) && !volume.leaving.contains(store));
        let in_sync: BTreeSet<ReplicaId> = kept.collect();
        if volume.attachment.is_none() {
            self.commit(requests::request_attach(id, 1));
            self.commit(requests::attach(id, 1));
        } else if in_sync != volume.isr {
            let command = requests::set_isr(id, volume.epoch, volume.seq.0, in_sync);
            self.commit(command);
        }
    }

    /// Every slice is half full.
    pub(super) fn store_report(&self, store: StoreId) -> StoreReport {
        let slices = self.it.state.slices.by_key(SliceKey::Store(store));
        let held = Vec::from_iter(slices.map(|(nsid, slice)| HeldSlice {
            nsid: *nsid,
            bytes: slice.provisioned_bytes / 2,
        }));
        StoreReport {
            store,
            size_bytes: self.it.state.stores[&store].size_bytes,
            used_bytes: held.iter().map(|slice| slice.bytes).sum(),
            held,
            ..StoreReport::default()
        }
    }

    pub(super) fn host_report(&self) -> Report {
        first_report(Reporter::Host(HostId(1)), self.host.clone())
    }

    /// The host uses connection 0.
    fn send_reports(&mut self) {
        let (state, mut reports) = (&self.it.state, vec![self.host_report()]);
        for server in state.servers.keys().filter(|id| Some(**id) != self.offline) {
            let own = state.stores.iter().filter(|(_, s)| s.server == *server);
            let stores = own.map(|(id, _)| self.store_report(*id)).collect();
            reports.push(server_report(server.0, stores));
        }
        let program = &Rc::new(Program::new("test".into(), 14));
        for (id, report) in (0..).zip(reports) {
            let connection = Connection { id, program };
            self.leader
                .on_report(state, self.now, connection, report)
                .unwrap();
        }
    }
}
