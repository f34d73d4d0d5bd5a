//! Tests of the store's core, run against a device that loses unflushed writes and checked with a simple reference
//! model.

mod checksum_cache;
mod checksums;
mod clones;
mod commands;
mod corrupt_block_repair;
mod crash;
mod crash_states;
mod device;
mod failed_blocks;
mod generations;
mod grow;
mod instant_restore;
mod merge_backward;
mod model;
mod replay_pages;
mod revert_detection;
mod rules;
mod space_accounting;
mod tla_trace;
mod torn;
mod world;
mod write_intent;
mod write_through;
