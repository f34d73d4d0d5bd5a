//! Simulates an operator who sets, changes and removes the rate limits of the main volume, and a load that exceeds them.
//!
//! The random load passes the gate (`admission.rs`) before the oracle learns of it. The requests of scripts and checks
//! bypass the limits.

use crate::plan::{index, is_pool_seed};
use crate::rare_paths::Rare;
use crate::sim::Sim;
use crate::sim::admission::{Admission, Admitted};
use crate::sim::in_flight::Kind;
use crate::sim::inbox::InboxEvent;
use crate::sim::metad::VOLUME;
use crate::sim::task::Task;
use control_state::{Command, Reply, VolumeChange};
use host::{Cost, RateLimits};
use reactor::sim::Prng;
use shardmap::units::BLOCK_BYTES;
use std::collections::BTreeMap;

/// A salt that gives rate limits a random stream of their own.
const LIMIT_SALT: u64 = 0x6c69_6d69_7473_0000;
const PAUSE_NS: (u64, u64) = (100_000_000, 60_000_000_000);
/// The values of a change. `None` keeps a limit, and zero removes it.
const IOPS: [Option<u64>; 5] = [None, Some(0), Some(100), Some(100), Some(137)];
const BYTES_PER_S: [Option<u64>; 4] = [None, Some(0), Some(8 << 20), Some(10_000_000)];
/// The number of requests that arrive at once in a flood, which is more than any of these bursts.
const FLOOD: (u64, u64) = (180, 260);
/// The size of the reads that exceed a limit on bytes before one on operations.
const LARGE_BLOCKS: u64 = 32;

/// A request that the gate has not admitted yet.
struct Offered {
    era: u32,
    kind: Kind,
    range: (u64, u64),
}

/// The operator who sets the limits, and the requests that wait for them.
pub(crate) struct LimitedLoad {
    prng: Prng,
    next_id: u64,
    offered: BTreeMap<u64, Offered>,
}

impl LimitedLoad {
    pub(crate) fn draw(seed: u64) -> Option<Self> {
        is_pool_seed(seed).then(|| Self {
            prng: Prng::new(seed ^ LIMIT_SALT),
            next_id: 0,
            offered: BTreeMap::new(),
        })
    }
}

impl Sim {
    fn limited(&mut self) -> &mut LimitedLoad {
        self.limited.as_mut().expect("this seed has limits")
    }

    /// Returns the queue for a reactor of a new clientd, if the seed has limits.
    pub(crate) fn new_admission(&self, host: usize) -> Option<Admission> {
        self.limited.as_ref()?;
        let inbox = self.inbox.clone();
        let notify = move |admitted| inbox.put(InboxEvent::Admitted(host, admitted));
        Some(Admission::new(VOLUME, notify))
    }

    pub(crate) fn schedule_limit_change(&mut self) {
        if let Some(limited) = &mut self.limited {
            let pause_ns = limited.prng.within(PAUSE_NS.0, PAUSE_NS.1);
            self.schedule(pause_ns, Task::ChangeLimits);
        }
    }

    /// Floods the volume, and may change its limits while those requests wait.
    pub(crate) fn on_limit_change_due(&mut self) {
        if self.faults_ended {
            return;
        }
        if let Some(host) = self.holder().filter(|host| self.can_issue(*host)) {
            self.check_limits_are_in_force(host);
            self.flood(host);
        }
        if self.metad.up && self.limited().prng.chance(1, 2) {
            self.change_limits();
        }
        self.schedule_limit_change();
    }

    fn can_issue(&self, host: usize) -> bool {
        !self.faults_ended && !self.hosts[host].failed && !self.is_host_suspended(host)
    }

    fn change_limits(&mut self) {
        let prng = &mut self.limited().prng;
        let iops_max = IOPS[index(prng, IOPS.len())];
        let bytes_per_s_max = BYTES_PER_S[index(prng, BYTES_PER_S.len())];
        let before = self.recorded_limits();
        let expected = RateLimits {
            iops_max: iops_max.unwrap_or(before.iops_max),
            bytes_per_s_max: bytes_per_s_max.unwrap_or(before.bytes_per_s_max),
        };
        let reply = self.execute(Command::ChangeVolume {
            volume: VOLUME,
            change: VolumeChange::Limits {
                iops_max,
                bytes_per_s_max,
            },
        });
        self.log(format_args!("operator: requests {expected:?}: {reply:?}"));
        let recorded = self.recorded_limits();
        if reply == Reply::Done && recorded != expected {
            self.fail(format!("metad has {recorded:?} instead of {expected:?}"));
        }
        let is_raced = recorded != before && self.has_throttled_requests();
        self.rare.add(Rare::LimitChangedInWait, is_raced.into());
    }

