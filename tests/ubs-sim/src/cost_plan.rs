//! Defines the *cost seeds*, and the scenario that each of them runs. `sim/cost.rs` runs them.

use crate::plan::DEVICE_BYTES;
use reactor::sim::Prng;
use shardmap::units::{BLOCK_BYTES, EXTENT_BLOCKS};

/// Most scenarios use this many blocks at the start of the volume.
pub(crate) const WORKING_SET_BLOCKS: u64 = 512;
/// The scenarios about the cost of recovery use this many extents, spread evenly over the volume.
const SPREAD_EXTENTS: u64 = 512;

/// The first cost seed. The range ends where the seeds with security begin.
pub(crate) const FIRST_COST_SEED: u64 = 60_000_000_000_000;
const COST_SEEDS: u64 = 10_000_000_000_000;

/// Lists the cost seeds, from `FIRST_COST_SEED + first` on.
pub(crate) fn cost_seeds(first: u64) -> impl Iterator<Item = u64> {
    (first..).map(|nth| FIRST_COST_SEED + nth % COST_SEEDS)
}

pub(crate) const fn is_cost_seed(seed: u64) -> bool {
    seed >= FIRST_COST_SEED && seed < FIRST_COST_SEED + COST_SEEDS
}

/// What happens to the volume's attachment while a server is offline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Attachment {
    Continues,
    /// The host loses power together with the server, and another host attaches the volume.
    Crashes,
    /// The volume is detached cleanly and attached again.
    Moves,
    Ends,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Scenario {
    CopiedBytes(Attachment),
    LightLoad,
    SaturatingLoad,
    SlowDisk,
    PlannedStop,
    FrozenServer,
    UniformOverload,
    HostCrash { size_bytes: u64 },
    OutageUnderLoad(Attachment),
    RequestsDuringRecovery,
    SteadyOverwrites,
    Crash(CrashScript),
    RollbackWithLoss,
    FlattenWithLoss,
    MoveWithLostChecksums,
    FullStores(FillFault),
    StalledMoves,
}

/// What goes wrong while the stores fill up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FillFault {
    None,
    /// Servers stop and return, one at a time.
    Outages,
    /// All machines lose power during the first writes that do not fit.
    PowerCut,
}

/// A sequence of faults that leads to a hazard of crash recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CrashScript {
    SecondCrash,
    PendingSnapshot,
    BootOneByOne,
    StaleReplica,
    NewestRecord,
    OneReplica,
    StrayWrite { store_crashes: bool },
    AfterJoin,
    LostSource { resends: bool },
}

/// The scenarios, by the distance from the first cost seed modulo their number.
const SCENARIOS: [Scenario; 32] = [
    Scenario::UniformOverload,
    Scenario::CopiedBytes(Attachment::Continues),
    Scenario::CopiedBytes(Attachment::Crashes),
    Scenario::CopiedBytes(Attachment::Moves),
    Scenario::CopiedBytes(Attachment::Ends),
    Scenario::LightLoad,
    Scenario::SaturatingLoad,
    Scenario::SlowDisk,
    Scenario::PlannedStop,
    Scenario::FrozenServer,
    Scenario::HostCrash {
        size_bytes: 1 << 30,
    },
    Scenario::HostCrash {
        size_bytes: 512 << 30,
    },
    Scenario::OutageUnderLoad(Attachment::Continues),
    Scenario::OutageUnderLoad(Attachment::Crashes),
    Scenario::OutageUnderLoad(Attachment::Moves),
    Scenario::RequestsDuringRecovery,
    Scenario::SteadyOverwrites,
    Scenario::Crash(CrashScript::SecondCrash),
    Scenario::Crash(CrashScript::PendingSnapshot),
    Scenario::Crash(CrashScript::BootOneByOne),
    Scenario::Crash(CrashScript::StaleReplica),
    Scenario::Crash(CrashScript::NewestRecord),
    Scenario::Crash(CrashScript::OneReplica),
    Scenario::Crash(CrashScript::StrayWrite {
        store_crashes: false,
    }),
    Scenario::Crash(CrashScript::StrayWrite {
        store_crashes: true,
    }),
    Scenario::RollbackWithLoss,
    Scenario::FlattenWithLoss,
    Scenario::FullStores(FillFault::None),
    Scenario::FullStores(FillFault::Outages),
    Scenario::FullStores(FillFault::PowerCut),
    Scenario::Crash(CrashScript::AfterJoin),
    Scenario::Crash(CrashScript::LostSource { resends: false }),
];

