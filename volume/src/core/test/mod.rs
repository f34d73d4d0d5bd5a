//! Tests of the whole replication core: scripts that check exact effects, and a seeded simulation that injects faults.
#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a new slice command is no work for tests that do not know it"
)]

mod degraded;
mod empty_ranges;
mod filling;
mod groups;
mod hearing;
mod maintained;
mod moving;
mod oracle;
mod recovery;
mod repair;
mod resilvering;
mod script;
mod scripted;
mod seeds;
mod snapshots;
mod steady;
mod store;
mod view;
mod vouching;
mod world;
