//! Defines the *cost seeds*, and the scenario that each of them runs. `sim/cost.rs` runs them.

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
}

/// The scenarios, by the last digit of the seed.
const SCENARIOS: [Scenario; 10] = [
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
];

impl Scenario {
    /// Returns the scenario of a cost seed, and `None` for any other seed.
    pub(crate) fn of(seed: u64) -> Option<Self> {
        let digit = usize::try_from(seed % SCENARIOS.len() as u64).expect("a digit");
        is_cost_seed(seed).then_some(SCENARIOS[digit])
    }

    /// Returns whether the scenario is about removing a slow replica, which needs two others.
    pub(crate) const fn needs_three_replicas(self) -> bool {
        matches!(self, Self::SlowDisk | Self::UniformOverload)
    }
}
