//! Tests of the whole replication core: scripts that check exact effects, and a seeded simulation that injects faults.
#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "a new slice command is no work for tests that do not know it"
)]

mod announced_stop;
mod bad_blocks;
mod blank_s3_slices;
mod cluster;
mod commits;
mod degraded;
mod deleted_snapshots;
mod digest_votes;
mod empty_ranges;
mod full_stores;
mod group_snapshots;
mod growth;
mod io_rules;
mod join_stamps;
mod late_reads;
mod live_images;
mod liveness;
mod load;
mod local_reads;
mod long_copies;
mod offline_resilver;
mod oracle;
mod planned_stop;
mod read_batches;
mod read_repair;
mod recovery;
mod repair_cost;
mod replica_moves;
mod resends;
mod resilvering;
mod resume_point;
mod s3_reads;
mod s3_recovery;
mod script;
mod seeds;
mod settles;
mod slow_stores;
mod snapshot_votes;
mod snapshots;
mod steady_state;
mod store;
mod switchover;
mod unfinished;
mod view;
mod votes;
mod votes_without_source;
mod working_set;
mod world;