/// In every third round, these scenarios replace those with the same index. A longer `SCENARIOS` would change the
/// scenario of most recorded seeds.
const ALTERNATES: [(u64, Scenario); 3] = [
    (0, Scenario::StalledMoves),
    (1, Scenario::MoveWithLostChecksums),
    (
        31,
        Scenario::Crash(CrashScript::LostSource { resends: true }),
    ),
];

impl Scenario {
    /// Returns the scenario of a cost seed, and `None` for any other seed.
    pub(crate) fn of(seed: u64) -> Option<Self> {
        let distance = is_cost_seed(seed).then(|| seed - FIRST_COST_SEED)?;
        let count = SCENARIOS.len() as u64;
        let (round, nth) = (distance / count, distance % count);
        let alternate = ALTERNATES.iter().find(|it| round % 3 == 2 && it.0 == nth);
        let regular = SCENARIOS[usize::try_from(nth).expect("small")];
        Some(alternate.map_or(regular, |it| it.1))
    }

    /// Returns the number of replicas, unless the seed may choose it. The removal of a slow replica needs two others.
    pub(crate) const fn replicas(self) -> Option<u8> {
        if matches!(
            self,
            Self::SlowDisk | Self::UniformOverload | Self::Crash(CrashScript::LostSource { .. })
        ) {
            Some(3)
        } else if matches!(self, Self::Crash(CrashScript::OneReplica)) {
            Some(1)
        } else if matches!(self, Self::MoveWithLostChecksums) {
            Some(2)
        } else {
            None
        }
    }

    /// Returns the number of servers that have no replica at first.
    pub(crate) const fn spare_servers(self) -> u8 {
        match matches!(self, Self::MoveWithLostChecksums) {
            true => 2,
            false => 1,
        }
    }

    pub(crate) const fn size_bytes(self) -> u64 {
        if let Self::HostCrash { size_bytes } = self {
            size_bytes
        } else if self.fills_stores() {
            2 * DEVICE_BYTES
        } else {
            DEVICE_BYTES / 2
        }
    }

    /// Returns whether the volume is spread over more stores than it has replicas, and is too large for most of them.
    pub(crate) const fn fills_stores(self) -> bool {
        matches!(self, Self::FullStores(_))
    }

    /// Returns whether the host retains unflushed writes. Without them, a member that loses its cache becomes suspect.
    pub(crate) const fn resends_writes(self) -> bool {
        !matches!(
            self,
            Self::Crash(CrashScript::LostSource { resends: false })
        )
    }

    /// Draws the size of a disk. The largest volume is overcommitted, because a store trims all its space at start.
    pub(crate) fn draw_disk_bytes(self, server: usize, prng: &mut Prng) -> u64 {
        match self.fills_stores() {
            true if server == 0 => 4 * DEVICE_BYTES,
            true => prng.within(52, 58) << 20,
            false => (2 * self.size_bytes()).min(8 << 30),
        }
    }

    /// Returns the first block of each extent that the load uses.
    pub(crate) fn working_set(self) -> Vec<u64> {
        let is_spread = matches!(
            self,
            Self::HostCrash { .. }
                | Self::OutageUnderLoad(_)
                | Self::RequestsDuringRecovery
                | Self::SteadyOverwrites
        );
        let (extents, blocks) = if is_spread {
            (SPREAD_EXTENTS, self.size_bytes() / u64::from(BLOCK_BYTES))
        } else {
            (
                WORKING_SET_BLOCKS / u64::from(EXTENT_BLOCKS),
                WORKING_SET_BLOCKS,
            )
        };
        (0..extents).map(|nth| nth * blocks / extents).collect()
    }

    /// Returns whether the scenario needs the write log, against which snapshots are checked.
    pub(crate) const fn takes_snapshots(self) -> bool {
        matches!(
            self,
            Self::Crash(CrashScript::PendingSnapshot)
                | Self::RollbackWithLoss
                | Self::FlattenWithLoss
                | Self::MoveWithLostChecksums
        )
    }

    /// Returns whether the stores scrub. The simulator's scrub is so frequent that it would distort measurements.
    pub(crate) const fn scrubs(self) -> bool {
        matches!(
            self,
            Self::Crash(CrashScript::StaleReplica | CrashScript::PendingSnapshot)
        )
    }
}