    fn recorded_limits(&self) -> RateLimits {
        let volume = self.main_volume();
        RateLimits {
            iops_max: volume.iops_max,
            bytes_per_s_max: volume.bytes_per_s_max,
        }
    }

    /// Checks that the reactor of the holder has metad's limits, unless a desired state is on its way to that host.
    fn check_limits_are_in_force(&mut self, index: usize) {
        let host = &self.hosts[index];
        let epoch = self.main_volume().attachment.map(|held| held.epoch);
        let is_holder = epoch.is_some() && epoch == host.attached();
        if !is_holder || host.update_due || host.detaching_since_ns.is_some() {
            return;
        }
        let found = self.on_reactor_of(index, VOLUME, |_, client| {
            client.admission.as_ref().map(Admission::limits)
        });
        let (found, recorded) = (found.flatten(), self.recorded_limits());
        if found != Some(recorded) {
            self.fail(format!(
                "host {index} enforces {found:?}, and metad has {recorded:?}"
            ));
        }
    }

    fn flood(&mut self, host: usize) {
        let (era, has_reads) = (self.oracle.era(), self.plan.mix.read > 0);
        let prng = &mut self.limited().prng;
        let count = prng.within(FLOOD.0, FLOOD.1);
        let is_large = prng.chance(1, 3) && has_reads;
        self.log(format_args!("host {host}: {count} requests arrive at once"));
        for _ in 0..count {
            if is_large {
                self.offer_io(host, era, Kind::Read, (0, LARGE_BLOCKS));
            } else {
                self.issue(host, era);
            }
        }
    }

    /// Issues a request as soon as the limits allow it.
    pub(crate) fn offer_io(&mut self, host: usize, era: u32, kind: Kind, range: (u64, u64)) {
        let Some(limited) = &mut self.limited else {
            self.start_io(host, era, kind, range);
            return;
        };
        let id = limited.next_id;
        limited.next_id += 1;
        limited.offered.insert(id, Offered { era, kind, range });
        let blocks = u32::try_from(range.1 - range.0).expect("small");
        let cost = match kind {
            Kind::Flush => Cost::Free,
            Kind::Zero { .. } | Kind::Discard => Cost::Discard,
            Kind::Read | Kind::Write { .. } => Cost::Transfer(blocks * BLOCK_BYTES),
        };
        self.on_reactor_of(host, VOLUME, |io, client| client.offer(io, id, cost));
    }

    /// Issues an admitted request. It is dropped if its attachment has ended, or if a flood has filled the host's queue.
    pub(crate) fn on_admitted(&mut self, host: usize, admitted: &Admitted) {
        let offered = self.limited().offered.remove(&admitted.id);
        let Offered { era, kind, range } = offered.expect("a request is admitted once");
        if let Some(limits) = admitted.exceeded {
            return self.fail(format!(
                "host {host}: requests take buffers faster than {limits:?} and one second of burst allow"
            ));
        }
        if admitted.has_waited && kind == Kind::Flush {
            return self.fail(format!("host {host}: a flush has waited for a limit"));
        }
        self.rare.add(Rare::Throttled, admitted.has_waited.into());
        let it = &self.hosts[host];
        let has_slot = it.serving == Some(era) && it.ops.len() < self.plan.depth;
        if has_slot && self.can_issue(host) && !self.is_quiet() {
            self.start_io(host, era, kind, range);
        }
    }

    /// Returns the number of requests that wait for a limit on a host.
    pub(crate) fn throttled_on(&self, host: usize) -> usize {
        let reactors = self.hosts[host].reactors.iter();
        let waiting = reactors.filter_map(|it| Some(it.borrow().admission.as_ref()?.waiting()));
        waiting.sum()
    }

    fn has_throttled_requests(&self) -> bool {
        (0..self.hosts.len()).any(|host| self.throttled_on(host) > 0)
    }

    /// Checks that the gate admits the requests that still wait when the load has ended.
    pub(crate) fn check_throttling_ends(&mut self) {
        if self.has_throttled_requests() {
            self.wait_briefly("no request waits for a limit", |sim| {
                !sim.has_throttled_requests()
            });
        }
    }
}
